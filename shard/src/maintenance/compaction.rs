//! Keeps region sizes accurate and reclaims the space of dead data, on leaders and followers, busy or idle.
//!
//! RocksDB compacts by level size, so dead data stays once writes stop. Each check scans the regions whose size may
//! have drifted, then compacts the regions, and gaps between them, whose SSTs are much larger than their live data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::{Instant, RegionId, keys};
use engine::data_range;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::Cf;

use crate::admin::region_size::request_measuring;
use crate::maintenance::gaps::TakenRanges;
use crate::peer::{DEAD_BYTES_MIN, PeerChecks, PeerState, Phase};
use crate::shared::DiskUsage;
use crate::state::{Background, Check, EngineRange, Shard, check_peers_in_slices};
use crate::types::add;

/// A region that is being written to is rescanned when its size may be off by 1/N.
const BUSY_DRIFT: u64 = 2;

/// An idle region is rescanned when its size may be off by 1/N.
const IDLE_DRIFT: u64 = 16;

/// The same for a region whose size is an estimate anyway.
const SAMPLED_IDLE_DRIFT: u64 = 4;

/// A region up to this size is rescanned after any range delete, without estimating the deleted bytes.
const SMALL_REGION_BYTES: u64 = 16 << 20;

/// Per-entry overhead of an uncompressed SST.
const ENTRY_OVERHEAD_BYTES: u64 = 16;

/// How many more checks look for ranges to compact after the engine's last write. Later checks skip that step.
const CHECKS_AFTER_CHANGE: u32 = 3;

/// Maximum doublings of the backoff for a range that stays too large after a compaction.
const RETRY_DOUBLINGS_MAX: u32 = 10;

/// Free file system space that a compaction needs on an exhausted store, in addition to twice its live data.
const COMPACTION_SPARE_BYTES: u64 = 16 << 20;

/// A range that may need a compaction.
struct Candidate {
    region: Option<RegionId>,
    range: EngineRange,
    live_bytes: u64,
    /// The SST size from which it is compacted.
    threshold_bytes: u64,
}

impl Candidate {
    fn of(peer: &PeerState) -> Candidate {
        let live_bytes = peer.meta.approximate_bytes + peer.meta.stats.entries * ENTRY_OVERHEAD_BYTES;
        let expected_bytes = match &peer.activity.checks {
            PeerChecks { has_shrunk: true, .. } => 0,
            PeerChecks { is_idle: true, .. } => live_bytes + live_bytes / 2,
            // The region is being written to, so RocksDB's own compactions are running. Allow more dead data.
            _ => 3 * live_bytes,
        };
        let range = data_range(&peer.meta.region.start_key, &peer.meta.region.end_key);
        let threshold_bytes = expected_bytes + DEAD_BYTES_MIN;
        Candidate { region: Some(peer.meta.region_id()), range, live_bytes, threshold_bytes }
    }
}

/// A shard's maintenance task.
pub(crate) struct Maintenance {
    shard: Rc<Shard>,
    /// Ranges that stayed too large after a compaction, by start key: the attempts so far and the earliest retry.
    retries: RefCell<BTreeMap<Vec<u8>, (u32, Instant)>>,
    /// The gaps between the peers, with the generation of the peer table that they belong to.
    gaps: RefCell<Option<(u64, Vec<EngineRange>)>>,
}

impl Maintenance {
    pub(crate) fn new(shard: Rc<Shard>) -> Maintenance {
        Maintenance { shard, retries: RefCell::default(), gaps: RefCell::default() }
    }

    /// Runs until the shard closes.
    pub(crate) async fn run(self) {
        let (mut checked_at, mut sequence, mut checks_left) = (executor::now(), 0, CHECKS_AFTER_CHANGE);
        let mut settings = self.shard.ctx.settings();
        while !self.shard.run_state.is_closing() {
            self.measure_new_regions().await;
            let before = std::mem::replace(&mut settings, self.shard.ctx.settings());
            if settings.region_max_bytes < before.region_max_bytes || settings.region_max_keys < before.region_max_keys
            {
                Box::pin(self.measure_large_regions()).await;
            }
            let config = settings.maintenance;
            if executor::now() >= checked_at + config.period() {
                self.measure_drifted_regions().await;
                if std::mem::replace(&mut sequence, self.shard.ctx.engine.last_sequence()) != sequence {
                    checks_left = CHECKS_AFTER_CHANGE;
                }
                if checks_left > 0 && !config.check_interval.is_zero() && self.reclaim_space().await {
                    checks_left = checks_left.saturating_sub(1);
                }
                // A flush may change the SSTs long after the last write, so keep checking while the memtables hold
                // data.
                checks_left = checks_left.max(u32::from(self.shard.ctx.engine.memtable_bytes() >= DEAD_BYTES_MIN));
                checked_at = executor::now();
            }
            futures_util::select_biased! {
                () = self.shard.run_state.wait_for_wake(Background::Maintenance).fuse() => {}
                () = executor::sleep_until(checked_at + config.period()).fuse() => {}
            }
        }
    }

