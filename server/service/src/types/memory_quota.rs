//! Per-core memory quotas for responses and requests.
//!
//! Slow or numerous readers must not exhaust the node's memory. A large response is counted from its creation (a scan's
//! as it grows) until its last byte is sent. Over the quota, reads wait and then fail with `ServerIsBusy`. If reads in
//! progress fill the quota, one of them may overdraw it, which guarantees progress.
//!
//! Large requests count against a separate quota until they complete, because a write may wait for a latch or a stalled
//! disk. The network layer's memory limits bound the requests that wait for this quota.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use shard::RegionError;

/// Smaller messages are not counted. Their number is bounded, and most are short-lived.
pub(crate) const COUNTED_MIN: usize = 4 << 10;
/// How long a read waits for the response quota.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
/// How long a request waits for the request quota.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
pub(crate) const RESPONSE_BYTES_MAX: u64 = crate::config::ServiceConfig::RESPONSE_BYTES_MAX;

/// One core's quota for responses.
pub(crate) struct ResponseQuota {
    bytes_max: u64,
    /// Bytes of complete responses. Another core may drop them.
    complete: Arc<AtomicU64>,
    in_progress: Rc<InProgress>,
}

#[derive(Default)]
struct InProgress {
    bytes: Cell<u64>,
    /// Whether one read is allowed to exceed the quota.
    is_overdrawn: Cell<bool>,
}

/// A part of the response quota, released on drop. An empty reservation costs nothing.
#[derive(Default)]
pub(crate) struct Reservation {
    in_progress: Option<Rc<InProgress>>,
    bytes: u64,
    may_overdraw: bool,
}

/// An encoded response that is counted until any core drops it.
struct TrackedResponse {
    bytes: Vec<u8>,
    complete: Arc<AtomicU64>,
}

impl AsRef<[u8]> for TrackedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        self.complete.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl ResponseQuota {
    /// Creates a quota of `bytes_max`. The network layer has its own limit.
    pub(crate) fn new(bytes_max: u64) -> ResponseQuota {
        ResponseQuota { bytes_max, complete: Arc::default(), in_progress: Rc::default() }
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> u64 {
        self.complete.load(Ordering::Relaxed) + self.in_progress.bytes.get()
    }

    /// Returns whether other reads may soon have to wait for the release of `reservation`.
    pub(crate) fn is_needed_by_others(&self, reservation: &Reservation) -> bool {
        reservation.may_overdraw || (reservation.bytes > 0 && self.used() > self.bytes_max / 2)
    }

    /// Grows `reservation` to a total of `bytes`. It never shrinks.
    pub(crate) fn reserve(&self, reservation: &mut Reservation, bytes: u64) {
        if bytes > reservation.bytes {
            self.in_progress.bytes.set(self.in_progress.bytes.get() + (bytes - reservation.bytes));
            reservation.bytes = bytes;
            reservation.in_progress.get_or_insert_with(|| self.in_progress.clone());
        }
    }

    /// Returns whether a read of `bytes` can proceed without waiting.
    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.can_grow(&Reservation::default(), bytes)
    }

    /// Returns whether a read that holds `reservation` can add `bytes` without waiting.
    pub(crate) fn can_grow(&self, reservation: &Reservation, bytes: usize) -> bool {
        bytes == 0
            || reservation.bytes as usize + bytes < COUNTED_MIN
            || reservation.may_overdraw
            || self.used() - reservation.bytes < self.bytes_max
    }

