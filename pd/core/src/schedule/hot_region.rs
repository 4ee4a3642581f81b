//! The hot-region scheduler: evens out the load per core of the stores by transferring leaders and moving peers.
//!
//! It plans a batch of moves from one set of reports, by the rules of [`spread`](super::spread), and then waits until
//! the stores involved have settled. It moves only hot peers, which the balance schedulers and the merge checker leave
//! alone, so that they do not undo each other's work.

use super::hot_move::{HotMove, Method};
use super::hot_thresholds::HotThresholds;
use super::load::{HOT_PEER_MIN, HotPeer, STORE_LOAD_MIN, StoreLoad};
use super::placement::PlanContext;
use super::spread::{BATCH_MAX, Bin, COOLDOWN};
use base::{Instant, Prng};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The peers of a source that are considered, hottest first.
const PEERS_MAX: usize = 64;
/// The stores below the mean that are drawn as targets for a source's peers.
const TARGETS_MAX: usize = 16;
/// The candidates for one move that are checked against the placement constraints.
const CHECKS_MAX: usize = 128;
/// How long an overloaded store is skipped after the placement constraints have refused all its moves.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Moves that the schedule limit has delayed for this long are planned again.
const BATCH_LIFETIME: Duration = Duration::from_secs(30);

/// The state of the hot-region scheduler.
#[derive(Debug, Default)]
pub(super) struct HotScheduler {
    /// The planned moves that have no operator yet.
    pub(super) waiting: VecDeque<HotMove>,
    /// The moves whose operators may still be running.
    pub(super) started: Vec<HotMove>,
    planned: Instant,
    /// Until when each region is not moved again.
    cooldowns: BTreeMap<u64, Instant>,
    /// Until when each store is skipped as a source.
    skipped: BTreeMap<u64, Instant>,
}

/// The stores that take part in balancing, each with its load after the moves planned so far.
type Bins<'a> = BTreeMap<u64, (Bin, &'a StoreLoad)>;

impl HotScheduler {
    /// Drops what has expired, and the started moves that no longer run.
    pub(super) fn expire(&mut self, now: Instant, is_running: impl Fn(u64) -> bool) {
        self.cooldowns.retain(|_, until| now < *until);
        self.skipped.retain(|_, until| now < *until);
        self.started.retain(|started| is_running(started.region));
        if now.since(self.planned) >= BATCH_LIFETIME {
            self.waiting.clear();
        }
    }

    /// Returns the stores whose load the waiting and the started moves change.
    pub(super) fn affected_stores(&self) -> impl Iterator<Item = u64> {
        self.waiting.iter().chain(&self.started).flat_map(|hot_move| [hot_move.from, hot_move.to])
    }

    /// Plans the next batch, unless moves of the last one are still waiting. `is_free` excludes regions.
    pub(super) fn plan(&mut self, ctx: &PlanContext<'_>, prng: &mut Prng, is_free: impl Fn(u64) -> bool) {
        if !self.waiting.is_empty() {
            return;
        }
        self.planned = ctx.cluster.now;
        let mut bins = bins(ctx);
        let mean = Bin::mean(bins.values().map(|(bin, _)| *bin));
        bins.retain(|_, (_, load)| load.is_settled());
        let is_source = |id: &u64, bin: &Bin, load: &StoreLoad| {
            let tolerance = ctx.cluster.config.hot_thresholds.scale(load.tolerance());
            let is_overloaded = bin.is_overloaded(mean, tolerance) && ctx.controller.loads.has_busy_core(load);
            bin.load >= STORE_LOAD_MIN && is_overloaded && !self.skipped.contains_key(id)
        };
        let sources = bins.iter().filter(|(id, (bin, load))| is_source(id, bin, load));
        let mut sources: Vec<(u64, f64)> = sources.map(|(id, (bin, _))| (*id, bin.level())).collect();
        sources.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        for (source, _) in sources {
            if self.waiting.len() < BATCH_MAX {
                self.relieve(ctx, prng, &mut bins, (source, mean), &is_free);
            }
        }
    }

