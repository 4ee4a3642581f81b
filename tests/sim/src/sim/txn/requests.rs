//! Sends transactional commands to their regions with client-go's retries. Some commands are duplicated, either at once
//! or long after their transaction has finished.
//!
//! Each command identifies its transaction, so a server must tolerate it at any time and any number of times.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use executor::Class;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;

use crate::client::{Backoff, CachedRegion, Call, Client, Failure, NextStep, Route, Wait};

/// How long the client retries a request to PD for a timestamp or a region.
const PD_TIMEOUT: Duration = Duration::from_secs(5);
const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason that a request has no usable response.
#[derive(Clone, Debug)]
pub(super) enum RpcError {
    /// The request was not applied.
    Rejected(String),
    /// The request may have been applied, or may still be.
    Unknown(String),
}

/// The rates at which requests are duplicated or cancelled. Zero means never.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RpcFaults {
    /// The request is sent twice at about the same time.
    pub(super) duplicate_one_in: u64,
    /// The request is sent again within seconds, or after the run's transactions have finished.
    pub(super) delay_one_in: u64,
    pub(super) delay_ms_max: u64,
    /// An attempt is cancelled.
    pub(super) cancel_one_in: u64,
}

impl RpcFaults {
    pub(super) fn arbitrary(prng: &mut Prng) -> RpcFaults {
        let mut rate = || [0, 5, 20, 100][prng.below(4) as usize];
        RpcFaults { duplicate_one_in: rate(), delay_one_in: rate(), delay_ms_max: u64::MAX, cancel_one_in: 0 }
    }
}

/// Tracks the duplicates (copies) of requests that have not been sent yet.
///
/// Each copy has a phase. Phase 0 is for immediate duplicates. A delayed copy has phase 1 or 2, and is sent early if
/// the run's first or second final check, respectively, starts before its delay is over.
#[derive(Debug, Default)]
pub(super) struct Duplicates {
    /// The highest timestamp that any client has received.
    newest_ts: Cell<u64>,
    /// The highest phase that has been released.
    phase: Cell<u8>,
    /// Number of pending copies, by phase and by the start timestamp of their transaction.
    waiting: RefCell<BTreeMap<(u8, u64), u64>>,
    pub(super) sent: Cell<u64>,
}

impl Duplicates {
    /// Makes the delayed copies of `phase` and earlier phases stop waiting.
    pub(super) fn release(&self, phase: u8) {
        self.phase.set(self.phase.get().max(phase));
    }

    /// Returns the number of pending copies of `phase` and earlier phases.
    pub(super) fn waiting(&self, phase: u8) -> u64 {
        self.waiting.borrow().range(..=(phase, u64::MAX)).map(|(_, count)| count).sum()
    }

    /// Returns the lowest start timestamp with a pending copy, or `u64::MAX` if there is none.
    pub(super) fn oldest(&self) -> u64 {
        self.waiting.borrow().keys().map(|(_, start_ts)| *start_ts).min().unwrap_or(u64::MAX)
    }
}

/// A client for transactional commands that injects duplicates.
pub(super) struct TxnClient {
    pub(super) inner: Rc<Client>,
    pub(super) prng: RefCell<Prng>,
    pub(super) faults: RpcFaults,
    pub(super) delayed: Rc<Duplicates>,
}

impl TxnClient {
    pub(super) fn new(pd: &str, seed: u64, faults: RpcFaults, delayed: &Rc<Duplicates>) -> Rc<TxnClient> {
        let mut prng = Prng::new(seed);
        let client = Rc::new(Client::arbitrary(pd, &mut prng).cancelling(faults.cancel_one_in));
        Rc::new(TxnClient { inner: client, prng: RefCell::new(prng), faults, delayed: delayed.clone() })
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.prng.borrow_mut().below(bound)
    }

    pub(super) fn one_in(&self, n: u64) -> bool {
        self.prng.borrow_mut().one_in(n)
    }

    /// Sleeps for a random time of up to `millis` milliseconds.
    pub(super) async fn pause(&self, millis: u64) {
        executor::sleep(Duration::from_micros(self.below(millis * 1000 + 1))).await;
    }

    /// Returns a fresh timestamp.
    ///
    /// # Errors
    /// Fails if PD returns none within [`PD_TIMEOUT`].
    pub(super) async fn timestamp(&self) -> Result<u64, RpcError> {
        let (mut backoff, before) = (Backoff::new(PD_TIMEOUT), self.delayed.newest_ts.get());
        loop {
            match self.inner.pd.timestamp().await {
                Ok(ts) => {
                    assert!(ts > before, "timestamp {ts} was allocated after {before}");
                    self.delayed.newest_ts.set(ts.max(self.delayed.newest_ts.get()));
                    return Ok(ts);
                }
                Err(_) if backoff.wait(Wait::PdRpc).await => {}
                Err(status) => return Err(RpcError::Rejected(status.message)),
            }
        }
    }

