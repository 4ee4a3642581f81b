//! A core's share of the metrics of TiKV's storage layer, scheduler and coprocessor. The node adds them up.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use base::metrics::{LatencyHistogram, LongLatencyHistogram, Samples, add};
use proto::shallow::tag;
use shard::RegionError;

use crate::types::command;
use crate::types::response::CommandError;
use crate::types::stage::Stage;
use crate::types::tracker::Tracker;

/// The commands that latch their keys, with their names in TiKV's scheduler.
const SCHEDULED: [(u32, &str); 12] = [
    (tag::PREWRITE, "prewrite"),
    (tag::COMMIT, "commit"),
    (tag::PESSIMISTIC_LOCK, "acquire_pessimistic_lock"),
    (tag::PESSIMISTIC_ROLLBACK, "pessimistic_rollback"),
    (tag::BATCH_ROLLBACK, "rollback"),
    (tag::CLEANUP, "cleanup"),
    (tag::RESOLVE_LOCK, "resolve_lock"),
    (tag::CHECK_TXN_STATUS, "check_txn_status"),
    (tag::CHECK_SECONDARY_LOCKS, "check_secondary_locks"),
    (tag::TXN_HEART_BEAT, "txn_heart_beat"),
    (tag::FLUSH, "flush"),
    (command::RAW_COMPARE_AND_SWAP, "raw_compare_and_swap"),
];
/// The commands that write without reading first.
const BLIND_WRITES: [(u32, &str); 6] = [
    (tag::RAW_PUT, "raw_put"),
    (tag::RAW_BATCH_PUT, "raw_batch_put"),
    (tag::RAW_DELETE, "raw_delete"),
    (tag::RAW_BATCH_DELETE, "raw_batch_delete"),
    (tag::RAW_DELETE_RANGE, "raw_delete_range"),
    (tag::DELETE_RANGE, "delete_range"),
];
const READS: [(u32, &str); 11] = [
    (tag::GET, "get"),
    (tag::BATCH_GET, "batch_get"),
    (tag::BUFFER_BATCH_GET, "buffer_batch_get"),
    (tag::SCAN, "scan"),
    (tag::SCAN_LOCK, "scan_lock"),
    (tag::RAW_GET, "raw_get"),
    (tag::RAW_BATCH_GET, "raw_batch_get"),
    (tag::RAW_SCAN, "raw_scan"),
    (tag::RAW_BATCH_SCAN, "raw_batch_scan"),
    (command::RAW_GET_KEY_TTL, "raw_get_key_ttl"),
    (command::RAW_CHECKSUM, "raw_checksum"),
];
const COPROCESSOR_REQUESTS: [&str; 3] = ["select", "analyze", "checksum"];

