//! What one core knows of PD's timestamps, and the checks of clients' timestamps against them.
//!
//! An estimate of PD's clock suffices to allow a minute of drift. Only a timestamp from PD proves that PD has reached a
//! client's. The requests that need such a proof share *rounds*, each of which fetches one timestamp. Any round can
//! confirm a request's timestamp, but only one that started after the request can refute it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Instant, RegionId, TimeStamp};
use executor::Class;
use futures_channel::oneshot;
use shard::{CoordinatorMessage, CoreHost, RegionError, TxnMessage, reply};

/// How long a request waits for a timestamp. This covers a PD restart or leader transfer, which matters because some
/// clients pass `ServerIsBusy` on to the application.
pub(crate) const PD_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a request that has a quick alternative to PD's response.
pub(crate) const SHORT_PD_TIMEOUT: Duration = Duration::from_secs(1);
/// A round delays the next one for at most this long, so that round trips to a distant PD do not add up.
const ROUND_INTERVAL: Duration = Duration::from_millis(5);

/// How far a client's timestamp may be ahead of PD's clock (`max-ts.max-drift`).
const DRIFT_MS_MAX: u64 = 60_000;
/// How far the estimate may be behind PD's clock, which advances in steps and whose timestamps take time to arrive.
const ESTIMATE_LAG_MS_MAX: u64 = 500;
/// A request waits for PD to reach a timestamp that is this far ahead. client-go lets its async commits be as far ahead.
const AWAITED_MS_MAX: u64 = 2000;
/// The shortest pause while waiting for that.
const AWAIT_PAUSE_MS: u64 = 10;

const NO_RESPONSE: &str = "PD did not respond in time";
const CLOSING: &str = "the node is shutting down";

#[derive(Default)]
pub(crate) struct PdClock {
    /// The newest timestamp received from PD, and when it arrived.
    newest: Cell<Option<(TimeStamp, Instant)>>,
    /// The highest timestamp that was allowed to be stored before the first of those.
    unchecked: Cell<TimeStamp>,
    /// In the order of arrival. Each leaves within [`PD_TIMEOUT`] of the start of its round.
    waiters: RefCell<Vec<Waiter>>,
    started_rounds: Cell<u64>,
    is_running: Cell<bool>,
}

struct Waiter {
    wanted: TimeStamp,
    /// The first round that starts after its arrival.
    round: u64,
    sender: oneshot::Sender<Result<TimeStamp, String>>,
}

impl PdClock {
    /// Records a timestamp that has just come from PD.
    pub(crate) fn record(&self, ts: TimeStamp) {
        if self.newest() < ts {
            self.newest.set(Some((ts, executor::now())));
        }
    }

    /// Returns the newest timestamp received from PD, or zero.
    pub(crate) fn newest(&self) -> TimeStamp {
        self.newest.get().map_or(TimeStamp::ZERO, |(newest, _)| newest)
    }

    /// Returns the number of requests that wait for a round.
    pub(crate) fn waiting(&self) -> usize {
        self.waiters.borrow().len()
    }

    /// Returns whether `ts` is within the allowed drift of PD's clock, as estimated from its last timestamp.
    pub(crate) fn is_plausible(&self, ts: TimeStamp) -> bool {
        self.is_within(ts, DRIFT_MS_MAX)
    }

    /// Returns a timestamp above all that have passed [`check_stored`](Self::check_stored).
    pub(crate) fn above_stored(&self) -> TimeStamp {
        let estimate =
            self.newest.get().map(|(newest, at)| newest.millis() + executor::now().since(at).as_millis() as u64);
        let now_ms = estimate.unwrap_or_else(|| executor::unix_time().millis());
        TimeStamp::from_millis((now_ms + DRIFT_MS_MAX).max(self.unchecked.get().millis()) + 1)
    }

