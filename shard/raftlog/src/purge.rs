//! Purges the log: rewrites live records, recycles obsolete segments and preallocates spares.
//!
//! Segments are freed oldest first, in three steps, each durable before the next. Their live records (those that are
//! still needed) are appended to the log again, a block marks the segments obsolete, and only then are their files
//! reused.

#![allow(clippy::await_holding_refcell_ref, reason = "each borrow is dropped by hand before its await")]

use std::mem::DropGuard;

use std::io;

use base::RegionId;
use executor::FillRate;

use super::block::Flags;
use super::record::Record;
use super::write::Reserve;
use super::{Disk, DiskFile, LogError, RaftLog};

/// Rewritten records are committed in chunks of this size, so that a purge does not block the core or other commits.
const REWRITE_CHUNK_BYTES: u64 = 64 << 10;
/// Regions that one index query returns.
const REGIONS_PER_QUERY: usize = 512;

/// The result of [`RaftLog::purge`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStats {
    /// Segments that were freed.
    pub segments_freed: u64,
    /// Segments whose live records were rewritten.
    pub segments_rewritten: u64,
    /// The log is about twice its replay cap or the disk is full, but most of the log is live, so only a flush helps.
    pub flush_needed: bool,
    /// There is no disk space for the spare segments.
    pub disk_full: bool,
}

impl<D: Disk> RaftLog<D> {
    /// Returns whether [`purge`](Self::purge) has work to do. Cheap enough to poll.
    pub fn needs_purge(&self) -> bool {
        let state = self.state.borrow();
        state.check().is_ok()
            && (state.has_obsolete_segments()
                || self.needs_rewrite()
                || state.free.len() < self.config.spare_segments
                || (self.is_low_on_space.get() && state.free.len() > self.config.spare_segments.max(1))
                || !state.discard.is_empty())
    }

    fn needs_rewrite(&self) -> bool {
        let used = self.unretained_bytes();
        let is_mostly_dead = || used > 2 * self.config.segment_bytes && self.live_bytes() <= used / 2;
        let state = self.state.borrow();
        used > self.config.rewrite_threshold_bytes()
            || (self.is_low_on_space.get() && is_mostly_dead())
            || (state.foreign_below > state.oldest
                && state.first_live() < state.foreign_below
                && self.live_bytes() <= used / 2)
    }

    /// While the store is low on disk space, the log frees segments early and keeps no files beyond the spares.
    pub fn set_low_on_space(&self, is_low: bool) {
        self.is_low_on_space.set(is_low);
        self.state.borrow_mut().index.retention.take_if(|_| is_low);
    }

    /// Returns whether the log is approaching three times its replay cap. Writers must then wait for a purge.
    pub fn is_oversized(&self) -> bool {
        self.unretained_bytes() > self.config.replay_cap_bytes / 2 * 5
    }

