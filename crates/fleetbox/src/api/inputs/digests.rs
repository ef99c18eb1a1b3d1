//! Computes the digests by which inputs are compared.

use crate::base::digest::Sha256;
use crate::base::text::hex;

pub(in crate::api) fn digest(bytes: impl AsRef<[u8]>) -> String {
    hex(&Sha256::digest(bytes)[..12])
}
