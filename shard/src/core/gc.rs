//! Garbage collection: a task of each shard that removes what no reader at or above the safe point misses.
//!
//! ```text
//!  placement driver ─▶ safe point ─▶ every shard ─┬▶ compactions drop what stands alone (`engine/garbage.rs`)
//!                                                 │      └─ keys of the rest ─┐
//!                      reads that step over much ─┴▶ due regions ─▶ sweep ◀───┘  on helpers, in slices
//!                                                                     └▶ one batch: value and record
//! ```
//!
//! What goes is decided by `mvcc::txn::Sweep`, which looks at write records alone: where raw keys live there is none. The
//! batches go straight into the engine. Each replica collects by itself, the leader as its followers, so replicas differ in
//! garbage; who compares them compares what a collection leaves (`compare.rs`).
//!
//! A batch is a write like any other in the engine's order, so that a crash leaves a prefix: removals that were lost are
//! found again. Entries that are replayed bring back what they wrote, in the order in which they did: that is a state
//! without the collection, or what the collection had gone through before, and both are right. A removal that is replayed
//! finds nothing. So progress is kept in memory only, and a region that has just come, by a start, a move or a snapshot, is
//! walked through once.
//!
//! In the moment of a batch the peer is here and serves, or nothing is written: a range that is emptied, filled or on its
//! way to another shard is left alone. What a move or a snapshot has read before brings garbage along, no more.
//!
//! Bytes that are read and removed have one bandwidth of the node; a region in which nothing has become garbage since its
//! last walk costs nothing.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId, TokenBucket, keys};
use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::raw::Step;
use mvcc::txn::{Sweep, TimeStamp, key};
use mvcc::{Cf, Modify};

use super::peer::{PeerState, Phase};
use super::planted::PlantedFault;
use super::shard::{Shard, add};
use crate::engine::{RegionView, Tier, WriteError};

/// Records that a helper looks at in one go: some milliseconds from memory.
const SLICE_RECORDS: u64 = 4096;
/// Removals of one batch: some hundred microseconds of the core.
const BATCH_REMOVALS: usize = 256;
/// Keys and values of removals after which a flush is asked for: nothing else bounds the memtables of an idle shard.
const FLUSH_AFTER_BYTES: u64 = 8 << 20;
/// Time between two looks for what compactions left, and for regions that have come.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Entries that reads have stepped over for nothing, after which a region is collected before others.
const HOT_AFTER: u64 = 10_000;

/// How garbage is collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcConfig {
    /// What is older may go (`basalt.gc-life-time`): the node that leads the first region raises the safe point to so long ago,
    /// where no TiDB does. Zero leaves that to clients. No store refuses a snapshot below the safe point, though it may lack what
    /// was there, and not every client looks: so it is long, a day, where TiDB keeps ten minutes.
    pub life: Duration,
    /// Time between two questions for the safe point (`basalt.gc-poll-interval`). TiKV asks as often.
    pub poll: Duration,
    /// Bytes per second that a node reads and removes for it (`basalt.gc-io-max-bytes-per-sec`); 0 is no bound. A third of
    /// what snapshots have: it goes on day and night.
    pub bytes_per_second: u64,
}

impl Default for GcConfig {
    fn default() -> Self {
        GcConfig { life: Duration::from_secs(86_400), poll: Duration::from_secs(10), bytes_per_second: 32 << 20 }
    }
}

impl GcConfig {
    /// The bandwidth, of which a tenth of a second is saved up.
    pub(crate) fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

/// What a shard's collector knows besides its peers.
#[derive(Default)]
pub(crate) struct Collector {
    wake: executor::Notify,
    /// Regions whose reads stepped over much.
    hot: RefCell<BTreeSet<RegionId>>,
    /// Bytes of removals since a flush was asked for.
    unflushed: Cell<u64>,
}

/// What is known of a peer's garbage.
#[derive(Debug)]
pub(crate) struct PeerGarbage {
    /// Up to which safe point it was collected; 0: it was not, or its range is larger since.
    collected: u64,
    /// A later safe point finds more.
    has_later: bool,
    /// Write records put since the last walk began.
    written: Cell<u64>,
    /// The lowest timestamp of their places: a replica that catches up puts some below the safe point.
    lowest: Cell<u64>,
    /// Entries that reads stepped over for nothing since then.
    stepped_over: Cell<u64>,
}

/// Write records that an entry has put.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Records {
    count: u64,
    /// The lowest timestamp of their places.
    lowest: Option<u64>,
}

