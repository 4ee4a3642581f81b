//! Describes a shard for PD, for core 0 and for the status page.

use std::time::Duration;

use base::RegionId;
use engine::EngineStats;
use raftlog::HardState;

use crate::peer::{PeerState, Phase};
use crate::router::core::CoreHost;
use crate::state::{Check, Shard, check_peers_in_slices};
use crate::types::{CoreLoad, PeerView, RegionReport, ShardDescription};

/// An unchanged region is reported at least once in this many rounds. That is how PD learns of its down peers.
const ROUNDS_PER_REPORT: usize = 10;
/// It is also reported this often, because PD counts a region as leaderless after five minutes without a report.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(240);
/// Each round reports at least this many unchanged regions, so a small shard reports all of them.
const UNCHANGED_REPORTS_MIN: usize = 1024;

/// Returns the term, vote and commit index of the peer of `region`. The log may be one write behind.
pub fn hard_state(shard: &Shard, region: RegionId) -> Option<HardState> {
    let peers = shard.peers.borrow();
    let state = peers.get(&region)?.raft.hard_state();
    Some(HardState { term: state.term, vote: state.vote, commit: state.commit })
}

/// Returns the local peer's view of `region`.
pub fn peer_of(shard: &Shard, region: RegionId) -> Option<PeerView> {
    let peers = shard.peers.borrow();
    let peer = peers.get(&region)?;
    let mut view = peer.view();
    view.is_broken |= shard.repairs.needs_snapshot(peer);
    Some(view)
}

/// Returns the report of `region` if the local peer is its leader. Resets its traffic counters.
pub fn report_of(shard: &Shard, region: RegionId) -> Option<RegionReport> {
    let mut peers = shard.peers.borrow_mut();
    let peer = peers.get_mut(&region).filter(|peer| peer.is_leader() && peer.removal.conf_change_durable)?;
    Some(peer.take_report(&shard.ctx))
}

/// Returns the regions for a periodic report: those that have changed or had traffic, and some of the others in turn.
/// `period` is the time between two calls.
pub async fn regions_to_report(shard: &Shard, period: Duration) -> Vec<RegionId> {
    let mut regions = Vec::new();
    check_peers_in_slices(shard, Check::Report, |region, peer| {
        regions.push(region);
        // PD keeps a region's traffic until a later report replaces it.
        peer.is_leader() && !peer.activity.traffic.is_empty()
    })
    .await;
    let (peers, from) = (shard.peers.borrow(), &shard.peers.checks.report_from);
    let rounds = (REPORT_INTERVAL_MAX.div_duration_f64(period) as usize).clamp(1, ROUNDS_PER_REPORT);
    let count = peers.len().div_ceil(rounds).max(UNCHANGED_REPORTS_MIN).min(peers.len());
    let mut in_turn = peers.range(from.get()..).chain(peers.iter()).map(|(region, _)| *region);
    regions.extend(in_turn.by_ref().take(count));
    from.set(in_turn.next().unwrap_or_default());
    regions.sort();
    regions.dedup();
    regions
}

/// Returns and resets the load of the core's peers. Visits only the peers that had load.
pub fn take_load(host: &CoreHost, requests: proto::corepb::RequestStats) -> CoreLoad {
    let shards = host.shards();
    CoreLoad {
        busy_nanos_total: executor::metrics().busy_nanos_total.iter().map(std::cell::Cell::get).sum(),
        peer_count: shards.iter().map(|shard| shard.regions()).sum(),
        peers: shards.iter().flat_map(|shard| shard.load.take_report(shard.ctx.id, &shard.peers)).collect(),
        forwarded: host.forwarded.take(),
        requests,
    }
}

/// Returns the approximate size of each of `regions` whose local peer is not the leader.
pub fn follower_sizes(shard: &Shard, regions: &[RegionId]) -> Vec<(RegionId, u64)> {
    let peers = shard.peers.borrow();
    let followers = regions.iter().filter_map(|region| peers.get(region)).filter(|peer| !peer.is_leader());
    followers.map(|peer| (peer.meta.region_id(), peer.meta.approximate_bytes)).collect()
}

/// Describes the shard for the status page.
pub fn describe(shard: &Shard, core: base::CoreId) -> ShardDescription {
    ShardDescription {
        shard: shard.ctx.id.0,
        core: core.0,
        regions: shard.peers.borrow().values().map(PeerState::describe).collect(),
        log_bytes: shard.ctx.metrics.log_bytes.get(),
        log_bytes_unflushed: shard.ctx.metrics.log_unflushed_bytes.get(),
        memtable_bytes: shard.ctx.engine.memtable_bytes(),
        corrupt_files: corrupt_files(shard),
    }
}

/// Returns the engine's statistics from the last poll.
pub fn engine_stats(shard: &Shard) -> EngineStats {
    shard.flow.stats()
}

/// Returns the write pressure, from 0 (not throttled) to 1000 (writes are refused).
pub fn write_pressure(shard: &Shard) -> u64 {
    shard.flow.pressure()
}

/// Returns the number of corrupt SSTs that are not repaired yet.
pub fn corrupt_files(shard: &Shard) -> usize {
    shard.repairs.files().len()
}

/// Returns whether the shard's log is corrupt, and waits for an administrator.
pub fn is_log_corrupt(shard: &Shard) -> bool {
    shard.run_state.is_log_corrupt()
}

/// Returns the regions whose local peers neither serve nor vote.
pub async fn closed_regions(shard: &Shard) -> Vec<RegionId> {
    let mut closed = Vec::new();
    let visit = |region, peer: &PeerState| {
        if matches!(peer.phase, Phase::Corrupt | Phase::Diverged)
            || (peer.role.abstains(&shard.ctx) && !peer.can_serve())
        {
            closed.push(region);
        }
    };
    shard.peers.visit_all(visit).await;
    closed
}
