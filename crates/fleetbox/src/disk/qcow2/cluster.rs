//! Owns getting the bytes of one cluster: reading them as they are, or decompressing them to exactly one cluster. It
//! must not write anything.

use flate2::{Decompress, FlushDecompress, Status};
use zstd::zstd_safe;

use super::QcowSource;
use super::header::Compression;
use crate::base::error::Result;
use crate::sys::host_library::HostDecoder;

/// Decompresses clusters. Each thread has its own and uses its buffers again.
pub(super) struct ClusterDecompressor {
    bundled: ClusterDecoder,
    host: Option<HostDecoder>,
    input: Vec<u8>,
}

enum ClusterDecoder {
    Deflate(Decompress),
    Zstd(zstd_safe::DCtx<'static>),
}

impl ClusterDecompressor {
    pub(super) fn new(compression: Compression) -> Self {
        let (bundled, host) = match compression {
            Compression::Deflate => {
                (ClusterDecoder::Deflate(Decompress::new(false)), HostDecoder::deflate())
            }
            Compression::Zstd => {
                (ClusterDecoder::Zstd(zstd_safe::DCtx::create()), HostDecoder::zstd())
            }
        };
        Self { bundled, host, input: Vec::new() }
    }

    /// Fills `cluster` from the stream at `offset`. A stream that does not fill exactly one cluster is damaged.
    pub(super) fn decompress(
        &mut self,
        source: &QcowSource<'_>,
        (offset, length): (u64, usize),
        cluster: &mut [u8],
    ) -> Result<()> {
        // `length` is at most 2^(cluster_bits - 8) sectors, twice a cluster.
        let rest = source.length_bytes.saturating_sub(offset);
        self.input = vec![0; length.min(usize::try_from(rest).unwrap_or(usize::MAX))];
        source.read_at(&mut self.input, offset)?;
        let is_zstd = matches!(self.bundled, ClusterDecoder::Zstd(_));
        let mut decode = |input: &[u8], output: &mut [u8]| match (&mut self.host, &mut self.bundled)
        {
            (Some(host), _) => host.decode(input, output),
            (None, ClusterDecoder::Deflate(own)) => decode_deflate(own, input, output),
            (None, ClusterDecoder::Zstd(own)) => own.decompress(output, input).ok(),
        };
        let filled = if is_zstd {
            decode_zstd_frames(decode, &self.input, cluster)
        } else {
            decode(&self.input, cluster).unwrap_or(0)
        };
        if filled == cluster.len() {
            return Ok(());
        }
        Err(source.damaged("compressed data does not decompress to a cluster"))
    }
}

/// Returns the number of bytes written, or `None` if the stream is damaged or does not fit.
fn decode_deflate(decoder: &mut Decompress, input: &[u8], cluster: &mut [u8]) -> Option<usize> {
    decoder.reset(false);
    let status = decoder.decompress(input, cluster, FlushDecompress::Finish).ok()?;
    (status == Status::StreamEnd).then(|| decoder.total_out() as usize)
}

/// Decompresses one frame after another until the cluster is full, and returns the number of bytes written. The input
/// is padded to a sector, so the end of the data is found by the length of each frame.
fn decode_zstd_frames(
    mut decode: impl FnMut(&[u8], &mut [u8]) -> Option<usize>,
    input: &[u8],
    cluster: &mut [u8],
) -> usize {
    let (mut read, mut filled) = (0, 0);
    while filled < cluster.len() {
        let Ok(frame) = zstd_safe::find_frame_compressed_size(&input[read..]) else { break };
        let frame_end = read.saturating_add(frame);
        let Some(bytes) = input.get(read..frame_end).filter(|bytes| !bytes.is_empty()) else {
            break;
        };
        let Some(written) = decode(bytes, &mut cluster[filled..]) else { break };
        read = frame_end;
        filled += written;
    }
    filled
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