    /// Scans the regions that exceed a lowered limit, which would otherwise be split only after further writes.
    async fn measure_large_regions(&self) {
        let is_large = |peer: &PeerState| crate::admin::region_size::is_large(peer, &self.shard.ctx.settings());
        for region in self.shard.region_ids() {
            let is_due = self.shard.peers.borrow().get(&region).is_some_and(|peer| peer.is_leader() && is_large(peer));
            if is_due && !self.shard.run_state.is_closing() {
                self.measure_paced(region).await;
            }
        }
    }

    /// Scans the regions of unknown size for up to one period, small ones first. The SSTs give a lower bound meanwhile.
    async fn measure_new_regions(&self) {
        let is_new = |peer: &PeerState| {
            peer.meta.stats.measured_bytes.is_none() && !self.shard.peers.plans.is_measuring(peer.meta.region_id())
        };
        let mut regions = Vec::new();
        check_peers_in_slices(&self.shard, Check::Size, |region, peer| {
            regions.extend((is_new(peer) && peer.phase == Phase::Serving).then_some(region));
            true
        })
        .await;
        if regions.is_empty() {
            return;
        }
        let ranges = regions.iter().map(|region| self.range_of(*region)).collect();
        let mut regions: Vec<(u64, RegionId)> = self.sst_bytes(ranges).await.into_iter().zip(regions).collect();
        regions.sort_unstable();
        for (bytes, region) in &regions {
            if let Some(peer) = self.shard.peers.borrow_mut().get_mut(region).filter(|peer| is_new(peer)) {
                peer.meta.approximate_bytes = peer.meta.approximate_bytes.max(*bytes);
            }
        }
        let until = executor::now() + self.shard.ctx.settings().maintenance.period();
        for (_, region) in regions {
            if executor::now() >= until {
                return self.shard.run_state.wake(Background::Maintenance);
            }
            self.measure_paced(region).await;
        }
    }

    /// Rescans the regions whose size estimate may be too far off, or whose raw values have expired.
    async fn measure_drifted_regions(&self) {
        let (now, unix_seconds) = (executor::now(), self.shard.ctx.engine.ttl().map_or(0, |ttl| ttl.now()));
        let mut regions = Vec::new();
        check_peers_in_slices(&self.shard, Check::Size, |region, peer| {
            if peer.phase != Phase::Serving {
                return true;
            }
            let (checks, stats) = (&mut peer.activity.checks, &peer.meta.stats);
            checks.is_idle =
                std::mem::replace(&mut checks.applied_index, peer.meta.applied_index) == checks.applied_index;
            let may_shrink = !stats.deleted_ranges.is_empty() || stats.expires_at.is_some();
            regions.extend((may_shrink || stats.drift_bytes > 0).then_some(region));
            let is_accurate =
                stats.measured_bytes.is_some_and(|measured| stats.drift_bytes <= self.tolerance(measured, true));
            may_shrink || !is_accurate || !checks.is_idle
        })
        .await;
        for region in regions {
            let deleted_bytes = self.estimate_deleted_bytes(region).await;
            let is_due = self.shard.peers.borrow_mut().get_mut(&region).is_some_and(|peer| {
                let (checks, stats) = (&mut peer.activity.checks, &mut peer.meta.stats);
                // The interval may have been lowered since the last scan.
                let latest = now + self.shard.ctx.settings().maintenance.ttl_interval;
                checks.next_expiry_scan = checks.next_expiry_scan.min(latest);
                if stats.expires_at.is_some_and(|at| at <= unix_seconds) && now >= checks.next_expiry_scan {
                    checks.next_expiry_scan = latest;
                    return true;
                }
                let drift_bytes = stats.drift_bytes.saturating_add(deleted_bytes);
                if checks.is_idle && checks.applied_index == peer.meta.applied_index {
                    stats.drift_bytes = drift_bytes;
                    stats.deleted_ranges.clear();
                }
                stats.measured_bytes.is_some_and(|measured| drift_bytes > self.tolerance(measured, checks.is_idle))
            });
            if is_due {
                self.measure_paced(region).await;
            }
        }
    }

