//! Per-request timings and work counters.

use std::time::Duration;

use base::Instant;
use proto::kvrpcpb;

use crate::types::stage::{Stage, StageTimes};
use shard::WriteResponse;

/// The timings and work of one request, for execution details, histograms and the slow log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tracker {
    /// When the request was received.
    pub(crate) arrived: Instant,
    /// When the region's core started to execute it.
    pub(crate) started: Instant,
    /// When its engine snapshot was taken.
    pub(crate) snapshot: Instant,
    /// How long it waited for its first snapshot.
    pub(crate) snapshot_wait: Option<Duration>,
    /// How long its task did not run after `started`.
    pub(crate) suspended: Duration,
    /// The work of other tasks and threads for it.
    pub(crate) offloaded: Duration,
    pub(crate) entries_visited: u64,
    /// The number of keys that the request found.
    pub(crate) keys: u64,
    /// The bytes that the request found.
    pub(crate) bytes: u64,
    /// Reads that moved to the blocking pool after a block cache miss.
    pub(crate) cache_misses: u64,
    /// When its write was proposed, persisted and applied.
    pub(crate) write: Option<(Instant, Instant, Instant)>,
    /// The stages after `started`.
    pub(crate) stages: StageTimes,
}

impl Tracker {
    pub(crate) fn record_snapshot(&mut self) {
        self.snapshot = executor::now();
        self.snapshot_wait.get_or_insert(self.snapshot.since(self.started.max(self.stages.last_end)));
    }

    pub(crate) fn record_write(&mut self, done: &WriteResponse) {
        self.write = Some((done.proposed, done.persisted, done.applied));
        let stages = &mut self.stages;
        stages.record(Stage::Propose, self.started.max(stages.last_end), done.proposed);
        stages.record(Stage::LogSync, done.proposed, done.logged);
        stages.record(Stage::Replication, done.logged, done.committed);
        stages.record(Stage::Apply, done.committed, done.applied);
    }

    /// Counts the time from `since` until now for `stage`.
    pub(crate) fn record_wait(&mut self, stage: Stage, since: Instant) {
        self.stages.record(stage, since, executor::now());
    }

    /// Returns all stages of the request.
    pub(crate) fn all_stages(&self) -> StageTimes {
        let mut stages = self.stages;
        stages.record(Stage::Queue, self.arrived, self.started);
        stages
    }

    /// Returns the execution details for the slow log. A transactional response gets the same from
    /// [`Details`](super::details::Details). Raw responses have no such field in TiKV 8.5.
    pub(crate) fn details(&self, now: Instant) -> kvrpcpb::ExecDetailsV2 {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let time_detail_v2 = Some(kvrpcpb::TimeDetailV2 {
            wait_wall_time_ns: nanos(self.started.since(self.arrived)),
            process_wall_time_ns: nanos(now.since(self.started).saturating_sub(self.suspended) + self.offloaded),
            process_suspend_wall_time_ns: nanos(self.suspended.saturating_sub(self.offloaded)),
            total_rpc_wall_time_ns: nanos(now.since(self.arrived)),
            ..Default::default()
        });
        let scan_detail_v2 = Some(kvrpcpb::ScanDetailV2 {
            processed_versions: self.keys,
            processed_versions_size: self.bytes,
            total_versions: self.entries_visited.max(self.keys),
            rocksdb_block_read_count: self.cache_misses,
            get_snapshot_nanos: nanos(self.snapshot.since(self.started)),
            ..Default::default()
        });
        let write_detail = self.write.map(|(proposed, persisted, applied)| kvrpcpb::WriteDetail {
            store_batch_wait_nanos: nanos(proposed.since(self.started)),
            persist_log_nanos: nanos(persisted.since(proposed)),
            apply_log_nanos: nanos(applied.since(persisted)),
            ..Default::default()
        });
        kvrpcpb::ExecDetailsV2 { time_detail_v2, scan_detail_v2, write_detail, ..Default::default() }
    }
}