    /// Returns whether PD has reached `ts`, by the estimate of its clock.
    pub(crate) fn seems_reached(&self, ts: TimeStamp) -> bool {
        self.is_within(ts, ESTIMATE_LAG_MS_MAX)
    }

    fn is_within(&self, ts: TimeStamp, drift_ms: u64) -> bool {
        self.newest.get().is_some_and(|(newest, at)| {
            let excess = ts.millis().saturating_sub(newest.millis() + drift_ms);
            excess == 0 || u128::from(excess) <= executor::now().since(at).as_millis()
        })
    }

    /// Fetches a timestamp from PD, waiting for at most `wait`.
    pub(crate) async fn fetch(&self, host: &CoreHost, wait: Duration) -> Result<TimeStamp, String> {
        self.fetch_last_of(1, host, wait).await
    }

    /// Fetches a timestamp from PD, or soon returns one above all stored ones instead.
    pub(crate) async fn fetch_or_exceed(&self, host: &CoreHost) -> TimeStamp {
        self.fetch(host, SHORT_PD_TIMEOUT).await.unwrap_or_else(|_| self.above_stored())
    }

    /// Allocates `count` timestamps, and returns the last.
    pub(crate) async fn fetch_last_of(&self, count: u32, host: &CoreHost, wait: Duration) -> Result<TimeStamp, String> {
        let (reply, receiver) = reply();
        host.control(CoreId(0), CoordinatorMessage::Timestamps { count, reply });
        let response = executor::timeout(wait, receiver.wait()).await.map_err(|_| NO_RESPONSE)?;
        let ts = TimeStamp(response.ok_or(CLOSING)?.map_err(|error| error.to_string())?);
        self.record(ts);
        Ok(ts)
    }

    /// Returns a timestamp of PD. It is below `wanted` only if PD had not reached `wanted` before this call.
    pub(crate) async fn confirm(
        self: &Rc<Self>,
        host: &Rc<CoreHost>,
        wanted: TimeStamp,
        wait: Duration,
    ) -> Result<TimeStamp, String> {
        if wanted <= self.newest() {
            return Ok(self.newest());
        }
        let (sender, receiver) = oneshot::channel();
        self.waiters.borrow_mut().push(Waiter { wanted, round: self.started_rounds.get() + 1, sender });
        if !self.is_running.replace(true) {
            executor::spawn_local(Class::Foreground, self.clone().run_rounds(host.clone()));
        }
        executor::timeout(wait, receiver).await.map_err(|_| NO_RESPONSE)?.map_err(|_| CLOSING)?
    }

    async fn run_rounds(self: Rc<Self>, host: Rc<CoreHost>) {
        let is_needed = || self.waiters.borrow().last().is_some_and(|last| last.round > self.started_rounds.get());
        while is_needed() {
            self.started_rounds.update(|started| started + 1);
            let (clock, host, round) = (self.clone(), host.clone(), self.started_rounds.get());
            let fetch = async move { clock.finish_round(round, &clock.fetch(&host, PD_TIMEOUT).await) };
            // After the timeout, the task continues on its own.
            let _ = executor::timeout(ROUND_INTERVAL, executor::spawn_local(Class::Foreground, fetch)).await;
        }
        self.is_running.set(false);
    }

    fn finish_round(&self, round: u64, fetched: &Result<TimeStamp, String>) {
        let (newest, mut waiters) = (self.newest(), self.waiters.borrow_mut());
        for waiter in waiters.extract_if(.., |waiter| waiter.wanted <= newest || waiter.round <= round) {
            // The send fails if the request has timed out or was cancelled.
            let _ = waiter.sender.send(if waiter.wanted <= newest { Ok(newest) } else { fetched.clone() });
        }
    }

