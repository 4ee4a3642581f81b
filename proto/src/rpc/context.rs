//! The deadline, metadata and peer address of a call.

use std::any::Any;
use std::net::SocketAddr;
use std::rc::Rc;

/// The context of a call. A client sets it, and a handler receives it.
#[derive(Clone, Debug, Default)]
pub struct CallContext {
    /// The deadline (`grpc-timeout`) on this core's clock, if any.
    pub deadline: Option<base::Instant>,
    /// The custom metadata that the client sent.
    pub metadata: Metadata,
    /// The client's address. `None` on a client, and for a call that did not arrive on a socket.
    pub peer: Option<SocketAddr>,
    /// The transport's record of the authenticated client. `None` on a client, and without TLS.
    pub caller: Option<Rc<dyn Any>>,
}

impl CallContext {
    /// Creates a client context with only a deadline.
    pub fn with_deadline(deadline: base::Instant) -> CallContext {
        CallContext { deadline: Some(deadline), ..CallContext::default() }
    }
}

/// Custom metadata: pairs of a lower-case ASCII name and a value, in the order sent; names may repeat.
///
/// A name that ends in `-bin` has a binary value, which the transport encodes as base64. Other values are printable
/// ASCII. Names reserved by gRPC and HTTP/2 (`:path`, `te`, `grpc-…`) do not appear.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata(Vec<(String, Vec<u8>)>);

impl Metadata {
    /// Creates empty metadata.
    pub fn new() -> Metadata {
        Metadata::default()
    }

    /// Adds a pair, converting the name to lower case.
    pub fn push(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        self.0.push((name.to_ascii_lowercase(), value.into()));
    }

    /// Returns the first value of `name`, which must be lower-case.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.iter().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Returns the first value of `name`, or `None` if it is absent or not UTF-8.
    pub fn get_str(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.get(name)?).ok()
    }

    /// Returns all pairs in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_slice()))
    }

    /// Returns the number of pairs.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_lower_case_and_the_first_of_equal_names_wins() {
        let mut metadata = Metadata::new();
        metadata.push("Forwarded-Host", "a:1");
        metadata.push("forwarded-host", "b:2");
        metadata.push("trace-bin", vec![0xff]);
        assert_eq!(metadata.get_str("forwarded-host"), Some("a:1"));
        assert_eq!(metadata.get("trace-bin"), Some(&[0xff][..]));
        assert_eq!(metadata.get_str("trace-bin"), None);
        assert_eq!(metadata.get("absent"), None);
        assert_eq!(metadata.len(), 3);
    }
}
