//! How fast each path could be on this machine, from what its pieces cost in the same run.
//!
//! A server with one core answers no faster than
//!
//! ```text
//!   CPU             1 / (requests × (HTTP/2 + protobuf) + RocksDB's calls + log: checksum, copy, system call)
//!   durable writes  F(q, g × bytes) × g, for the best q writes in flight that share the operations, g = in flight / q
//!   waiting         in flight / (echoes + the rest of the CPU + durable writes, one after another)   (Little's law)
//! ```
//!
//! The least of them is the limit, and η the measured rate's share of it. What a path must do is in [`Needs`]: the least
//! that its protocol and storage format allow, not what our server does. Routing, raft and latches count as nothing.
//! RocksDB's calls are measured with a shard's settings, and its writes with their share of flushes and compactions.
//!
//! Where several nodes share the CPU and the disk, each follower of a write adds one more request, among many in a message,
//! RocksDB's call and the log. All logs are written at the same time; the user waits for the way to the nearest follower.

use crate::calibrate::Calibration;
use crate::calibrate::rocks::{self, RocksCell};
use crate::case::{Cell, Section};
use crate::client::http2::BATCH;
use crate::suite::REPLICAS;
use crate::workload::calls::{CALL_KEYS, RawCall};
use crate::workload::data::{KEY_BYTES, VALUE_BYTES};
use crate::workload::txn::{BATCH_KEYS, Kind, SCAN_ROWS};

/// Threads with a durable write in flight at most: a log for each core, and a few of each in flight.
const WRITERS: [usize; 3] = [1, 4, 16];

/// The least that an operation takes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Needs {
    /// To the server, and one after another (to the placement driver, too).
    requests: f64,
    round_trips: f64,
    gets: f64,
    seeks: f64,
    steps: f64,
    /// Changes of the engine, and operations in the log.
    writes: f64,
    entries: f64,
    /// Durable writes that the user waits for, one after another.
    durable: f64,
}

impl Needs {
    fn of(path: &str) -> Option<Needs> {
        let read = Needs { requests: 1.0, round_trips: 1.0, ..Needs::default() };
        if path.starts_with("raw get") {
            return Some(Needs { gets: 1.0, ..read });
        }
        if path.starts_with("raw put") {
            return Some(Needs { writes: 1.0, entries: 1.0, durable: 1.0, ..read });
        }
        if let Some(call) = RawCall::ALL.into_iter().find(|call| path.starts_with(call.name())) {
            let many = CALL_KEYS as f64;
            return Some(match call {
                RawCall::BatchGet => Needs { gets: many, ..read },
                RawCall::BatchPut => Needs { writes: many, entries: many, durable: 1.0, ..read },
                RawCall::Scan => Needs { seeks: 1.0, steps: many, ..read },
                RawCall::Delete => Needs { writes: 1.0, entries: 1.0, durable: 1.0, ..read },
            });
        }
        let kind = Kind::ALL.into_iter().find(|kind| kind.name() == path)?;
        // A read looks for a lock, then for the newest version, whose short value stands in its record.
        let version = Needs { gets: 1.0, seeks: 1.0, ..read };
        // Two regions: prewrites, then commits that find the locks, drop them and write records.
        let two = Needs { requests: 4.0, gets: 4.0, seeks: 2.0, writes: 6.0, entries: 4.0, ..read };
        match kind {
            Kind::Get => Some(version),
            Kind::BatchGet => Some(Needs { gets: BATCH_KEYS as f64, seeks: BATCH_KEYS as f64, ..read }),
            Kind::Scan => Some(Needs { seeks: 2.0, steps: f64::from(SCAN_ROWS), ..read }),
            Kind::OnePhase => Some(Needs { round_trips: 2.0, writes: 1.0, entries: 1.0, durable: 1.0, ..version }),
            Kind::AsyncCommit => Some(Needs { round_trips: 2.0, durable: 1.0, ..two }),
            Kind::TwoPhase => Some(Needs { round_trips: 4.0, durable: 2.0, ..two }),
            Kind::Counter | Kind::Transfer => None,
        }
    }
}