    /// Plans moves away from `source` until it is close to the `mean` level.
    fn relieve(
        &mut self,
        ctx: &PlanContext<'_>,
        prng: &mut Prng,
        bins: &mut Bins<'_>,
        (source, mean): (u64, f64),
        is_free: &impl Fn(u64) -> bool,
    ) {
        let is_movable =
            |peer: &&HotPeer| peer.is_steady && !self.cooldowns.contains_key(&peer.region) && is_free(peer.region);
        let mut peers: Vec<HotPeer> = bins[&source].1.peers().values().filter(is_movable).copied().collect();
        let thresholds = &ctx.cluster.config.hot_thresholds;
        peers.retain(|peer| thresholds.is_worth_moving(peer));
        peers.sort_by(|a, b| b.load.total_cmp(&a.load));
        peers.truncate(PEERS_MAX);
        let mut targets: Vec<u64> = bins.iter().filter(|(_, (bin, _))| bin.level() < mean).map(|(id, _)| *id).collect();
        prng.shuffle(&mut targets);
        targets.truncate(TARGETS_MAX);
        let now = ctx.cluster.now;
        while self.waiting.len() < BATCH_MAX && !bins[&source].0.is_relieved(mean) {
            let candidates = peers.iter().flat_map(|peer| candidates(ctx, bins, source, peer, &targets));
            let ranked = rank(bins, mean, thresholds, candidates);
            let allowed = ranked.iter().take(CHECKS_MAX).find(|(hot_move, _)| hot_move.plan(ctx).is_some());
            let Some(&(hot_move, load)) = allowed else {
                self.skipped.extend((!ranked.is_empty()).then_some((source, now + RETRY_AFTER)));
                break;
            };
            for (store, change) in [(source, -load), (hot_move.to, load)] {
                bins.entry(store).and_modify(|(bin, _)| bin.load += change);
            }
            peers.retain(|peer| peer.region != hot_move.region);
            self.cooldowns.insert(hot_move.region, now + COOLDOWN);
            self.waiting.push_back(hot_move);
        }
    }
}

fn bins<'a>(ctx: &PlanContext<'a>) -> Bins<'a> {
    let is_eligible = |id: &u64| {
        let store = ctx.cluster.stores.get(id);
        store.is_some_and(|store| store.is_up() && store.is_tikv() && store.is_connected(ctx.cluster.now))
    };
    let stores = ctx.controller.loads.stores().iter().filter(|(id, _)| is_eligible(id));
    stores.map(|(id, load)| (*id, (Bin { load: load.total(), cores: load.cores().len() as f64 }, load))).collect()
}

/// Returns the possible moves of a hot peer of `from`, each with the load that it shifts.
fn candidates(
    ctx: &PlanContext<'_>,
    bins: &Bins<'_>,
    from: u64,
    peer: &HotPeer,
    targets: &[u64],
) -> Vec<(HotMove, f64)> {
    let Some(region) = ctx.cluster.region(peer.region) else { return Vec::new() };
    let stores: Vec<u64> = region.meta.peers.iter().map(|peer| peer.store_id).collect();
    let hot_move = |to, method| HotMove { region: peer.region, from, to, method };
    // A transfer exchanges the loads of the leader and the follower.
    let transfers = stores.iter().filter(|to| peer.is_leader && **to != from).filter_map(|to| {
        let follower_load = bins.get(to)?.1.peers().get(&peer.region).map_or(0.0, |follower| follower.load);
        Some((hot_move(*to, Method::TransferLeader), peer.load - follower_load))
    });
    let method = if peer.is_leader { Method::MoveLeader } else { Method::MoveFollower };
    let moves = targets.iter().filter(|to| !stores.contains(to)).map(|to| (hot_move(*to, method), peer.load));
    transfers.chain(moves).filter(|(_, load)| *load >= HOT_PEER_MIN).collect()
}

/// Returns the moves that gain enough, by how well they even out their two stores. Moves that keep their target near
/// the mean come first, and among them leader transfers, which copy no data.
fn rank(
    bins: &Bins<'_>,
    mean: f64,
    thresholds: &HotThresholds,
    candidates: impl Iterator<Item = (HotMove, f64)>,
) -> Vec<(HotMove, f64)> {
    let rank = |(hot_move, load): (HotMove, f64)| {
        let ((source, reports), target) = (bins.get(&hot_move.from)?, bins.get(&hot_move.to)?.0);
        let class = (!target.plus(load).is_relieved(mean), hot_move.method != Method::TransferLeader);
        let level = source.level_after_move(target, load, thresholds.scale(reports.tolerance()))?;
        Some((class, level, target.level(), hot_move, load))
    };
    let mut ranked: Vec<_> = candidates.filter_map(rank).collect();
    ranked.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)).then(a.2.total_cmp(&b.2)));
    ranked.into_iter().map(|(.., hot_move, load)| (hot_move, load)).collect()
}
