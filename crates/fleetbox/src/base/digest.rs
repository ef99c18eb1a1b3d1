//! Owns SHA-256. ring's is in assembly, and so is fast in every profile.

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
