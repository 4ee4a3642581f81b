//! Writes, seals and purges a shard's Raft log.
//!
//! All peers share one log, so a turn costs one durable write however many regions it has. The engine may flush at any
//! time, so the record of a lifecycle event must be durable before its effects are written there.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use engine::{EncodedBatch, LogDelays};
use executor::{Class, Task};
use raftlog::{LogError, RaftLog, Record};

use crate::beacon::LogWrites;
use crate::raft::prefault::prefault;
use crate::shared::DiskUsage;
use crate::shared::log_budget::{SMALL_WRITE_BYTES, WriteSamples};
use crate::state::{Input, Shard, WRITE_PAUSE_MAX};
use crate::types::{InjectedBug, ReadyBatch, ShardFailure, Unwritten, add, log_failed};

/// Minimum interval of log maintenance, which a log on a full disk would otherwise request continuously.
pub(super) const LOG_MAINTENANCE_INTERVAL: Duration = Duration::from_millis(50);

/// How long after a space shortage the log keeps deleting its free segments.
const LOW_SPACE_PERIOD: Duration = Duration::from_secs(60);

/// Minimum interval of a shard's reports to the disk budget, which take a lock.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// The only writer of a shard's Raft log. The Raft loop owns it.
pub(crate) struct LogWriter {
    shard: Rc<Shard>,
    log: Rc<RaftLog>,
    /// When the last turn's records became durable.
    written_at: Cell<Instant>,
    /// When the oldest write that no flush covers became durable.
    unflushed_since: Cell<Option<Instant>>,
    /// When log maintenance last started.
    maintained_at: Instant,
    /// The task of the last log maintenance.
    maintenance: Option<Task<()>>,
    /// Until then the log treats the disk as low on space.
    short_of_space_until: Instant,
    samples: RefCell<WriteSamples>,
    /// The writes since the last report to the disk budget, and the time of that report.
    delays: RefCell<(LogDelays, Instant)>,
    /// The log's part of the node's plain text; `None` on a node without data keys.
    plain_bytes: Option<u64>,
    /// Files in plain text or under a retired key, which is as weak, have unflushed records, and no flush has started.
    pins_plain_files: Cell<bool>,
}

impl LogWriter {
    pub(crate) fn new(shard: Rc<Shard>, log: RaftLog) -> LogWriter {
        // Entries that recovery replayed are only in the memtables.
        let unflushed_since = Cell::new((log.unflushed_bytes() > 0).then(executor::now));
        let (written_at, maintained_at, maintenance, short_of_space_until) = Default::default();
        let plain_bytes = log.encryption().has_keys().then(|| log.plain_bytes());
        shard.ctx.resources.storage.update_plain_log_bytes(0, plain_bytes.unwrap_or(0));
        let is_outdated = plain_bytes > Some(0) || !log.encryption().retired_keys().is_empty();
        let pins_plain_files = log.encryption().is_enabled() && is_outdated && log.unflushed_bytes() > 0;
        LogWriter {
            plain_bytes,
            pins_plain_files: Cell::new(pins_plain_files),
            shard,
            log: Rc::new(log),
            written_at,
            unflushed_since,
            maintained_at,
            maintenance,
            short_of_space_until,
            samples: RefCell::default(),
            delays: RefCell::default(),
        }
    }

    /// Returns the log, for reading.
    pub(crate) fn raft_log(&self) -> &Rc<RaftLog> {
        &self.log
    }

    pub(crate) fn written_at(&self) -> Instant {
        self.written_at.get()
    }

    pub(crate) fn unflushed_since(&self) -> Option<Instant> {
        self.unflushed_since.get()
    }

    /// Records that a flush of all applied entries has started.
    pub(crate) fn on_flush_started(&self) {
        self.unflushed_since.set(None);
        self.pins_plain_files.set(false);
    }

    /// Returns whether a flush would let the log drop files that should have been encrypted.
    pub(crate) fn pins_plain_files(&self) -> bool {
        self.pins_plain_files.get()
    }