/// How fast a path could be, and what holds it there.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Limit {
    pub(crate) operations_per_second: f64,
    /// What the limit is made of: `CPU`, `durable writes` or `waiting`; and the largest part of that.
    pub(crate) binding: String,
    /// The measured share of it.
    pub(crate) eta: f64,
    /// CPU time for an operation, in microseconds, piece by piece.
    pub(crate) cpu: Vec<(String, f64)>,
}

impl Limit {
    /// Microseconds of CPU.
    pub(crate) fn cpu_micros(&self) -> f64 {
        total(&self.cpu)
    }
}

/// The pieces of a run.
pub(crate) struct Pieces<'a> {
    pub(crate) calibration: &'a Calibration,
    pub(crate) rocks: &'a [RocksCell],
    /// All cells of the run: the echo is among them.
    pub(crate) cells: &'a [Cell],
}

impl Pieces<'_> {
    /// The limit of a cell in a closed loop; `None` if a piece was not measured, or the path has no formula.
    pub(crate) fn limit(&self, cell: &Cell) -> Option<Limit> {
        let needs = Needs::of(&cell.path).filter(|_| cell.offered_per_second.is_none())?;
        let is_batched = cell.path.ends_with("batched");
        let (echo, single) = (self.echo(cell, cell.in_flight, is_batched)?, self.echo(cell, 1, is_batched)?);
        let durable_bytes = needs.entries * (KEY_BYTES + VALUE_BYTES) as f64;
        let is_replicated = cell.section == Section::Replicas && needs.durable > 0.0;
        let replicas = if is_replicated { REPLICAS } else { 1 };
        let in_a_batch = needs.gets.max(needs.writes) * if is_batched { cell.in_flight as f64 } else { 1.0 };
        let mut cpu = self.cpu(&needs, echo, in_a_batch >= BATCH as f64, durable_bytes)?;
        let http2 = needs.requests * echo.per_operation.cpu_micros;
        let hops = if is_replicated { needs.durable } else { 0.0 };
        let mut waits = vec![
            ("round trips".to_owned(), (needs.round_trips + hops) * single.latency.p50),
            ("CPU".to_owned(), total(&cpu) - http2),
        ];
        if is_replicated {
            let each = self.follower(&needs, self.echo(cell, cell.in_flight, true)?, durable_bytes)?;
            cpu.push(("followers".to_owned(), (replicas - 1) as f64 * each));
        }
        let mut limits = vec![(1e6 / total(&cpu), format!("CPU, most of it {}", largest(&cpu)))];
        if needs.durable > 0.0 {
            let logs = self.logs_rate(needs.durable, cell.in_flight, replicas, durable_bytes)?;
            limits.push((logs, "durable writes".into()));
            let alone = self.calibration.durable(1, durable_bytes)?;
            waits.push(("durable writes".to_owned(), needs.durable * alone.latency.p50));
        }
        let most = cell.in_flight as f64 * 1e6 / total(&waits);
        limits.push((most, format!("waiting, most of it for {}", largest(&waits))));
        let (operations_per_second, binding) = limits.into_iter().min_by(|a, b| a.0.total_cmp(&b.0))?;
        let eta = cell.operations_per_second / operations_per_second;
        Some(Limit { operations_per_second, binding, eta, cpu })
    }

    /// Operations a second, each with `durable` writes of `bytes` together, that the logs of all replicas take: each has every
    /// operation, and no two share a write.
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

    /// The bare echo with `in_flight` operations, by the same server's I/O.
    pub(crate) fn echo(&self, cell: &Cell, in_flight: usize, is_batched: bool) -> Option<&Cell> {
        let path = if is_batched { "echo, batched" } else { "echo, unary" };
        let is_it = |other: &&Cell| {
            other.section == Section::Raw
                && (other.path.as_str(), &other.server, other.in_flight) == (path, &cell.server, in_flight)
        };
        self.cells.iter().find(is_it)
    }

    /// RocksDB's CPU time for a key, in microseconds.
    pub(crate) fn engine(&self, call: &str) -> Option<f64> {
        self.rocks.iter().find(|cell| cell.call == call).map(|cell| cell.cpu_micros)
    }

    fn cpu(&self, needs: &Needs, echo: &Cell, many: bool, log_bytes: f64) -> Option<Vec<(String, f64)>> {
        let (get, put) = if many { (rocks::MULTI_GET, rocks::PUT_BATCH) } else { (rocks::GET, rocks::PUT) };
        let seek = self.engine(rocks::SEEK)?;
        let rows = rocks::SCAN_ROWS as f64;
        let step = (self.engine(rocks::SCAN)? * rows - seek).max(0.0) / (rows - 1.0);
        let calls = needs.gets * self.engine(get)?
            + needs.seeks * seek
            + needs.steps * step
            + needs.writes * self.engine(put)?;
        let machine = self.calibration;
        let protobuf = if needs.writes > 0.0 { machine.protobuf_put_nanos } else { machine.protobuf_get_nanos };
        let mut cpu = vec![
            ("HTTP/2".to_owned(), needs.requests * echo.per_operation.cpu_micros),
            ("protobuf".to_owned(), needs.requests * protobuf / 1000.0),
            ("RocksDB".to_owned(), calls),
        ];
        if needs.durable > 0.0 {
            cpu.push(("the log".to_owned(), self.log(needs, echo.in_flight, log_bytes)));
        }
        Some(cpu)
    }

    /// CPU time of one follower for a write that reaches it together with others, as `append` does.
    fn follower(&self, needs: &Needs, append: &Cell, log_bytes: f64) -> Option<f64> {
        let log = self.log(needs, append.in_flight, log_bytes);
        Some(append.per_operation.cpu_micros + needs.writes * self.engine(rocks::PUT_BATCH)? + log)
    }

    /// CPU time of the log: checksum, copy, and a part of the system call.
    fn log(&self, needs: &Needs, in_flight: usize, bytes: f64) -> f64 {
        let machine = self.calibration;
        let seconds = bytes / machine.crc_bytes_per_second + bytes / machine.copy_hot_bytes_per_second;
        seconds * 1e6 + needs.durable * machine.syscall_nanos / 1000.0 / in_flight as f64
    }
}

