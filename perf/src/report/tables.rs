//! The tables of a report and their legends.

use crate::calibrate::Calibration;
use crate::case::{Case, Section};
use crate::report::key_figures::figures;
use crate::report::limits::MODEL_ERROR;
use crate::results::Report;
use crate::table::{Table, grouped, short};

/// CPU usage at which the generator is flagged as the bottleneck.
pub(crate) const GENERATOR_LIMIT: f64 = 0.95;
/// CPU usage at which other processes are flagged as interference.
const DISTURBANCE: f64 = 0.1;

impl Report {
    pub(super) fn section(&self, section: Section) -> Vec<&Case> {
        self.cases.iter().filter(|case| case.section == section).collect()
    }

    /// Returns the title, table and legend of every non-empty table.
    pub(crate) fn tables(&self) -> Vec<(&'static str, Table, &'static str)> {
        let tables = vec![
            ("Key figures", self.key_figures(), KEY_FIGURE_LEGEND),
            ("Throughput and latency (µs)", rates(&self.section(Section::Raw)), RATE_LEGEND),
            ("Multi-key raw requests and deletes (µs)", rates(&self.section(Section::Calls)), CALL_LEGEND),
            ("Efficiency relative to the hardware limit", self.efficiency(), EFFICIENCY_LEGEND),
            ("Capacity", self.capacity(), ""),
            ("Three replicas on one CPU and one disk (µs)", rates(&self.section(Section::Replicas)), REPLICA_LEGEND),
            ("Failover: time until ranges are writable again", self.failover(), FAILOVER_LEGEND),
            ("Failover: kills by recovery time", self.outages(), ""),
            ("Put latency during disruptions (ms)", self.disruptions(), DISRUPTION_LEGEND),
            ("Restart after a crash", self.restart(), RESTART_LEGEND),
            ("Steady load", self.steady(), STEADY_LEGEND),
            ("Scaling with cores and connections (µs)", rates(&self.section(Section::Cores)), CORES_LEGEND),
            ("Latency at fixed rates (µs)", rates(&self.section(Section::Open)), OPEN_LEGEND),
            ("Overload at twice the capacity", self.overload(), OVERLOAD_LEGEND),
            ("Short requests with background load (µs)", self.mixed(), MIXED_LEGEND),
            ("Transactions (µs)", rates(&self.section(Section::Transactions)), ""),
            ("Server cost per transaction", self.transactions(), TXN_LEGEND),
            ("Timestamps (µs)", rates(&self.section(Section::Timestamps)), TIMESTAMP_LEGEND),
            ("YCSB (µs)", rates(&self.section(Section::Ycsb)), YCSB_LEGEND),
            ("Comparison with other stores", self.competitors(), COMPETITOR_LEGEND),
            ("Server cost per operation", self.cost(), COST_LEGEND),
            ("RocksDB alone, WAL disabled, one thread", self.engine(), ""),
            ("Machine calibration, before and after the run", self.calibrations(), ""),
        ];
        tables.into_iter().filter(|(_, table, _)| !table.is_empty()).collect()
    }

    fn key_figures(&self) -> Table {
        let mut table = Table::new(&["server", "", "measured", "range over rounds", ""], 2);
        for figure in figures(self) {
            let (warning, spread) = (figure.warning(), figure.spread.map(|both| both.map(short).join(" to ")));
            table.row(vec![
                figure.server,
                figure.name,
                short(figure.measured),
                spread.unwrap_or_default(),
                warning.into(),
            ]);
        }
        table
    }

    fn efficiency(&self) -> Table {
        let row = |case: &Case| {
            let limit = self.cost_model().limit(case)?;
            Some([
                ("server", case.server.clone()),
                ("path", case.workload.clone()),
                ("in flight", case.in_flight.to_string()),
                ("ops/s", grouped(case.operations_per_second)),
                ("limit", grouped(limit.operations_per_second)),
                ("η", format!("{:.2}", limit.eta)),
                ("CPU µs", short(case.per_operation.cpu_micros)),
                ("minimum", short(limit.cpu_micros())),
                ("bottleneck", if limit.eta > 1.0 { MODEL_ERROR.to_owned() } else { limit.bottleneck }),
            ])
        };
        Table::from_rows(2, self.cases.iter().filter_map(row)).text_last()
    }

