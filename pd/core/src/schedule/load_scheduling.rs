//! Runs the hot-region and balance-core schedulers, and handles core heartbeats and requests for core operators.

use super::core_operator::{CoreMove, CoreOperators};
use super::load::{HotPeer, ReportError};
use super::placement::PlanContext;
use super::view::{Cluster, peer_on};
use super::{AdmitError, BALANCE_CORE, HOT_REGION, Kind, RequestError, ScheduleCommand, Scheduler, core_balance};
use crate::region_tree::{Region, RegionTree};
use base::{Instant, Prng};
use proto::corepb::{CoreHeartbeatRequest, Move};
use proto::pdpb::OperatorStatus;
use std::time::Duration;

/// The minimum interval between two plans. Stores report every two seconds.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

impl PlanContext<'_> {
    /// Returns whether the peer of `region` on `store` is the hot-region scheduler's to place. Moving it to even out
    /// counts or sizes would undo that scheduler's work.
    pub fn is_placed_by_load(&self, region: &Region, store: u64) -> bool {
        let loads = &self.controller.loads;
        self.cluster.config.schedulers.hot_region && loads.is_loaded() && loads.is_hot(region.meta.id, store)
    }

    /// Returns whether a store would undo the merge of these regions by a split.
    pub fn would_split(&self, source: &Region, target: &Region) -> bool {
        let parts = [source.meta.id, target.meta.id];
        let bytes = source.approximate_size.saturating_add(target.approximate_size);
        let keys = source.approximate_keys.saturating_add(target.approximate_keys);
        let peers = source.meta.peers.iter().chain(&target.meta.peers);
        let mut stores = peers.filter_map(|peer| self.controller.loads.stores().get(&peer.store_id));
        stores.any(|store| store.would_split(parts, bytes, keys))
    }

    /// Returns whether any peer of `region` was hot lately.
    pub fn has_hot_peer(&self, region: &Region) -> bool {
        region.meta.peers.iter().any(|peer| self.controller.loads.is_hot(region.meta.id, peer.store_id))
    }
}

impl Scheduler {
    /// Records the load of a store's cores and the results of its moves. Returns its running moves.
    pub fn core_heartbeat(&mut self, now: Instant, request: &CoreHeartbeatRequest) -> Result<Vec<Move>, ReportError> {
        let moves = self.cores.heartbeat(&mut self.controller, now, request.store_id, &request.results);
        if !moves.is_empty() || !request.results.is_empty() {
            self.controller.loads.unsettle(request.store_id);
        }
        self.controller.loads.record(now, request)?;
        Ok(moves)
    }

    /// Returns the running core operators.
    pub fn core_operators(&self) -> &CoreOperators {
        &self.cores
    }

    /// Checks an administrator's request to move a peer to another core.
    pub fn check_core_move(&self, region_tree: &RegionTree, plan: &CoreMove) -> Result<(), RequestError> {
        let region = region_tree.by_id(plan.region).ok_or(RequestError::NoRegion(plan.region))?;
        peer_on(region, plan.store).ok_or(RequestError::Invalid("region has no peer in that store"))?;
        let store = self.controller.loads.stores().get(&plan.store);
        let store = store.ok_or(RequestError::Invalid("the store does not report its cores; it is down or too old"))?;
        store.cores().get(plan.to_core as usize).map(drop).ok_or(RequestError::Invalid("the store has no such core"))
    }

    /// Starts a core operator. The store fetches it with its next core heartbeat.
    pub fn start_core_move(&mut self, now: Instant, plan: CoreMove) -> Result<(), AdmitError> {
        if self.cores.running().contains_key(&plan.region) || self.controller.is_running(plan.region) {
            return Err(AdmitError::Busy(plan.region));
        }
        if self.cores.is_full() {
            return Err(AdmitError::Full);
        }
        self.cores.start(&mut self.controller, now, plan);
        self.controller.loads.unsettle(plan.store);
        Ok(())
    }

