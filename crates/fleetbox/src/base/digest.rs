//! Computes SHA-256 digests and CRC-32 checksums.
//!
//! SHA-256 comes from ring, whose implementation is written in assembly and is therefore fast even in a debug build.

#[derive(Clone)]
pub(crate) struct Sha256(ring::digest::Context);

impl Sha256 {
    pub(crate) fn new() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }

    pub(crate) fn digest(bytes: impl AsRef<[u8]>) -> Vec<u8> {
        let mut hash = Self::new();
        hash.update(bytes);
        hash.finalize()
    }

    pub(crate) fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    pub(crate) fn finalize(self) -> Vec<u8> {
        self.0.finish().as_ref().to_vec()
    }
}

/// The CRC-32 that gzip and GPT use. It must not change, because guests have stored disk names that are derived from
/// it.
pub(crate) fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_crc_has_the_check_value_of_iso_hdlc() {
        assert_eq!(super::crc32(b"123456789"), 0xcbf4_3926);
    }
}