    fn capacity(&self) -> Table {
        let mut table = Table::new(&["server", "path", "ops/s", "with p99 under µs"], 2);
        for found in &self.capacities {
            let (rate, p99_max) = (grouped(found.operations_per_second), short(found.p99_max));
            table.row(vec![found.server.clone(), found.workload.clone(), rate, p99_max]);
        }
        table
    }

    fn overload(&self) -> Table {
        let head = [
            "server",
            "path",
            "offered/s",
            "accepted/s",
            "refused/s",
            "p99 µs",
            "target µs",
            "p99 before",
            "recovery s",
        ];
        let mut table = Table::new(&head, 2);
        for overload in &self.overloads {
            table.row(vec![
                overload.server.clone(),
                overload.workload.clone(),
                grouped(overload.offered_per_second),
                grouped(overload.operations_per_second),
                grouped(overload.refused_per_second),
                short(overload.p99),
                short(overload.target_micros),
                short(overload.p99_before),
                short(overload.recovery_seconds),
            ]);
        }
        table
    }

    fn mixed(&self) -> Table {
        let annotated = |case: &Case| match self.relative_to_baseline(case) {
            Some(ratios) => {
                let note = format!("{} × alone; {}", ratios.map(short).join(", "), case.note);
                Case { note: note.trim_end_matches("; ").to_owned(), ..case.clone() }
            }
            None => case.clone(),
        };
        let cases: Vec<Case> = self.section(Section::Mixed).into_iter().map(annotated).collect();
        rates(&cases.iter().collect::<Vec<_>>())
    }

    fn transactions(&self) -> Table {
        let row = |case: &Case| {
            let each = &case.per_operation;
            let cpu_ratio = |workload| {
                let raw = self.case(&case.server, workload, case.in_flight);
                raw.map_or_else(String::new, |raw| format!("{:.2} ×", each.cpu_micros / raw.per_operation.cpu_micros))
            };
            [
                ("server", case.server.clone()),
                ("path", case.workload.clone()),
                ("in flight", case.in_flight.to_string()),
                ("CPU µs", short(each.cpu_micros)),
                ("vs raw get", cpu_ratio("raw get, unary")),
                ("vs raw put", cpu_ratio("raw put, unary")),
                ("durable writes", short(each.durable_writes)),
                ("gets", short(each.engine_gets)),
                ("iterators", short(each.engine_iterators)),
                ("seeks", short(each.engine_seeks)),
                ("steps", short(each.engine_steps)),
                ("mutations", short(each.engine_writes)),
                ("retries", short(case.retries_per_operation)),
            ]
        };
        Table::from_rows(2, self.section(Section::Transactions).into_iter().map(row))
    }

    fn competitors(&self) -> Table {
        let mut table = Table::new(&["other", "Basalt", "", "other", "Basalt", "Basalt / other", "range", "limit"], 3);
        for pairs in &self.pairs {
            let Some([ours, theirs]) = pairs.0.first() else { continue };
            let mut row = |figure: &str, of: fn(&Case) -> f64, limit: Option<f64>| {
                let Some([min, median, max]) = pairs.ratio(of).map(|ratios| ratios.map(short)) else { return };
                let number = |value: f64| if value < 1000.0 { short(value) } else { grouped(value) };
                let [of_ours, of_theirs] = pairs.medians(of).map(number);
                let mut row = vec![theirs.server.clone(), ours.server.clone(), format!("{}: {figure}", ours.workload)];
                row.extend([of_theirs, of_ours, median, format!("{min} to {max}")]);
                row.extend(limit.map(number));
                table.row(row);
            };
            let limit = ours.server.split_once(", ").and_then(|(server, mode)| {
                self.cost_model().limit(self.case(server, &format!("raw {}, {mode}", ours.workload), ours.in_flight)?)
            });
            row("ops/s", |case| case.operations_per_second, limit.as_ref().map(|limit| limit.operations_per_second));
            row("CPU µs", |case| case.per_operation.cpu_micros, limit.as_ref().map(|limit| limit.cpu_micros()));
            row("p99 µs", |case| case.latency.p99, None);
        }
        table
    }

