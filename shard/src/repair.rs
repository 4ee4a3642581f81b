//! Repairs corrupt SSTs from the other replicas.
//!
//! ```text
//!  read, compaction or scrub ─▶ corrupt SST ─▶ its regions transfer their leadership
//!    ─▶ each requests a Raft snapshot, which rewrites its range ─▶ the SST holds only dead data ─▶ it is dropped
//! ```
//!
//! Applying does not read, so a peer with corrupt data keeps voting, appending and applying. Nothing is removed before
//! its replacement is durable, so a repair keeps no state on disk: after a restart the corruption is found again. A
//! region without another replica keeps the SST, and only reads of the corrupt block fail.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use executor::Class;
use mvcc::Cf;
use raftstore::eraftpb::Message;

use super::flush::engine_failed;
use super::lifecycle::put_event;
use super::maintenance::EngineRange;
use super::meta::PeerMeta;
use super::peer::{PeerState, Phase};
use super::shard::{Input, Shard, add};
use super::turn::{RaftLoop, ShardFailure};
use engine::{CorruptionReports, EncodedBatch, EngineError, SstFile};

/// Maximum peers per shard that wait for a snapshot. Each lags behind its leader meanwhile.
const REQUESTS_MAX: usize = 2;
/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_millis(300);
/// A peer waits this long for a snapshot, plus its size at `SLOWEST_SNAPSHOT` bytes per second.
const WAIT_MIN: Duration = Duration::from_secs(5);
const SLOWEST_SNAPSHOT: u64 = 4 << 20;
/// A peer stops waiting if the leader commits nothing without it for this long.
const QUORUM_WAIT: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed attempt. Every replica may be corrupt.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// Interval between checks whether a compaction has already replaced a corrupt SST.
const RELIST_INTERVAL: Duration = Duration::from_secs(5);

struct CorruptFile {
    file: SstFile,
    /// The number of corrupt files found up to this one.
    generation: u64,
}

/// A shard's corrupt SSTs.
pub(crate) struct Repairs {
    reports: Arc<CorruptionReports>,
    files: RefCell<BTreeMap<u64, CorruptFile>>,
    generation: Cell<u64>,
    /// `None` while the SSTs are being listed.
    next_listing: Cell<Option<Instant>>,
    next_drop: Cell<Instant>,
}

impl Repairs {
    pub(crate) fn new(reports: Arc<CorruptionReports>) -> Repairs {
        let next_listing = Cell::new(Some(Instant::default()));
        Repairs {
            reports,
            files: RefCell::default(),
            generation: Cell::new(0),
            next_listing,
            next_drop: Cell::default(),
        }
    }

    pub(crate) fn has_corrupt_files(&self) -> bool {
        !self.files.borrow().is_empty()
    }

    /// Returns the current generation. A range erased after this call has no live data in corrupt SSTs up to it.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.get()
    }

    pub(crate) fn overlaps(&self, (start, end): &EngineRange) -> bool {
        self.files.borrow().values().any(|corrupt| corrupt.file.first < *end && *start <= corrupt.file.last)
    }

    /// Returns the generation of the newest corrupt SST in the peer's range.
    fn newest_in(&self, peer: &PeerState) -> Option<u64> {
        let (files, region) = (self.files.borrow(), &peer.meta.region);
        let overlapping = files.values().filter(|corrupt| corrupt.file.overlaps(&region.start_key, &region.end_key));
        overlapping.map(|corrupt| corrupt.generation).max()
    }

    /// Returns whether the peer may have live data in a corrupt SST.
    pub(crate) fn needs_snapshot(&self, peer: &PeerState) -> bool {
        self.newest_in(peer).is_some_and(|generation| generation > peer.repair.rewritten)
    }
}

/// A peer's repair state.
#[derive(Debug, Default)]
pub(crate) struct PeerRepair {
    /// The generation at which a snapshot last rewrote its range.
    pub(crate) rewritten: u64,
    /// The deadline of its snapshot request.
    waits_until: Option<Instant>,
    /// Since when the leader has had entries that it cannot commit without this peer.
    needed_since: Option<Instant>,
    next_request: Instant,
    next_transfer: Instant,
    failures: u32,
    transfers: u32,
}

fn next_backoff(attempts: &mut u32) -> Duration {
    *attempts += 1;
    BACKOFF.0.saturating_mul(1 << (*attempts - 1).min(16)).min(BACKOFF.1)
}

impl PeerRepair {
    fn stop_waiting(&mut self) {
        (self.waits_until, self.needed_since) = (None, None);
        self.next_request = executor::now() + QUORUM_WAIT + next_backoff(&mut self.failures);
    }
}

