//! The clients whose unread responses take memory that others are waiting for.

use base::Instant;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// A suspect that has read nothing for this long loses its connection.
pub(super) const STALL_MAX: Duration = Duration::from_secs(2);
/// How long a report counts.
const LIFETIME: Duration = Duration::from_millis(500);

/// The time of each client's last report.
#[derive(Default)]
pub(crate) struct Suspects(RefCell<BTreeMap<SocketAddr, Instant>>);

impl Suspects {
    pub(super) fn add(&self, clients: &[SocketAddr], now: Instant) {
        let mut reports = self.0.borrow_mut();
        reports.retain(|_, at| now.since(*at) < LIFETIME);
        reports.extend(clients.iter().map(|client| (canonical(*client), now)));
    }

    pub(super) fn contains(&self, client: SocketAddr, now: Instant) -> bool {
        self.0.borrow().get(&canonical(client)).is_some_and(|at| now.since(*at) < LIFETIME)
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