    fn cost(&self) -> Table {
        let row = |case: &Case| {
            let each = &case.per_operation;
            [
                ("server", case.server.clone()),
                ("path", case.workload.clone()),
                ("load", case.load()),
                ("CPU µs", short(each.cpu_micros)),
                ("kernel µs", short(each.system_micros)),
                ("switches", short(each.context_switches)),
                ("syscalls", short(each.system_calls)),
                ("io_uring calls", short(each.ring_calls)),
                ("allocations", short(each.allocations)),
                ("socket reads", short(each.socket_reads)),
                ("socket writes", short(each.socket_writes)),
                ("received", short(each.received_bytes)),
                ("sent", short(each.sent_bytes)),
                ("durable writes", short(each.durable_writes)),
                ("log bytes", short(each.log_bytes)),
                ("disk bytes", short(each.device_bytes)),
                ("MiB resident", short(case.server_resident_bytes as f64 / f64::from(1 << 20))),
            ]
        };
        Table::from_rows(2, self.cases.iter().filter(|case| case.section != Section::Disruptions).map(row))
    }

    fn engine(&self) -> Table {
        let head = ["call", "keys/call", "keys/s", "CPU µs/key", "call p50", "p99", "p99.9"];
        let mut table = Table::new(&head, 1);
        for case in &self.rocks {
            let mut row = vec![case.call.clone(), case.keys_per_call.to_string(), grouped(case.keys_per_second)];
            row.extend([case.cpu_micros, case.latency.p50, case.latency.p99, case.latency.p999].map(short));
            table.row(row);
        }
        table
    }

    fn calibrations(&self) -> Table {
        let mut table = Table::new(&["", "before", "after", ""], 1).text_last();
        let both = [&self.calibration, &self.calibration_after];
        if both[0].syscall_nanos == 0.0 {
            return table;
        }
        let mut row = |name: String, of: &dyn Fn(&Calibration) -> f64, unit: &str| {
            table.row(vec![name, short(of(both[0])), short(of(both[1])), unit.into()]);
        };
        row("system call".into(), &|machine| machine.syscall_nanos, "ns");
        row("copy, cached".into(), &|machine| machine.copy_hot_bytes_per_second / 1e9, "GB/s");
        row("copy, uncached".into(), &|machine| machine.copy_cold_bytes_per_second / 1e9, "GB/s");
        row("CRC-32C".into(), &|machine| machine.crc_bytes_per_second / 1e9, "GB/s");
        row("protobuf of a get".into(), &|machine| machine.protobuf_get_nanos, "ns");
        row("protobuf of a put".into(), &|machine| machine.protobuf_put_nanos, "ns");
        row("sending a byte".into(), &|machine| machine.send_byte_nanos, "ns");
        row("loopback round trip, p50".into(), &|machine| machine.loopback.p50, "µs");
        for (at, case) in self.calibration.durable.iter().enumerate() {
            let name = format!("durable writes of {} KiB, {} in flight", case.bytes >> 10, case.in_flight);
            row(name.clone(), &|machine| machine.durable.get(at).map_or(0.0, |case| case.per_second), "/s");
            row(format!("{name}, p50"), &|machine| machine.durable.get(at).map_or(0.0, |case| case.latency.p50), "µs");
        }
        table
    }
}

fn rates(cases: &[&Case]) -> Table {
    let row = |case: &Case| {
        let mut marks = String::new();
        // In an open loop the generator may busy-wait, so high CPU usage does not mean that it is saturated.
        if case.generator_cpus >= GENERATOR_LIMIT && case.offered_per_second.is_none() {
            marks.push('G');
        }
        if case.other_cpus >= DISTURBANCE {
            marks.push('!');
        }
        if case.stalled_share > 0.0 {
            marks += &format!(" S {:.1}%", case.stalled_share * 100.0);
        }
        [
            ("server", case.server.clone()),
            ("path", case.workload.clone()),
            ("load", case.load()),
            ("ops/s", grouped(case.operations_per_second)),
            ("p50", short(case.latency.p50)),
            ("p90", short(case.latency.p90)),
            ("p99", short(case.latency.p99)),
            ("p99.9", short(case.latency.p999)),
            ("p99.99", short(case.latency.p9999)),
            ("max", short(case.latency.max)),
            ("server CPU", if case.server_cpus > 0.0 { percent(case.server_cpus) } else { "-".to_owned() }),
            ("generator CPU", percent(case.generator_cpus)),
            ("other CPU", percent(case.other_cpus)),
            ("", format!("{marks} {}", case.note).trim().to_owned()),
        ]
    };
    Table::from_rows(2, cases.iter().copied().map(row)).text_last()
}

