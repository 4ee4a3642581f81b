//! A core's [quota](base::quota) for the responses that it builds.
//!
//! A large response is charged to its client's connection from its creation (a scan's as it grows) until its last byte is
//! sent, which another core may do. A read that does not fit waits, and then fails with `ServerIsBusy`. If it waits only
//! for the unread responses of other clients, those that have stopped reading lose their connections.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Instant;
use base::quota::{Charge, Quota, Share};
use bytes::Bytes;
use executor::Class;
use futures_channel::mpsc;
use futures_util::StreamExt as _;
use shard::{Origin, RegionError};
use slab::Slab;

/// A smaller response is covered by the charge for its command, on the core of its connection.
pub(crate) const COUNTED_MIN: usize = 4 << 10;
/// How long a read waits for the quota.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
/// How often it looks for clients to evict meanwhile.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);
pub(crate) const RESPONSE_BYTES_MAX: u64 = crate::config::ServiceConfig::RESPONSE_BYTES_MAX;

type ClientAddress = (Option<IpAddr>, u16);
/// Closes the connections of those clients that have stopped reading.
type Evict = Box<dyn Fn(Arc<[SocketAddr]>)>;

/// One core's quota for responses.
pub(crate) struct ResponseQuota {
    quota: Rc<Quota>,
    shares: RefCell<BTreeMap<ClientAddress, Rc<Share>>>,
    /// The number of shares at which the unused ones are removed.
    shares_max: Cell<usize>,
    /// The charges of complete responses.
    unsent: RefCell<Slab<Charge>>,
    /// The keys in `unsent` of the responses that were dropped.
    sent: (mpsc::UnboundedSender<usize>, RefCell<mpsc::UnboundedReceiver<usize>>),
    /// Whether a task frees those at once, because reads wait.
    has_collector: Cell<bool>,
    evict: Evict,
    /// The shares that had unsent responses at some recent time, and whether they were reported. Reads that wait share it.
    owners: RefCell<(Instant, BTreeSet<*const Share>, bool)>,
}

/// The charge for a response that is being built. An empty one costs nothing.
#[derive(Default)]
pub(crate) struct Reservation(Option<Charge>);

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, Charge::bytes)
    }
}

/// An encoded response that is charged until any core drops it.
struct TrackedResponse {
    bytes: Vec<u8>,
    key: usize,
    sent: mpsc::UnboundedSender<usize>,
}

impl AsRef<[u8]> for TrackedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        // The send fails only if the quota's core has stopped.
        let _ = self.sent.unbounded_send(self.key);
    }
}

fn busy() -> RegionError {
    let reason = "too many responses are waiting for clients to read them".into();
    RegionError::ServerIsBusy { reason, backoff_ms: 500 }
}