    /// Cancels a region's core operator. A migration that the store has begun still finishes. Returns false if the
    /// region has no such operator.
    pub fn cancel_core_move(&mut self, now: Instant, region: u64) -> bool {
        self.cores.finish(&mut self.controller, now, region, OperatorStatus::Cancel, "requested by an administrator")
    }

    /// Runs the hot-region scheduler. Stores are balanced first, because that changes the load of their cores.
    pub(super) fn schedule_load(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        prng: &mut Prng,
    ) -> Vec<ScheduleCommand> {
        self.hot.affected_stores().for_each(|store| self.controller.loads.unsettle(store));
        self.hot.expire(now, |region| self.controller.is_running(region));
        let is_due = now.since(self.load_planned) >= PLAN_INTERVAL;
        if is_due {
            self.load_planned = now;
            self.expire_loads(now);
            self.stores_to_balance = self.controller.loads.stores().keys().rev().copied().collect();
        }
        if !self.config.schedulers.hot_region || self.is_stopped(HOT_REGION, now) {
            self.hot.waiting.clear();
        } else if is_due && self.is_prepared(now, region_tree) {
            self.plan_hot_moves(now, region_tree, prng);
        }
        self.start_hot_moves(now, region_tree)
    }

    fn expire_loads(&mut self, now: Instant) {
        self.controller.loads.refresh(now);
        let reporting: Vec<u64> = self.controller.loads.stores().keys().copied().collect();
        self.cores.expire(&mut self.controller, now, |store| reporting.binary_search(&store).is_ok());
    }

    fn plan_hot_moves(&mut self, now: Instant, region_tree: &RegionTree, prng: &mut Prng) {
        let cluster = cluster!(self, now, region_tree);
        let ctx = PlanContext { cluster, controller: &self.controller };
        if ctx.is_below_limit(Kind::Hot) {
            self.hot.plan(&ctx, prng, |region| !self.cores.running().contains_key(&region));
        }
        self.hot.affected_stores().for_each(|store| self.controller.loads.unsettle(store));
    }

    /// Starts waiting moves up to the schedule limit. A move that is no longer allowed is dropped.
    fn start_hot_moves(&mut self, now: Instant, region_tree: &RegionTree) -> Vec<ScheduleCommand> {
        let mut commands = Vec::new();
        while let Some(hot_move) = self.hot.waiting.front().copied() {
            let cluster = cluster!(self, now, region_tree);
            let plan = hot_move.plan(&PlanContext { cluster, controller: &self.controller });
            match plan.map(|plan| self.start(now, region_tree, plan)) {
                Some(Err(AdmitError::Full | AdmitError::NoIds)) => break,
                Some(Ok(command)) => {
                    commands.extend(command);
                    self.controller.loads.hold(now, hot_move.region, hot_move.to);
                    self.hot.started.push(hot_move);
                }
                Some(Err(_)) | None => {}
            }
            self.hot.waiting.pop_front();
        }
        commands
    }

    /// Balances the cores of one store. Call it after [`finish_tick`](Self::finish_tick) until it returns false.
    pub fn balance_next_store(&mut self, now: Instant, region_tree: &RegionTree) -> bool {
        let Some(store) = self.stores_to_balance.pop() else { return false };
        if self.config.schedulers.balance_core && !self.is_stopped(BALANCE_CORE, now) {
            self.balance_cores(now, region_tree, store);
        }
        true
    }

    fn balance_cores(&mut self, now: Instant, region_tree: &RegionTree, store: u64) {
        let may_move = |peer: &HotPeer| {
            peer.size_mib <= self.config.max_movable_hot_peer_size
                && self.cores.is_schedulable(peer.region, store)
                && self.controller.is_schedulable(peer.region, now)
                && region_tree.by_id(peer.region).is_some_and(|region| self.labels.may_balance(region))
        };
        let loads = &self.controller.loads;
        let Some(load) = loads.stores().get(&store).filter(|load| loads.has_busy_core(load)) else { return };
        for (peer, core) in core_balance::plan(load, may_move) {
            let plan = CoreMove { region: peer.region, store, to_core: core as u32, is_admin: false };
            // At the limit of operators, the next plan tries again.
            let _ = self.start_core_move(now, plan);
        }
    }
}
