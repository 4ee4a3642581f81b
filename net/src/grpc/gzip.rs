//! Per-message gzip, with a limit on the decompressed size.

use bytes::Bytes;
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use proto::rpc::Status;
use std::io::Read;

/// Messages smaller than this are not worth compressing.
pub(crate) const COMPRESS_BYTES_MIN: usize = 1024;

/// Deflate's maximum compression ratio, according to zlib's technical notes.
const DEFLATE_RATIO_MAX: usize = 1032;

/// Why a message could not be inflated.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InflateError {
    #[error("the decompressed message exceeds the limit of {0} bytes")]
    TooLarge(usize),
    #[error("the message is not valid gzip")]
    Corrupt,
}

impl From<InflateError> for Status {
    fn from(error: InflateError) -> Status {
        match error {
            InflateError::TooLarge(_) => Status::resource_exhausted(error.to_string()),
            InflateError::Corrupt => Status::internal(error.to_string()),
        }
    }
}

/// Returns the decompressed size that `message` declares in its last four bytes (RFC 1952, section 2.3.1). [`inflate`]
/// enforces that size, so the caller can reserve memory in advance.
///
/// # Errors
/// Fails if the size exceeds `bytes_max`, or is impossible for a message of this length.
pub(crate) fn inflated_len(message: &[u8], bytes_max: usize) -> Result<usize, InflateError> {
    let (_, last) = message.split_last_chunk::<4>().ok_or(InflateError::Corrupt)?;
    let len = u32::from_le_bytes(*last) as usize;
    if len / DEFLATE_RATIO_MAX > message.len() {
        return Err(InflateError::Corrupt);
    }
    if len > bytes_max {
        return Err(InflateError::TooLarge(bytes_max));
    }
    Ok(len)
}

/// Decompresses `message` to at most `bytes_max` bytes. The CPU cost is proportional to the output.
///
/// # Errors
/// Fails as `inflated_len` does, or if the message is not valid gzip or differs from its declared size.
pub fn inflate(message: &[u8], bytes_max: usize) -> Result<Bytes, InflateError> {
    let len = inflated_len(message, bytes_max)?;
    let mut out = Vec::with_capacity(len);
    GzDecoder::new(message).take(len as u64 + 1).read_to_end(&mut out).map_err(|_| InflateError::Corrupt)?;
    if out.len() != len {
        return Err(InflateError::Corrupt);
    }
    Ok(Bytes::from(out))
}

/// Compresses `message` at the fastest level.
pub fn deflate(message: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(message.len() / 2);
    GzEncoder::new(message, Compression::fast()).read_to_end(&mut out).expect("reading from memory does not fail");
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_round_trips() {
        let message: Vec<u8> = (0..100_000u32).map(|i| (i % 251) as u8).collect();
        let small = deflate(&message);
        assert!(small.len() < message.len() / 4);
        assert_eq!(inflate(&small, message.len()).expect("fits"), message);
    }

    #[test]
    fn a_bomb_is_stopped_at_the_limit() {
        let bomb = deflate(&vec![0; 10 << 20]);
        assert!(bomb.len() < 100_000);
        assert_eq!(inflate(&bomb, 1 << 20), Err(InflateError::TooLarge(1 << 20)));
    }

    #[test]
    fn the_declared_size_is_enforced() {
        let whole = deflate(&vec![0; 100_000]);
        assert_eq!(inflated_len(&whole, 100_000), Ok(100_000));
        for declared in [0u32, 99_999, 100_001] {
            let mut forged = whole.to_vec();
            let at = forged.len() - 4;
            forged[at..].copy_from_slice(&declared.to_le_bytes());
            assert_eq!(inflate(&forged, 1 << 20), Err(InflateError::Corrupt), "declares {declared}");
        }
        let mut impossible = whole.to_vec();
        let at = impossible.len() - 4;
        impossible[at..].copy_from_slice(&(200u32 << 20).to_le_bytes());
        assert_eq!(inflated_len(&impossible, 256 << 20), Err(InflateError::Corrupt), "exceeds deflate's ratio");
        assert_eq!(inflate(&deflate(b""), 0), Ok(Bytes::new()));
    }

    #[test]
    fn garbage_and_truncated_streams_are_corrupt() {
        assert_eq!(inflate(b"not gzip", 100), Err(InflateError::Corrupt));
        let whole = deflate(b"some text that is long enough");
        assert_eq!(inflate(&whole[..whole.len() - 9], 100), Err(InflateError::Corrupt));
    }
}
