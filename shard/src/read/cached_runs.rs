//! Gives scans the runs of the range cache, and loads the ranges that they have missed.

use std::rc::Rc;
use std::sync::Arc;

use base::{RegionId, keys};
use engine::rocks::CacheReservation;
use engine::{RegionView, Tier};
use executor::Class;
use mvcc::run_loader::{self, LoadLimits, RunKind};
use mvcc::runs::{Run, RunUsage};

use crate::peer::Phase;
use crate::state::range_cache::Load;
use crate::state::{Purpose, RangePlan, RegionRead, Shard};
use crate::types::{InjectedBug, add};

/// With `verifies_caches`, a cache of up to this size has all runs of a region compared, and not only those of a scan.
const SMALL_CACHE_BYTES: u64 = 1 << 20;

/// Lets the scans of `read` use cached runs, unless the engine has changed since its snapshot. They stay within `range`.
pub fn attach_runs(shard: &Shard, read: &mut RegionRead, kind: RunKind, range: (&[u8], &[u8])) {
    if read.shard != shard.ctx.id || read.snapshot.sequence() != shard.ctx.engine.last_sequence() {
        return;
    }
    shard.range_cache().continue_dropping();
    read.runs = shard.range_cache().view(kind, now_secs()).map(Arc::new);
    verify(shard, RegionId(read.region.id), kind, range);
}

/// Counts a scan's rows from runs, and starts to load the ranges that it has missed again.
pub fn record_run_usage(shard: &Rc<Shard>, read: &RegionRead, kind: RunKind, usage: &RunUsage) {
    add(&shard.ctx.metrics.range_cache_rows_total, usage.rows);
    if usage.rows > 0 && shard.ctx.config.verifies_caches {
        base::rare::reached("scan of cached runs");
    }
    if !read.fills_cache || usage.misses.is_empty() {
        return;
    }
    shard.range_cache().record(RegionId(read.region.id), kind, &usage.misses, now_secs());
    if shard.range_cache().wants_loads() {
        start_loader(shard);
    }
}

/// Evicts some runs that are no longer read, and gives the memory of dropped runs back to the block cache.
pub(crate) fn evict_idle_runs(shard: &Rc<Shard>) {
    let mut cache = shard.range_cache();
    cache.evict_idle(now_secs());
    let has_shrunk = cache.continue_dropping()
        || cache.reservation.as_ref().is_some_and(|reservation| reservation.bytes() != cache.bytes());
    drop(cache);
    if has_shrunk {
        start_loader(shard);
    }
}

fn now_secs() -> u32 {
    executor::now().since(base::Instant::default()).as_secs() as u32
}

fn start_loader(shard: &Rc<Shard>) {
    if !std::mem::replace(&mut shard.range_cache().has_loader, true) {
        executor::spawn_local(Class::Background, load_wanted(shard.clone()));
    }
}

/// Loads the wanted ranges, one job at a time, and keeps the reservation at the size of the cache.
async fn load_wanted(shard: Rc<Shard>) {
    let create = || Arc::new(shard.ctx.engine.cache_reservation());
    let reservation = shard.range_cache().reservation.get_or_insert_with(create).clone();
    let ignores_changes = shard.ctx.config.is_injected(InjectedBug::RangeCacheKeepsRacedLoad);
    finish_dropping(&shard).await;
    if !shard.range_cache().wants_loads() {
        let (reservation, bytes) = (reservation.clone(), shard.range_cache_bytes());
        executor::blocking(Class::Background, move || reservation.resize(bytes)).await;
    }
    while !shard.run_state.is_closing() {
        finish_dropping(&shard).await;
        let Some(load) = shard.range_cache().start_load(now_secs()) else { break };
        let (runs, region_end) = read_runs(&shard, &load, reservation.clone()).await.unwrap_or_default();
        add(&shard.ctx.metrics.range_cache_loaded_bytes_total, runs.iter().map(Run::bytes).sum::<u64>());
        let (region, kind, lower) = (load.region, load.kind, load.gap.0.clone());
        shard.range_cache().finish_load(load, runs, &region_end, ignores_changes);
        verify(&shard, region, kind, (&lower, &[&lower[..], &[0]].concat()));
    }
    shard.range_cache().has_loader = false;
}

async fn finish_dropping(shard: &Shard) {
    while shard.range_cache().continue_dropping() {
        executor::yield_now().await;
    }
}

/// Returns the runs of `load` and the end of their region, or `None` if the region is changing or gone.
async fn read_runs(shard: &Shard, load: &Load, reservation: Arc<CacheReservation>) -> Option<(Vec<Run>, bytes::Bytes)> {
    let plan = {
        let peers = shard.peers.borrow();
        let peer = peers.get(&load.region).filter(|peer| peer.phase == Phase::Serving)?;
        RangePlan::begin(shard, peer, Purpose::Cache).ok()?
    };
    let region = plan.region().clone();
    let lower = load.gap.0.clone().max(region.start_key.clone());
    let upper = if keys::ends_before(&load.gap.1, &region.end_key) { &load.gap.1 } else { &region.end_key }.clone();
    if !keys::contains(&region.start_key, &upper, &lower) {
        return None;
    }
    let Load { kind, bytes_min, bytes_max, .. } = *load;
    let (until, run_bytes) = (load.until.clone(), shard.ctx.config.range_cache.run_bytes);
    let (cached_bytes, now) = (shard.range_cache_bytes(), now_secs());
    let snapshot = plan.snapshot(shard);
    let runs = snapshot.read(move |snapshot| {
        let view = RegionView::new(snapshot.clone(), Tier::Disk, lower.clone(), upper.clone())
            .fill_cache(false)
            .skip_raw_keys(true);
        let limits = LoadLimits { run_bytes, until: &until, bytes_min, bytes_max };
        let runs = run_loader::load(&view, kind, (&lower, &upper), limits, now);
        reservation.resize(cached_bytes + runs.iter().map(Run::bytes).sum::<u64>());
        runs
    });
    Some((runs.await.ok()?, region.end_key.clone()))
}

/// If `verifies_caches` is set, compares the runs that a scan of `range` could read now with the engine. Blocks.
fn verify(shard: &Shard, region: RegionId, kind: RunKind, range: (&[u8], &[u8])) -> Option<()> {
    let runs = shard.ctx.config.verifies_caches.then(|| shard.range_cache().view(kind, 0))??.runs;
    let (lower, upper) = if shard.range_cache_bytes() > SMALL_CACHE_BYTES { range } else { Default::default() };
    let peers = shard.peers.borrow();
    let range = &peers.get(&region).filter(|peer| matches!(peer.phase, Phase::Serving | Phase::Frozen))?.meta.region;
    let (start, end, snapshot) = (&range.start_key, &range.end_key, shard.read_cache.snapshot(&shard.ctx.engine));
    let view = RegionView::new(snapshot, Tier::Disk, start.clone(), end.clone()).fill_cache(false).skip_raw_keys(true);
    for run in runs.overlapping(lower, upper).filter(|run| run.overlaps(start, end)) {
        assert!(
            run_loader::is_current(run, &view, kind),
            "the range cache differs from the engine in region {region}: {kind:?} run from {:?} to {:?}",
            run.lower(),
            run.upper()
        );
    }
    Some(())
}
