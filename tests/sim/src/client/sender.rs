//! Sends one request to one region, and handles every error as client-go does.
//!
//! client-go assumes that a region error means nothing was applied, and retries nearly all of them. It also retries
//! after a transport error or a timeout, although the store may still apply that attempt. [`Call::unknown_attempts`]
//! counts those attempts.

use std::rc::Rc;
use std::time::Duration;

use proto::rpc::{CallContext, Status};
use proto::{errorpb, kvrpcpb, tikvpb};

use super::backoff::{Backoff, Wait};
use super::region_cache::CachedRegion;
use super::selector::{Route, Selector, Target};
use super::store::Transport;
use super::{Client, Version, call_context, maybe_cancel};

pub(crate) type Stub = tikvpb::TikvClient<Transport>;

/// One application call, across all its attempts and regions.
pub(crate) struct Call {
    pub(crate) backoff: Backoff,
    pub(crate) route: Route,
    pub(crate) timeout: Duration,
    /// How long the store may work on an attempt.
    pub(crate) max_execution: Duration,
    pub(crate) is_retry: bool,
    /// Attempts that may have been applied, or may still be.
    pub(crate) unknown_attempts: u32,
}

/// The reason that a request to a region failed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) next: NextStep,
}

/// The caller's reaction to a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Back off and locate the keys again.
    Relocate,
    /// Locate the keys again. The cache already has the new regions, so transactions do not back off.
    UseNewRegions,
    /// Return an error to the application.
    GiveUp,
}

/// The sender's reaction to an error.
enum Step {
    Retry,
    RetryAfter(Wait),
    RelocateAfter(Wait),
    Return(NextStep),
}

