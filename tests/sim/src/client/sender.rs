//! One request to one region, with client-go's reaction to every error.
//!
//! client-go takes a region error to mean that nothing was applied, and retries nearly all of them. It also retries after a
//! transport error or a time-out, though the store may apply that attempt at any time. [`Call::unknown_attempts`] counts those.

use std::rc::Rc;
use std::time::Duration;

use proto::rpc::{CallContext, Status};
use proto::{errorpb, kvrpcpb, tikvpb};

use super::backoff::{Backoff, Wait};
use super::region_cache::CachedRegion;
use super::selector::{Route, Selector, Target};
use super::store::Transport;
use super::{Client, Version, within};

/// A store's stub for one attempt.
pub(crate) type Stub = tikvpb::TikvClient<Transport>;

/// One call of the application, over all its attempts and regions.
pub(crate) struct Call {
    pub(crate) backoff: Backoff,
    pub(crate) route: Route,
    /// The time-out of each attempt.
    pub(crate) timeout: Duration,
    /// How long the store may work on an attempt.
    pub(crate) max_execution: Duration,
    /// Whether the request has been sent before.
    pub(crate) is_retry: bool,
    /// Attempts that may have been applied, or may yet be.
    pub(crate) unknown_attempts: u32,
}

/// Why a region gave no response.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) why: String,
    pub(crate) next: Next,
}

/// What the caller does about a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It waits, and locates its keys again.
    Relocate,
    /// The same, but the cache has the new regions already: transactions do not wait.
    UseNewRegions,
    /// It returns an error to the application.
    GiveUp,
}

/// What the sender does about an error.
enum Step {
    Retry,
    RetryAfter(Wait),
    RelocateAfter(Wait),
    Return(Next),
}