    /// Lets maintenance run at once, because a flush has left segments to free.
    pub(crate) fn on_flushed(&mut self) {
        self.maintained_at = Instant::default();
    }

    pub(crate) fn append(&self, record: Record) -> Result<(), ShardFailure> {
        self.log.append(record).map_err(log_failed).map(drop)
    }

    /// Makes the appended records durable. On a full disk the loop stalls until the log or anything else frees space.
    pub(crate) async fn commit(&self) -> Result<(), ShardFailure> {
        let Shard { ctx, stall, run_state, .. } = &*self.shard;
        assert!(!run_state.is_log_corrupt(), "a corrupt log accepts no records");
        let committed = stall.monitor(ctx, async {
            loop {
                match self.log.commit().await {
                    Err(LogError::DiskFull(_)) if !run_state.is_closing() => purge_log(&self.log).await?,
                    committed => return committed,
                }
                executor::sleep(LOG_MAINTENANCE_INTERVAL).await;
            }
        });
        committed.await.map_err(log_failed)?;
        add(&ctx.metrics.log_commits_total, 1);
        Ok(())
    }

    /// Makes the turn's records durable.
    pub(crate) async fn write(&self, ready: &mut ReadyBatch) -> Result<(), ShardFailure> {
        self.append_all(ready)?;
        self.sync().await
    }

    /// Entries are copied into a record, into the log's buffer and into blocks. Lets requests run before a large copy,
    /// and between its page faults.
    pub(crate) async fn yield_before_copy(&self, bytes: usize) {
        if bytes > self.shard.ctx.config.entry_cut_bytes * 4 {
            prefault(bytes).await;
        }
    }

    /// Appends the turn's records, for [`sync`](Self::sync) to write.
    pub(crate) fn append_all(&self, ready: &mut ReadyBatch) -> Result<(), ShardFailure> {
        ready.drain_records().try_for_each(|record| match record {
            Unwritten::Entries { region, peer, entries } => {
                self.log.append_entries(region, peer, entries[0].0.index, &entries).map_err(log_failed)
            }
            Unwritten::Other(record) => self.append(record),
        })
    }

    /// Returns whether [`sync`](Self::sync) has records to write.
    pub(crate) fn has_pending(&self) -> bool {
        self.log.pending_bytes() > 0
    }

    /// Makes the appended records durable, if there are any.
    pub(crate) async fn sync(&self) -> Result<(), ShardFailure> {
        if self.has_pending() {
            let bytes = self.log.pending_bytes() as usize;
            self.yield_before_copy(bytes).await;
            let (started, busy_before) = (executor::now(), busy_time());
            self.commit().await?;
            self.written_at.set(executor::now());
            let (took, busy) = (self.written_at().since(started), busy_time() - busy_before);
            self.report_delay(took.saturating_sub(busy), bytes);
            self.shard.ctx.metrics.log_syncs().observe(took, 1);
            if bytes <= SMALL_WRITE_BYTES {
                self.shard.ctx.resources.log_budget.record(
                    &mut self.samples.borrow_mut(),
                    took,
                    busy,
                    self.written_at(),
                );
            }
            self.shard.stall.writes.update(|writes| writes.plus(LogWrites { count: 1, total: took }));
            self.unflushed_since.set(self.unflushed_since().or(Some(self.written_at())));
        }
        Ok(())
    }

    fn report_delay(&self, waited: Duration, bytes: usize) {
        let (Shard { ctx, flow, inbox, .. }, now) = (&*self.shard, self.written_at());
        let (delays, reported_at) = &mut *self.delays.borrow_mut();
        delays.record(waited, bytes as u64);
        if now.since(*reported_at) >= REPORT_INTERVAL
            && ctx.resources.disk_budget.report(now, delays, flow.debt_percent(ctx, inbox))
        {
            (*delays, *reported_at) = (Default::default(), now);
        }
    }

