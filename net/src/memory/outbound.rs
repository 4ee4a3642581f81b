//! Memory accounting for outgoing messages.

use super::ConnectionMemory;
use crate::grpc::message::{PREFIX_BYTES, prefix};
use crate::metrics::{add, sub};
use bytes::{Buf, Bytes};
use std::cell::Cell;
use std::io::IoSlice;
use std::rc::Rc;

/// A framed response or client request. It is charged to its connection, and optionally to its stream, until h2 has
/// copied its bytes out.
pub(crate) struct OutMessage {
    prefix: [u8; PREFIX_BYTES],
    prefix_offset: usize,
    body: Bytes,
    memory: Rc<ConnectionMemory>,
    /// The stream's count of unwritten bytes, if the message is charged to its stream.
    stream: Option<Rc<Cell<u64>>>,
}

impl OutMessage {
    pub(crate) fn new(
        memory: &Rc<ConnectionMemory>,
        stream: Option<Rc<Cell<u64>>>,
        is_compressed: bool,
        body: Bytes,
    ) -> OutMessage {
        let (prefix, memory) = (prefix(is_compressed, body.len()), Rc::clone(memory));
        OutMessage { prefix, prefix_offset: 0, body, memory, stream }.charged()
    }

    /// Returns one part of an uncompressed message. Only the first has the prefix, and so a `message_len`.
    pub(crate) fn part(
        memory: &Rc<ConnectionMemory>,
        stream: Rc<Cell<u64>>,
        message_len: Option<usize>,
        body: Bytes,
    ) -> OutMessage {
        let (prefix, prefix_offset) =
            message_len.map_or(([0; PREFIX_BYTES], PREFIX_BYTES), |len| (prefix(false, len), 0));
        OutMessage { prefix, prefix_offset, body, memory: Rc::clone(memory), stream: Some(stream) }.charged()
    }

    /// Returns `body` without a gRPC prefix.
    pub(crate) fn unframed(memory: &Rc<ConnectionMemory>, body: Bytes) -> OutMessage {
        let (prefix, memory) = ([0; PREFIX_BYTES], Rc::clone(memory));
        OutMessage { prefix, prefix_offset: PREFIX_BYTES, body, memory, stream: None }.charged()
    }

    /// Returns an empty buffer for the DATA frame that ends a stream.
    pub(crate) fn end_of_stream(memory: &Rc<ConnectionMemory>) -> OutMessage {
        OutMessage::unframed(memory, Bytes::new())
    }

    fn charged(self) -> OutMessage {
        let bytes = self.remaining() as u64;
        add(&self.memory.outbound, bytes);
        add(&self.memory.metrics.outbound_bytes, bytes);
        if let Some(stream) = &self.stream {
            add(stream, bytes);
        }
        self
    }

    fn discharge(&self, bytes: usize) {
        let bytes = bytes as u64;
        sub(&self.memory.outbound, bytes);
        sub(&self.memory.metrics.outbound_bytes, bytes);
        if let Some(stream) = &self.stream {
            sub(stream, bytes);
        }
        self.memory.has_drained.set(true);
    }
}

impl Buf for OutMessage {
    fn remaining(&self) -> usize {
        PREFIX_BYTES - self.prefix_offset + self.body.len()
    }

    fn chunk(&self) -> &[u8] {
        if self.prefix_offset < PREFIX_BYTES { &self.prefix[self.prefix_offset..] } else { &self.body }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = [&self.prefix[self.prefix_offset..], &self.body[..]];
        let filled = parts.into_iter().filter(|part| !part.is_empty());
        slices.iter_mut().zip(filled).map(|(slice, part)| *slice = IoSlice::new(part)).count()
    }

    fn advance(&mut self, count: usize) {
        let of_prefix = count.min(PREFIX_BYTES - self.prefix_offset);
        self.prefix_offset += of_prefix;
        self.body.advance(count - of_prefix);
        self.discharge(count);
        self.memory.frames_sent.set(self.memory.frames_sent.get() + 1);
    }
}

impl Drop for OutMessage {
    fn drop(&mut self) {
        self.discharge(self.remaining());
    }
}