    /// Returns the drift that a region may have without another scan.
    fn tolerance(&self, measured_bytes: u64, is_idle: bool) -> u64 {
        let is_sampled = measured_bytes >= self.shard.ctx.config.sampled_region_bytes;
        let idle_drift = if is_sampled { SAMPLED_IDLE_DRIFT } else { IDLE_DRIFT };
        measured_bytes / if is_idle { idle_drift } else { BUSY_DRIFT }
    }

    /// Estimates the bytes that range deletes have removed from a region since its last scan.
    async fn estimate_deleted_bytes(&self, region: RegionId) -> u64 {
        let (mut ranges, bytes, is_idle) = match self.shard.peers.borrow().get(&region) {
            Some(peer) if !peer.meta.stats.deleted_ranges.is_empty() => {
                (peer.meta.stats.deleted_ranges.clone(), peer.meta.approximate_bytes, peer.activity.checks.is_idle)
            }
            _ => return 0,
        };
        if bytes <= SMALL_REGION_BYTES {
            return bytes;
        }
        ranges.push(self.range_of(region));
        let mut covered = self.sst_bytes(ranges).await;
        let total = covered.pop().unwrap_or(0).max(1);
        let in_ssts = u128::from(bytes) * u128::from(covered.iter().sum::<u64>().min(total)) / u128::from(total);
        // The deleted ranges may also contain any part of the memtables. Once writes have stopped, assume the worst and
        // count the whole memtables. The caller then clears the ranges, so they are counted only once.
        in_ssts as u64 + if is_idle { self.shard.ctx.engine.memtable_bytes().min(bytes) } else { 0 }
    }

    /// Scans a region and charges the bytes to the node's rate limit.
    async fn measure_paced(&self, region: RegionId) {
        let scan = match self.shard.peers.borrow().get(&region) {
            Some(peer)
                if peer.phase == Phase::Serving
                    && !self.shard.run_state.is_closing()
                    && executor::now() >= peer.activity.checks.retry_at =>
            {
                request_measuring(&self.shard, region)
            }
            _ => return,
        };
        let bytes = scan.await.unwrap_or(0);
        let wait = self.shard.ctx.resources.size_scan_io.take(executor::now(), bytes);
        if !wait.is_zero() {
            executor::sleep(wait).await;
        }
    }

    /// Compacts the ranges with much dead data. Returns `true` if there were none.
    async fn reclaim_space(&self) -> bool {
        let candidates = self.compaction_candidates().await;
        let sizes = self.sst_bytes(candidates.iter().map(|candidate| candidate.range.clone()).collect()).await;
        let mut large = BTreeMap::new();
        for (candidate, bytes) in candidates.into_iter().zip(sizes) {
            if bytes >= candidate.threshold_bytes {
                candidate.region.into_iter().for_each(|region| self.shard.peers.checks.keep(Check::DeadData, region));
                large.insert(candidate.range.0.clone(), candidate);
            }
        }
        self.retries.borrow_mut().retain(|start, _| large.contains_key(start));
        let (is_done, period) = (large.is_empty(), self.shard.ctx.settings().maintenance.period());
        let (storage, until) = (&self.shard.ctx.resources.storage, executor::now() + period);
        for (start, candidate) in large {
            let (attempts, next) = self.retries.borrow().get(&start).copied().unwrap_or_default();
            if executor::now() < next || !self.has_space_to_compact(&candidate).await {
                continue;
            }
            let Some(_permit) = storage.try_start_compaction().filter(|_| !self.shard.run_state.is_closing()) else {
                break;
            };
            // An open engine snapshot keeps dead data, so one compaction may not be enough.
            if !self.compact(candidate).await {
                let backoff = period.saturating_mul(1 << attempts.min(RETRY_DOUBLINGS_MAX));
                self.retries.borrow_mut().insert(start, (attempts + 1, executor::now() + backoff));
            }
            if executor::now() >= until {
                break;
            }
        }
        is_done
    }

    /// Returns whether the disk has room to compact `candidate`. An exhausted store asks the file system: it may have
    /// reached only `raftstore.capacity`, and then needs compactions to get below that limit again.
    async fn has_space_to_compact(&self, candidate: &Candidate) -> bool {
        let needed = 2 * candidate.live_bytes + COMPACTION_SPARE_BYTES;
        self.shard.ctx.disk() < DiskUsage::Exhausted
            || executor::fs::disk_space(&self.shard.ctx.snap_dir).await.is_ok_and(|(_, free)| free >= needed)
    }

