//! Decompresses a gzip, xz or zstd stream.
//!
//! Cargo builds a dependency with its user's settings, and without optimization the decoders are five to thirty times
//! slower. A debug build therefore pipes the stream through the host's own program, if it is installed.

use std::io::{self, BufRead, Read};

use super::content::Packing;
use crate::sys::filter::through_program;

/// The memory limit for decompressing xz. A file made with `xz -9` needs 65 MiB.
const XZ_MEMORY_KIB_MAX: u32 = 256 << 10;

impl Packing {
    /// Returns a reader of the decompressed data. Concatenated streams are read as one.
    pub(crate) fn unpacked<'a>(self, input: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let command_line = match self {
            Self::Gzip => "gzip -d",
            Self::Xz => "xz -d --memlimit=256MiB",
            Self::Zstd => "zstd -dq",
        };
        // If no program is used, `through_program` hands the input back.
        through_program(command_line, input).or_else(|input| self.bundled_decoder(input))
    }

    fn bundled_decoder<'a>(self, input: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let decoder: Box<dyn Read + 'a> = match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            Self::Xz => {
                // `true` makes the reader continue after the first stream.
                Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB_MAX))
            }
            // This decoder has its own memory limit, of 128 MiB.
            Self::Zstd => Box::new(zstd::Decoder::with_buffer(input)?),
        };
        Ok(decoder)
    }
}