impl Records {
    /// Counts what was put at `place` of family `write`.
    pub(crate) fn note(&mut self, place: &[u8]) {
        self.count += 1;
        let ts = key::split(place).map_or(0, |(_, ts)| ts.0);
        self.lowest = Some(self.lowest.map_or(ts, |lowest| lowest.min(ts)));
    }
}

impl Default for PeerGarbage {
    fn default() -> Self {
        PeerGarbage {
            collected: 0,
            has_later: false,
            written: Cell::new(0),
            lowest: Cell::new(u64::MAX),
            stepped_over: Cell::new(0),
        }
    }
}

impl PeerGarbage {
    /// Notes write records that were put.
    pub(crate) fn note_written(&self, records: &Records) {
        add(&self.written, records.count);
        if let Some(lowest) = records.lowest {
            self.lowest.set(self.lowest.get().min(lowest));
        }
    }

    fn is_due(&self, safe_point: u64) -> bool {
        let has_risen = self.collected < safe_point && (self.has_later || self.written.get() > 0);
        self.collected == 0 || has_risen || self.lowest.get() <= safe_point
    }

    /// A walk begins.
    fn begin(&self) {
        self.written.set(0);
        self.stepped_over.set(0);
        self.lowest.set(u64::MAX);
    }
}

/// Where a removal would be wrong: the peer is gone, or its range is being emptied, filled or taken away.
struct Away;

impl Shard {
    /// What is not visible from `safe_point` on may be removed. It never falls.
    pub fn raise_safe_point(&self, safe_point: u64) {
        if self.engine.garbage().raise(safe_point) {
            self.collector.wake.notify();
        }
    }

    /// Up to where garbage is collected; 0 while there is no safe point.
    pub fn safe_point(&self) -> u64 {
        self.engine.garbage().safe_point()
    }

    /// Notes that a read of `region` looked at `stepped` entries for `found` answers.
    pub fn note_stepped(&self, region: RegionId, stepped: u64, found: u64) {
        let wasted = stepped.saturating_sub(found);
        if wasted == 0 {
            return;
        }
        let peers = self.peers.borrow();
        let Some(peer) = peers.get(&region) else { return };
        add(&peer.garbage.stepped_over, wasted);
        if peer.garbage.stepped_over.get() >= HOT_AFTER && peer.garbage.is_due(self.safe_point()) {
            self.collector.hot.borrow_mut().insert(region);
        }
    }

    /// Wakes the collector, which looks whether the shard has finished.
    pub(crate) fn end_collector(&self) {
        self.collector.wake.notify();
    }

    /// Collects until the shard is closed.
    pub(crate) async fn collect_garbage(self: Rc<Self>) {
        let bandwidth = self.outlet.gc_io();
        let mut due = VecDeque::new();
        let mut round = 0;
        while !self.closing.get() && !self.finished.get() {
            let safe_point = self.safe_point();
            if safe_point == 0 {
                self.collector.wake.notified().await;
                continue;
            }
            let result = if let Some(keys) = Some(self.engine.garbage().take_keys()).filter(|keys| !keys.is_empty()) {
                self.collect_keys(keys, &bandwidth).await
            } else {
                if std::mem::replace(&mut round, safe_point) != safe_point {
                    due = self.due_regions(safe_point);
                }
                let next = self.collector.hot.borrow_mut().pop_first().or_else(|| due.pop_front());
                match next {
                    Some(region) => self.collect_region(region, &bandwidth).await,
                    None => {
                        // Also for who catches up and has more of it every moment.
                        self.rest().await;
                        due = self.due_regions(self.safe_point());
                        Ok(())
                    }
                }
            };
            if let Err(error) = result {
                // The turn meets it as well, and says what becomes of the shard.
                tracing::warn!(shard = self.id.0, %error, "garbage is not collected any more");
                return;
            }
        }
    }

