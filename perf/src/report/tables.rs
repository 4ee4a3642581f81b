//! The tables of a report, and what is said below them.

use crate::calibrate::Calibration;
use crate::case::{Cell, Section};
use crate::report::Report;
use crate::report::table::{Table, grouped, short};
use crate::report::targets::targets;

/// A generator that uses this much of its CPU is what limits the rate.
const GENERATOR_LIMIT: f64 = 0.95;
/// Other processes that use more than this of a CPU disturb.
const DISTURBANCE: f64 = 0.1;

impl Report {
    pub(super) fn section(&self, section: Section) -> Vec<&Cell> {
        self.cells.iter().filter(|cell| cell.section == section).collect()
    }

    /// Every table that has rows: title, table, legend.
    pub(crate) fn tables(&self) -> Vec<(&'static str, Table, &'static str)> {
        let tables = vec![
            ("Aims", self.aims(), AIM_LEGEND),
            ("Rates and latencies (µs)", rates(&self.section(Section::Raw)), RATE_LEGEND),
            ("Raw requests of many keys, and deletes (µs)", rates(&self.section(Section::Calls)), CALL_LEGEND),
            ("Distance to the machine's limit", self.distance(), DISTANCE_LEGEND),
            ("Capacity", self.capacity(), ""),
            (
                "With three replicas on one CPU and one disk (µs)",
                rates(&self.section(Section::Replicas)),
                REPLICA_LEGEND,
            ),
            (
                "When the node that leads most is killed: until ranges are writable again",
                self.failover(),
                FAILOVER_LEGEND,
            ),
            ("Kills by the time until every range was writable", self.gaps(), ""),
            ("Puts while something happens to the cluster (ms)", self.trouble(), TROUBLE_LEGEND),
            ("A node that was killed, and started again", self.restart(), RESTART_LEGEND),
            ("Under a steady load", self.steady(), STEADY_LEGEND),
            ("More cores, and more connections (µs)", rates(&self.section(Section::Cores)), CORES_LEGEND),
            ("At fixed rates (µs)", rates(&self.section(Section::Open)), OPEN_LEGEND),
            ("At twice the capacity", self.overload(), OVERLOAD_LEGEND),
            ("Short requests beside other work (µs)", self.mixed(), MIXED_LEGEND),
            ("Transactions (µs)", rates(&self.section(Section::Transactions)), ""),
            ("What a transaction costs the server", self.transactions(), TXN_LEGEND),
            ("Timestamps (µs)", rates(&self.section(Section::Timestamps)), TIMESTAMP_LEGEND),
            ("YCSB (µs)", rates(&self.section(Section::Ycsb)), YCSB_LEGEND),
            ("Others, in turn with ours", self.peers(), PEER_LEGEND),
            ("The server's work for an operation", self.work(), WORK_LEGEND),
            ("Bare RocksDB, write-ahead log off, one thread", self.engine(), ""),
            ("The machine's pieces, before and after", self.machine_pieces(), ""),
        ];
        tables.into_iter().filter(|(_, table, _)| !table.is_empty()).collect()
    }

    fn aims(&self) -> Table {
        let mut table = Table::new(&["", "server", "", "measured", "aim", "in rounds"], 3);
        for aim in aims(self) {
            let mark = if aim.is_reached() { "reached" } else { "MISSED" };
            let spread = aim.spread.map(|both| both.map(short).join(" to ")).unwrap_or_default();
            table.row(vec![
                mark.into(),
                aim.server.clone(),
                aim.what.clone(),
                short(aim.measured),
                aim.bound(),
                spread,
            ]);
        }
        table
    }

    fn distance(&self) -> Table {
        let mut table =
            Table::new(&["server", "path", "in flight", "ops/s", "limit", "η", "CPU µs", "least", "bound by"], 2);
        table.text_last();
        let pieces = self.pieces();
        for cell in &self.cells {
            if let Some(limit) = pieces.limit(cell) {
                table.row(vec![
                    cell.server.clone(),
                    cell.path.clone(),
                    cell.in_flight.to_string(),
                    grouped(cell.operations_per_second),
                    grouped(limit.operations_per_second),
                    format!("{:.2}", limit.eta),
                    short(cell.per_operation.cpu_micros),
                    short(limit.cpu_micros()),
                    limit.binding,
                ]);
            }
        }
        table
    }

