//! The connections beyond a server's limit, which keep clients from crowding out the cluster's own traffic.
//!
//! Only a request shows who has connected. A connection in the reserve is therefore *provisional* until a Basalt process
//! makes a call on it. Until then it serves only health checks and plain HTTP, and is closed after a short time or when
//! a newer one needs its place. This is no access control: any client can send Basalt's user agent.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use executor::Notify;
use http::header::USER_AGENT;

/// Time for a TLS handshake and a first call over a long link.
const PROVISIONAL_TIME: Duration = Duration::from_secs(3);

/// The provisional connections of a core, oldest first.
#[derive(Default)]
pub(crate) struct Reserve(RefCell<VecDeque<Weak<Provisional>>>);

/// The state of a connection that was accepted beyond the limit.
#[derive(Default)]
pub(crate) struct Provisional {
    is_confirmed: Cell<bool>,
    has_called: Cell<bool>,
    displaced: Notify,
}

impl Reserve {
    /// Admits a connection. If the reserve `is_full`, the oldest client makes room, or else the oldest silent one.
    pub(super) fn admit(&self, is_full: bool) -> Option<Rc<Provisional>> {
        let mut queue = self.0.borrow_mut();
        queue.retain(|other| other.upgrade().is_some_and(|other| !other.is_confirmed.get()));
        if is_full {
            let client = queue.iter().position(|other| other.upgrade().is_some_and(|other| other.has_called.get()));
            queue.remove(client.unwrap_or(0))?.upgrade()?.displaced.notify();
        }
        let admitted = Rc::default();
        queue.push_back(Rc::downgrade(&admitted));
        Some(admitted)
    }
}

impl Provisional {
    /// Returns whether a call may be served, and confirms the connection if it comes from a Basalt process.
    pub(super) fn allows<B>(&self, request: &http::Request<B>) -> bool {
        let is_basalt = request.headers().get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"basalt/"));
        self.has_called.set(true);
        self.is_confirmed.set(self.is_confirmed.get() || is_basalt);
        self.is_confirmed.get() || request.uri().path() == "/grpc.health.v1.Health/Check"
    }

    /// Returns when the connection must close, which is never once it is confirmed.
    pub(super) async fn expired(&self) {
        let _ = executor::timeout(PROVISIONAL_TIME, self.displaced.notified()).await;
        if self.is_confirmed.get() {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(agent: &str, path: &str) -> http::Request<()> {
        http::Request::post(path).header(USER_AGENT, agent).body(()).expect("valid")
    }

    #[test]
    fn a_full_reserve_displaces_clients_but_not_nodes() {
        let reserve = Reserve::default();
        let client = reserve.admit(false).expect("room");
        assert!(client.allows(&call("grpc-go/1", "/grpc.health.v1.Health/Check")));
        assert!(!client.allows(&call("grpc-go/1", "/pdpb.PD/Tso")));
        let node = reserve.admit(true).expect("the client's place");
        assert!(node.allows(&call("basalt/0.2.0", "/pdpb.PD/Tso")));
        assert!(reserve.admit(true).is_none());
    }
}
