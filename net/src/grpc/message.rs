//! gRPC message framing: a one-byte compressed flag, a four-byte length, and the message.

use bytes::{Buf, Bytes};
use proto::rpc::Status;

pub(crate) const PREFIX_BYTES: usize = 5;
/// The buffer of a message that spans chunks grows to this multiple of the bytes received.
const GROWTH_FACTOR: usize = 4;
/// Beyond this size it grows to the whole message, because a later copy would hold the core for too long.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// A received message, not yet decompressed.
#[derive(Debug, PartialEq, Eq)]
pub struct Framed {
    pub is_compressed: bool,
    pub bytes: Bytes,
}

/// An error in the message framing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("message of {0} bytes is larger than the limit of {1}")]
    TooLarge(usize, usize),
    #[error("compressed flag is {0}, neither 0 nor 1")]
    BadFlag(u8),
}

impl From<FrameError> for Status {
    fn from(error: FrameError) -> Status {
        match error {
            FrameError::TooLarge(..) => Status::resource_exhausted(error.to_string()),
            FrameError::BadFlag(_) => Status::internal(error.to_string()),
        }
    }
}

/// Splits a stream of chunks into messages.
///
/// A message within one chunk is a slice of that chunk. A message that spans chunks is copied into a buffer that grows
/// as data arrives, so a large declared length alone allocates nothing.
#[derive(Debug)]
pub struct Deframer {
    chunk: Bytes,
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    body: Vec<u8>,
    message_bytes_max: usize,
}

impl Deframer {
    pub fn new(message_bytes_max: usize) -> Deframer {
        Deframer { chunk: Bytes::new(), prefix: [0; PREFIX_BYTES], prefix_len: 0, body: Vec::new(), message_bytes_max }
    }

    /// Accepts messages of at least `bytes` from now on.
    pub fn raise_limit(&mut self, bytes: usize) {
        self.message_bytes_max = self.message_bytes_max.max(bytes);
    }

    /// Supplies the next chunk. Call it only after [`Deframer::next_message`] has returned `None`.
    pub fn feed(&mut self, chunk: Bytes) {
        assert!(self.chunk.is_empty(), "the previous chunk was not consumed");
        self.chunk = chunk;
    }

    /// Returns the declared length of the next message, once its prefix has arrived.
    pub(crate) fn next_len(&mut self) -> Result<Option<usize>, FrameError> {
        Ok((self.prefix_len == PREFIX_BYTES || self.take_prefix()?).then(|| self.message_len()))
    }

    /// Returns the next complete message, or `None` if more bytes are needed.
    pub fn next_message(&mut self) -> Result<Option<Framed>, FrameError> {
        let Some(len) = self.next_len()? else { return Ok(None) };
        let have = self.body.len() + self.chunk.len();
        if have < len {
            self.gather(self.chunk.len());
            return Ok(None);
        }
        let bytes = if self.body.is_empty() {
            self.chunk.split_to(len)
        } else {
            self.gather(len - self.body.len());
            std::mem::take(&mut self.body).into()
        };
        self.prefix_len = 0;
        Ok(Some(Framed { is_compressed: self.prefix[0] == 1, bytes }))
    }

    /// Returns the number of buffered bytes of the incomplete message.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.body.len()
    }

    /// Returns whether no message is partly received, so that the stream may end.
    pub fn is_at_boundary(&self) -> bool {
        self.prefix_len == 0 && self.chunk.is_empty()
    }

    /// Moves `count` bytes from the chunk to the body. The body grows only when it is full, because a reallocation
    /// copies the whole block and makes unused capacity resident.
    fn gather(&mut self, count: usize) {
        let needed = self.body.len() + count;
        if needed > self.body.capacity() {
            let wanted = Some(GROWTH_FACTOR * needed).filter(|bytes| *bytes <= COPIED_BYTES_MAX).unwrap_or(usize::MAX);
            self.body.reserve_exact(wanted.min(self.message_len()) - self.body.len());
        }
        self.body.extend_from_slice(&self.chunk[..count]);
        self.chunk.advance(count);
    }

    fn take_prefix(&mut self) -> Result<bool, FrameError> {
        let take = (PREFIX_BYTES - self.prefix_len).min(self.chunk.len());
        self.chunk.copy_to_slice(&mut self.prefix[self.prefix_len..self.prefix_len + take]);
        self.prefix_len += take;
        if self.prefix_len > 0 && self.prefix[0] > 1 {
            return Err(FrameError::BadFlag(self.prefix[0]));
        }
        if self.prefix_len < PREFIX_BYTES {
            return Ok(false);
        }
        if self.message_len() > self.message_bytes_max {
            return Err(FrameError::TooLarge(self.message_len(), self.message_bytes_max));
        }
        Ok(true)
    }

    fn message_len(&self) -> usize {
        let [_, a, b, c, d] = self.prefix;
        u32::from_be_bytes([a, b, c, d]) as usize
    }
}