    async fn rest(&self) {
        futures_util::select_biased! {
            () = self.collector.wake.notified().fuse() => {}
            () = executor::sleep(LOOK_EVERY).fuse() => {}
        }
    }

    /// Regions that have garbage, or may have, those first whose reads meet most of it.
    fn due_regions(&self, safe_point: u64) -> VecDeque<RegionId> {
        let peers = self.peers.borrow();
        let due = peers.iter().filter(|(_, peer)| is_open(peer) && peer.garbage.is_due(safe_point));
        let mut due: Vec<(u64, u64, RegionId)> =
            due.map(|(region, peer)| (peer.garbage.stepped_over.get(), peer.garbage.written.get(), *region)).collect();
        due.sort_unstable_by(|a, b| b.cmp(a));
        due.into_iter().map(|(.., region)| region).collect()
    }

    async fn collect_region(self: &Rc<Self>, region: RegionId, bandwidth: &TokenBucket) -> Result<(), String> {
        let safe_point = self.safe_point();
        let (peer, meta) = {
            let peers = self.peers.borrow();
            let Some(peer) = peers.get(&region).filter(|peer| is_open(peer) && peer.garbage.is_due(safe_point)) else {
                return Ok(());
            };
            peer.garbage.begin();
            (peer.meta.peer_id(), peer.meta.region.clone())
        };
        let sweep = Sweep::new(self.sweep_point(safe_point), &meta.start_key, &meta.end_key);
        let Some(sweep) = self.sweep(region, peer, sweep, bandwidth).await? else { return Ok(()) };
        let mut peers = self.peers.borrow_mut();
        let Some(held) = peers.get_mut(&region).filter(|held| held.meta.peer_id() == peer) else { return Ok(()) };
        let now = &held.meta.region;
        let is_within = |end: &Bytes, bound: &Bytes| bound.is_empty() || (!end.is_empty() && end <= bound);
        if now.start_key >= meta.start_key && is_within(&now.end_key, &meta.end_key) {
            held.garbage.collected = safe_point;
            held.garbage.has_later = sweep.has_later();
            add(&self.metrics.gc_regions_total, 1);
            if sweep.stats().garbage * 4 >= sweep.stats().records.max(1) {
                self.measure(held);
            }
        }
        Ok(())
    }

    /// Keys of which a compaction found garbage that it may not drop.
    async fn collect_keys(self: &Rc<Self>, mut found: Vec<Bytes>, bandwidth: &TokenBucket) -> Result<(), String> {
        found.sort_unstable();
        found.dedup();
        let mut regions: Vec<(Bytes, RegionId, PeerId)> = {
            let peers = self.peers.borrow();
            peers.values().map(|p| (p.meta.region.start_key.clone(), p.meta.region_id(), p.meta.peer_id())).collect()
        };
        regions.sort_unstable();
        for encoded in found {
            let next = regions.partition_point(|(start, ..)| *start <= encoded);
            // A key of no region here has left since; `remove` looks whether this one has it.
            let Some((_, region, peer)) = next.checked_sub(1).and_then(|at| regions.get(at)) else { continue };
            let sweep = Sweep::new(self.sweep_point(self.safe_point()), &encoded, &key::after(&encoded));
            self.sweep(*region, *peer, sweep, bandwidth).await?;
        }
        Ok(())
    }

    /// The safe point; with a planted fault, one that spares only the newest version of each key.
    fn sweep_point(&self, safe_point: u64) -> TimeStamp {
        match self.config.is_planted(PlantedFault::GcDropsLive) {
            true => TimeStamp::MAX,
            false => TimeStamp(safe_point),
        }
    }

