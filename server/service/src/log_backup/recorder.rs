//! The buffer of a node's log backup, and how far it is complete for each key.
//!
//! A full buffer ends subscriptions instead of delaying writes. Later ones read what is missing from the engine.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use backup_log::Checkpoints;
use base::{CoreId, RegionId};
use bytes::Bytes;
use cdc::{Extras, RangeDelete, Selection};
use mvcc::txn::TimeStamp;
use prost::Message as _;
use proto::cdcpb::event::{Entries, Row};
use proto::metapb::Region;
use shard::{ApiMode, Control, CoreHost};

use crate::cdc::CdcLimits;
use crate::cdc::consumer::{Budget, Consumer};
use crate::cdc::error::FeedError;
use crate::cdc::quota::Charge;
use crate::cdc::subscription::Registration;
use crate::config::{CdcConfig, LogBackupConfig, ServiceConfig};

/// The part of the memory from which a flush is due.
const FLUSH_DIVISOR: u64 = 16;
/// The part of the memory from which scans pause. Changes may take half.
const SCAN_DIVISOR: u64 = 4;

/// Collects the rows of one run of a task. Its owner must store every chunk that it takes, or stop it.
pub struct Recorder {
    pub(super) ranges: Vec<Selection>,
    pub(super) limits: Arc<CdcLimits>,
    /// Only a native log holds range deletes.
    pub(super) is_native: bool,
    /// Whether one has been buffered since the last [`take`](Self::take).
    has_range_delete: AtomicBool,
    budget: Budget,
    memory_bytes: u64,
    is_stopped: AtomicBool,
    /// The size of all chunks that exist.
    unstored: Arc<AtomicU64>,
    chunks: Mutex<Vec<Chunk>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    global_checkpoint: u64,
    /// How far the subscriptions that have ended got.
    ended: Checkpoints,
    active: BTreeMap<u64, Arc<Recording>>,
    next_id: u64,
    /// The last failure of a subscription, and its resolved timestamp.
    failure: Option<(String, u64)>,
}

/// Some rows of a region. It counts against the memory until it is dropped.
pub struct Chunk {
    region: RegionId,
    encoded: Bytes,
    unstored: Arc<AtomicU64>,
    _charge: Charge,
}

/// How far the chunks so far are complete.
#[derive(Default)]
pub struct Progress {
    /// By encoded key.
    pub checkpoints: Checkpoints,
    /// The version and the checkpoint of each subscribed region.
    pub regions: BTreeMap<u64, (u64, u64)>,
}

/// One subscription.
pub(super) struct Recording {
    pub(super) id: u64,
    recorder: Arc<Recorder>,
    pub(super) region: Arc<Region>,
    selection: Selection,
    resolved: AtomicU64,
    /// A trial discards its rows, and ends after its scan.
    is_trial: bool,
    is_scanned: AtomicBool,
    has_failed: AtomicBool,
    /// Whether the rows that were encoded last have a range delete.
    has_range_delete: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the part of `range` in `[start, end)`, if any.
fn clamp(range: &Selection, start: &Bytes, end: &Bytes) -> Option<Selection> {
    let bounds = base::KeyRange { start: start.clone(), end: end.clone() };
    let base::KeyRange { start, end } = bounds.intersect(&(range.start.clone(), range.end.clone()).into())?;
    Some(Selection { start, end, ..*range })
}

impl Recorder {
    /// Applies the current limits of incremental scans.
    pub fn limit_scans(&self, config: &LogBackupConfig) {
        self.limits.limit_scans(config.scans, config.scan_bytes_per_second);
    }