impl Client {
    /// Sends a request to the peers of `place` until one responds without a region error.
    ///
    /// # Errors
    /// The last error, and what follows from it.
    pub(crate) async fn send<T>(
        &self,
        call: &mut Call,
        place: &Rc<CachedRegion>,
        rpc: impl AsyncFn(Stub, kvrpcpb::Context, CallContext) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Result<T, Failure> {
        let mut selector = Selector::new(place.clone(), call.route);
        let mut why = format!("no store of region {} is reachable", place.region.id);
        let next = loop {
            let target = selector.next(|store| self.stores.borrow().get(&store).cloned());
            let owes_wait = match target {
                Some(target) => std::mem::take(&mut selector.replicas[target.at].is_busy),
                None => selector.replicas.iter().any(|replica| replica.is_busy),
            };
            if owes_wait && !call.backoff.wait(Wait::ServerBusy).await {
                break Next::GiveUp;
            }
            let Some(target) = target else { break Next::Relocate };
            let step;
            (step, why) = match self.attempt(call, &mut selector, target, &rpc).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            self.retries.set(self.retries.get() + 1);
            match step {
                _ if call.backoff.is_spent() => break Next::GiveUp,
                Step::Retry => {}
                Step::RetryAfter(wait) if call.backoff.wait(wait).await => {}
                Step::RelocateAfter(wait) if call.backoff.wait(wait).await => break Next::Relocate,
                Step::RetryAfter(_) | Step::RelocateAfter(_) => break Next::GiveUp,
                Step::Return(next) => break next,
            }
        };
        if next == Next::GiveUp {
            // A call of a single attempt has no other way to get past a wrong leader.
            place.invalidate();
        }
        Err(Failure { why, next })
    }

    async fn attempt<T>(
        &self,
        call: &mut Call,
        selector: &mut Selector,
        target: Target,
        rpc: &impl AsyncFn(Stub, kvrpcpb::Context, CallContext) -> Result<(Option<errorpb::Error>, T), Status>,
    ) -> Result<T, (Step, String)> {
        let (place, peer) = (selector.place.clone(), selector.replicas[target.at].peer);
        let store =
            self.store(peer.store_id).await.map_err(|status| (Step::RelocateAfter(Wait::PdRpc), status.message))?;
        let context = kvrpcpb::Context {
            cluster_id: self.pd.cluster_id(),
            region_id: place.region.id,
            region_epoch: place.region.region_epoch,
            peer: Some(peer),
            replica_read: target.is_replica_read,
            stale_read: target.is_stale_read,
            is_retry_request: std::mem::replace(&mut call.is_retry, true),
            max_execution_duration_ms: call.max_execution.as_millis() as u64,
            ..Default::default()
        };
        let transport = Transport::new(store.clone());
        match rpc(Stub::new(transport.clone()), context, within(call.timeout)).await {
            Ok((None, response)) => {
                if !target.is_replica_read && !target.is_stale_read {
                    place.leader.set(target.at);
                }
                Ok(response)
            }
            Ok((Some(error), _)) => Err((self.on_region_error(selector, target.at, &error), error.message)),
            Err(status) => {
                call.unknown_attempts += u32::from(transport.may_have_sent());
                if !call.backoff.is_spent() {
                    store.check_liveness().await;
                }
                Err((Step::RetryAfter(Wait::StoreRpc), status.message))
            }
        }
    }

    /// The fields are tested in client-go's order, which matters if a store sets several.
    fn on_region_error(&self, selector: &mut Selector, at: usize, error: &errorpb::Error) -> Step {
        let place = selector.place.clone();
        let relocate = |step| {
            place.invalidate();
            step
        };
        let is_newest = self.version == Version::Newest;
        if let Some(not_leader) = &error.not_leader {
            selector.replicas[at].is_not_leader = true;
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
            Step::Return(Next::GiveUp)
        } else if error.region_not_found.is_some() {
            selector.route = Route::Leader;
            relocate(if is_newest && selector.has_untried_leader() {
                Step::Retry
            } else {
                Step::Return(Next::Relocate)
            })
        } else if error.key_not_in_region.is_some() {
            relocate(Step::Return(Next::Relocate))
        } else if let Some(mismatch) = &error.epoch_not_match {
            self.on_epoch_not_match(&place, selector.replicas[at].peer.store_id, mismatch)
        } else if error.bucket_version_not_match.is_some() {
            Step::Return(Next::Relocate)
        } else if error.server_is_busy.is_some() {
            if selector.route == Route::Leader && selector.is_leader_candidate() {
                return Step::RetryAfter(Wait::ServerBusy);
            }
            selector.replicas[at].is_busy = true;
            Step::Retry
        } else if error.stale_command.is_some() {
            Step::Retry
        } else if error.store_not_match.is_some() {
            self.stores.borrow_mut().remove(&selector.replicas[at].peer.store_id);
            relocate(Step::Return(Next::Relocate))
        } else if error.raft_entry_too_large.is_some() {
            Step::Return(Next::GiveUp)
        } else if error.max_timestamp_not_synced.is_some() {
            Step::RetryAfter(Wait::MaxTsNotSynced)
        } else if error.region_not_initialized.is_some() {
            Step::RetryAfter(Wait::RegionNotInitialized)
        } else if error.read_index_not_ready.is_some() || error.proposal_in_merging_mode.is_some() {
            Step::RetryAfter(Wait::RegionScheduling)
        } else if error.data_is_not_ready.is_some() {
            selector.replicas[at].has_no_data_yet = true;
            Step::Retry
        } else if error.mismatch_peer_id.is_some() {
            relocate(Step::Return(Next::Relocate))
        } else if is_newest && error.message.contains("invalid max_ts update") {
            Step::Return(Next::GiveUp)
        } else {
            Step::Retry
        }
    }

    fn on_epoch_not_match(&self, place: &CachedRegion, store: u64, mismatch: &errorpb::EpochNotMatch) -> Step {
        let known = place.region.region_epoch.unwrap_or_default();
        let own = mismatch.current_regions.iter().find(|region| region.id == place.region.id);
        let epoch = own.and_then(|region| region.region_epoch);
        if epoch.is_some_and(|epoch| epoch.conf_ver < known.conf_ver || epoch.version < known.version) {
            // The store is behind the cache.
            return Step::RetryAfter(Wait::RegionMiss);
        }
        place.invalidate();
        for region in &mismatch.current_regions {
            self.regions.insert(region.clone(), store);
        }
        Step::Return(if mismatch.current_regions.is_empty() { Next::Relocate } else { Next::UseNewRegions })
    }
}