fn total(parts: &[(String, f64)]) -> f64 {
    parts.iter().map(|(_, micros)| micros).sum()
}

fn largest(parts: &[(String, f64)]) -> &str {
    parts.iter().max_by(|a, b| a.1.total_cmp(&b.1)).map_or("", |(name, _)| name)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::calibrate::DurableWrites;
    use crate::case::PerOperation;
    use crate::load::latency::LatencySummary;

    /// Every piece costs a number that is easy to add.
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
            loopback: latency(20.0),
            durable: vec![durable(1, 4096, 10_000.0), durable(4, 4096, 20_000.0), durable(1, 65_536, 5_000.0)],
        }
    }

    pub(crate) fn rocks() -> Vec<RocksCell> {
        let cell = |call: &str, cpu_micros| RocksCell { call: call.into(), cpu_micros, ..Default::default() };
        vec![
            cell(rocks::GET, 1.5),
            cell(rocks::MULTI_GET, 1.0),
            cell(rocks::SEEK, 2.0),
            cell(rocks::SCAN, 0.1),
            cell(rocks::PUT, 3.0),
            cell(rocks::PUT_BATCH, 3.0),
        ]
    }

    pub(crate) fn cell(path: &str, in_flight: usize, cpu_micros: f64) -> Cell {
        Cell {
            server: "uring".into(),
            path: path.into(),
            in_flight,
            operations_per_second: 1e6 / cpu_micros,
            latency: LatencySummary { p50: in_flight as f64 * cpu_micros, ..Default::default() },
            per_operation: PerOperation { cpu_micros, ..Default::default() },
            ..Default::default()
        }
    }

    fn limit(cell: &Cell) -> Limit {
        // One echo takes 8 µs there and back.
        let echoes = [1, cell.in_flight]
            .map(|many| [self::cell("echo, unary", many, 8.0), self::cell("echo, batched", many, 0.5)]);
        let cells = echoes.concat();
        let (calibration, rocks) = (calibration(), rocks());
        Pieces { calibration: &calibration, rocks: &rocks, cells: &cells }.limit(cell).expect("all pieces are there")
    }

    fn near(value: f64, expected: f64) -> bool {
        (value - expected).abs() < expected * 0.001
    }

    #[test]
    fn a_get_under_load_is_bound_by_its_cpu() {
        let found = limit(&cell("raw get, unary", 256, 20.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 1.5)), "{found:?}");
        assert!(near(found.eta, 0.5) && found.binding == "CPU, most of it HTTP/2", "{found:?}");
        let found = limit(&cell("raw get, batched", 256, 4.0));
        assert!(near(found.operations_per_second, 1e6 / (0.5 + 0.5 + 1.0)), "{found:?}");
    }

    #[test]
    fn a_call_of_many_keys_costs_one_request() {
        let found = limit(&cell(RawCall::BatchGet.name(), 64, 500.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 100.0 * 1.0)), "{found:?}");
        let found = limit(&cell(RawCall::Scan.name(), 64, 500.0));
        let step = (0.1 * 100.0 - 2.0) / 99.0;
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 2.0 + 100.0 * step)), "{found:?}");
    }

    #[test]
    fn a_single_put_waits_for_the_disk() {
        let found = limit(&cell("raw put, unary", 1, 500.0));
        assert!(near(found.operations_per_second, 1e6 / (8.0 + 0.5 + 3.0 + 100.0)), "{found:?}");
        assert_eq!(found.binding, "waiting, most of it for durable writes");
    }

    #[test]
    fn puts_share_durable_writes_in_the_best_way_that_there_is() {
        // 4 at a time: 4 writers with one each make 20,000/s, one writer with all of them 40,000/s; waiting allows 36,000/s.
        let found = limit(&cell("raw put, unary", 4, 50.0));
        assert!(near(found.operations_per_second, 4e6 / (11.5 + 100.0)), "{found:?}");
    }

    #[test]
    fn each_follower_adds_its_work_on_the_same_cpu() {
        let replicated = |path, in_flight, micros| Cell { section: Section::Replicas, ..cell(path, in_flight, micros) };
        let found = limit(&replicated("raw put, 3 replicas, batched", 256, 20.0));
        let (leader, follower) = (0.5 + 0.5 + 3.0, 0.5 + 3.0);
        assert!(near(found.operations_per_second, 1e6 / (leader + 2.0 * follower)), "{found:?}");
        assert_eq!(found.binding, "CPU, most of it followers");
        let found = limit(&replicated("raw get, 3 replicas, batched", 256, 4.0));
        assert!(near(found.operations_per_second, 1e6 / (0.5 + 0.5 + 1.0)), "the leader reads alone: {found:?}");
    }

    #[test]
    fn replicas_share_the_disk() {
        // 4 writers with 3 of the 12 operations in flight each make 20,000 writes a second, and each operation is in 3 logs.
        let found = limit(&Cell { section: Section::Replicas, ..cell("raw put, 3 replicas, unary", 4, 50.0) });
        assert!(near(found.operations_per_second, 20_000.0), "{found:?}");
        assert_eq!(found.binding, "durable writes");
    }

    #[test]
    fn two_phases_wait_twice() {
        let (one, two) =
            (limit(&cell(Kind::AsyncCommit.name(), 1, 900.0)), limit(&cell(Kind::TwoPhase.name(), 1, 900.0)));
        let cpu = 4.0 * 0.5 + 4.0 * 1.5 + 2.0 * 2.0 + 6.0 * 3.0;
        assert!(near(one.operations_per_second, 1e6 / (2.0 * 8.0 + cpu + 100.0)), "{one:?}");
        assert!(near(two.operations_per_second, 1e6 / (4.0 * 8.0 + cpu + 200.0)), "{two:?}");
    }

    #[test]
    fn paths_without_a_formula_have_no_limit() {
        assert_eq!(Needs::of("YCSB A"), None);
        assert_eq!(Needs::of(Kind::Counter.name()), None);
    }
}