    /// Returns the gaps and the changed regions that overlap no corrupt SST, each with its compaction threshold.
    async fn compaction_candidates(&self) -> Vec<Candidate> {
        let gap = |range| Candidate { region: None, range, live_bytes: 0, threshold_bytes: DEAD_BYTES_MIN };
        let is_intact = |candidate: &Candidate| !self.shard.repairs.overlaps(&candidate.range);
        let mut candidates: Vec<Candidate> = self.gaps().await.into_iter().map(gap).filter(is_intact).collect();
        check_peers_in_slices(&self.shard, Check::DeadData, |region, peer| {
            let is_measured = peer.phase == Phase::Serving && peer.meta.stats.measured_bytes.is_some();
            let Some(candidate) = is_measured.then(|| Candidate::of(peer)).filter(is_intact) else { return true };
            candidates.push(candidate);
            // The region's SSTs grow when its writes are flushed.
            if self.shard.peers.checks.contains(Check::Flush, region) {
                self.shard.peers.checks.keep(Check::LaterDeadData, region);
            }
            // The threshold falls once the region is idle.
            !peer.activity.checks.is_idle
        })
        .await;
        candidates
    }

    /// Returns the gaps, which change only with the peers or while a peer arrives.
    async fn gaps(&self) -> Vec<EngineRange> {
        let generation = self.shard.incoming_ranges.borrow().is_empty().then(|| self.shard.peers.generation());
        if let Some((_, gaps)) = self.gaps.borrow().as_ref().filter(|(known_at, _)| Some(*known_at) == generation) {
            return gaps.clone();
        }
        let taken = TakenRanges::of(&self.shard);
        let gaps = executor::blocking(Class::Background, move || taken.gaps()).await;
        self.gaps.replace(generation.map(|generation| (generation, gaps.clone())));
        gaps
    }

    /// Compacts a range. Returns `false` if it is still too large afterwards.
    async fn compact(&self, Candidate { region, range, live_bytes, threshold_bytes }: Candidate) -> bool {
        // An earlier compaction may have covered this range too.
        if self.sst_bytes(vec![range.clone()]).await[0] < threshold_bytes {
            return true;
        }
        self.shard.read_cache.release_snapshot();
        // Take the findings first. This compaction does not cover those of a scan that finishes during it.
        let has_expired = region.is_some_and(|region| {
            self.shard.peers.borrow_mut().get_mut(&region).is_some_and(|peer| {
                peer.activity.checks.has_shrunk = false;
                std::mem::take(&mut peer.activity.checks.has_expired)
            })
        });
        let (engine, (start, end)) = (self.shard.ctx.engine.clone(), range.clone());
        let work = move || Cf::DATA.into_iter().try_for_each(|cf| engine.compact(cf, &start, &end));
        if let Err(error) = executor::blocking_wait(work).await {
            tracing::warn!(shard = self.shard.ctx.id.0, %error, "failed to compact a range with dead data");
        }
        add(&self.shard.ctx.metrics.compactions_total, 1);
        // Under API V2, the compaction has turned expired values into tombstones. Discard the estimates of garbage, so
        // that GC sweeps the regions that hold the range now.
        if has_expired && self.shard.ctx.config.versioned_raw_keys {
            let [start, end] = [&range.0, &range.1].map(|key| keys::origin_key(key).unwrap_or_default());
            for region in self.shard.peers.regions_in(start, end) {
                if let Some(peer) = self.shard.peers.borrow_mut().get_mut(&region) {
                    peer.meta.stats.garbage = None;
                    self.shard.peers.checks.keep(Check::Gc, region);
                }
            }
        }
        self.sst_bytes(vec![range]).await[0] < threshold_bytes.max(live_bytes + DEAD_BYTES_MIN)
    }

    /// Returns the range of a region; empty if the region is not on this shard.
    fn range_of(&self, region: RegionId) -> EngineRange {
        let none = || (keys::DATA_MAX.to_vec(), keys::DATA_MAX.to_vec());
        self.shard.region_by_id(region).map_or_else(none, |region| data_range(&region.start_key, &region.end_key))
    }

    /// Returns the SST bytes of each range, summed over the data CFs.
    async fn sst_bytes(&self, ranges: Vec<EngineRange>) -> Vec<u64> {
        let engine = self.shard.ctx.engine.clone();
        executor::blocking(Class::Background, move || {
            let ranges: Vec<(&[u8], &[u8])> = ranges.iter().map(|(start, end)| (&start[..], &end[..])).collect();
            let by_cf = Cf::DATA.map(|cf| engine.approximate_bytes(cf, &ranges));
            (0..ranges.len()).map(|at| by_cf.iter().map(|bytes| bytes[at]).sum()).collect()
        })
        .await
    }
}