    /// Frees obsolete segments, and creates or removes spares. If the log is about twice its replay cap, disk space
    /// is low or encryption was turned on or off, it first rewrites the live records of the oldest segments. Does nothing while another purge runs.
    pub async fn purge(&self) -> Result<PurgeStats, LogError> {
        let mut stats = PurgeStats::default();
        if self.is_purging.replace(true) {
            return Ok(stats);
        }
        let _purging = DropGuard::new((), |()| self.is_purging.set(false));
        self.state.borrow().check()?;
        stats.segments_freed += self.free_segments().await?;
        // Each round frees a segment. More rounds than segments would only rewrite what this call has written.
        let rounds = self.state.borrow().segments.len();
        for _ in 0..rounds {
            if !self.needs_rewrite() || !self.free_oldest(&mut stats).await? {
                break;
            }
        }
        self.keep_spares(&mut stats).await?;
        if stats.disk_full {
            // The next purge frees the retained segments.
            self.state.borrow_mut().index.retention = None;
            match self.free_oldest(&mut stats).await {
                Ok(true) => self.keep_spares(&mut stats).await?,
                // There is no space even for the rewritten records.
                Ok(false) | Err(LogError::DiskFull(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(stats)
    }

    /// Rewrites the live records of the oldest segment and frees it. Returns false if that would gain too little.
    async fn free_oldest(&self, stats: &mut PurgeStats) -> Result<bool, LogError> {
        if self.live_bytes() > self.unretained_bytes() / 2 {
            stats.flush_needed = true;
            return Ok(false);
        }
        let oldest = self.state.borrow().first_live();
        if oldest >= self.state.borrow().durable_segment {
            return Ok(false);
        }
        self.rewrite_segment(oldest).await?;
        stats.segments_rewritten += 1;
        stats.segments_freed += self.free_segments().await?;
        Ok(true)
    }

    /// Rewrites all live records into new segments and frees the old ones.
    pub(crate) async fn rewrite_all(&self) -> Result<(), LogError> {
        self.write_pending(Some(Flags::OPEN), Reserve::Take).await?;
        let newest = self.state.borrow().durable_segment;
        loop {
            let oldest = self.state.borrow().index.usage.first_segment();
            match oldest {
                Some(oldest) if oldest < newest => self.rewrite_segment(oldest).await?,
                _ => break,
            }
        }
        self.free_segments().await?;
        Ok(())
    }

    /// Frees the oldest segments that have no live records, and returns their number. First records, as a truncation,
    /// the last entry that each peer loses with them.
    async fn free_segments(&self) -> Result<u64, LogError> {
        let (needed, truncations) = {
            let state = self.state.borrow();
            if !state.has_obsolete_segments() {
                return Ok(0);
            }
            let needed = state.first_needed();
            (needed, state.index.truncations_below(needed))
        };
        for (region, peer, at) in truncations {
            // The peer may have been destroyed while earlier truncations were written.
            if self.state.borrow().index.peers.get(&region).is_some_and(|log| log.peer == peer) {
                self.state.borrow_mut().append(Record::Truncated { region, peer, at }, true)?;
                self.commit_if_above(REWRITE_CHUNK_BYTES).await?;
            }
        }
        self.commit_if_above(0).await?;
        self.state.borrow_mut().oldest = needed;
        self.write_pending(Some(Flags::MARK), Reserve::Take).await?;
        let mut state = self.state.borrow_mut();
        let kept = state.segments.split_off(&needed);
        let freed = std::mem::replace(&mut state.segments, kept);
        let count = freed.len() as u64;
        freed.into_values().for_each(|file| state.recycle(file));
        Ok(count)
    }

    /// Durably rewrites all live records of `segment`.
    async fn rewrite_segment(&self, segment: u64) -> Result<(), LogError> {
        let mut after = None;
        loop {
            let regions = self.state.borrow().index.regions_in(segment, after, REGIONS_PER_QUERY);
            let Some(&last) = regions.last() else { break };
            for region in regions {
                self.rewrite_region(region, segment).await?;
                self.commit_if_above(REWRITE_CHUNK_BYTES).await?;
            }
            after = Some(last);
        }
        let events = self.state.borrow().index.events_in(segment);
        for (event, at) in events {
            let lifecycle = self.read_event(event, at).await.map_err(|error| self.fail(error))?;
            let mut state = self.state.borrow_mut();
            if state.index.event_at(event) != Some(at) {
                continue;
            }
            let lifecycle =
                lifecycle.ok_or_else(|| state.fail(format!("lifecycle event {event} is corrupt on disk")))?;
            state.append(Record::Lifecycle(lifecycle), true)?;
            drop(state);
            self.commit_if_above(REWRITE_CHUNK_BYTES).await?;
        }
        self.commit_if_above(0).await
    }

    async fn rewrite_region(&self, region: RegionId, segment: u64) -> Result<(), LogError> {
        loop {
            let run = {
                let mut state = self.state.borrow_mut();
                for record in state.index.small_records_in(region, segment) {
                    if self.config.injected_lost_hard_states && matches!(record, Record::HardState { .. }) {
                        state.index.drop_hard_state_record(region);
                        continue;
                    }
                    state.append(record, true)?;
                }
                state.index.peers.get(&region).and_then(|log| {
                    let run = log.runs.iter().find(|run| run.live && run.segment == segment)?;
                    Some((*run, run.first.max(log.released() + 1)))
                })
            };
            let Some((run, low)) = run else { return Ok(()) };
            let entries = self.read_run(region, run, low, run.next()).await.map_err(|error| self.fail(error))?;
            let mut state = self.state.borrow_mut();
            let Some(log) = state.index.peers.get(&region) else { return Ok(()) };
            if log.runs.locate(low) != Some(&run) {
                // The run was overwritten, truncated or flushed during the read.
                continue;
            }
            let peer = log.peer;
            let entries = entries.ok_or_else(|| state.fail(format!("entry {low} of {region:?} is corrupt on disk")))?;
            state.append(Record::Entries { region, peer, first_index: low, entries }, true)?;
            drop(state);
            self.commit_if_above(REWRITE_CHUNK_BYTES).await?;
        }
    }

    /// Commits if more than `limit` bytes are pending.
    async fn commit_if_above(&self, limit: u64) -> Result<(), LogError> {
        if self.pending_bytes() > limit {
            self.write_pending(None, Reserve::Take).await?;
        }
        Ok(())
    }

    fn fail(&self, error: impl ToString) -> LogError {
        self.state.borrow_mut().fail(error.to_string())
    }

    /// Creates missing spare files and removes surplus ones. Unused files beyond the spares are kept while the log
    /// stays within twice its replay cap, unless disk space is low.
    async fn keep_spares(&self, stats: &mut PurgeStats) -> Result<(), LogError> {
        stats.disk_full = false;
        loop {
            let (excess, missing) = {
                let mut state = self.state.borrow_mut();
                let free_max = (2 * self.config.replay_cap_bytes).saturating_sub(state.used_bytes());
                let free_max = usize::try_from(free_max / self.config.segment_bytes).unwrap_or(usize::MAX);
                let free_max = if self.is_low_on_space.get() { 0 } else { free_max };
                let spares = self.config.spare_segments.max(1);
                let excess = match state.discard.pop() {
                    None if state.free.len() > free_max.max(spares) => state.free.pop(),
                    discarded => discarded,
                };
                (excess, state.free.len() < spares)
            };
            if let Some(super::write::Segment { name, file, keys, .. }) = excess {
                drop(file);
                self.disk.remove(&name).await.map_err(|error| self.fail(error))?;
                keys.on_deleted();
            } else if missing {
                match self.create_file(self.config.segment_bytes, FillRate::Throttled).await {
                    Ok(segment) => self.state.borrow_mut().free.push(segment),
                    Err(error) if is_full(&error) => {
                        stats.disk_full = true;
                        return Ok(());
                    }
                    Err(error) => return Err(self.fail(error)),
                }
            } else {
                return Ok(());
            }
        }
    }
}

impl<F: DiskFile> super::write::State<F> {
    /// Returns the oldest segment with a live record, or that of the last durable block if it is older.
    pub(crate) fn first_live(&self) -> u64 {
        let live = self.index.usage.first_segment();
        live.unwrap_or(u64::MAX).min(self.durable_segment).max(self.oldest)
    }

    /// Returns whether any segment in use is obsolete.
    fn has_obsolete_segments(&self) -> bool {
        let first = self.segments.first_key_value();
        first.is_some_and(|(&number, _)| number < self.first_needed())
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