impl Client {
    /// Sends a request to the peers of `cached` until one responds without a region error.
    ///
    /// # Errors
    /// Returns the last error and the caller's next step.
    pub(crate) async fn send<T>(
        &self,
        call: &mut Call,
        cached: &Rc<CachedRegion>,
        rpc: impl AsyncFn(Stub, kvrpcpb::Context, CallContext) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Result<T, Failure> {
        let mut selector = Selector::new(cached.clone(), call.route);
        let mut reason = format!("no store of region {} is reachable", cached.region.id);
        let next = loop {
            let target = selector.next(|store| self.stores.borrow().get(&store).cloned());
            let owes_wait = match target {
                Some(target) => std::mem::take(&mut selector.replicas[target.index].is_busy),
                None => selector.replicas.iter().any(|replica| replica.is_busy),
            };
            if owes_wait && !call.backoff.wait(Wait::ServerBusy).await {
                break NextStep::GiveUp;
            }
            let Some(target) = target else { break NextStep::Relocate };
            let step;
            (step, reason) = match self.attempt(call, &mut selector, target, &rpc).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            self.retries.set(self.retries.get() + 1);
            match step {
                _ if call.backoff.is_exhausted() => break NextStep::GiveUp,
                Step::Retry => {}
                Step::RetryAfter(wait) if call.backoff.wait(wait).await => {}
                Step::RelocateAfter(wait) if call.backoff.wait(wait).await => break NextStep::Relocate,
                Step::RetryAfter(_) | Step::RelocateAfter(_) => break NextStep::GiveUp,
                Step::Return(next) => break next,
            }
        };
        if next == NextStep::GiveUp {
            // Otherwise calls without retries would keep using a wrong leader.
            cached.invalidate();
        }
        Err(Failure { reason, next })
    }

    async fn attempt<T>(
        &self,
        call: &mut Call,
        selector: &mut Selector,
        target: Target,
        rpc: &impl AsyncFn(Stub, kvrpcpb::Context, CallContext) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Result<T, (Step, String)> {
        let (cached, peer) = (selector.cached.clone(), selector.replicas[target.index].peer);
        let store =
            self.store(peer.store_id).await.map_err(|status| (Step::RelocateAfter(Wait::PdRpc), status.message))?;
        let context = kvrpcpb::Context {
            cluster_id: self.pd.cluster_id(),
            region_id: cached.region.id,
            region_epoch: cached.region.region_epoch,
            peer: Some(peer),
            api_version: self.codec.api_version(),
            replica_read: target.is_replica_read,
            stale_read: target.is_stale_read,
            is_retry_request: std::mem::replace(&mut call.is_retry, true),
            max_execution_duration_ms: call.max_execution.as_millis() as u64,
            ..Default::default()
        };
        let transport = Transport::new(store.clone());
        let response = Box::pin(rpc(Stub::new(transport.clone()), context, call_context(call.timeout)));
        match maybe_cancel(self.cancel_one_in, response).await {
            Ok((None, response)) => {
                if !target.is_replica_read && !target.is_stale_read {
                    cached.leader.set(target.index);
                }
                Ok(response)
            }
            Ok((Some(error), _)) => Err((self.on_region_error(selector, target.index, &error), error.message)),
            Err(status) => {
                call.unknown_attempts += u32::from(transport.may_have_sent());
                if !call.backoff.is_exhausted() {
                    store.check_liveness().await;
                }
                Err((Step::RetryAfter(Wait::StoreRpc), status.message))
            }
        }
    }

    /// Tests the fields in client-go's order, which matters if a store sets several.
    fn on_region_error(&self, selector: &mut Selector, index: usize, error: &errorpb::Error) -> Step {
        let cached = selector.cached.clone();
        let relocate = |step| {
            cached.invalidate();
            step
        };
        let is_newest = self.version == Version::Newest;
        if let Some(not_leader) = &error.not_leader {
            selector.replicas[index].is_not_leader = true;
            let Some(leader) = &not_leader.leader else { return Step::RetryAfter(Wait::RegionScheduling) };
            selector.follow(leader);
            Step::Retry
        } else if error.disk_full.is_some() {
            Step::RetryAfter(Wait::DiskFull)
        } else if error.recovery_in_progress.is_some() {
            relocate(Step::RelocateAfter(Wait::RecoveryInProgress))
        } else if error.is_witness.is_some() {
            relocate(Step::RelocateAfter(Wait::IsWitness))
        } else if error.flashback_in_progress.is_some() || error.flashback_not_prepared.is_some() {
            Step::Return(NextStep::GiveUp)
        } else if error.region_not_found.is_some() {
            selector.route = Route::Leader;
            relocate(if is_newest && selector.has_untried_leader() {
                Step::Retry
            } else {
                Step::Return(NextStep::Relocate)
            })
        } else if error.key_not_in_region.is_some() {
            relocate(Step::Return(NextStep::Relocate))
        } else if let Some(mismatch) = &error.epoch_not_match {
            self.on_epoch_not_match(&cached, selector.replicas[index].peer.store_id, mismatch)
        } else if error.bucket_version_not_match.is_some() {
            Step::Return(NextStep::Relocate)
        } else if error.server_is_busy.is_some() {
            if selector.route == Route::Leader && selector.is_leader_candidate() {
                return Step::RetryAfter(Wait::ServerBusy);
            }
            selector.replicas[index].is_busy = true;
            Step::Retry
        } else if error.stale_command.is_some() {
            Step::Retry
        } else if error.store_not_match.is_some() {
            self.stores.borrow_mut().remove(&selector.replicas[index].peer.store_id);
            relocate(Step::Return(NextStep::Relocate))
        } else if error.raft_entry_too_large.is_some() {
            Step::Return(NextStep::GiveUp)
        } else if error.max_timestamp_not_synced.is_some() {
            Step::RetryAfter(Wait::MaxTsNotSynced)
        } else if error.region_not_initialized.is_some() {
            Step::RetryAfter(Wait::RegionNotInitialized)
        } else if error.read_index_not_ready.is_some() || error.proposal_in_merging_mode.is_some() {
            Step::RetryAfter(Wait::RegionScheduling)
        } else if error.data_is_not_ready.is_some() {
            selector.replicas[index].is_data_not_ready = true;
            Step::Retry
        } else if error.mismatch_peer_id.is_some() {
            relocate(Step::Return(NextStep::Relocate))
        } else if is_newest && error.message.contains("invalid max_ts update") {
            Step::Return(NextStep::GiveUp)
        } else {
            Step::Retry
        }
    }

    fn on_epoch_not_match(&self, cached: &CachedRegion, store: u64, mismatch: &errorpb::EpochNotMatch) -> Step {
        let known = cached.region.region_epoch.unwrap_or_default();
        let current = mismatch.current_regions.iter().find(|region| region.id == cached.region.id);
        let epoch = current.and_then(|region| region.region_epoch);
        if epoch.is_some_and(|epoch| epoch.conf_ver < known.conf_ver || epoch.version < known.version) {
            // The store is behind the cache.
            return Step::RetryAfter(Wait::RegionMiss);
        }
        cached.invalidate();
        for region in &mismatch.current_regions {
            self.regions.insert(region.clone(), store);
        }
        Step::Return(if mismatch.current_regions.is_empty() { NextStep::Relocate } else { NextStep::UseNewRegions })
    }
}
