//! Per-request timings and work counters.

use std::time::Duration;

use base::Instant;
use proto::kvrpcpb;

use shard::Done;

/// Time and work of one request, for the slow log and the histograms.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ledger {
    /// When it came in.
    pub(crate) arrived: Instant,
    /// When its region's core took it up.
    pub(crate) started: Instant,
    /// When its engine snapshot was taken.
    pub(crate) snapshot: Instant,
    /// Entries of the engine that were looked at.
    pub(crate) stepped: u64,
    /// Keys that were found.
    pub(crate) keys: u64,
    /// Bytes that were found.
    pub(crate) bytes: u64,
    /// Reads that left the core because a block was not in memory.
    pub(crate) cache_misses: u64,
    /// How its write went.
    pub(crate) write: Option<(Instant, Instant, Instant)>,
}

impl Ledger {
    /// A write that was applied.
    pub(crate) fn wrote(&mut self, done: &Done) {
        self.write = Some((done.proposed, done.persisted, done.applied));
    }

    /// The details, as answers of transactions carry them. Raw answers have no field for them in release 8.5, so the
    /// slow log is the only place.
    pub(crate) fn details(&self, now: Instant) -> kvrpcpb::ExecDetailsV2 {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let time = kvrpcpb::TimeDetailV2 {
            wait_wall_time_ns: nanos(self.started.since(self.arrived)),
            process_wall_time_ns: nanos(now.since(self.started)),
            total_rpc_wall_time_ns: nanos(now.since(self.arrived)),
            ..Default::default()
        };
        let scan = kvrpcpb::ScanDetailV2 {
            processed_versions: self.keys,
            processed_versions_size: self.bytes,
            total_versions: self.stepped.max(self.keys),
            rocksdb_block_read_count: self.cache_misses,
            get_snapshot_nanos: nanos(self.snapshot.since(self.started)),
            ..Default::default()
        };
        let write = self.write.map(|(proposed, persisted, applied)| kvrpcpb::WriteDetail {
            store_batch_wait_nanos: nanos(proposed.since(self.started)),
            persist_log_nanos: nanos(persisted.since(proposed)),
            apply_log_nanos: nanos(applied.since(persisted)),
            ..Default::default()
        });
        kvrpcpb::ExecDetailsV2 {
            time_detail_v2: Some(time),
            scan_detail_v2: Some(scan),
            write_detail: write,
            ..Default::default()
        }
    }
}