    fn capacity(&self) -> Table {
        let mut table = Table::new(&["server", "path", "ops/s", "with p99 under µs"], 2);
        for found in &self.capacities {
            let (rate, p99_max) = (grouped(found.operations_per_second), short(found.p99_max));
            table.row(vec![found.server.clone(), found.path.clone(), rate, p99_max]);
        }
        table
    }

    fn overload(&self) -> Table {
        let head = ["server", "path", "offered/s", "answered/s", "p99 µs", "before", "normal after s"];
        let mut table = Table::new(&head, 2);
        for overload in &self.overloads {
            table.row(vec![
                overload.server.clone(),
                overload.path.clone(),
                grouped(overload.offered_per_second),
                grouped(overload.operations_per_second),
                short(overload.p99),
                short(overload.p99_before),
                short(overload.recovery_seconds),
            ]);
        }
        table
    }

    fn mixed(&self) -> Table {
        let told = |cell: &Cell| match self.over_alone(cell) {
            Some(ratios) => {
                let note = format!("{} × alone; {}", ratios.map(short).join(", "), cell.note);
                Cell { note: note.trim_end_matches("; ").to_owned(), ..cell.clone() }
            }
            None => cell.clone(),
        };
        let cells: Vec<Cell> = self.section(Section::Mixed).into_iter().map(told).collect();
        rates(&cells.iter().collect::<Vec<_>>())
    }

    fn transactions(&self) -> Table {
        let head = [
            "server",
            "path",
            "in flight",
            "CPU µs",
            "of raw get",
            "of raw put",
            "durable writes",
            "gets",
            "iterators",
            "seeks",
            "steps",
            "changes",
            "retries",
        ];
        let mut table = Table::new(&head, 2);
        for cell in self.section(Section::Transactions) {
            let each = &cell.per_operation;
            let over = |path| {
                let raw = self.cell(&cell.server, path, cell.in_flight);
                raw.map_or_else(String::new, |raw| format!("{:.2} ×", each.cpu_micros / raw.per_operation.cpu_micros))
            };
            let mut row = vec![cell.server.clone(), cell.path.clone(), cell.in_flight.to_string()];
            row.extend([short(each.cpu_micros), over("raw get, unary"), over("raw put, unary")]);
            let counts = [
                each.durable_writes,
                each.engine_gets,
                each.engine_iterators,
                each.engine_seeks,
                each.engine_steps,
                each.engine_writes,
                cell.retries_per_operation,
            ];
            row.extend(counts.map(short));
            table.row(row);
        }
        table
    }

    fn peers(&self) -> Table {
        let mut table = Table::new(&["other", "ours", "", "theirs", "ours", "ours / theirs", "spread", "limit"], 3);
        for pairs in &self.pairs {
            let Some([ours, theirs]) = pairs.0.first() else { continue };
            let mut row = |figure: &str, of: fn(&Cell) -> f64, limit: Option<f64>| {
                let Some([least, median, most]) = pairs.ratio(of).map(|ratios| ratios.map(short)) else { return };
                let number = |value: f64| if value < 1000.0 { short(value) } else { grouped(value) };
                let [of_ours, of_theirs] = pairs.medians(of).map(number);
                let mut row = vec![theirs.server.clone(), ours.server.clone(), format!("{}: {figure}", ours.path)];
                row.extend([of_theirs, of_ours, median, format!("{least} to {most}")]);
                row.extend(limit.map(number));
                table.row(row);
            };
            let limit = ours.server.split_once(", ").and_then(|(server, carriage)| {
                self.pieces().limit(self.cell(server, &format!("raw {}, {carriage}", ours.path), ours.in_flight)?)
            });
            row("ops/s", |cell| cell.operations_per_second, limit.as_ref().map(|limit| limit.operations_per_second));
            row("CPU µs", |cell| cell.per_operation.cpu_micros, limit.as_ref().map(|limit| limit.cpu_micros()));
            row("p99 µs", |cell| cell.latency.p99, None);
        }
        table
    }

