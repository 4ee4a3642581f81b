//! Reassembles gRPC messages from the DATA frames of one stream.

use anyhow::{Result, bail};

/// Length of the gRPC message prefix: a compression flag and the message length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Returns the prefix of an uncompressed `message`.
pub(crate) fn message_prefix(message: &[u8]) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = (message.len() as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Buffers an incomplete message. The server's message size limit bounds the buffer.
#[derive(Default)]
pub(crate) struct Deframer {
    partial: Vec<u8>,
}

impl Deframer {
    /// Calls `each` for every message that `data` completes.
    ///
    /// # Errors
    /// Fails on a compressed message, which the client never requests, or if `each` fails.
    pub(crate) fn feed(&mut self, data: &[u8], each: &mut impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        if self.partial.is_empty() {
            let taken = take_messages(data, each)?;
            self.partial.extend_from_slice(&data[taken..]);
        } else {
            self.partial.extend_from_slice(data);
            let taken = take_messages(&self.partial, each)?;
            self.partial.drain(..taken);
        }
        Ok(())
    }
}

/// Calls `each` on the complete messages at the front of `bytes` and returns the number of bytes consumed.
fn take_messages(bytes: &[u8], each: &mut impl FnMut(&[u8]) -> Result<()>) -> Result<usize> {
    let mut at = 0;
    while let Some(prefix) = bytes[at..].first_chunk::<PREFIX_BYTES>() {
        if prefix[0] != 0 {
            bail!("the server sent a compressed response");
        }
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        let start = at + PREFIX_BYTES;
        let Some(message) = bytes.get(start..start + length) else {
            break;
        };
        each(message)?;
        at = start + length;
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&message_prefix(message)[..], message].concat()
    }

    #[test]
    fn reassembles_messages_split_at_any_offset() {
        let mut bytes = framed(b"one");
        bytes.extend(framed(b""));
        bytes.extend(framed(b"three"));
        for size in 1..=bytes.len() {
            let mut seen = Vec::new();
            let mut deframer = Deframer::default();
            for part in bytes.chunks(size) {
                let each = &mut |message: &[u8]| {
                    seen.push(message.to_vec());
                    Ok(())
                };
                deframer.feed(part, each).expect("not compressed");
            }
            assert_eq!(seen, [b"one".to_vec(), b"".to_vec(), b"three".to_vec()]);
        }
    }

    #[test]
    fn a_compressed_message_is_an_error() {
        let each = &mut |_: &[u8]| Ok(());
        assert!(Deframer::default().feed(&[1, 0, 0, 0, 0], each).is_err());
    }
}