/// Counts of failures by the values of `N` labels.
#[derive(Debug, Default)]
struct Failures<const N: usize>(RefCell<BTreeMap<[&'static str; N], u64>>);

impl<const N: usize> Failures<N> {
    fn count(&self, labels: [&'static str; N]) {
        *self.0.borrow_mut().entry(labels).or_default() += 1;
    }

    fn read(&self) -> Samples {
        Samples::labelled(self.0.borrow().clone())
    }
}

/// What one core measures only for TiKV's names.
#[derive(Debug, Default)]
pub(crate) struct TikvMetrics {
    snapshots: LatencyHistogram,
    writes: LatencyHistogram,
    commands: [LatencyHistogram; SCHEDULED.len()],
    latch_waits: [LatencyHistogram; SCHEDULED.len()],
    running_commands: Cell<u64>,
    coprocessor_waits: [LongLatencyHistogram; COPROCESSOR_REQUESTS.len()],
    region_errors: Failures<2>,
    scheduler_errors: Failures<2>,
    coprocessor_errors: Failures<1>,
    too_busy: Failures<1>,
}

base::metrics! {
    pub(super) const TIKV("tikv_", []) = |metrics: TikvMetrics| {
        Histogram storage_engine_async_request_duration_seconds["type"]
            "A request's wait for its first `snapshot` at the leader, and the time from proposing its `write` to applying it."
            = Samples::of([(["snapshot"], metrics.snapshots.read()), (["write"], metrics.writes.read())]);
        Counter storage_engine_async_request_total["type", "status"] "Those snapshots and writes, by `success` or region error."
            = metrics.outcomes();
        Histogram scheduler_command_duration_seconds["type"] "Duration of the commands that take latches, without lock waits."
            = by_command(&metrics.commands);
        Histogram scheduler_latch_wait_duration_seconds["type"] "The latch waits of those commands." = by_command(&metrics.latch_waits);
        Gauge scheduler_contex_total "Transactional commands that wait for latches or run." = metrics.running_commands.get();
        Counter scheduler_stage_total["type", "stage"] "Commands that got no snapshot. The only stage is `snapshot_err`."
            = metrics.scheduler_errors.read();
        Counter scheduler_too_busy_total["type"] "Writes that were rejected with `ServerIsBusy`." = metrics.too_busy.read();
        Histogram coprocessor_request_wait_seconds["req", "type"]
            "Time from a request's arrival until it has its snapshot. `select` includes index scans." = Samples::of(
                COPROCESSOR_REQUESTS.iter().zip(&metrics.coprocessor_waits).map(|(name, waits)| ([*name, "all"], waits.read()))
            );
        Counter coprocessor_request_error["reason"] "Coprocessor requests that failed." = metrics.coprocessor_errors.read();
    }
}

impl TikvMetrics {
    /// Records the completion of `requests` requests that shared `tracker`.
    pub(super) fn observe(&self, tag: u32, requests: u64, tracker: &Tracker, now: Instant) {
        if let Some(wait) = tracker.snapshot_wait {
            self.snapshots.observe(wait, requests);
        }
        if let Some((proposed, _, applied)) = tracker.write {
            self.writes.observe(applied.since(proposed), requests);
        }
        if let Some(index) = SCHEDULED.iter().position(|(scheduled, _)| *scheduled == tag) {
            let running = now.since(tracker.started).saturating_sub(tracker.stages.time(Stage::LockWait));
            self.commands[index].observe(running, requests);
            self.latch_waits[index].observe(tracker.stages.time(Stage::LatchWait), requests);
        }
    }

    pub(crate) fn start_command(&self) {
        add(&self.running_commands, 1);
    }

    pub(crate) fn finish_command(&self) {
        self.running_commands.update(|running| running - 1);
    }

    /// Records the wait of a coprocessor request of the type `tp`.
    pub(crate) fn observe_coprocessor_wait(&self, tp: i64, wait: Duration) {
        let [select, analyze, checksum] = &self.coprocessor_waits;
        match tp {
            coprocessor::DAG => select.observe(wait),
            coprocessor::ANALYZE => analyze.observe(wait),
            coprocessor::CHECKSUM => checksum.observe(wait),
            _ => {}
        }
    }

    /// Counts an error that the client receives.
    #[cold]
    pub(crate) fn count_failure(&self, tag: u32, failure: Failure, tracker: &Tracker) {
        if tag == tag::COPROCESSOR {
            self.coprocessor_errors.count([match failure {
                Failure::Region(status) => status.trim_start_matches("err_"),
                Failure::Busy => "full",
                Failure::Locked => "meet_lock",
                Failure::Other => "other",
            }]);
        }
        let (scheduled, blind) = (name_in(&SCHEDULED, tag), name_in(&BLIND_WRITES, tag));
        match (failure, scheduled.or(blind)) {
            (Failure::Busy, Some(name)) => self.too_busy.count([name]),
            (Failure::Region(status), Some(_)) if blind.is_some() || tracker.snapshot_wait.is_some() => {
                self.region_errors.count(["write", status]);
            }
            (Failure::Region(status), name) => {
                self.region_errors.count(["snapshot", status]);
                if let Some(name) = name {
                    self.scheduler_errors.count([name, "snapshot_err"]);
                }
            }
            _ => {}
        }
    }

    fn outcomes(&self) -> Samples {
        let successes =
            [(["snapshot", "success"], self.snapshots.count()), (["write", "success"], self.writes.count())];
        Samples([Samples::labelled(successes).0, self.region_errors.read().0].concat())
    }
}

/// The kinds of errors that the metrics tell apart.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Failure {
    /// A region error, with its `status` label.
    Region(&'static str),
    Busy,
    Locked,
    Other,
}

impl Failure {
    pub(crate) fn of(error: &CommandError) -> Failure {
        match error {
            CommandError::Region(error) => Failure::Region(match error {
                RegionError::ServerIsBusy { .. } => return Failure::Busy,
                RegionError::NotLeader { .. } => "err_not_leader",
                RegionError::RegionNotFound(_) => "err_region_not_found",
                RegionError::KeyNotInRegion { .. } => "err_key_not_in_region",
                RegionError::EpochNotMatch { .. } => "err_epoch_not_match",
                RegionError::StaleCommand => "err_stale_command",
                RegionError::StoreNotMatch { .. } => "err_store_not_match",
                RegionError::EntryTooLarge { .. } => "err_raft_entry_too_large",
                RegionError::DiskFull { .. } => "err_disk_full",
                _ => "err_other",
            }),
            CommandError::Relayed(_) => Failure::Region("err_other"),
            CommandError::Key(error) if error.locked.is_some() => Failure::Locked,
            _ => Failure::Other,
        }
    }
}

/// Returns the name of a command in TiKV's storage layer.
pub(super) fn storage_command(tag: u32) -> Option<&'static str> {
    [&SCHEDULED[..], &BLIND_WRITES, &READS].into_iter().find_map(|commands| name_in(commands, tag))
}

fn name_in(commands: &[(u32, &'static str)], tag: u32) -> Option<&'static str> {
    commands.iter().find(|(known, _)| *known == tag).map(|(_, name)| *name)
}

fn by_command(histograms: &[LatencyHistogram]) -> Samples {
    let called = SCHEDULED.iter().zip(histograms).filter(|(_, histogram)| histogram.count() > 0);
    Samples::of(called.map(|((_, name), histogram)| ([name], histogram.read())))
}
