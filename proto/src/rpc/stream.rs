//! Message streams: the untyped halves that a transport implements, and typed wrappers for them.

use super::{Status, decode, encode};
use bytes::Bytes;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::rc::Rc;
use std::task::{Context, Poll};

/// The untyped receiving half of a call.
///
/// On a server, the stream ends when the client half-closes. On a client, it ends with status OK or yields the error
/// status. Dropping it before then cancels the call.
pub trait RawInbound {
    /// Polls for the next message. Keeps returning `None` after the end. Only one task may poll at a time.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>>;

    /// Returns how much of the next message has arrived, if known. This distinguishes a slow sender from a silent one.
    fn partial_bytes(&self) -> usize {
        0
    }

    /// Makes a server read this stream without waiting for memory. Raft streams use it, because the requests that hold
    /// the memory wait for their messages.
    fn skip_memory_queue(&mut self) {}

    /// Takes the charge for the last message, which otherwise ends at the next poll. Without a quota, there is none.
    fn take_charge(&mut self) -> Option<base::quota::Charge> {
        None
    }

    /// Makes a server accept uncompressed messages up to this size, even if its own limit is lower.
    fn accept_large_messages(&mut self, _bytes: usize) {}
}

/// The untyped sending half of a call.
///
/// Several tasks of a core may wait on it at once, so an implementation must keep every task's waker. It bounds memory
/// by accepting a message only when the flow-control window or its buffer has space. Dropping the last handle is the
/// same as [`close`](RawOutbound::close).
pub trait RawOutbound {
    /// Takes `message` out of its option once there is space. Messages are sent in the order in which they are taken.
    /// `Pending` means backpressure and leaves the message in place. An error means that the call has ended.
    fn poll_send(&self, cx: &mut Context<'_>, message: &mut Option<Bytes>) -> Poll<Result<(), Status>>;

    /// Like [`poll_send`](RawOutbound::poll_send) for the message that is the concatenation of `parts`. It takes them all
    /// at once. By default it copies them into one buffer, which a transport may avoid.
    fn poll_send_parts(&self, cx: &mut Context<'_>, parts: &mut Vec<Bytes>) -> Poll<Result<(), Status>> {
        let mut message = if parts.len() > 1 { Some(parts.concat().into()) } else { parts.pop() };
        let sent = self.poll_send(cx, &mut message);
        parts.clear();
        parts.extend(message);
        sent
    }

    /// Half-closes the call on a client. Has no effect on a server, where the handler's result ends the call.
    fn close(&self);
}

/// The typed receiving half of a call.
#[derive(derive_more::Debug)]
#[debug("Inbound")]
pub struct Inbound<M> {
    raw: Box<dyn RawInbound>,
    message: PhantomData<fn() -> M>,
}

impl<M: prost::Message + Default> Inbound<M> {
    /// Wraps `raw` to decode its messages.
    pub fn new(raw: Box<dyn RawInbound>) -> Inbound<M> {
        Inbound { raw, message: PhantomData }
    }

    /// See [`RawInbound::partial_bytes`].
    pub fn partial_bytes(&self) -> usize {
        self.raw.partial_bytes()
    }

    /// Returns the next message, or `None` at the end.
    ///
    /// Cancel-safe: dropping the future loses no message.
    ///
    /// # Errors
    /// The call's status, or INTERNAL for a message that cannot be decoded. The stream stays usable after the latter.
    pub async fn next(&mut self) -> Result<Option<M>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Like [`next`](Inbound::next), but leaves the decoding to the caller.
    ///
    /// # Errors
    /// The call's status.
    pub async fn next_encoded(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.raw.poll_message(cx)).await.transpose()
    }

    /// The polling form of [`next`](Inbound::next).
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<M>, Status>> {
        self.raw.poll_message(cx).map(|message| message.transpose()?.map(decode).transpose())
    }

    /// Returns the only message of a stream. Further messages are ignored.
    ///
    /// # Errors
    /// As [`next`](Inbound::next), and INTERNAL if the stream ends without a message.
    pub async fn one(mut self) -> Result<M, Status> {
        self.next().await?.ok_or_else(|| Status::internal("the stream ended without its message"))
    }

    /// Returns the untyped stream.
    pub fn into_raw(self) -> Box<dyn RawInbound> {
        self.raw
    }
}

/// The typed sending half of a call. Clones send on the same call.
#[derive(derive_more::Debug)]
#[debug("Outbound")]
pub struct Outbound<M> {
    raw: Rc<dyn RawOutbound>,
    message: PhantomData<fn(M)>,
}

impl<M: prost::Message> Outbound<M> {
    /// Wraps `raw` to encode its messages.
    pub fn new(raw: Rc<dyn RawOutbound>) -> Outbound<M> {
        Outbound { raw, message: PhantomData }
    }

    /// Waits for buffer space, then sends a message. If the future is dropped while it waits, nothing is sent.
    ///
    /// # Errors
    /// The status that ended the call. CANCELLED or UNAVAILABLE if the other side has disconnected.
    pub async fn send(&self, message: &M) -> Result<(), Status> {
        self.send_encoded(encode(message)).await
    }

    /// Like [`send`](Outbound::send), for a message that is already encoded.
    pub async fn send_encoded(&self, message: Bytes) -> Result<(), Status> {
        let mut message = Some(message);
        poll_fn(|cx| self.raw.poll_send(cx, &mut message)).await
    }

    /// Half-closes the call on a client. Has no effect on a server.
    pub fn close(&self) {
        self.raw.close();
    }

    /// Returns the untyped stream.
    pub fn into_raw(self) -> Rc<dyn RawOutbound> {
        self.raw
    }
}

impl<M> Clone for Outbound<M> {
    fn clone(&self) -> Outbound<M> {
        Outbound { raw: Rc::clone(&self.raw), message: PhantomData }
    }
}