    /// Persists the record of a lifecycle event, then writes its effects to the engine.
    pub(crate) async fn commit_event(&self, record: Record, batch: EncodedBatch) -> Result<(), ShardFailure> {
        if self.shard.ctx.config.is_injected(InjectedBug::EngineBeforeRecord) {
            self.shard.write_engine(batch, WRITE_PAUSE_MAX).await?;
            self.append(record)?;
            return self.commit().await;
        }
        self.append(record)?;
        self.commit().await?;
        self.shard.write_engine(batch, WRITE_PAUSE_MAX).await
    }

    /// Seals the log while the shard is idle: a further block proves that the earlier ones were durable.
    pub(crate) async fn seal(&self) -> Result<(), ShardFailure> {
        match self.shard.stall.monitor(&self.shard.ctx, self.log.seal()).await {
            Err(LogError::DiskFull(_)) => executor::sleep(LOG_MAINTENANCE_INTERVAL).await,
            sealed => drop(sealed.map_err(log_failed)?),
        }
        Ok(())
    }

    /// Purges the log and preallocates segments in a separate task, because that takes as long as hundreds of writes.
    /// Waits for the task only if the log is oversized.
    pub(crate) async fn maintain(&mut self) {
        let now = executor::now();
        // Unflushed bytes count twice towards the disk usage: as log files and as future SSTs. The flush that frees log
        // segments may therefore end the shortage before they are deleted. Stay in the low-space mode for a while.
        if self.shard.ctx.disk() > DiskUsage::Normal {
            self.short_of_space_until = now + LOW_SPACE_PERIOD;
        }
        self.log.set_low_on_space(now < self.short_of_space_until);
        if let Some(reported) = &mut self.plain_bytes {
            let before = std::mem::replace(reported, self.log.plain_bytes());
            self.shard.ctx.resources.storage.update_plain_log_bytes(before, *reported);
        }
        let is_idle = self.maintenance.as_ref().is_none_or(Task::is_done);
        if is_idle && now.since(self.maintained_at) >= LOG_MAINTENANCE_INTERVAL && self.log.needs_purge() {
            self.maintained_at = now;
            let (shard, log) = (self.shard.clone(), self.log.clone());
            self.maintenance = Some(executor::spawn_local(Class::Raft, async move {
                if let Err(error) = purge_log(&log).await {
                    shard.inbox.push(Input::LogFailed(error.to_string()));
                }
            }));
        }
        if let Some(maintenance) = self.maintenance.take_if(|_| self.log.is_oversized()) {
            self.shard.stall.monitor(&self.shard.ctx, maintenance).await;
        }
    }

    /// Waits for the maintenance task, before the final flush.
    pub(crate) async fn stop_maintenance(&mut self) {
        if let Some(maintenance) = self.maintenance.take() {
            maintenance.await;
        }
    }

    /// Purges and seals the log after the final flush.
    pub(crate) async fn close(&self) -> Result<(), ShardFailure> {
        purge_log(&self.log).await.map_err(log_failed)?;
        match self.log.seal().await {
            Err(LogError::DiskFull(_)) => Ok(()),
            sealed => sealed.map_err(log_failed).map(drop),
        }
    }
}

impl Drop for LogWriter {
    /// The node may outlive the shard.
    fn drop(&mut self) {
        self.shard.ctx.resources.storage.update_plain_log_bytes(self.plain_bytes.unwrap_or(0), 0);
    }
}

/// Returns how long this core has worked since its start.
fn busy_time() -> Duration {
    Duration::from_nanos(executor::metrics().busy_nanos_total.iter().map(Cell::get).sum())
}

/// Purges the log, as far as the disk has space for the records that this writes.
pub(super) async fn purge_log(log: &RaftLog) -> Result<(), LogError> {
    match log.purge().await {
        Err(LogError::DiskFull(_)) => Ok(()),
        maintained => maintained.map(drop),
    }
}