    /// Has all cores record the commits in encoded `ranges` after `checkpoint`.
    pub fn start(
        host: &CoreHost,
        config: &ServiceConfig,
        ranges: &[(Bytes, Bytes)],
        checkpoint: u64,
        is_native: bool,
    ) -> Arc<Recorder> {
        let kinds: &[_] = if host.node.api == ApiMode::V2 { &[("", "r"), ("r", "s"), ("s", "")] } else { &[("", "")] };
        let parts = kinds.iter().flat_map(|&(start, end)| {
            let kind = Selection {
                start: start.into(),
                end: end.into(),
                is_raw: start == "r",
                is_log: true,
                filters_loop: false,
                extras: Extras { range_deletes: is_native, imports: true, commits_only: false },
            };
            ranges.iter().filter_map(move |(start, end)| clamp(&kind, start, end))
        });
        let LogBackupConfig { scans, scan_bytes_per_second, memory_bytes, .. } = config.log_backup;
        let limits = CdcLimits::new(CdcConfig { scans, scan_bytes_per_second, memory_bytes, ..config.cdc });
        let (ranges, budget, (is_stopped, has_range_delete, unstored, chunks, state)) =
            (parts.collect(), Budget::new(&limits), Default::default());
        let recorder = Arc::new(Recorder {
            ranges,
            limits,
            is_native,
            has_range_delete,
            budget,
            memory_bytes,
            is_stopped,
            unstored,
            chunks,
            state,
        });
        recorder.set_global_checkpoint(checkpoint);
        (0..host.node.mailboxes.len())
            .for_each(|core| host.control(CoreId(core as u16), Control::Subscribe(Box::new(recorder.clone()))));
        recorder
    }

    /// Ends all subscriptions.
    pub fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
        lock(&self.state).active.clear();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(SeqCst)
    }

    pub(super) fn global_checkpoint(&self) -> u64 {
        lock(&self.state).global_checkpoint
    }

    pub(super) fn has_room(&self) -> bool {
        self.unstored_bytes() < self.memory_bytes / SCAN_DIVISOR
    }

    /// Returns whether the buffer may have changes that no region has any more.
    pub fn has_range_delete(&self) -> bool {
        self.has_range_delete.load(SeqCst)
    }

    /// Lets new subscriptions start at `ts`.
    pub fn set_global_checkpoint(&self, ts: u64) {
        let state = &mut *lock(&self.state);
        if std::mem::replace(&mut state.global_checkpoint, ts) != ts {
            state.ended.raise(&Bytes::new(), &Bytes::new(), ts);
        }
    }

    /// Returns the checkpoints that hold once the result of a *later* [`take`](Self::take) is stored. Visits all regions.
    pub fn progress(&self) -> Progress {
        let state = lock(&self.state);
        let (mut checkpoints, active) = (state.ended.clone(), state.active.values().cloned().collect::<Vec<_>>());
        drop(state);
        active
            .iter()
            .for_each(|one| checkpoints.raise(&one.selection.start, &one.selection.end, one.resolved.load(SeqCst)));
        let describe = |region: &Region| {
            let parts = self.ranges.iter().filter_map(|range| clamp(range, &region.start_key, &region.end_key));
            let checkpoint = parts.map(|part| checkpoints.min(&part.start, &part.end)).min();
            (region.id, (region.region_epoch.unwrap_or_default().version, checkpoint.unwrap_or(0)))
        };
        Progress { regions: active.iter().map(|one| describe(&one.region)).collect(), checkpoints }
    }

    /// Takes the buffered rows.
    pub fn take(&self) -> Vec<Chunk> {
        self.has_range_delete.store(false, SeqCst);
        std::mem::take(&mut lock(&self.chunks))
    }

    /// Returns the size of the chunks that are buffered, or taken and not dropped.
    pub fn unstored_bytes(&self) -> u64 {
        self.unstored.load(SeqCst)
    }

    /// Returns whether the next flush should not wait for its interval.
    pub fn is_flush_due(&self) -> bool {
        self.unstored_bytes() >= self.memory_bytes / FLUSH_DIVISOR
    }

    /// Returns the start and the resolved timestamp of each transactional subscription that is behind `ts`.
    pub fn behind(&self, ts: u64) -> Vec<(Bytes, u64)> {
        let state = lock(&self.state);
        let lagging = state.active.values().filter(|one| !one.selection.is_raw && one.resolved.load(SeqCst) < ts);
        lagging.map(|one| (one.selection.start.clone(), one.resolved.load(SeqCst))).collect()
    }

    /// Describes a failed subscription that the global checkpoint has not passed.
    pub fn failure(&self) -> Option<String> {
        let state = lock(&self.state);
        state.failure.clone().filter(|(_, resolved)| *resolved >= state.global_checkpoint).map(|(message, _)| message)
    }

