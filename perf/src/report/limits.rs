//! The cost model: each workload's hardware limit, computed from the base costs measured in the same run.
//!
//! The throughput of a single-core server has three upper bounds:
//!
//! ```text
//!   CPU             1 / (requests × (HTTP/2 + protobuf) + RocksDB calls + rows: encoding, sending
//!                        + log: checksum, copy, system call)
//!   durable writes  F(q, g × bytes) × g, for the best number q of concurrent writes; group size g = in flight / q
//!   latency         in flight / (round trips + remaining CPU time + sequential durable writes)   (Little's law)
//! ```
//!
//! F(q, size) is the measured rate of durable writes of that size with q in flight. The lowest bound is the limit, and
//! the efficiency η is the measured throughput divided by it. [`MinimumWork`] holds the work that the protocol and
//! storage format require, not the work Basalt does. Routing, Raft and latches count as free. RocksDB is measured with
//! a shard's settings, and its writes include flushes and compactions. A read that the row cache served is charged no
//! RocksDB call. An η above 1 means that the model is wrong for the measured path.
//!
//! When several nodes share the CPU and the disk, each follower adds one batched request, a RocksDB write and a log
//! append to every write. The logs are written in parallel, and the client waits for one round trip to a follower.

use strum::IntoEnumIterator;

use crate::calibrate::Calibration;
use crate::calibrate::rocks::{self, RocksCase};
use crate::case::{Case, Section};
use crate::client::http2::BATCH;
use crate::suite::REPLICAS;
use crate::workload::calls::{CALL_KEYS, RawCall};
use crate::workload::data::{KEY_BYTES, VALUE_BYTES};
use crate::workload::txn::{BATCH_KEYS, Kind, SCAN_ROWS};

/// The numbers of concurrent durable writes that the model considers.
const WRITERS: [usize; 3] = [1, 4, 16];

/// The verdict on an η above 1.
pub(crate) const MODEL_ERROR: &str = "MODEL ERROR";

/// The minimum work for one operation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct MinimumWork {
    /// Requests to the server.
    requests: f64,
    /// Sequential round trips, including those to PD.
    round_trips: f64,
    /// RocksDB point lookups, iterator seeks and iterator steps.
    gets: f64,
    seeks: f64,
    steps: f64,
    /// Rows in the response of a multi-key read.
    rows: f64,
    /// Engine mutations.
    writes: f64,
    /// Operations in the Raft log.
    entries: f64,
    /// Sequential durable writes that the client waits for.
    durable: f64,
}

impl MinimumWork {
    fn of(workload: &str) -> Option<MinimumWork> {
        let read = MinimumWork { requests: 1.0, round_trips: 1.0, ..MinimumWork::default() };
        if workload.starts_with("raw get") {
            return Some(MinimumWork { gets: 1.0, ..read });
        }
        if workload.starts_with("raw put") {
            return Some(MinimumWork { writes: 1.0, entries: 1.0, durable: 1.0, ..read });
        }
        if let Some(call) = RawCall::ALL.into_iter().find(|call| workload.starts_with(call.name())) {
            let many = CALL_KEYS as f64;
            return Some(match call {
                RawCall::BatchGet => MinimumWork { gets: many, rows: many, ..read },
                RawCall::BatchPut => MinimumWork { writes: many, entries: many, durable: 1.0, ..read },
                RawCall::Scan => MinimumWork { seeks: 1.0, steps: many, rows: many, ..read },
                RawCall::Delete => MinimumWork { writes: 1.0, entries: 1.0, durable: 1.0, ..read },
            });
        }
        let kind = Kind::iter().find(|kind| kind.name() == workload)?;
        // A read checks the lock CF, then seeks to the newest version. A short value is inlined in the write record.
        let version = MinimumWork { gets: 1.0, seeks: 1.0, ..read };
        // Two regions: two prewrites, then two commits that each read a lock, delete it and add a write record.
        let two = MinimumWork { requests: 4.0, gets: 4.0, seeks: 2.0, writes: 6.0, entries: 4.0, ..read };
        let (batch, scanned) = (BATCH_KEYS as f64, f64::from(SCAN_ROWS));
        match kind {
            Kind::Get => Some(version),
            Kind::BatchGet => Some(MinimumWork { gets: batch, seeks: batch, rows: batch, ..read }),
            Kind::Scan => Some(MinimumWork { seeks: 2.0, steps: scanned, rows: scanned, ..read }),
            Kind::OnePhase => {
                Some(MinimumWork { round_trips: 2.0, writes: 1.0, entries: 1.0, durable: 1.0, ..version })
            }
            Kind::AsyncCommit => Some(MinimumWork { round_trips: 2.0, durable: 1.0, ..two }),
            Kind::TwoPhase => Some(MinimumWork { round_trips: 4.0, durable: 2.0, ..two }),
            Kind::Counter | Kind::Transfer => None,
        }
    }