impl PeerState {
    /// Returns whether the peer ignores `append`. It cannot install a snapshot older than its applied index, so it
    /// stops appending while it waits for one, unless the quorum needs it.
    pub(crate) fn skips_for_repair(&mut self, append: &Message) -> bool {
        if self.repair.waits_until.is_none() {
            return false;
        }
        let (now, last) = (executor::now(), self.raft.last_index());
        let is_needed = append.index + append.entries.len() as u64 > last && append.commit <= last;
        self.repair.needed_since = is_needed.then(|| self.repair.needed_since.unwrap_or(now));
        if self.repair.needed_since.is_some_and(|since| now.since(since) > QUORUM_WAIT) {
            self.repair.stop_waiting();
            return false;
        }
        true
    }
}

impl Shard {
    /// Returns the number of corrupt SSTs that are not repaired yet.
    pub fn corrupt_files(&self) -> usize {
        self.repairs.files.borrow().len()
    }

    /// Starts a repair at once after a read of `region` hit corruption. Returns false if there is no other voter.
    pub fn start_repair(self: &Rc<Self>, region: RegionId) -> bool {
        self.list_corrupt_files();
        self.peers.borrow().get(&region).is_some_and(|peer| !peer.raft.is_sole_voter())
    }

    /// Advances all repairs.
    pub(crate) fn tick_repairs(self: &Rc<Self>, turn: &mut RaftLoop) {
        self.list_corrupt_files();
        if !self.repairs.has_corrupt_files() {
            return;
        }
        let mut peers = self.peers.borrow_mut();
        let mut waiting = peers.values().filter(|peer| peer.repair.waits_until.is_some()).count();
        for (region, peer) in peers.iter_mut().filter(|(_, peer)| peer.phase == Phase::Serving) {
            if peer.is_leader() || !self.repairs.needs_snapshot(peer) {
                peer.repair.waits_until = None;
                self.stop_leading_corrupt(*region, peer);
            } else if peer.repair.waits_until.is_some() {
                self.request_snapshot(peer);
            } else if waiting < REQUESTS_MAX && self.request_snapshot(peer) {
                waiting += 1;
            }
        }
        drop(peers);
        self.drop_dead_files(turn);
    }

    /// Looks up the reported SSTs, and forgets those that no longer exist.
    fn list_corrupt_files(self: &Rc<Self>) {
        let repairs = &self.repairs;
        let Some(next_listing) = repairs.next_listing.get() else { return };
        let mut reported = if repairs.reports.has_reports() { repairs.reports.take() } else { Default::default() };
        reported.retain(|number| !repairs.files.borrow().contains_key(number));
        if reported.is_empty() && (!repairs.has_corrupt_files() || executor::now() < next_listing) {
            return;
        }
        repairs.next_listing.set(None);
        let (shard, engine) = (self.clone(), self.engine.clone());
        executor::spawn_local(Class::Background, async move {
            let listed = executor::blocking(Class::Background, move || engine.sst_files()).await;
            shard.repairs.next_listing.set(Some(executor::now() + RELIST_INTERVAL));
            let Ok(live) = listed else {
                return reported.into_iter().for_each(|number| shard.repairs.reports.report(number));
            };
            shard.repairs.files.borrow_mut().retain(|number, _| live.iter().any(|file| file.number == *number));
            live.into_iter().filter(|file| reported.contains(&file.number)).for_each(|file| shard.record_corrupt(file));
            if !shard.repairs.has_corrupt_files() {
                shard.peers.borrow_mut().values_mut().for_each(|peer| peer.repair.waits_until = None);
            }
            shard.tick();
        });
    }

