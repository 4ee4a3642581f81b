//! Request forwarding. A client that cannot reach a server sends its calls to a proxy, and names the target in their
//! metadata.

use crate::guard::{Caller, USER_KEY};
use proto::rpc::{CallContext, Metadata, RawInbound, RawOutbound, Shape, Status, Streams};
use std::collections::BTreeSet;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

/// A set of `/service/method` paths. Kept in a `static`, it provides the `&'static str` that a channel needs.
pub struct MethodPaths(BTreeSet<String>);

impl MethodPaths {
    /// Collects the paths of all methods of `services`.
    pub fn new(services: &[(&str, &[(&str, Shape)])]) -> MethodPaths {
        let paths_of = |(name, methods): &(&str, &[(&str, Shape)])| {
            methods.iter().map(|(method, _)| format!("/{name}/{method}")).collect::<Vec<_>>()
        };
        MethodPaths(services.iter().flat_map(paths_of).collect())
    }

    /// Returns the path of a method, or `None` if the method is unknown.
    pub fn find(&self, service: &str, method: &str) -> Option<&str> {
        self.0.get(&format!("/{service}/{method}")).map(String::as_str)
    }
}

/// Returns the context for a forwarded call. It omits the metadata key `name`, so that the call is not forwarded again.
///
/// It names the caller even if authorization is off here, because the target would otherwise serve it as this node.
pub fn forwarded_context(cx: &CallContext, name: &str) -> CallContext {
    let mut metadata = Metadata::new();
    let others = cx.metadata.iter().filter(|(other, _)| *other != name && *other != USER_KEY);
    others.for_each(|(name, value)| metadata.push(name, value));
    let mut forwarded = CallContext { metadata, deadline: cx.deadline, ..CallContext::default() };
    if let Some(caller) = Caller::of(cx) {
        caller.delegate(&mut forwarded);
    }
    forwarded
}

/// Relays a stream's requests to the target server and its responses back, until the target finishes the call.
///
/// # Errors
/// Returns the target's status, or the error of either stream.
pub async fn relay(
    (mut responses, requests): Streams,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    let mut forward_requests = pin!(async {
        copy_messages(&mut *inbound, &*requests).await?;
        requests.close();
        pending::<Result<(), Status>>().await
    });
    let mut forward_responses = pin!(copy_messages(&mut *responses, &*outbound));
    poll_fn(|cx| match forward_responses.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(result),
        Poll::Pending => forward_requests.as_mut().poll(cx),
    })
    .await
}

/// Sends each message of `from` to `to`, until `from` ends or either fails.
pub(crate) async fn copy_messages(from: &mut dyn RawInbound, to: &dyn RawOutbound) -> Result<(), Status> {
    while let Some(message) = poll_fn(|cx| from.poll_message(cx)).await {
        let mut message = Some(message?);
        poll_fn(|cx| to.poll_send(cx, &mut message)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_found_for_methods_that_exist() {
        let paths = MethodPaths::new(&[("a.A", &[("One", Shape::Unary)]), ("b.B", &[("Two", Shape::Bidi)])]);
        assert_eq!(paths.find("a.A", "One"), Some("/a.A/One"));
        assert_eq!(paths.find("a.A", "Two"), None);
    }

    #[test]
    fn a_forwarded_call_omits_the_forwarding_metadata() {
        let mut metadata = Metadata::new();
        metadata.push("target", "b:2");
        metadata.push("kept", "1");
        let forwarded = forwarded_context(&CallContext { metadata, ..CallContext::default() }, "target");
        assert_eq!((forwarded.metadata.get("target"), forwarded.metadata.get_str("kept")), (None, Some("1")));
    }
}
