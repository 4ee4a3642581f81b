//! Read buffers from a per-core pool.

use executor::io::{AsyncRead, ReadBuf};
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

const READ_BYTES: usize = 64 << 10;
/// Maximum number of idle buffers per core.
const BUFFERS_KEPT: usize = 4;

thread_local! {
    /// A connection's task consumes all that it reads before it yields, so one or two buffers serve all of a core's
    /// connections.
    static BUFFERS: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

/// A 64 KiB buffer with unconsumed input. It returns to the core's pool when dropped.
pub(crate) struct ReadBuffer {
    buffer: Box<[u8]>,
    at: usize,
    len: usize,
}

impl ReadBuffer {
    /// Takes a buffer from the pool, or allocates one.
    pub(crate) fn empty() -> ReadBuffer {
        let buffer = BUFFERS.with_borrow_mut(Vec::pop);
        ReadBuffer { buffer: buffer.unwrap_or_else(|| vec![0; READ_BYTES].into_boxed_slice()), at: 0, len: 0 }
    }

    /// Replaces the contents with one read from `io`. Returns 0 at EOF.
    pub(crate) fn poll_fill(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(&mut self.buffer);
        ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
        (self.at, self.len) = (0, buffer.filled().len());
        Poll::Ready(Ok(self.len))
    }

    /// Returns the unconsumed bytes.
    pub(crate) fn unread(&self) -> &[u8] {
        &self.buffer[self.at..self.len]
    }

    /// Consumes `count` bytes.
    pub(crate) fn advance(&mut self, count: usize) {
        self.at += count;
        assert!(self.at <= self.len, "advanced past the end of the buffer");
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        BUFFERS.with_borrow_mut(|buffers| {
            if buffers.len() < BUFFERS_KEPT {
                buffers.push(buffer);
            }
        });
    }
}