    pub(super) fn register(self: &Arc<Self>, region: Arc<Region>, range: &Selection, is_trial: bool) -> Arc<Recording> {
        let selection = clamp(range, &region.start_key, &region.end_key).expect("the region overlaps the range");
        let (state, (is_scanned, has_failed, has_range_delete)) = (&mut *lock(&self.state), Default::default());
        let (id, resolved) = (state.next_id, state.ended.min(&selection.start, &selection.end).into());
        let recorder = self.clone();
        let recording = Arc::new(Recording {
            id,
            recorder,
            region,
            selection,
            resolved,
            is_trial,
            is_scanned,
            has_failed,
            has_range_delete,
        });
        state.next_id += 1;
        state.active.insert(id, recording.clone());
        recording
    }
}

impl Recording {
    pub(super) fn registration(self: &Arc<Self>) -> Box<Registration> {
        let (epoch, checkpoint) = (self.region.region_epoch, TimeStamp(self.resolved()));
        Box::new(Registration { subscriber: self.clone(), epoch, selection: self.selection.clone(), checkpoint })
    }

    pub(super) fn resolved(&self) -> u64 {
        self.resolved.load(SeqCst)
    }

    /// Returns whether it has read the history of this version of its region.
    pub(super) fn follows(&self, region: &Region) -> bool {
        let [own, other] = [&*self.region, region].map(|region| region.region_epoch.unwrap_or_default().version);
        own == other && self.is_scanned.load(SeqCst)
    }

    /// Returns whether it has ended with an error that is likely to recur.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(SeqCst)
    }
}

impl Chunk {
    /// Returns the region's id.
    pub fn region(&self) -> u64 {
        self.region.0
    }

    /// Returns the memory that it takes.
    pub fn bytes(&self) -> usize {
        size_of::<Chunk>() + self.encoded.len()
    }

    /// Decodes the rows.
    pub fn rows(&self) -> Vec<Row> {
        Entries::decode(self.encoded.clone()).expect("this process has encoded them").entries
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.unstored.fetch_sub(self.bytes() as u64, SeqCst);
    }
}

impl Consumer for Recording {
    fn region(&self) -> RegionId {
        RegionId(self.region.id)
    }

    fn budget(&self) -> &Budget {
        &self.recorder.budget
    }

    fn check(&self) -> Result<(), FeedError> {
        let is_over = self.recorder.is_stopped() || (self.is_trial && self.is_scanned.load(SeqCst));
        if is_over { Err(FeedError::Cancelled) } else { Ok(()) }
    }

    fn has_room(&self) -> bool {
        self.recorder.has_room()
    }

    fn encode(&self, rows: Entries) -> Bytes {
        self.has_range_delete.store(rows.entries.last().and_then(RangeDelete::of_row).is_some(), SeqCst);
        proto::rpc::encode(&rows)
    }

    fn send_rows(self: Arc<Self>, encoded: Bytes) -> Result<(), FeedError> {
        if self.is_trial {
            return Ok(());
        }
        let _charge = self.recorder.budget.quota.charge(size_of::<Chunk>() + encoded.len())?;
        let chunk = Chunk { region: self.region(), encoded, unstored: self.recorder.unstored.clone(), _charge };
        chunk.unstored.fetch_add(chunk.bytes() as u64, SeqCst);
        lock(&self.recorder.chunks).push(chunk);
        self.recorder.has_range_delete.fetch_or(self.has_range_delete.load(SeqCst), SeqCst);
        Ok(())
    }

    fn send_resolved(self: Arc<Self>, ts: TimeStamp) -> Result<(), FeedError> {
        self.resolved.store(ts.0, SeqCst);
        Ok(())
    }

    fn on_scanned(&self) {
        self.is_scanned.store(true, SeqCst);
    }

    fn end(self: Arc<Self>, error: FeedError) {
        let (mut state, resolved) = (lock(&self.recorder.state), self.resolved.load(SeqCst));
        state.active.remove(&self.id);
        state.ended.raise(&self.selection.start, &self.selection.end, resolved);
        self.has_failed.store(matches!(error, FeedError::Read(_) | FeedError::Refused(_)), SeqCst);
        if matches!(error, FeedError::Congested) {
            base::rare::reached("the buffer of a log backup is full");
        }
        let cause = match error {
            FeedError::Read(error) => error.to_string(),
            FeedError::Refused(reason) => reason,
            FeedError::Congested if self.has_room() => "its locks or changes exceed basalt.log-backup-memory".into(),
            _ => return,
        };
        state.failure = Some((format!("region {}: {cause}", self.region.id), resolved));
    }
}