    /// Goes through with a sweep; `None` if the peer went away meanwhile. Each slice reads the state of its moment.
    async fn sweep(
        self: &Rc<Self>,
        region: RegionId,
        peer: PeerId,
        mut sweep: Sweep,
        bandwidth: &TokenBucket,
    ) -> Result<Option<Sweep>, String> {
        loop {
            let Some(view) = self.view_to_sweep(region, peer) else { return Ok(None) };
            let before = sweep.stats();
            let work = move || {
                let step = sweep.step(&view, SLICE_RECORDS);
                (sweep, step)
            };
            let step;
            (sweep, step) = executor::blocking(Class::Background, work).await;
            let step = step.map_err(|error| error.to_string())?;
            let after = sweep.stats();
            add(&self.metrics.gc_scanned_total, after.records - before.records);
            let removals = sweep.drain();
            let bytes = removals.iter().map(Modify::data_bytes).sum::<usize>() as u64;
            let wait = bandwidth.take(executor::now(), after.bytes - before.bytes + bytes);
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
            if self.remove(region, peer, removals).await?.is_err() {
                return Ok(None);
            }
            add(&self.metrics.gc_deleted_total, after.garbage - before.garbage);
            if add_up(&self.collector.unflushed, bytes) >= FLUSH_AFTER_BYTES && !self.closing.get() {
                self.collector.unflushed.set(0);
                // A shard that closes flushes for itself.
                drop(self.flush().await);
            }
            if step == Step::Done {
                return Ok(Some(sweep));
            }
        }
    }

    fn view_to_sweep(&self, region: RegionId, peer: PeerId) -> Option<RegionView> {
        let peers = self.peers.borrow();
        let held = self.open_peer(&peers, region, peer)?;
        let meta = &held.meta.region;
        let view = RegionView::new(self.engine.snapshot(), Tier::Disk, meta.start_key.clone(), meta.end_key.clone());
        Some(view.fill_cache(false))
    }

    fn open_peer<'a>(
        &self,
        peers: &'a std::collections::BTreeMap<RegionId, PeerState>,
        region: RegionId,
        peer: PeerId,
    ) -> Option<&'a PeerState> {
        let is_over = self.closing.get() || self.finished.get();
        peers.get(&region).filter(|held| !is_over && held.meta.peer_id() == peer && is_open(held))
    }

    /// Removes, in this order, what is the region's at the moment of each batch.
    async fn remove(&self, region: RegionId, peer: PeerId, removals: Vec<Modify>) -> Result<Result<(), Away>, String> {
        let mut rest = removals.as_slice();
        while !rest.is_empty() {
            let (some, others) = rest.split_at(batch_len(rest));
            rest = others;
            let mut pause = Duration::from_millis(1);
            loop {
                // Looked at and written in one moment.
                while self.takes_files.get() {
                    // A write would hold the core until the engine has them.
                    executor::sleep(Duration::from_millis(10)).await;
                }
                let refused = {
                    let peers = self.peers.borrow();
                    let Some(held) = self.open_peer(&peers, region, peer) else { return Ok(Err(Away)) };
                    let meta = &held.meta.region;
                    let mut batch = self.engine.batch();
                    for change in some {
                        if let Modify::Delete { cf, key } = change
                            && keys::contains(&meta.start_key, &meta.end_key, key)
                        {
                            batch.delete_data(*cf, key);
                        }
                    }
                    match self.write_now(batch) {
                        Ok(()) => false,
                        Err(WriteError::Incomplete(_)) => true,
                        Err(WriteError::Failed(error)) => return Err(error.to_string()),
                    }
                };
                if !refused {
                    break;
                }
                add(&self.metrics.engine_refusals_total, 1);
                executor::sleep(pause).await;
                pause = (pause * 2).min(Duration::from_millis(100));
            }
            executor::yield_now().await;
        }
        Ok(Ok(()))
    }
}

/// Whether a peer's data may be removed from: it is whole, stays, and nothing is about to replace it.
fn is_open(peer: &PeerState) -> bool {
    peer.phase == Phase::Serving && !peer.leaving && !peer.is_merging()
}

/// How many removals the next batch takes: a value goes with its record.
fn batch_len(removals: &[Modify]) -> usize {
    let splits_a_pair = |at: usize| removals.get(at - 1).is_some_and(|last| last.cf() == Cf::Default);
    match removals.len().min(BATCH_REMOVALS) {
        at if at < removals.len() && splits_a_pair(at) => at + 1,
        at => at,
    }
}

fn add_up(cell: &Cell<u64>, by: u64) -> u64 {
    add(cell, by);
    cell.get()
}