    fn work(&self) -> Table {
        let head = [
            "server",
            "path",
            "load",
            "CPU µs",
            "kernel µs",
            "switches",
            "calls",
            "ring calls",
            "allocations",
            "socket reads",
            "socket writes",
            "received",
            "sent",
            "durable writes",
            "log bytes",
            "disk bytes",
            "MiB resident",
        ];
        let mut table = Table::new(&head, 2);
        for cell in self.cells.iter().filter(|cell| cell.section != Section::Trouble) {
            let each = &cell.per_operation;
            let numbers = [
                each.cpu_micros,
                each.system_micros,
                each.context_switches,
                each.system_calls,
                each.ring_calls,
                each.allocations,
                each.socket_reads,
                each.socket_writes,
                each.received_bytes,
                each.sent_bytes,
                each.durable_writes,
                each.log_bytes,
                each.device_bytes,
                cell.server_resident_bytes as f64 / f64::from(1 << 20),
            ];
            let mut row = vec![cell.server.clone(), cell.path.clone(), cell.load()];
            row.extend(numbers.map(short));
            table.row(row);
        }
        table
    }

    fn engine(&self) -> Table {
        let head = ["call", "keys a call", "keys/s", "CPU µs/key", "call p50", "p99", "p99.9"];
        let mut table = Table::new(&head, 1);
        for cell in &self.rocks {
            table.row(vec![
                cell.call.clone(),
                cell.keys_per_call.to_string(),
                grouped(cell.keys_per_second),
                short(cell.cpu_micros),
                short(cell.latency.p50),
                short(cell.latency.p99),
                short(cell.latency.p999),
            ]);
        }
        table
    }

    fn machine_pieces(&self) -> Table {
        let mut table = Table::new(&["", "before", "after", ""], 1);
        table.text_last();
        let both = [&self.calibration, &self.calibration_after];
        if both[0].syscall_nanos == 0.0 {
            return table;
        }
        let mut row = |name: String, of: &dyn Fn(&Calibration) -> f64, unit: &str| {
            table.row(vec![name, short(of(both[0])), short(of(both[1])), unit.into()]);
        };
        row("system call".into(), &|machine| machine.syscall_nanos, "ns");
        row("copy in the cache".into(), &|machine| machine.copy_hot_bytes_per_second / 1e9, "GB/s");
        row("copy of memory".into(), &|machine| machine.copy_cold_bytes_per_second / 1e9, "GB/s");
        row("CRC-32C".into(), &|machine| machine.crc_bytes_per_second / 1e9, "GB/s");
        row("protobuf of a get".into(), &|machine| machine.protobuf_get_nanos, "ns");
        row("protobuf of a put".into(), &|machine| machine.protobuf_put_nanos, "ns");
        row("loopback round trip, p50".into(), &|machine| machine.loopback.p50, "µs");
        for (at, cell) in self.calibration.durable.iter().enumerate() {
            let name = format!("durable writes of {} KiB, {} at a time", cell.bytes >> 10, cell.in_flight);
            row(name.clone(), &|machine| machine.durable.get(at).map_or(0.0, |cell| cell.per_second), "/s");
            row(format!("{name}, p50"), &|machine| machine.durable.get(at).map_or(0.0, |cell| cell.latency.p50), "µs");
        }
        table
    }
}

/// One line for each cell.
fn rates(cells: &[&Cell]) -> Table {
    let head = [
        "server",
        "path",
        "load",
        "ops/s",
        "p50",
        "p90",
        "p99",
        "p99.9",
        "p99.99",
        "max",
        "server CPU",
        "generator CPU",
        "others",
        "",
    ];
    let mut table = Table::new(&head, 2);
    table.text_last();
    for cell in cells {
        let mut marks = String::new();
        // At a fixed rate the generator may be always busy: it looks at the clock.
        if cell.generator_cpus >= GENERATOR_LIMIT && cell.offered_per_second.is_none() {
            marks.push('G');
        }
        if cell.other_cpus >= DISTURBANCE {
            marks.push('!');
        }
        if cell.stalled_share > 0.0 {
            marks += &format!(" S {:.1}%", cell.stalled_share * 100.0);
        }
        let latency = &cell.latency;
        let mut row = vec![cell.server.clone(), cell.path.clone(), cell.load(), grouped(cell.operations_per_second)];
        row.extend([latency.p50, latency.p90, latency.p99, latency.p999, latency.p9999, latency.max].map(short));
        row.extend([cell.server_cpus, cell.generator_cpus, cell.other_cpus].map(percent));
        row.push(format!("{marks} {}", cell.note).trim().to_owned());
        table.row(row);
    }
    table
}