    fn record_corrupt(&self, file: SstFile) {
        let peers = self.peers.borrow();
        let affected =
            peers.values().filter(|peer| file.overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key));
        let (regions, unreplicated) =
            (affected.clone().count(), affected.filter(|peer| peer.raft.is_sole_voter()).count());
        tracing::error!(
            shard = self.id.0,
            file = file.number,
            cf = file.cf.name(),
            regions,
            unreplicated,
            "an SST is corrupt; its regions are repaired from their other replicas, and reads of the corrupt block fail meanwhile"
        );
        add(&self.metrics.corruptions_total, 1);
        add(&self.repairs.generation, 1);
        self.repairs
            .files
            .borrow_mut()
            .insert(file.number, CorruptFile { file, generation: self.repairs.generation() });
    }

    /// Transfers the leadership of a region with a corrupt SST in its range: reads may hit it even after a snapshot.
    fn stop_leading_corrupt(&self, region: RegionId, peer: &mut PeerState) {
        let now = executor::now();
        if !peer.is_leader() || now < peer.repair.next_transfer || self.repairs.newest_in(peer).is_none() {
            return;
        }
        if let Some(to) = peer.raft.successor_among(|_| true) {
            peer.repair.next_transfer = now + next_backoff(&mut peer.repair.transfers);
            self.push(Input::TransferLeader { region, to });
        }
    }

    /// Requests a snapshot from the leader if a request is due. Returns whether it sent one.
    fn request_snapshot(&self, peer: &mut PeerState) -> bool {
        let now = executor::now();
        if peer.repair.waits_until.is_some_and(|until| now >= until) {
            peer.repair.stop_waiting();
        }
        let is_due = now >= peer.repair.next_request && !peer.is_merging() && !peer.pending_remove;
        let Some((leader, request)) = peer.snapshot_request().filter(|_| is_due) else { return false };
        let rate = Some(self.outlet.snapshot_io().rate() / 4).filter(|rate| *rate > 0).unwrap_or(u64::MAX);
        let limit = WAIT_MIN + Duration::from_secs(peer.meta.approximate_bytes / rate.min(SLOWEST_SNAPSHOT));
        peer.repair.waits_until.get_or_insert(now + limit);
        peer.repair.next_request = now + REQUEST_PAUSE;
        self.outlet.send_raft(leader, request);
        true
    }

    /// Starts dropping the corrupt SSTs that hold no live data. The Raft loop applies nothing until that is done.
    fn drop_dead_files(self: &Rc<Self>, turn: &mut RaftLoop) {
        if turn.is_engine_busy() || executor::now() < self.repairs.next_drop.get() || !self.is_running() {
            return;
        }
        let (mut numbers, mut batch) = (Vec::new(), self.engine.batch());
        for CorruptFile { file, .. } in self.repairs.files.borrow().values().filter(|corrupt| self.is_dead(corrupt)) {
            numbers.push(file.number);
            if file.cf == Cf::Raft {
                self.rewrite_raft_cf(&mut batch);
            }
            // The file's tombstones may hide the data of removed peers.
            for (start, end) in self.gaps().iter().filter(|(start, end)| file.first < *end && *start <= file.last) {
                batch.delete_range(file.cf, start, end);
            }
        }
        // The next tick tries a refused write again.
        if numbers.is_empty() || (!batch.is_empty() && self.write_now(batch).is_err()) {
            return;
        }
        let (shard, engine, dropped) = (self.clone(), self.engine.clone(), numbers.clone());
        turn.dropping = Some(numbers);
        executor::spawn_local(Class::Background, async move {
            let result = executor::blocking(Class::Background, move || engine.drop_sst_files(&dropped)).await;
            shard.push(Input::SstOpFinished(result));
        });
    }

    fn is_dead(&self, CorruptFile { file, generation }: &CorruptFile) -> bool {
        let is_live = |peer: &PeerState| {
            peer.repair.rewritten < *generation && file.overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key)
        };
        !self.peers.borrow().values().any(is_live)
            && !self.incoming_ranges.borrow().values().any(|(start, end)| file.overlaps(start, end))
    }

    /// Rewrites the whole Raft CF from the shard's in-memory state.
    fn rewrite_raft_cf(&self, batch: &mut EncodedBatch) {
        batch.delete_range(Cf::Raft, &[0x01, 0x02], &[0x01, 0x06]);
        let peers = self.peers.borrow();
        for (region, tombstone) in self.tombstones.borrow().iter().filter(|(region, _)| !peers.contains_key(region)) {
            PeerMeta::put_tombstone(*region, tombstone, self.store, batch);
        }
        peers.values().for_each(|peer| peer.meta.put_all(batch));
        put_event(batch, self.last_event.get());
    }

    /// Handles the result of dropping the SSTs `numbers`.
    pub(crate) fn files_dropped(&self, numbers: &[u64], result: Result<(), EngineError>) -> Result<(), ShardFailure> {
        if let Err(EngineError::NoSpace(why)) = &result {
            tracing::warn!(shard = self.id.0, %why, "failed to drop corrupt SSTs: no disk space for a flush");
            self.repairs.next_drop.set(executor::now() + RELIST_INTERVAL);
            return Ok(());
        }
        result.map_err(engine_failed)?;
        self.release_snapshot();
        self.repairs.files.borrow_mut().retain(|number, _| !numbers.contains(number));
        add(&self.metrics.repairs_total, numbers.len() as u64);
        tracing::info!(shard = self.id.0, files = ?numbers, "repaired corrupt SSTs");
        Ok(())
    }
}
