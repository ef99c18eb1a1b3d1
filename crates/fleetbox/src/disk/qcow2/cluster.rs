//! Decompresses the compressed clusters of a qcow2 image.
//!
//! Each cluster is compressed on its own, with deflate or zstd. Its L2 entry gives the stream's length only in whole
//! sectors, so the input usually ends with unrelated bytes. The stream must expand to exactly one cluster.
//!
//! The host's libdeflate or libzstd is preferred where [`HostDecoder`] offers it, because it is faster than the decoder
//! that is compiled into fleetbox, especially in a debug build.

use flate2::{Decompress, FlushDecompress, Status};
use zstd::zstd_safe;

use super::QcowSource;
use super::header::Compression;
use crate::base::error::Result;
use crate::sys::host_library::HostDecoder;

/// Decoder state that one thread reuses from cluster to cluster.
pub(super) struct ClusterDecompressor {
    /// Used if there is no `host` decoder.
    bundled: ClusterDecoder,
    host: Option<HostDecoder>,
    /// The compressed bytes of the current cluster. Only the decoders are reused; this is allocated anew each time.
    input: Vec<u8>,
}

enum ClusterDecoder {
    Deflate(Decompress),
    Zstd(zstd_safe::DCtx<'static>),
}

impl ClusterDecompressor {
    pub(super) fn new(compression: Compression) -> Self {
        match compression {
            Compression::Deflate => Self {
                // qcow2 stores deflate streams without a zlib header.
                bundled: ClusterDecoder::Deflate(Decompress::new(false)),
                host: HostDecoder::deflate(),
                input: Vec::new(),
            },
            Compression::Zstd => Self {
                bundled: ClusterDecoder::Zstd(zstd_safe::DCtx::create()),
                host: HostDecoder::zstd(),
                input: Vec::new(),
            },
        }
    }

    /// Fills `cluster` from the compressed stream that starts at the file offset `offset` and ends within `length`
    /// bytes.
    pub(super) fn decompress(
        &mut self,
        source: &QcowSource<'_>,
        offset: u64,
        length: usize,
        cluster: &mut [u8],
    ) -> Result<()> {
        // An L2 entry cannot express a length of more than two clusters, which bounds this allocation. The stream's
        // last sector may be cut short by the end of the file.
        self.input = vec![0; length.min(source.bytes_from(offset))];
        source.read_at(&mut self.input, offset)?;

        let is_zstd = matches!(self.bundled, ClusterDecoder::Zstd(_));
        let mut decode = |input: &[u8], output: &mut [u8]| match &mut self.host {
            Some(host) => host.decode(input, output),
            None => self.bundled.decode(input, output),
        };
        let filled_bytes = if is_zstd {
            decode_zstd_frames(decode, &self.input, cluster)
        } else {
            decode(&self.input, cluster).unwrap_or(0)
        };

        if filled_bytes != cluster.len() {
            return Err(source.damaged("compressed data does not decompress to a cluster"));
        }
        Ok(())
    }
}

impl ClusterDecoder {
    /// Returns the number of bytes written, or `None` if the input is damaged or does not fit into `output`.
    fn decode(&mut self, input: &[u8], output: &mut [u8]) -> Option<usize> {
        match self {
            Self::Deflate(decoder) => decode_deflate(decoder, input, output),
            Self::Zstd(decoder) => decoder.decompress(output, input).ok(),
        }
    }
}

/// Decodes one deflate stream, and ignores any input after its end.
fn decode_deflate(decoder: &mut Decompress, input: &[u8], cluster: &mut [u8]) -> Option<usize> {
    decoder.reset(false);
    let status = decoder.decompress(input, cluster, FlushDecompress::Finish).ok()?;
    (status == Status::StreamEnd).then(|| decoder.total_out() as usize)
}

/// Decodes zstd frames until the cluster is full or a frame is invalid. Returns the number of bytes written.
///
/// Given the whole input, zstd would take the bytes after the last frame for another frame, and fail. So each frame is
/// measured first, and passed to `decode` alone.
fn decode_zstd_frames(
    mut decode: impl FnMut(&[u8], &mut [u8]) -> Option<usize>,
    mut input: &[u8],
    cluster: &mut [u8],
) -> usize {
    let mut filled_bytes = 0;
    while filled_bytes < cluster.len() {
        let Ok(frame_bytes) = zstd_safe::find_frame_compressed_size(input) else { break };
        if frame_bytes == 0 || frame_bytes > input.len() {
            break;
        }
        let (frame, rest) = input.split_at(frame_bytes);
        let Some(written_bytes) = decode(frame, &mut cluster[filled_bytes..]) else { break };
        filled_bytes += written_bytes;
        input = rest;
    }
    filled_bytes
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// Most hosts have libdeflate, so the tests of whole images do not reach this decoder.
    #[test]
    fn without_libdeflate_a_stream_must_fit_its_cluster() {
        let content: Vec<u8> = (0..4096_u32).map(|at| (at % 251) as u8).collect();
        let mut stream = Vec::new();
        let mut encoder =
            flate2::read::DeflateEncoder::new(&content[..], flate2::Compression::fast());
        encoder.read_to_end(&mut stream).unwrap();
        let padded = [&stream[..], &[0; 100]].concat();

        let mut decoder = Decompress::new(false);
        let mut cluster = vec![0; content.len()];
        assert_eq!(decode_deflate(&mut decoder, &stream[..stream.len() / 2], &mut cluster), None);
        assert_eq!(decode_deflate(&mut decoder, &padded, &mut cluster[..4000]), None);
        assert_eq!(decode_deflate(&mut decoder, &padded, &mut cluster), Some(content.len()));
        assert_eq!(cluster, content);
    }
}