    /// Returns the work that remains if the row cache serves `hits` of the keys.
    fn with_row_hits(self, hits: f64) -> MinimumWork {
        let hits = hits.min(self.gets);
        MinimumWork { gets: self.gets - hits, seeks: (self.seeks - hits).max(0.0), ..self }
    }

    /// Returns the work that remains if the range cache serves `rows` of a scan.
    fn with_cached_rows(self, rows: f64) -> MinimumWork {
        let missed = if self.steps > 0.0 { (1.0 - rows / self.steps).max(0.0) } else { 1.0 };
        MinimumWork { seeks: self.seeks * missed, steps: self.steps * missed, ..self }
    }
}

/// The hardware limit of a workload, and its bottleneck.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Limit {
    pub(crate) operations_per_second: f64,
    /// The lowest bound (`CPU`, `durable writes` or `latency`) and its largest component.
    pub(crate) bottleneck: String,
    /// Measured throughput divided by the limit.
    pub(crate) eta: f64,
    /// CPU microseconds per operation, by component.
    pub(crate) cpu: Vec<(String, f64)>,
}

impl Limit {
    /// Returns the minimum CPU microseconds per operation.
    pub(crate) fn cpu_micros(&self) -> f64 {
        total(&self.cpu)
    }
}

/// The base costs measured in a run.
pub(crate) struct CostModel<'a> {
    pub(crate) calibration: &'a Calibration,
    pub(crate) rocks: &'a [RocksCase],
    /// All cases of the run, including the echo baseline.
    pub(crate) cases: &'a [Case],
}