    /// Waits until `reservation` may grow or overdraw the quota. Fails with `ServerIsBusy` after [`RESPONSE_WAIT`].
    pub(crate) async fn wait(&self, reservation: &mut Reservation) -> Result<(), RegionError> {
        let mut backoff = Duration::from_millis(1);
        let started = executor::now();
        // A read does not wait for its own reservation.
        while !reservation.may_overdraw && self.used().saturating_sub(reservation.bytes) >= self.bytes_max {
            // If complete responses alone fill the quota, no read may overdraw it. They free the quota without help:
            // they are sent, or their client is disconnected.
            let is_full_of_complete = self.complete.load(Ordering::Relaxed) >= self.bytes_max;
            if !is_full_of_complete && !self.in_progress.is_overdrawn.replace(true) {
                reservation.may_overdraw = true;
                reservation.in_progress.get_or_insert_with(|| self.in_progress.clone());
                return Ok(());
            }
            if executor::now().since(started) > RESPONSE_WAIT {
                let reason = "too many responses are waiting for clients to read them".into();
                return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
            }
            executor::sleep(backoff).await;
            backoff = (backoff * 2).min(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Wraps an encoded response. A large one is counted until it is dropped.
    pub(crate) fn track(&self, bytes: Vec<u8>) -> Bytes {
        if bytes.len() < COUNTED_MIN {
            return bytes.into();
        }
        self.complete.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(TrackedResponse { bytes, complete: self.complete.clone() })
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(in_progress) = &self.in_progress {
            in_progress.bytes.set(in_progress.bytes.get() - self.bytes);
            if self.may_overdraw {
                in_progress.is_overdrawn.set(false);
            }
        }
    }
}

/// One core's quota for large requests.
pub(crate) struct RequestQuota {
    bytes_max: u64,
    used: Rc<Cell<u64>>,
}

/// A part of the request quota, released on drop. It is empty for a small request.
pub(crate) struct RequestPermit(Option<(Rc<Cell<u64>>, u64)>);

impl RequestQuota {
    pub(crate) fn new(bytes_max: u64) -> RequestQuota {
        RequestQuota { bytes_max, used: Rc::default() }
    }

    /// Waits until the quota has space for `bytes`. A request of any size is admitted if the quota is unused. Fails
    /// with `ServerIsBusy` after [`REQUEST_WAIT`].
    pub(crate) async fn acquire(&self, bytes: usize) -> Result<RequestPermit, RegionError> {
        if bytes < COUNTED_MIN {
            return Ok(RequestPermit(None));
        }
        let bytes = bytes as u64;
        let mut wait_start = None;
        while self.used.get() > 0 && self.used.get() + bytes > self.bytes_max {
            if executor::now().since(*wait_start.get_or_insert_with(executor::now)) > REQUEST_WAIT {
                let reason = "too many large requests are in progress".into();
                return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
            }
            executor::sleep(Duration::from_millis(5)).await;
        }
        self.used.set(self.used.get() + bytes);
        Ok(RequestPermit(Some((self.used.clone(), bytes))))
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if let Some((used, bytes)) = &self.0 {
            used.set(used.get() - bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    const RESPONSE_BYTES: u64 = 16 << 20;
    const REQUEST_BYTES: u64 = 16 << 20;

    #[test]
    fn reservations_are_needed_once_half_of_the_quota_is_used() {
        let (quota, mut held) = (ResponseQuota::new(100), Reservation::default());
        quota.reserve(&mut held, 50);
        assert!(!quota.is_needed_by_others(&held));
        quota.reserve(&mut held, 51);
        assert!(quota.is_needed_by_others(&held) && !quota.is_needed_by_others(&Reservation::default()));
    }

    #[test]
    fn large_requests_wait_for_the_quota_and_time_out() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let quota = Rc::new(RequestQuota::new(REQUEST_BYTES));
            let huge = quota.acquire(REQUEST_BYTES as usize * 2).await.expect("the quota is unused");
            let small = quota.acquire(COUNTED_MIN - 1).await.expect("small requests are not counted");
            assert!(matches!(quota.acquire(COUNTED_MIN).await, Err(RegionError::ServerIsBusy { .. })));
            let next = {
                let quota = quota.clone();
                executor::spawn_local(
                    executor::Class::Foreground,
                    async move { quota.acquire(COUNTED_MIN).await.is_ok() },
                )
            };
            executor::yield_now().await;
            drop(huge);
            assert!(next.await && quota.used.get() == 0);
            drop(small);
        });
    }

    #[test]
    fn only_large_responses_are_counted_until_dropped() {
        let quota = ResponseQuota::new(RESPONSE_BYTES);
        let small = quota.track(vec![1; COUNTED_MIN - 1]);
        assert_eq!((small.len(), quota.used()), (COUNTED_MIN - 1, 0));
        let large = quota.track(vec![2; COUNTED_MIN]);
        let part = large.slice(5..9);
        drop(large);
        assert_eq!((&part[..], quota.used()), (&[2; 4][..], COUNTED_MIN as u64));
        drop(part);
        assert_eq!(quota.used(), 0);
    }

    #[test]
    fn one_read_may_overdraw_the_quota() {
        let quota = ResponseQuota::new(RESPONSE_BYTES);
        let mut full = Reservation::default();
        quota.reserve(&mut full, RESPONSE_BYTES);
        assert!(quota.wait(&mut full).now_or_never().is_some_and(|result| result.is_ok()), "own bytes do not count");
        let mut overdraft = Reservation::default();
        assert!(
            quota.wait(&mut overdraft).now_or_never().is_some_and(|result| result.is_ok()),
            "one read may overdraw"
        );
        assert!(!quota.has_space(COUNTED_MIN) && quota.has_space(COUNTED_MIN - 1));
        assert!(quota.can_grow(&full, COUNTED_MIN) && quota.can_grow(&overdraft, COUNTED_MIN));
        drop(full);
        assert!(quota.has_space(COUNTED_MIN));
        assert!(overdraft.may_overdraw && quota.in_progress.is_overdrawn.get());
        drop(overdraft);
        assert!(!quota.in_progress.is_overdrawn.get());
    }

    #[test]
    fn complete_responses_fill_the_quota_until_dropped() {
        let quota = ResponseQuota::new(RESPONSE_BYTES);
        let mut responses = Vec::new();
        while quota.used() < RESPONSE_BYTES {
            responses.push(quota.track(vec![0; 1 << 20]));
        }
        // `wait` cannot be called yet: it would sleep, and this test has no executor.
        assert!(!quota.has_space(COUNTED_MIN));
        responses.pop();
        let mut reservation = Reservation::default();
        assert!(
            quota.has_space(COUNTED_MIN)
                && quota.wait(&mut reservation).now_or_never().is_some_and(|result| result.is_ok())
        );
        assert!(!reservation.may_overdraw);
    }
}