/// Returns the five-byte prefix for a message of `len` bytes.
pub fn prefix(is_compressed: bool, len: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(len).expect("callers bound messages below 4 GiB").to_be_bytes();
    [u8::from(is_compressed), a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_of(messages: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for message in messages {
            out.extend_from_slice(&prefix(false, message.len()));
            out.extend_from_slice(message);
        }
        out
    }

    #[test]
    fn any_chunking_yields_the_same_messages() {
        let messages: [&[u8]; 4] = [b"", b"one", b"a longer second message", b""];
        let stream = stream_of(&messages);
        for step in 1..=stream.len() {
            let mut deframer = Deframer::new(100);
            let mut seen = Vec::new();
            for chunk in stream.chunks(step) {
                deframer.feed(Bytes::copy_from_slice(chunk));
                while let Some(message) = deframer.next_message().expect("well-formed") {
                    assert!(!message.is_compressed);
                    seen.push(message.bytes);
                }
            }
            assert_eq!(seen, messages, "in steps of {step}");
            assert!(deframer.is_at_boundary());
        }
    }

    #[test]
    fn a_message_inside_one_chunk_is_not_copied() {
        let chunk = Bytes::from(stream_of(&[b"hello"]));
        let mut deframer = Deframer::new(100);
        deframer.feed(chunk.clone());
        let message = deframer.next_message().expect("well-formed").expect("complete");
        assert_eq!(message.bytes.as_ptr(), chunk[PREFIX_BYTES..].as_ptr());
    }

    #[test]
    fn a_partial_message_is_not_a_boundary() {
        let stream = stream_of(&[b"hello"]);
        for cut in 1..stream.len() {
            let mut deframer = Deframer::new(100);
            deframer.feed(Bytes::copy_from_slice(&stream[..cut]));
            assert_eq!(deframer.next_message(), Ok(None));
            assert!(!deframer.is_at_boundary(), "cut at {cut}");
        }
    }

    #[test]
    fn an_invalid_prefix_fails_before_the_body_arrives() {
        let mut deframer = Deframer::new(10);
        deframer.feed(Bytes::from_static(&[0, 0, 0, 0, 11]));
        assert_eq!(deframer.next_message(), Err(FrameError::TooLarge(11, 10)));
        let mut deframer = Deframer::new(10);
        deframer.feed(Bytes::from_static(&[7]));
        assert_eq!(deframer.next_message(), Err(FrameError::BadFlag(7)));
    }

    #[test]
    fn a_body_grows_only_when_it_is_full() {
        let mut deframer = Deframer::new(1 << 20);
        for chunk in stream_of(&[&[7; 100_000]]).chunks(1000).take(100) {
            let capacity = deframer.body.capacity();
            deframer.feed(Bytes::copy_from_slice(chunk));
            assert_eq!(deframer.next_message(), Ok(None));
            assert_eq!(deframer.body.capacity() > capacity, deframer.body.len() > capacity);
            assert!(deframer.body.capacity() <= 100_000);
        }
    }

    #[test]
    fn a_large_announced_length_reserves_little() {
        let mut deframer = Deframer::new(1 << 28);
        deframer.feed(Bytes::from_static(&[0, 0x10, 0, 0, 0, 1, 2, 3]));
        assert_eq!(deframer.next_message(), Ok(None));
        assert!(deframer.body.capacity() < 4096);
    }

    #[test]
    fn a_large_body_is_not_copied_again() {
        let mut deframer = Deframer::new(1 << 28);
        deframer.feed([&prefix(false, 64 << 20)[..], &vec![0; 512 << 10]].concat().into());
        assert_eq!((deframer.next_message(), deframer.body.capacity()), (Ok(None), 64 << 20));
    }
}