    /// Returns whether PD has reached `ts`, after waiting for that if `ts` is only a little ahead.
    pub(crate) async fn wait_for(self: &Rc<Self>, host: &Rc<CoreHost>, ts: TimeStamp) -> Result<bool, String> {
        let started = executor::now();
        loop {
            let newest = self.confirm(host, ts, PD_TIMEOUT).await?;
            let ahead_ms = ts.millis().saturating_sub(newest.millis());
            if ts <= newest || ahead_ms > AWAITED_MS_MAX || executor::now().since(started) > PD_TIMEOUT {
                return Ok(ts <= newest);
            }
            executor::sleep(Duration::from_millis(ahead_ms.max(AWAIT_PAUSE_MS))).await;
        }
    }

    /// Checks that PD has reached `ts`. While PD does not respond, the estimate of its clock decides.
    pub(crate) async fn check_reached(self: &Rc<Self>, host: &Rc<CoreHost>, ts: TimeStamp) -> Result<(), RegionError> {
        match self.confirm(host, ts, SHORT_PD_TIMEOUT).await {
            Ok(newest) if ts <= newest => Ok(()),
            Ok(_) => Err(RegionError::InvalidMaxTs(ts.0)),
            Err(_) if self.seems_reached(ts) => Ok(()),
            Err(reason) => Err(busy(reason)),
        }
    }

    /// Checks that a timestamp that will be stored is within the allowed drift. A version far in the future would
    /// conflict with every later write of its key.
    pub(crate) async fn check_stored(self: &Rc<Self>, host: &Rc<CoreHost>, ts: TimeStamp) -> Result<(), StoredTsError> {
        // Until the first timestamp arrives, the node's own clock stands in, so that plain commits need no PD.
        let is_near_own_clock = || ts.millis() <= executor::unix_time().millis() + DRIFT_MS_MAX;
        if self.is_plausible(ts) {
            return Ok(());
        }
        if self.newest().is_zero() && is_near_own_clock() {
            self.unchecked.update(|highest| highest.max(ts));
            return Ok(());
        }
        self.confirm(host, ts, PD_TIMEOUT).await.map_err(StoredTsError::Unchecked)?;
        if self.is_plausible(ts) {
            return Ok(());
        }
        Err(StoredTsError::Future(format!(
            "the timestamp {} is more than a minute ahead of PD; take timestamps from PD, not from a clock",
            ts.0
        )))
    }

    /// Reports that a request for `region` has failed because PD did not confirm `ts`. Its client may still reach PD,
    /// so the region's leader moves to another store unless a timestamp arrives soon.
    pub(crate) fn report_unconfirmed(&self, host: &Rc<CoreHost>, region: RegionId, ts: TimeStamp) {
        if self.is_plausible(ts) {
            host.control_lossy(host.route(region), TxnMessage::NeedsPd(region));
        }
    }
}

/// Why a timestamp may not be stored.
pub(crate) enum StoredTsError {
    /// It is too far ahead.
    Future(String),
    /// PD did not respond. The client should retry.
    Unchecked(String),
}

pub(crate) fn busy(reason: String) -> RegionError {
    RegionError::ServerIsBusy { reason: format!("timestamps: {reason}"), backoff_ms: 100 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_round_confirms_a_timestamp_but_refutes_none() {
        let clock = PdClock::default();
        let mut receivers = [(30, 1), (20, 2), (21, 2)].map(|(wanted, round)| {
            let (sender, receiver) = oneshot::channel();
            clock.waiters.borrow_mut().push(Waiter { wanted: TimeStamp(wanted), round, sender });
            receiver
        });
        let fetched = Ok(TimeStamp(20));
        clock.newest.set(Some((TimeStamp(20), Instant(0))));
        clock.finish_round(1, &fetched);
        let results = receivers.each_mut().map(|receiver| receiver.try_recv().expect("a sender"));
        assert_eq!(results, [Some(fetched.clone()), Some(fetched), None]);
        clock.finish_round(2, &Err(NO_RESPONSE.into()));
        assert_eq!((receivers[2].try_recv(), clock.waiting()), (Ok(Some(Err(NO_RESPONSE.into()))), 0));
    }
}