    /// Returns the region of a key, which may be stale.
    ///
    /// # Errors
    /// Fails if PD does not return the region.
    pub(super) async fn locate(&self, key: &[u8]) -> Result<Rc<CachedRegion>, RpcError> {
        let cached = self.inner.locate(&encode(key), &mut Backoff::new(PD_TIMEOUT)).await;
        cached.map_err(|failure| RpcError::Rejected(failure.reason))
    }

    /// Groups keys by their cached regions.
    ///
    /// # Errors
    /// Fails if PD does not return a region.
    pub(super) async fn group_by_region(&self, keys: &[Bytes]) -> Result<Vec<Vec<Bytes>>, RpcError> {
        let mut groups: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            let cached = self.locate(key).await?;
            groups.entry(cached.region.id).or_default().push(key.clone());
        }
        Ok(groups.into_values().collect())
    }

    /// Sends a command to the region of `key`, as part of `call`. Copies of it count as attempts of unknown outcome.
    ///
    /// # Errors
    /// Unless the failure says to give up, the caller regroups its keys and retries. The backoff has already elapsed.
    pub(super) async fn send<C: RegionCommand>(
        &self,
        call: &mut Call,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Response, Failure> {
        let cached = self.inner.locate(&encode(key), &mut call.backoff).await?;
        self.send_in(call, &cached, key, command).await
    }

    async fn send_in<C: RegionCommand>(
        &self,
        call: &mut Call,
        cached: &Rc<CachedRegion>,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Response, Failure> {
        call.unknown_attempts += self.maybe_send_copies(key, command);
        match send(&self.inner, call, cached, command).await {
            Err(failure) if failure.next == NextStep::Relocate && !call.backoff.wait(Wait::RegionMiss).await => {
                Err(Failure { next: NextStep::GiveUp, ..failure })
            }
            result => result,
        }
    }

    /// Sends a command to `key`'s cached region: to its leader or, if `replica` is set, first to that peer.
    ///
    /// # Errors
    /// Returns [`RpcError`] if the region fails the request. The key is not located again.
    pub(super) async fn send_once<C: RegionCommand>(
        &self,
        key: &Bytes,
        command: &C,
        replica: Option<u64>,
        is_retry: bool,
    ) -> Result<C::Response, RpcError> {
        let mut call = Call { is_retry, ..self.inner.write_call(route(replica)) };
        self.send(&mut call, key, command).await.map_err(|failure| rpc_error(&call, failure))
    }

    /// Sends a command to the leader of `cached`, which contains `key`. A caller that continues at the region's end key
    /// must use this method, because another lookup could return a different region.
    ///
    /// # Errors
    /// Returns [`RpcError`] if the region fails the request.
    pub(super) async fn send_to_region<C: RegionCommand>(
        &self,
        cached: Rc<CachedRegion>,
        key: &Bytes,
        command: &C,
    ) -> Result<C::Response, RpcError> {
        let mut call = self.inner.write_call(Route::Leader);
        self.send_in(&mut call, &cached, key, command).await.map_err(|failure| rpc_error(&call, failure))
    }

    /// Makes a single attempt, to observe the response of one peer.
    ///
    /// # Errors
    /// Returns [`RpcError`] if the attempt fails.
    pub(super) async fn probe<C: RegionCommand>(
        &self,
        key: &Bytes,
        command: &C,
        replica: Option<u64>,
    ) -> Result<C::Response, RpcError> {
        let mut call = self.inner.call(route(replica)).once();
        self.send(&mut call, key, command).await.map_err(|failure| rpc_error(&call, failure))
    }

    /// Sends a stale read ahead of PD's timestamps to peer number `peer`. Returns whether it was served.
    pub(super) async fn read_ahead(&self, key: &Bytes, ts: u64, peer: u64) -> bool {
        let Ok(cached) = self.locate(key).await else { return false };
        // One attempt: client-go would retry it as an ordinary read at the leader, which raises `max_ts` in TiKV, too.
        let mut call = self.inner.call(Route::StaleRead(peer as usize)).once();
        let request = kv::GetRequest { key: key.clone(), version: ts, ..Default::default() };
        send(&self.inner, &mut call, &cached, &request).await.is_ok()
    }

    /// Randomly schedules an immediate and a delayed copy of a command. Returns the number of copies.
    fn maybe_send_copies<C: RegionCommand>(&self, key: &Bytes, command: &C) -> u32 {
        let is_duplicated = self.one_in(self.faults.duplicate_one_in);
        let is_delayed = self.one_in(self.faults.delay_one_in);
        if is_duplicated {
            let wait = Duration::from_micros(self.below(20_000));
            self.send_copy(key, command, wait, 0);
        }
        if is_delayed {
            let wait = self.below([500, 5000, 30_000][self.below(3) as usize]);
            let wait = Duration::from_millis(wait.min(self.faults.delay_ms_max));
            let phase = 1 + self.below(2) as u8;
            self.send_copy(key, command, wait, phase);
        }
        u32::from(is_duplicated) + u32::from(is_delayed)
    }

    /// Retries, across region changes, until there is a response or the budget is exhausted.
    ///
    /// # Errors
    /// Returns [`RpcError::Unknown`] if any attempt may have been applied.
    pub(super) async fn call<C: RegionCommand>(&self, key: &Bytes, command: &C) -> Result<C::Response, RpcError> {
        let mut call = self.inner.write_call(Route::Leader);
        loop {
            match self.send(&mut call, key, command).await {
                Ok(response) => return Ok(response),
                Err(failure) if failure.next == NextStep::GiveUp => return Err(rpc_error(&call, failure)),
                Err(_) => {}
            }
        }
    }

    /// Sends the command again after `wait`, or once its phase is released.
    fn send_copy<C: RegionCommand>(&self, key: &Bytes, command: &C, wait: Duration, phase: u8) {
        let (client, delayed, key, command) = (self.inner.clone(), self.delayed.clone(), key.clone(), command.clone());
        let waiting_key = (phase, start_ts(&command));
        *delayed.waiting.borrow_mut().entry(waiting_key).or_default() += 1;
        executor::spawn_local(Class::Foreground, async move {
            let due = executor::now() + wait;
            while executor::now() < due && (phase == 0 || delayed.phase.get() < phase) {
                executor::sleep(DELAY_POLL_INTERVAL.min(due.since(executor::now()))).await;
            }
            // The cached region may be stale by now. A failed attempt invalidates it for the next one.
            for _ in 0..3 {
                let mut call = client.call(Route::Leader).once();
                let Ok(cached) = client.locate(&encode(&key), &mut call.backoff).await else { continue };
                if send(&client, &mut call, &cached, &command).await.is_ok() || call.unknown_attempts > 0 {
                    break;
                }
            }
            delayed.sent.set(delayed.sent.get() + 1);
            let mut waiting = delayed.waiting.borrow_mut();
            if let Some(count) = waiting.get_mut(&waiting_key) {
                *count -= 1;
            }
            waiting.retain(|_, count| *count > 0);
        });
    }
}

/// Returns the start timestamp of a command's transaction, or `u64::MAX` if it has none.
fn start_ts(command: &dyn Any) -> u64 {
    macro_rules! match_requests {
        ($($request:ident: $field:ident,)+) => {
            $(if let Some(request) = command.downcast_ref::<kv::$request>() {
                // A batch ResolveLock lists its transactions elsewhere. It has no effect once their locks are gone.
                return if request.$field == 0 { u64::MAX } else { request.$field };
            })+
        };
    }
    match_requests! {
        PrewriteRequest: start_version,
        FlushRequest: start_ts,
        CommitRequest: start_version,
        CleanupRequest: start_version,
        BatchRollbackRequest: start_version,
        ResolveLockRequest: start_version,
        CheckTxnStatusRequest: lock_ts,
        TxnHeartBeatRequest: start_version,
        CheckSecondaryLocksRequest: start_version,
        PessimisticLockRequest: start_version,
        PessimisticRollbackRequest: start_version,
    }
    u64::MAX
}

fn rpc_error(call: &Call, failure: Failure) -> RpcError {
    if call.unknown_attempts > 0 { RpcError::Unknown(failure.reason) } else { RpcError::Rejected(failure.reason) }
}

/// A `replica` number below this selects a replica read, and any other a stale read. The number modulo the peer count
/// selects the peer, so this is a multiple of every peer count.
pub(super) const STALE_READ_BASE: u64 = 60;

pub(super) fn route(replica: Option<u64>) -> Route {
    match replica {
        None => Route::Leader,
        Some(number @ ..STALE_READ_BASE) => Route::ReplicaRead(number as usize),
        Some(number) => Route::StaleRead(number as usize),
    }
}

async fn send<C: RegionCommand>(
    client: &Client,
    call: &mut Call,
    cached: &Rc<CachedRegion>,
    command: &C,
) -> Result<C::Response, Failure> {
    let response = client.send(call, cached, async |stub, context, cx| {
        let mut command = command.clone();
        let kv::Context { resolved_locks, committed_locks, txn_source, .. } =
            command.context().take().unwrap_or_default();
        *command.context() = Some(kv::Context { resolved_locks, committed_locks, txn_source, ..context });
        tracing::trace!(?command, "a client sends");
        let mut response = command.send(&stub, cx).await?;
        tracing::trace!(?command, ?response, "a client receives");
        Ok((C::region_error(&mut response), response))
    });
    Box::pin(response).await
}

/// Returns the smaller of `end` and the region's decoded end key.
///
/// # Errors
/// Fails if the region's end key is not a valid encoded key.
pub(super) fn clamp_to_region(cached: &CachedRegion, end: &Bytes) -> Result<Bytes, RpcError> {
    if cached.region.end_key.is_empty() {
        return Ok(end.clone());
    }
    match base::codec::decode_memcomparable(&cached.region.end_key) {
        Ok((key, _)) => Ok(Bytes::from(key).min(end.clone())),
        Err(_) => Err(RpcError::Rejected("the region's end key is not a valid encoded key".into())),
    }
}

/// Encodes a user key in the memcomparable format that region boundaries use.
pub(super) fn encode(key: &[u8]) -> Vec<u8> {
    base::codec::memcomparable(key)
}