impl ResponseQuota {
    pub(crate) fn new(bytes_max: u64, evict: impl Fn(Arc<[SocketAddr]>) + 'static) -> Rc<ResponseQuota> {
        let (sender, receiver) = mpsc::unbounded();
        let (shares, shares_max, unsent, has_collector, owners) = Default::default();
        let (quota, sent) = (Quota::new(bytes_max), (sender, receiver.into()));
        Rc::new(ResponseQuota {
            quota,
            shares,
            shares_max,
            unsent,
            sent,
            has_collector,
            evict: Box::new(evict),
            owners,
        })
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> u64 {
        self.collect();
        self.quota.total()
    }

    /// Frees the charges of the responses that were sent.
    fn collect(&self) {
        while let Ok(key) = self.sent.1.borrow_mut().try_recv() {
            self.unsent.borrow_mut().remove(key);
        }
    }

    fn share(&self, origin: &Origin) -> Rc<Share> {
        let mut shares = self.shares.borrow_mut();
        if shares.len() >= self.shares_max.get() {
            shares.retain(|_, share| Rc::strong_count(share) > 1);
            self.shares_max.set(2 * shares.len() + 64);
        }
        shares.entry((origin.host, origin.port)).or_insert_with(|| Share::new(&self.quota)).clone()
    }

    fn charge<'a>(&self, reservation: &'a mut Reservation, origin: &Origin) -> &'a mut Charge {
        reservation.0.get_or_insert_with(|| Charge::new(&self.share(origin)))
    }

    /// Returns whether other reads may soon have to wait for the release of `reservation`.
    pub(crate) fn is_needed_by_others(&self, reservation: &Reservation) -> bool {
        self.collect();
        reservation.0.as_ref().is_some_and(|charge| charge.is_overdraft() || !self.quota.is_ample_for(0))
    }

    /// Sets `reservation` to `bytes`, without waiting.
    pub(crate) fn reserve(&self, reservation: &mut Reservation, origin: &Origin, bytes: u64) {
        if bytes >= COUNTED_MIN as u64 || reservation.0.is_some() {
            // An empty charge would give up the overdraft.
            self.charge(reservation, origin).set(bytes.max(1));
        }
    }

    /// Returns whether a read of `bytes` can proceed without waiting.
    #[inline]
    pub(crate) fn has_space(&self, origin: &Origin, bytes: usize) -> bool {
        bytes < COUNTED_MIN || self.can_grow(&Reservation::default(), origin, bytes as u64)
    }

    /// Returns whether a read that holds `reservation` can add `more` without waiting.
    #[inline]
    pub(crate) fn can_grow(&self, reservation: &Reservation, origin: &Origin, more: u64) -> bool {
        more == 0
            || reservation.bytes() + more < COUNTED_MIN as u64
            || self.quota.is_ample_for(more)
            || self.share_has_room(reservation, origin, more)
    }

    #[cold]
    fn share_has_room(&self, reservation: &Reservation, origin: &Origin, more: u64) -> bool {
        self.collect();
        reservation.0.as_ref().map_or_else(|| self.share(origin).has_room_for(more), |charge| charge.can_grow(more))
    }

    /// Waits until `reservation` may grow by `more`. Fails with `ServerIsBusy` after [`RESPONSE_WAIT`].
    pub(crate) async fn wait(
        self: &Rc<Self>,
        reservation: &mut Reservation,
        origin: &Origin,
        more: u64,
    ) -> Result<(), RegionError> {
        if self.can_grow(reservation, origin, more) {
            return Ok(());
        }
        Box::pin(self.wait_in_queue(self.charge(reservation, origin), more)).await
    }

    async fn wait_in_queue(self: &Rc<Self>, charge: &mut Charge, more: u64) -> Result<(), RegionError> {
        if !self.has_collector.replace(true) {
            executor::spawn_local(Class::Foreground, self.clone().collect_while_reads_wait());
        }
        let before = charge.bytes();
        let give_up_at = executor::now() + RESPONSE_WAIT;
        while executor::now() < give_up_at {
            if executor::timeout(EVICTION_INTERVAL, poll_fn(|cx| charge.poll_grow(before + more, cx))).await.is_ok() {
                return Ok(());
            }
            self.evict_for(charge.share());
        }
        charge.set(before);
        Err(busy())
    }

    /// Fails with `ServerIsBusy` if the client has yet to read a large response.
    pub(crate) fn check_all_sent(&self, origin: &Origin) -> Result<(), RegionError> {
        let share = self.share(origin);
        let has_unsent = self.unsent.borrow().iter().any(|(_, charge)| Rc::ptr_eq(charge.share(), &share));
        if has_unsent { Err(busy()) } else { Ok(()) }
    }

    /// Reports the clients with unread responses, unless that of the `waiting` share is among them.
    fn evict_for(&self, waiting: &Rc<Share>) {
        let (now, (read_at, owners, is_reported)) = (executor::now(), &mut *self.owners.borrow_mut());
        if now.since(*read_at) >= EVICTION_INTERVAL {
            *owners = self.unsent.borrow().iter().map(|(_, charge)| Rc::as_ptr(charge.share())).collect();
            (*read_at, *is_reported) = (now, false);
        }
        if !owners.contains(&Rc::as_ptr(waiting)) && !std::mem::replace(is_reported, true) {
            let shares = self.shares.borrow();
            let clients = shares.iter().filter(|(_, share)| owners.contains(&Rc::as_ptr(share)));
            (self.evict)(clients.filter_map(|((host, port), _)| Some(SocketAddr::new((*host)?, *port))).collect());
        }
    }

    async fn collect_while_reads_wait(self: Rc<Self>) {
        while self.quota.has_waiters() {
            let next = poll_fn(|cx| self.sent.1.borrow_mut().poll_next_unpin(cx));
            if let Ok(Some(key)) = executor::timeout(RESPONSE_WAIT, next).await {
                self.unsent.borrow_mut().remove(key);
            }
        }
        self.has_collector.set(false);
    }

    /// Wraps an encoded response. A large one takes over `reservation`, and keeps it until it is dropped.
    #[inline]
    pub(crate) fn track(&self, bytes: Vec<u8>, reservation: &mut Reservation, origin: &Origin) -> Bytes {
        if bytes.capacity() < COUNTED_MIN { bytes.into() } else { self.track_large(bytes, reservation, origin) }
    }

    fn track_large(&self, bytes: Vec<u8>, reservation: &mut Reservation, origin: &Origin) -> Bytes {
        self.collect();
        let mut charge = reservation.0.take().unwrap_or_else(|| Charge::new(&self.share(origin)));
        charge.await_client(bytes.capacity() as u64);
        let key = self.unsent.borrow_mut().insert(charge);
        Bytes::from_owner(TrackedResponse { bytes, key, sent: self.sent.0.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn client(port: u16) -> Origin {
        Origin { host: Some([127, 0, 0, 1].into()), port, ..Origin::default() }
    }

    fn respond(quota: &ResponseQuota, port: u16, bytes: usize) -> Bytes {
        quota.track(vec![2; bytes], &mut Reservation::default(), &client(port))
    }

    #[test]
    fn reservations_are_needed_once_half_of_the_quota_is_used() {
        let (quota, mut held) = (ResponseQuota::new(100_000, drop), Reservation::default());
        quota.reserve(&mut held, &client(1), 50_000);
        assert!(!quota.is_needed_by_others(&held));
        quota.reserve(&mut held, &client(1), 50_001);
        assert!(quota.is_needed_by_others(&held) && !quota.is_needed_by_others(&Reservation::default()));
    }

    #[test]
    fn only_large_responses_are_counted_until_dropped() {
        let quota = ResponseQuota::new(MIB as u64, drop);
        let small = respond(&quota, 1, COUNTED_MIN - 1);
        assert_eq!((small.len(), quota.used()), (COUNTED_MIN - 1, 0));
        let part = respond(&quota, 1, COUNTED_MIN).slice(5..9);
        assert_eq!((&part[..], quota.used()), (&[2; 4][..], COUNTED_MIN as u64));
        std::thread::spawn(move || drop(part)).join().expect("no panic");
        assert_eq!(quota.used(), 0);
    }

    #[test]
    fn unread_responses_stop_only_their_own_connection_until_they_are_sent() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let quota = ResponseQuota::new(16 * MIB as u64, drop);
            let unread = respond(&quota, 1, 8 * MIB);
            assert!(!quota.has_space(&client(1), MIB) && quota.has_space(&client(2), 4 * MIB));
            let (mut reservation, origin) = (Reservation::default(), client(1));
            {
                let mut waiting = std::pin::pin!(quota.wait(&mut reservation, &origin, MIB as u64));
                assert!(futures_util::poll!(&mut waiting).is_pending());
                executor::yield_now().await;
                std::thread::spawn(move || drop(unread));
                waiting.await.expect("the response was sent");
            }
            assert_eq!((reservation.bytes(), quota.used()), (MIB as u64, MIB as u64));
        });
    }

    #[test]
    fn only_a_read_that_waits_for_other_clients_has_them_evicted() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let (unread, ports) = (Rc::new(RefCell::new(Vec::new())), Rc::new(RefCell::new(Vec::new())));
            let (responses, evicted) = (unread.clone(), ports.clone());
            let quota = ResponseQuota::new(MIB as u64, move |clients| {
                evicted.borrow_mut().extend(clients.iter().map(SocketAddr::port));
                responses.take();
            });
            let mut overdraft = Reservation::default();
            quota.wait(&mut overdraft, &client(1), MIB as u64).await.expect("the overdraft is free");
            unread
                .borrow_mut()
                .extend([quota.track(vec![2; MIB], &mut overdraft, &client(1)), respond(&quota, 2, MIB)]);
            let wait = async |port| quota.wait(&mut Reservation::default(), &client(port), MIB as u64).await;
            assert!(executor::timeout(2 * EVICTION_INTERVAL, wait(2)).await.is_err());
            assert!(ports.borrow().is_empty());
            wait(3).await.expect("the evictions have freed the quota");
            assert_eq!(ports.take(), [1, 2]);
        });
    }

    #[test]
    fn the_shares_of_past_connections_are_removed() {
        let quota = ResponseQuota::new(MIB as u64, drop);
        let _unread = respond(&quota, 0, MIB);
        (1..1000).for_each(|port| drop(respond(&quota, port, COUNTED_MIN)));
        assert!(quota.shares.borrow().len() < 100 && !quota.has_space(&client(0), COUNTED_MIN));
    }
}
