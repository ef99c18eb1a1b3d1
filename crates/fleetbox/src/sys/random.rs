//! Generates unpredictable bytes, tokens and UUIDs from the kernel's random source. Choices that must be repeatable
//! need a seeded generator instead.

use crate::base::error::{Error, ErrorKind, Result};

/// Returns `N` cryptographically secure random bytes.
pub(crate) fn bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|e| Error::new(ErrorKind::Io, "cannot get random bytes").source(e))?;
    Ok(bytes)
}

/// `N` random bytes as hexadecimal text.
pub(crate) fn hex<const N: usize>() -> Result<String> {
    bytes::<N>().map(|bytes| crate::base::text::hex(&bytes))
}

/// A UUID of version 4 (RFC 9562, section 5.4), with the bytes in the order of its text form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Uuid(pub [u8; 16]);

/// A new random UUID.
pub(crate) fn uuid() -> Result<Uuid> {
    let mut bytes = bytes::<16>()?;
    // Set the version field to 4 and the variant field to binary 10.
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    Ok(Uuid(bytes))
}

impl Uuid {
    /// Converts to and from the byte order of a partition table, in which the first three fields are little-endian
    /// (UEFI specification, appendix A).
    pub(crate) fn mixed(self) -> Self {
        let order = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
        Self(order.map(|index| self.0[index]))
    }
}

impl std::fmt::Display for Uuid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hex = crate::base::text::hex(&self.0);
        let (first, rest) = hex.split_at(8);
        write!(f, "{first}-{}-{}-{}-{}", &rest[..4], &rest[4..8], &rest[8..12], &rest[12..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_tells_its_version_and_is_written_in_its_groups() {
        let text = uuid().unwrap().to_string();
        let groups: Vec<usize> = text.split('-').map(str::len).collect();
        assert_eq!(groups, [8, 4, 4, 4, 12], "{text}");
        assert_eq!(&text[14..15], "4");
        assert!(matches!(&text[19..20], "8" | "9" | "a" | "b"), "{text}");
        assert_ne!(text, uuid().unwrap().to_string());
    }
}