const RATE_LEGEND: &str = "\
Closed loop; load is operations in flight, batched ones 32 to a message. CPU: 100% is one CPU; others are all processes\n\
that belong to neither. G: the generator is the limit, the server could do more. !: others disturb.\n";
const CALL_LEGEND: &str =
    "An operation is a request, however many keys it has: a call of its own, or a command of BatchCommands.\n";
const DISTANCE_LEGEND: &str = "\
The limit is what the pieces allow that were measured in this run (formulas: perf/src/report/limits.rs); η is the measured\n\
share of it; least is the CPU time of the pieces.\n";
const REPLICA_LEGEND: &str = "\
Three processes, whose work is counted together; one of them leads. A put is answered once two of the three logs have it.\n";
const FAILOVER_LEGEND: &str = "\
kill -9 of the node that leads most of 24 ranges, each of which is written all the time: from the kill to the acknowledgement\n\
of the first write that began after it. Afterwards every acknowledged write is looked for, and all replicas are compared in\n\
full. Usual timers; all processes share one CPU.\n";
const TROUBLE_LEGEND: &str = "\
400 puts a second to 24 regions, from when each was due until it was acknowledged; one without an answer is made again after 400 ms.\n\
The node is the one that leads most of three. Joining ends when all have every region and lead their share, without store limits.\n";
const RESTART_LEGEND: &str = "\
kill -9 after a minute of puts, or with 256 MiB of log that no flush covers. Counted from the start of the process.\n";
const STEADY_LEGEND: &str = "\
Raw gets and puts, as many of each, in an open loop at half of what a closed loop reaches; those that find no free one of 512\n\
clients within 100 ms are given up. Spread: standard deviation over mean of slots of ten seconds. Growth: from the second\n\
quarter of the time to the last; in a run of minutes memtables that fill are part of it. Others: CPU of other processes in\n\
the slot where it was most. S: as at fixed rates, below.\n";
const CORES_LEGEND: &str = "\
Closed loops over 8 regions, which the node spreads over its shards, one for each core. The node may use all CPUs.\n";
const AIM_LEGEND: &str = "\
In rounds: measured is the median of short runs, each with its own calibration. The tables below are not of those.\n";
const OPEN_LEGEND: &str = "\
Open loop: requests are due at equal distances, whatever the server does, and latency counts from when they were due.\n\
Where something is written they leave up to half a millisecond late, which is in their latency. S: for so much of the time the\n\
generator itself was held up; the same share of the requests says nothing about the server.\n";
const OVERLOAD_LEGEND: &str = "\
Requests that find no free one of 512 clients within a millisecond are given up; latency is that of the answered ones.\n";
const MIXED_LEGEND: &str = "\
Half of what a closed loop reaches, in an open loop; all of the server's threads share one CPU. Beside them one client scans\n\
all of their keys again and again; beside raw gets another one overwrites values of 16 KiB, which the engine flushes and\n\
compacts. × alone: p50, p99 and p99.9 as multiples of those of the same requests alone.\n";
const TXN_LEGEND: &str = "\
Of the node alone; the placement driver gives the timestamps. Gets to changes are calls of RocksDB. Ratios are to raw\n\
requests with as many in flight.\n";
const TIMESTAMP_LEGEND: &str = "\
All who wait share a request on one stream, as in clients. The server is the placement driver.\n";
const YCSB_LEGEND: &str = "64 in flight, sent together as clients of TiKV do. A: half updates, B: 5%, C: reads, D: reads of the \
newest, E: scans,\nF: half read-modify-write.\n";
const PEER_LEGEND: &str = "\
Five pairs in turn, 64 in flight over 10,000 keys, each server on the same CPU (but for a cluster that was named). Medians, and the\n\
least and greatest ratio of a pair. etcd makes every put durable, as we do. limit: of this machine, for our path.\n";
const WORK_LEGEND: &str = "\
CPU and switches are those of all threads of the server. calls: system calls, counted by the kernel's trace point in a\n\
window of their own; where tracing is not allowed, read and write calls alone. ring calls: io_uring_enter among them.\n\
allocations: of Rust code on the cores. disk bytes: what /proc counts as sent to a disk.\n";

pub(super) fn percent(cpus: f64) -> String {
    format!("{:.0}%", cpus * 100.0)
}