impl CostModel<'_> {
    /// Returns the limit of a closed-loop case, or `None` if a base cost is missing or the workload has no formula.
    pub(crate) fn limit(&self, case: &Case) -> Option<Limit> {
        let work = MinimumWork::of(&case.workload).filter(|_| case.offered_per_second.is_none())?;
        let is_batched = case.workload.ends_with("batched");
        let (echo, single) = (self.echo(case, case.in_flight, is_batched)?, self.echo(case, 1, is_batched)?);
        let durable_bytes = work.entries * (KEY_BYTES + VALUE_BYTES) as f64;
        let is_replicated = case.section == Section::Replicas && work.durable > 0.0;
        let replicas = if is_replicated { REPLICAS } else { 1 };
        let in_a_batch = work.gets.max(work.writes) * if is_batched { case.in_flight as f64 } else { 1.0 };
        let work =
            work.with_row_hits(case.per_operation.row_hits).with_cached_rows(case.per_operation.range_cache_rows);
        let mut cpu = self.cpu(&work, echo, in_a_batch >= BATCH as f64, durable_bytes)?;
        let http2 = work.requests * echo.per_operation.cpu_micros;
        let hops = if is_replicated { work.durable } else { 0.0 };
        let mut waits = vec![
            ("round trips".to_owned(), (work.round_trips + hops) * single.latency.p50),
            ("CPU".to_owned(), total(&cpu) - http2),
        ];
        if is_replicated {
            let each = self.follower(&work, self.echo(case, case.in_flight, true)?, durable_bytes)?;
            cpu.push(("followers".to_owned(), (replicas - 1) as f64 * each));
        }
        let mut limits = vec![(1e6 / total(&cpu), format!("CPU, mostly {}", largest(&cpu)))];
        if work.durable > 0.0 {
            let logs = self.logs_rate(work.durable, case.in_flight, replicas, durable_bytes)?;
            limits.push((logs, "durable writes".into()));
            let single_write = self.calibration.durable(1, durable_bytes)?;
            waits.push(("durable writes".to_owned(), work.durable * single_write.latency.p50));
        }
        let latency_bound = case.in_flight as f64 * 1e6 / total(&waits);
        limits.push((latency_bound, format!("latency, mostly {}", largest(&waits))));
        let (operations_per_second, bottleneck) = limits.into_iter().min_by(|a, b| a.0.total_cmp(&b.0))?;
        let eta = case.operations_per_second / operations_per_second;
        Some(Limit { operations_per_second, bottleneck, eta, cpu })
    }

    /// Returns the operations per second that the replicas' logs sustain, if each operation needs `durable` writes
    /// totalling `bytes`. Every log stores every operation, and logs do not share writes.
    fn logs_rate(&self, durable: f64, in_flight: usize, replicas: usize, bytes: f64) -> Option<f64> {
        let all = in_flight * replicas;
        let shared = |writers: &usize| {
            let group = (all as f64 * durable / *writers as f64).max(1.0);
            let writes = self.calibration.durable(*writers, group * bytes / durable)?;
            Some(writes.per_second * group / (durable * replicas as f64))
        };
        let possible = WRITERS.iter().filter(|writers| (replicas..=all).contains(*writers));
        possible.filter_map(shared).reduce(f64::max)
    }

    /// Returns the echo case with `in_flight` operations on the same I/O backend as `case`.
    pub(crate) fn echo(&self, case: &Case, in_flight: usize, is_batched: bool) -> Option<&Case> {
        let workload = if is_batched { "echo, batched" } else { "echo, unary" };
        let is_match = |other: &&Case| {
            other.section == Section::Raw
                && (other.workload.as_str(), &other.server, other.in_flight) == (workload, &case.server, in_flight)
        };
        self.cases.iter().find(is_match)
    }

    /// Returns RocksDB's CPU microseconds per key for the cheapest of the calls whose names begin with `call`.
    pub(crate) fn engine(&self, call: &str) -> Option<f64> {
        let cases = self.rocks.iter().filter(|case| case.call.starts_with(call));
        cases.map(|case| case.cpu_micros).reduce(f64::min)
    }

    /// Returns the CPU microseconds per operation, by component. `many` selects the costs of RocksDB's batched calls.
    fn cpu(&self, work: &MinimumWork, echo: &Case, many: bool, log_bytes: f64) -> Option<Vec<(String, f64)>> {
        let single_get = self.engine(rocks::GET);
        let get = single_get.into_iter().chain(self.engine(rocks::MULTI_GET).filter(|_| many)).reduce(f64::min);
        let put = self.rocks.iter().find(|case| case.call == if many { rocks::PUT_BATCH } else { rocks::PUT });
        let (seek, rows) = (self.engine(rocks::SEEK), rocks::SCAN_ROWS as f64);
        let step = self.engine(rocks::SCAN).zip(seek).map(|(row, seek)| (row * rows - seek).max(0.0) / (rows - 1.0));
        let calls =
            [(work.gets, get), (work.seeks, seek), (work.steps, step), (work.writes, put.map(|put| put.cpu_micros))];
        let needed = calls.into_iter().filter(|(count, _)| *count > 0.0);
        let calls = needed.map(|(count, micros)| Some(count * micros?)).sum::<Option<f64>>()?;
        let machine = self.calibration;
        let protobuf = if work.writes > 0.0 { machine.protobuf_put_nanos } else { machine.protobuf_get_nanos };
        let mut cpu = vec![
            ("HTTP/2".to_owned(), work.requests * echo.per_operation.cpu_micros),
            ("protobuf".to_owned(), work.requests * protobuf / 1000.0),
            ("RocksDB".to_owned(), calls),
        ];
        if work.rows > 0.0 {
            // The server encodes a row by copying it into the response.
            let byte_nanos = 1e9 / machine.copy_hot_bytes_per_second + machine.send_byte_nanos;
            let row_nanos = (KEY_BYTES + VALUE_BYTES) as f64 * byte_nanos;
            cpu.push(("encoding and sending rows".to_owned(), work.rows * row_nanos / 1000.0));
        }
        if work.durable > 0.0 {
            cpu.push(("Raft log".to_owned(), self.log(work, echo.in_flight, log_bytes)));
        }
        Some(cpu)
    }

    /// Returns one follower's CPU time per write. The batched echo case `append` stands in for the append message.
    fn follower(&self, work: &MinimumWork, append: &Case, log_bytes: f64) -> Option<f64> {
        let log = self.log(work, append.in_flight, log_bytes);
        Some(append.per_operation.cpu_micros + work.writes * self.engine(rocks::PUT_BATCH)? + log)
    }

    /// Returns the CPU time of a log append: checksum, copy and a share of the system call.
    fn log(&self, work: &MinimumWork, in_flight: usize, bytes: f64) -> f64 {
        let machine = self.calibration;
        let seconds = bytes / machine.crc_bytes_per_second + bytes / machine.copy_hot_bytes_per_second;
        seconds * 1e6 + work.durable * machine.syscall_nanos / 1000.0 / in_flight as f64
    }
}

