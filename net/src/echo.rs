//! An echo service for tests and benchmarks. It measures only the cost of the transport.

use crate::forward::copy_messages;
use bytes::Bytes;
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use std::rc::Rc;

/// The path of the unary method.
pub const CALL: &str = "/basalt.Echo/Call";
/// The path of the bidirectional method.
pub const STREAM: &str = "/basalt.Echo/Stream";

/// The service `basalt.Echo`. Its methods `Call` (unary) and `Stream` (bidirectional) return each message unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Echo;

impl Service for Echo {
    fn name(&self) -> &'static str {
        "basalt.Echo"
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        match method {
            "Call" => Some(Shape::Unary),
            "Stream" => Some(Shape::Bidi),
            _ => None,
        }
    }

    fn unary(&self, method: &str, _cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        if method == "Call" {
            Box::pin(std::future::ready(Ok(request)))
        } else {
            refuse(Status::no_method(self.name(), method))
        }
    }

    fn stream(
        &self,
        method: &str,
        _cx: CallContext,
        mut inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        if method != "Stream" {
            return refuse(Status::no_method(self.name(), method));
        }
        Box::pin(async move { copy_messages(&mut *inbound, &*outbound).await })
    }
}
