//! Follows the stores whose peers must be replaced because they are down or offline.

use super::placement::PlanContext;
use super::slot::Slot;
use super::view::{Cluster, StoreView, voters};
use crate::region_tree::Region;
use base::Instant;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The regions that a tick checks for repair, and that a report searches for an obstacle.
const BATCH: usize = 128;

/// The evacuations that this PD leader has seen, by store.
#[derive(Debug, Default)]
pub(super) struct Evacuations(BTreeMap<u64, Evacuation>);

#[derive(Debug)]
struct Evacuation {
    started: Instant,
    peers: u64,
    /// The region id at which the next tick continues.
    cursor: u64,
}

/// How far the evacuation of a store has come since this PD leader noticed it.
#[derive(Debug, serde::Serialize)]
pub struct EvacuationProgress {
    moved_replicas: u64,
    left_replicas: u64,
    /// At the average rate so far.
    left_seconds: Option<u64>,
    /// Why a replica cannot move.
    blocked_by: Option<String>,
    #[serde(skip)]
    mib_per_second: f64,
}

impl EvacuationProgress {
    /// Returns the fraction of the replicas that have moved.
    pub fn fraction(&self) -> f64 {
        self.moved_replicas as f64 / (self.moved_replicas + self.left_replicas).max(1) as f64
    }

    /// Returns the average rate so far, assuming that the moved replicas were as large as the remaining ones.
    pub fn mib_per_second(&self) -> f64 {
        self.mib_per_second
    }

    /// Returns the time left, unless nothing has moved yet or a replica cannot move.
    pub fn left_seconds(&self) -> Option<u64> {
        self.left_seconds
    }
}

impl fmt::Display for EvacuationProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} replicas moved", self.moved_replicas, self.moved_replicas + self.left_replicas)?;
        match (&self.blocked_by, self.left_seconds) {
            (Some(obstacle), _) => write!(f, "; {obstacle}"),
            (None, Some(left)) => write!(f, ", about {} left", super::duration::print(Duration::from_secs(left))),
            (None, None) => Ok(()),
        }
    }
}

impl Evacuations {
    /// Starts and ends evacuations. Returns their next regions, which the patrol of a large cluster would reach late.
    pub(super) fn tick(&mut self, cluster: &Cluster<'_>) -> Vec<u64> {
        let is_lost = |store: &StoreView| {
            (!store.is_up() || store.is_down(cluster.now, cluster.config)) && cluster.region_tree.has_peer_on(store.id)
        };
        self.0.retain(|id, _| cluster.stores.get(id).is_some_and(is_lost));
        for store in cluster.stores.values().filter(|store| is_lost(store)) {
            self.0.entry(store.id).or_insert(Evacuation { started: cluster.now, peers: 0, cursor: 0 });
        }
        let (share, mut ids) = (BATCH.div_ceil(self.0.len().max(1)), Vec::new());
        for (store, evacuation) in &mut self.0 {
            let Some(totals) = cluster.region_tree.store_totals(*store) else { continue };
            evacuation.peers = evacuation.peers.max(totals.regions());
            ids.extend(totals.peers_from(evacuation.cursor).take(share));
            evacuation.cursor = ids.last().map_or(0, |last| last.wrapping_add(1));
        }
        ids
    }

    pub(super) fn progress(&self, ctx: &PlanContext<'_>, store: u64) -> Option<EvacuationProgress> {
        let (evacuation, totals) = (self.0.get(&store)?, ctx.cluster.region_tree.store_totals(store)?);
        let (left_replicas, moved_replicas) = (totals.regions(), evacuation.peers.saturating_sub(totals.regions()));
        let mut regions = totals.peers_from(0).take(BATCH).filter_map(|id| ctx.cluster.region(id));
        let halt = ctx.cluster.config.halt_scheduling.then(|| "scheduling is halted".to_owned());
        let blocked_by = halt.or_else(|| regions.find_map(|region| obstacle(ctx, region, store)));
        let elapsed = ctx.cluster.now.since(evacuation.started).as_secs();
        let left_seconds = (elapsed * left_replicas).checked_div(moved_replicas).filter(|_| blocked_by.is_none());
        let moved_mib = totals.load_mib as f64 / left_replicas.max(1) as f64 * moved_replicas as f64;
        let mib_per_second = moved_mib / elapsed.max(1) as f64;
        Some(EvacuationProgress { moved_replicas, left_replicas, left_seconds, blocked_by, mib_per_second })
    }
}

/// Returns why the peer of `region` on `store` cannot be replaced, other than for a rate limit.
fn obstacle(ctx: &PlanContext<'_>, region: &Region, store: u64) -> Option<String> {
    let id = region.meta.id;
    if region.leader.is_none() || ctx.controller.is_running(id) {
        return None;
    }
    if !ctx.cluster.has_quorum(region, &voters(region)) {
        return Some(format!("region {id} has no healthy quorum"));
    }
    let fit = ctx.cluster.fit(region);
    let (holder, _) = fit.assigned().find(|(_, member)| member.peer.store_id == store)?;
    let has_store = ctx.candidates(region, &Slot::vacant(holder, Some(store))).next().is_some();
    let (group, rule) = (&holder.rule.group_id, &holder.rule.id);
    (!has_store).then(|| format!("no other store with free space meets rule {group}/{rule} for region {id}"))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, TestCluster, heartbeat, labelled, voter};
    use super::*;
    use proto::metapb::StoreState;

    #[test]
    fn a_drain_reports_its_time_left_or_the_rule_that_blocks_it() {
        let (mut env, mut evacuations) = (TestCluster::new(0), Evacuations::default());
        env.stores.extend([1, 2].map(|id| (id, labelled(id, "zone=a"))));
        env.set_rules(&["voter 1 zone=a"]);
        let region = |id: u64, store| heartbeat(id, (&id.to_string(), &(id + 1).to_string()), store, &[voter(store)]);
        (1..=4).for_each(|id| env.report(region(id, 1)));
        assert!(evacuations.tick(&env.cluster()).is_empty());
        env.stores.get_mut(&1).expect("a store").state = StoreState::Offline;
        assert_eq!(evacuations.tick(&env.cluster()), [1, 2, 3, 4]);
        env.report(region(1, 2));
        env.now = NOW + Duration::from_secs(10);
        let text = |env: &TestCluster| evacuations.progress(&env.context(), 1).expect("a drain").to_string();
        assert_eq!(text(&env), "1 of 4 replicas moved, about 30s left");
        let progress = evacuations.progress(&env.context(), 1).expect("a drain");
        assert_eq!((progress.fraction(), progress.mib_per_second()), (0.25, 0.5));
        env.stores.insert(2, labelled(2, "zone=b"));
        assert_eq!(text(&env), "1 of 4 replicas moved; no other store with free space meets rule g/0 for region 2");
    }
}