fn total(components: &[(String, f64)]) -> f64 {
    components.iter().map(|(_, micros)| micros).sum()
}

fn largest(components: &[(String, f64)]) -> &str {
    components.iter().max_by(|a, b| a.1.total_cmp(&b.1)).map_or("", |(name, _)| name)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::calibrate::DurableWrites;
    use crate::case::PerOperation;
    use crate::load::latency::LatencySummary;

    /// Returns a calibration with round numbers.
    pub(crate) fn calibration() -> Calibration {
        let latency = |p50| LatencySummary { p50, ..Default::default() };
        let durable = |in_flight, bytes, per_second| {
            let latency = latency(100.0);
            DurableWrites { in_flight, bytes, per_second, latency }
        };
        Calibration {
            syscall_nanos: 0.0,
            copy_hot_bytes_per_second: 1e12,
            copy_cold_bytes_per_second: 1e12,
            crc_bytes_per_second: 1e12,
            protobuf_get_nanos: 500.0,
            protobuf_put_nanos: 500.0,
            send_byte_nanos: 0.25,
            loopback: latency(20.0),
            durable: vec![durable(1, 4096, 10_000.0), durable(4, 4096, 20_000.0), durable(1, 65_536, 5_000.0)],
        }
    }

    pub(crate) fn rocks() -> Vec<RocksCase> {
        let case = |call: &str, cpu_micros| RocksCase { call: call.into(), cpu_micros, ..Default::default() };
        vec![
            case(rocks::GET, 1.5),
            case(rocks::MULTI_GET, 1.0),
            case(rocks::SEEK, 2.0),
            case(rocks::SCAN, 0.1),
            case(rocks::PUT, 3.0),
            case(rocks::PUT_BATCH, 3.0),
        ]
    }

    pub(crate) fn case(workload: &str, in_flight: usize, cpu_micros: f64) -> Case {
        Case {
            server: "uring".into(),
            workload: workload.into(),
            in_flight,
            operations_per_second: 1e6 / cpu_micros,
            latency: LatencySummary { p50: in_flight as f64 * cpu_micros, ..Default::default() },
            per_operation: PerOperation { cpu_micros, ..Default::default() },
            ..Default::default()
        }
    }

    fn limit(case: &Case) -> Limit {
        // An echo round trip takes 8 µs.
        let echoes = [1, case.in_flight]
            .map(|many| [self::case("echo, unary", many, 8.0), self::case("echo, batched", many, 0.5)]);
        let cases = echoes.concat();
        let (calibration, rocks) = (calibration(), rocks());
        CostModel { calibration: &calibration, rocks: &rocks, cases: &cases }
            .limit(case)
            .expect("all base costs are present")
    }

    fn near(value: f64, expected: f64) -> bool {
        (value - expected).abs() < expected * 0.001
    }

    #[test]
    fn a_get_under_load_is_cpu_bound() {
        let found = limit(&case("raw get, unary", 256, 20.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 1.5)), "{found:?}");
        assert!(near(found.eta, 0.5) && found.bottleneck == "CPU, mostly HTTP/2", "{found:?}");
        let found = limit(&case("raw get, batched", 256, 4.0));
        assert!(near(found.operations_per_second, 1e6 / (0.5 + 0.5 + 1.0)), "{found:?}");
    }

    #[test]
    fn a_row_cache_hit_is_charged_no_rocksdb_call() {
        for (row_hits, engine_micros) in [(1.0, 0.0), (0.75, 0.25), (1.01, 0.0)] {
            let mut case = case("raw get, batched", 256, 4.0);
            case.per_operation.row_hits = row_hits;
            assert!(near(limit(&case).cpu_micros(), 0.5 + 0.5 + engine_micros), "{row_hits}");
        }
    }

    #[test]
    fn a_row_from_the_range_cache_is_charged_no_rocksdb_call() {
        let scan = MinimumWork { seeks: 2.0, steps: 100.0, rows: 100.0, ..MinimumWork::default() };
        for (rows, seeks, steps) in [(0.0, 2.0, 100.0), (75.0, 0.5, 25.0), (101.0, 0.0, 0.0)] {
            assert_eq!(scan.with_cached_rows(rows), MinimumWork { seeks, steps, ..scan });
        }
    }

    #[test]
    fn a_multi_key_call_costs_one_request() {
        let row = 144.0 * (0.001 + 0.25) / 1000.0;
        let found = limit(&case(RawCall::BatchGet.name(), 64, 500.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 100.0 * (1.0 + row))), "{found:?}");
        let found = limit(&case(RawCall::Scan.name(), 64, 500.0));
        let step = (0.1 * 100.0 - 2.0) / 99.0;
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 2.0 + 100.0 * (step + row))), "{found:?}");
    }

    #[test]
    fn a_single_put_waits_for_the_disk() {
        let found = limit(&case("raw put, unary", 1, 500.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 3.0 + 100.0)), "{found:?}");
        assert_eq!(found.bottleneck, "latency, mostly durable writes");
    }

    #[test]
    fn puts_use_the_best_group_commit_size() {
        // With 4 in flight, 4 writers reach 20,000/s and one group-committing writer 40,000/s. Latency allows 36,000/s.
        let found = limit(&case("raw put, unary", 4, 50.0));
        assert!(near(found.operations_per_second, 4e6 / (11.5 + 100.0)), "{found:?}");
    }

    #[test]
    fn each_follower_adds_its_work_on_the_same_cpu() {
        let replicated =
            |workload, in_flight, micros| Case { section: Section::Replicas, ..case(workload, in_flight, micros) };
        let found = limit(&replicated("raw put, 3 replicas, batched", 256, 20.0));
        let (leader, follower) = (0.5 + 0.5 + 3.0, 0.5 + 3.0);
        assert!(near(found.operations_per_second, 1e6 / (leader + 2.0 * follower)), "{found:?}");
        assert_eq!(found.bottleneck, "CPU, mostly followers");
        let found = limit(&replicated("raw get, 3 replicas, batched", 256, 4.0));
        assert!(near(found.operations_per_second, 1e6 / (0.5 + 0.5 + 1.0)), "only the leader reads: {found:?}");
    }

    #[test]
    fn replicas_share_the_disk() {
        // 4 writers make 20,000 writes/s, each with 3 of the 12 log entries in flight. Each operation is in 3 logs.
        let found = limit(&Case { section: Section::Replicas, ..case("raw put, 3 replicas, unary", 4, 50.0) });
        assert!(near(found.operations_per_second, 20_000.0), "{found:?}");
        assert_eq!(found.bottleneck, "durable writes");
    }

    #[test]
    fn two_phase_commit_waits_for_two_durable_writes() {
        let (one, two) =
            (limit(&case(Kind::AsyncCommit.name(), 1, 900.0)), limit(&case(Kind::TwoPhase.name(), 1, 900.0)));
        let cpu = 4.0 * 0.5 + 4.0 * 1.5 + 2.0 * 2.0 + 6.0 * 3.0;
        assert!(near(one.operations_per_second, 1e6 / (2.0 * 8.0 + cpu + 100.0)), "{one:?}");
        assert!(near(two.operations_per_second, 1e6 / (4.0 * 8.0 + cpu + 200.0)), "{two:?}");
    }

    #[test]
    fn paths_without_a_formula_have_no_limit() {
        assert_eq!(MinimumWork::of("YCSB A"), None);
        assert_eq!(MinimumWork::of(Kind::Counter.name()), None);
    }
}
