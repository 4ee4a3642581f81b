//! [`Service`], to which a transport dispatches calls, and [`Channel`], on which a stub makes them.

use super::{CallContext, RawInbound, RawOutbound, Status};
use bytes::Bytes;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

/// A boxed future that stays on its core.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Which sides of a method stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One request, one response.
    Unary,
    /// One request, many responses.
    ServerStream,
    /// Many requests, one response.
    ClientStream,
    /// Many requests, many responses.
    Bidi,
}

/// An untyped service: methods are names and messages are bytes.
///
/// The transport calls [`shape`](Service::shape) first, then [`unary`](Service::unary) for [`Shape::Unary`] and
/// [`stream`](Service::stream) otherwise. Dropping the future cancels the call.
pub trait Service: 'static {
    /// Returns the full name, e.g. `tikvpb.Tikv`.
    fn name(&self) -> &'static str;

    /// Returns the shape of a method, or `None` for an unknown one. The transport then responds with UNIMPLEMENTED.
    fn shape(&self, method: &str) -> Option<Shape>;

    /// Handles a unary call. Fails with UNIMPLEMENTED if the method is not unary.
    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>>;

    /// Returns the response that makes the client of a unary method try again later, if the protocol has one. The
    /// transport sends it instead of RESOURCE_EXHAUSTED when it has no memory for the request.
    fn busy_response(&self, _method: &str, _reason: &str) -> Option<Bytes> {
        None
    }

    /// Handles a streaming call. The result is the call's status, which is sent after the last response. Fails with
    /// UNIMPLEMENTED if the method is unary.
    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>>;
}

/// An untyped client channel. Dropping a future, or a stream's inbound half, cancels the call.
pub trait Channel: 'static {
    /// Makes a unary call to `path` (`/tikvpb.Tikv/RawGet`).
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>>;

    /// Starts a streaming call. The future resolves once messages can be sent, possibly before the server responds. The
    /// inbound half yields the call's status.
    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>>;
}

/// The two halves of a call in progress.
pub type Streams = (Box<dyn RawInbound>, Rc<dyn RawOutbound>);

impl<C: Channel + ?Sized> Channel for Rc<C> {
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        (**self).unary(path, cx, request)
    }

    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>> {
        (**self).stream(path, cx)
    }
}

/// Returns a future that fails immediately with `status`.
pub fn refuse<T: 'static>(status: Status) -> LocalFuture<Result<T, Status>> {
    Box::pin(std::future::ready(Err(status)))
}
