//! Owns unpacking a stream. Cargo builds a dependency with its user's settings, and without optimisation the decoders are
//! five to thirty times slower. Such a build uses the host's program, if there is one.

use std::io::{self, BufRead, Read};

use super::content::Packing;
use crate::sys::filter::by_program;

/// The memory that unpacking may take. `xz -9` needs 65 MiB.
const MEMORY_KIB_MAX: u32 = 256 << 10;

impl Packing {
    pub(crate) fn unpacked<'a>(self, packed: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let line = match self {
            Self::Gzip => "gzip -d",
            Self::Xz => "xz -d --memlimit=256MiB",
            Self::Zstd => "zstd -dq",
        };
        by_program(line, packed).or_else(|packed| {
            Ok(match self {
                Self::Gzip => {
                    Box::new(flate2::bufread::MultiGzDecoder::new(packed)) as Box<dyn Read>
                }
                Self::Xz => {
                    Box::new(lzma_rust2::XzReader::new_mem_limit(packed, true, MEMORY_KIB_MAX))
                }
                // The decoder refuses to use more than 128 MiB.
                Self::Zstd => Box::new(zstd::Decoder::with_buffer(packed)?),
            })
        })
    }
}