const RATE_LEGEND: &str = "\
Closed loop. load: operations in flight; batched requests go 32 per message. CPU: 100% is one CPU; other CPU is all\n\
remaining processes. G: the generator is the bottleneck. !: other processes interfered.\n";
const CALL_LEGEND: &str =
    "An operation is one request with any number of keys: a unary call or one command in BatchCommands.\n";
const EFFICIENCY_LEGEND: &str = "\
limit: the highest throughput that the base costs measured in this run allow (see docs/performance.md).\n\
η: ops/s divided by limit. minimum: the CPU µs that the base costs add up to. MODEL ERROR: η is above 1.\n";
const REPLICA_LEGEND: &str = "\
Costs are summed over three processes, one of which is the leader. A put completes once two of the three logs have it.\n";
const FAILOVER_LEGEND: &str = "\
kill -9 of the node that leads most of 24 continuously written ranges. Times run from the kill to the acknowledgement\n\
of the first write started after it. Afterwards every acknowledged write is read back and all replicas are compared in\n\
full. Default election timeouts; all processes share one CPU.\n";
const DISRUPTION_LEGEND: &str = "\
400 puts/s to 24 regions, timed from the scheduled send to the acknowledgement; a put is retried after 400 ms. Faults hit\n\
the node with the most leaders. Joining ends when all regions are replicated and leaders are balanced (no store limits).\n";
const RESTART_LEGEND: &str = "\
kill -9 after one minute of puts or 256 MiB of unflushed Raft log. Times run from the start of the new process.\n";
const STEADY_LEGEND: &str = "\
Equal numbers of raw gets and puts in an open loop at half of the closed-loop peak. A request is dropped if none of 512\n\
clients is free within 100 ms. spread: standard deviation / mean over 10-second intervals. growth: from the second\n\
quarter of the run to the last; in short runs it includes filling memtables. max other CPU and max stall: the highest\n\
CPU usage of other processes, and share of time the generator was stalled, in any interval.\n";
const CORES_LEGEND: &str = "\
Closed loops over 8 regions, which the node balances over its shards (one per core). The node may use all CPUs.\n";
const KEY_FIGURE_LEGEND: &str = "\
With a range, measured is the median of short rounds that each have their own calibration. The tables below exclude them.\n";
const OPEN_LEGEND: &str = "\
Open loop: requests are scheduled at a fixed rate, and latency is measured from the scheduled time. Write loads are sent\n\
up to 0.5 ms late, which is included in their latency. S: the share of time the generator itself was stalled; the\n\
latencies of that share of the requests do not reflect the server.\n";
const OVERLOAD_LEGEND: &str = "\
Open loop at twice the closed-loop peak; every request is sent. refused: ServerIsBusy, not retried. Latency covers the\n\
accepted requests, from their scheduled time. recovery: the time to answer the backlog after the load ends.\n";
const MIXED_LEGEND: &str = "\
Open loop at half of the closed-loop peak; all server threads share one CPU. In the background one client scans all keys\n\
repeatedly. With raw gets, another client overwrites 16 KiB values to cause flushes and compactions. × alone: p50, p99\n\
and p99.9 relative to the same requests without background load.\n";
const TXN_LEGEND: &str = "\
Costs of the node only, without PD's TSO. The columns from gets to mutations count RocksDB calls. Ratios compare CPU time\n\
with raw requests at the same concurrency.\n";
const TIMESTAMP_LEGEND: &str = "\
Concurrent callers share one TSO request on one stream, as in TiKV's clients. The server is PD.\n";
const YCSB_LEGEND: &str = "64 in flight, through BatchCommands. A: 50% updates, B: 5% updates, C: reads only, D: reads of the \
    latest records,\nE: scans, F: 50% read-modify-write.\n";
const COMPETITOR_LEGEND: &str = "\
Medians of five alternating pairs with 64 in flight over 10,000 keys; all servers but --tikv share one CPU. range: the\n\
lowest and highest ratio of a pair. etcd syncs every put, as Basalt does. limit: the hardware limit of Basalt's path.\n";
const COST_LEGEND: &str = "\
CPU and context switches cover all server threads. syscalls: counted by a kernel tracepoint in a separate window; only\n\
read and write calls if tracing is not permitted. io_uring calls: the io_uring_enter calls among them.\n\
allocations: by Rust code on the cores. disk bytes: write_bytes in /proc/PID/io.\n";

pub(super) fn percent(cpus: f64) -> String {
    format!("{:.0}%", cpus * 100.0)
}
