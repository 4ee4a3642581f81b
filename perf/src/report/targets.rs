//! What the project wants to reach, against what a run has measured.

use crate::calibrate::rocks;
use crate::case::{Cell, Section};
use crate::report::Report;
use crate::report::compare::median;
use crate::report::limits::Pieces;
use crate::report::table::short;
use crate::scenarios::steady::SteadyLoad;
use crate::scenarios::{cores, mixed, restart};
use crate::server::empty::EmptyNode;
use crate::suite::{MANY, RAW_PATHS, TXN_MANY};
use crate::workload::raw::RawOperation;
use crate::workload::txn::Kind;

/// How many percent the throughput of a steady load may vary, as its standard deviation over its mean.
const STEADY_SPREAD_MAX: f64 = 2.0;
/// How many percent more memory a node may have late in a steady load than early. The aim is no growth; the rest is left to
/// memtables that happen to be fuller.
const STEADY_GROWTH_MAX: f64 = 5.0;

/// One aim.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Aim {
    pub(crate) what: String,
    pub(crate) server: String,
    pub(crate) measured: f64,
    /// The least and the most of the rounds, if that is their median.
    pub(crate) spread: Option<[f64; 2]>,
    pub(crate) bound: f64,
    /// Whether more is better.
    pub(crate) is_floor: bool,
}

impl Aim {
    pub(crate) fn is_reached(&self) -> bool {
        if self.is_floor { self.measured >= self.bound } else { self.measured <= self.bound }
    }

    /// `≥ 0.85`.
    pub(crate) fn bound(&self) -> String {
        format!("{} {}", if self.is_floor { '≥' } else { '≤' }, short(self.bound))
    }
}

/// Aims of which a run has measured all that they need, for each of our servers. What its rounds have measured is judged by them.
pub(crate) fn aims(report: &Report) -> Vec<Aim> {
    let in_rounds: Vec<Aim> = report.rounds.iter().flat_map(measured_once).collect();
    let mut aims: Vec<Aim> = Vec::new();
    for aim in in_rounds.iter().chain(&measured_once(report)) {
        let is_same = |other: &Aim| other.what == aim.what && other.server == aim.server;
        if aims.iter().any(is_same) {
            continue;
        }
        let all = in_rounds.iter().filter(|other| is_same(other)).map(|other| other.measured);
        let spread = all.clone().reduce(f64::min).zip(all.clone().reduce(f64::max)).map(Into::into);
        let measured = if spread.is_some() { median(all.collect()) } else { aim.measured };
        aims.push(Aim { measured, spread, ..aim.clone() });
    }
    aims
}

fn measured_once(report: &Report) -> Vec<Aim> {
    let cells = report.cells.iter().filter(|cell| cell.section != Section::Peers).map(|cell| &cell.server);
    let killed = report.failovers.iter().map(|found| &found.server).chain(report.restarts.iter().map(|it| &it.server));
    let steady = report.steady_loads.iter().map(|load| &load.server);
    let mut servers: Vec<&str> = Vec::new();
    for server in cells.chain(killed).chain(steady) {
        if !servers.contains(&server.as_str()) {
            servers.push(server);
        }
    }
    let of_servers = servers.into_iter().flat_map(|server| Look { report, server }.all());
    of_servers.chain(report.empty.iter().flat_map(of_an_empty_node)).collect()
}

fn of_an_empty_node(empty: &EmptyNode) -> [Aim; 3] {
    let at_most = |what: &str, measured, bound| {
        let server = format!("{} cores", empty.cores);
        Aim { what: format!("empty node: {what}"), server, measured, spread: None, bound, is_floor: false }
    };
    [
        at_most("MiB resident", empty.resident_bytes as f64 / f64::from(1 << 20), 80.0),
        at_most("% of a CPU", empty.cpus * 100.0, 0.5),
        at_most("seconds to the first answer, the second time", empty.second_start_millis / 1000.0, 0.5),
    ]
}

fn at_least(bound: f64) -> (f64, bool) {
    (bound, true)
}

fn at_most(bound: f64) -> (f64, bool) {
    (bound, false)
}

fn ratio(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    Some(one? / other?)
}

struct Look<'a> {
    report: &'a Report,
    server: &'a str,
}

impl Look<'_> {
    fn all(&self) -> Vec<Aim> {
        let (get, put) = (Kind::Get.name(), Kind::OnePhase.name());
        let aims = [
            ("batched raw get: η", self.eta("raw get, batched"), at_least(0.85)),
            ("batched raw get: operations/s", self.rate("raw get, batched"), at_least(250_000.0)),
            ("unary raw get: η", self.eta("raw get, unary"), at_least(0.75)),
            ("unary raw get: CPU / (echo + RocksDB's get)", self.get_over_floor(), at_most(1.5)),
            ("batched raw put: η", self.eta("raw put, batched"), at_least(0.75)),
            ("batched raw put: operations/s", self.rate("raw put, batched"), at_least(100_000.0)),
            ("batched raw put, 3 replicas: η", self.eta("raw put, 3 replicas, batched"), at_least(0.65)),
            ("killed leader: seconds until every range is writable, p99", self.failover(), at_most(1.0)),
            ("killed with unflushed data: seconds to the first answer", self.restart(), at_most(3.0)),
            ("steady load: spread of operations/s, %", self.steady_spread(), at_most(STEADY_SPREAD_MAX)),
            ("steady load: growth of memory, %", self.steady_growth(), at_most(STEADY_GROWTH_MAX)),
            ("one raw get: p50 / echo's", self.over_echo(|latency| latency.p50), at_most(1.5)),
            ("one raw get: p99 / echo's", self.over_echo(|latency| latency.p99), at_most(2.0)),
            ("one raw put: p50 / its floor", self.put_over_floor(), at_most(1.3)),
            (
                "twice the capacity: rate / peak",
                self.overload(|it| it.operations_per_second / (it.offered_per_second / 2.0)),
                at_least(0.95),
            ),
            ("twice the capacity: p99 / at half load", self.overload(|it| it.p99 / it.p99_before), at_most(3.0)),
            ("after it: seconds to normal", self.overload(|it| it.recovery_seconds), at_most(2.0)),
            ("raw get beside scans and compactions: p99.9 / alone", self.beside_over_alone(), at_most(2.0)),
            ("snapshot get: CPU / raw get's", self.cpu_ratio(get, "raw get, unary"), at_most(1.5)),
            ("1PC: CPU / raw put's", self.cpu_ratio(put, "raw put, unary"), at_most(2.0)),
            ("async commit: p50 / 2PC's", self.commit_ratio(), at_most(0.6)),
        ];
        let aims = aims.into_iter().map(|(what, measured, bound)| (what.to_owned(), measured, bound));
        let aims = aims.chain(self.of_cores()).filter_map(|(what, measured, (bound, is_floor))| {
            Some(Aim { what, server: self.server.into(), measured: measured?, spread: None, bound, is_floor })
        });
        aims.collect()
    }

    fn cell(&self, path: &str, in_flight: usize) -> Option<&Cell> {
        self.report.cell(self.server, path, in_flight)
    }

    fn eta(&self, path: &str) -> Option<f64> {
        self.report.pieces().limit(self.cell(path, MANY)?).map(|limit| limit.eta)
    }

    fn rate(&self, path: &str) -> Option<f64> {
        self.cell(path, MANY).map(|cell| cell.operations_per_second)
    }

    fn get_over_floor(&self) -> Option<f64> {
        let (cell, pieces): (_, Pieces<'_>) = (self.cell("raw get, unary", MANY)?, self.report.pieces());
        let floor = pieces.echo(cell, MANY, false)?.per_operation.cpu_micros + pieces.engine(rocks::GET)?;
        Some(cell.per_operation.cpu_micros / floor)
    }

    fn over_echo(&self, of: impl Fn(&crate::load::latency::LatencySummary) -> f64) -> Option<f64> {
        Some(of(&self.cell("raw get, unary", 1)?.latency) / of(&self.cell("echo, unary", 1)?.latency))
    }

    fn put_over_floor(&self) -> Option<f64> {
        let cell = self.cell("raw put, unary", 1)?;
        let floor = 1e6 / self.report.pieces().limit(cell)?.operations_per_second;
        Some(cell.latency.p50 / floor)
    }

    fn overload(&self, of: impl Fn(&crate::suite::Overload) -> f64) -> Option<f64> {
        self.report.overloads.iter().find(|overload| overload.server == self.server).map(of)
    }

    fn failover(&self) -> Option<f64> {
        let found = self.report.failovers.iter().find(|found| found.server == self.server)?;
        (found.whole_millis.count() > 0).then(|| found.whole_millis.quantile(0.99) / 1000.0)
    }

    /// What a second core costs, and what few connections to four do.
    fn of_cores(&self) -> Vec<(String, Option<f64>, (f64, bool))> {
        let mut aims = Vec::new();
        for way in RAW_PATHS {
            let cpu = |many| self.cell(&cores::path(many, way), MANY).map(|cell| cell.per_operation.cpu_micros);
            aims.push((format!("{}: CPU / 1 core's", cores::path(2, way)), ratio(cpu(2), cpu(1)), at_most(1.1)));
        }
        let [few @ .., most] = cores::CONNECTIONS;
        for operation in [RawOperation::Get, RawOperation::Put] {
            let path = |connections| cores::path_over(connections, operation);
            let rate = |many| self.cell(&path(many), cores::OVER_CONNECTIONS).map(|cell| cell.operations_per_second);
            let what = |few| format!("{}: rate / that of {most}", path(few));
            aims.extend(few.map(|few| (what(few), ratio(rate(few), rate(most)), at_least(0.8))));
        }
        aims
    }

    fn restart(&self) -> Option<f64> {
        let found = self.report.restarts.iter().find(|found| found.server == self.server)?;
        // With less to replay it proves nothing.
        (found.unflushed_bytes >= restart::UNFLUSHED_BYTES).then_some(found.answer_seconds)
    }

    fn steady(&self) -> Option<&SteadyLoad> {
        self.report.steady_loads.iter().find(|load| load.server == self.server)
    }

    fn steady_spread(&self) -> Option<f64> {
        self.steady().map(|load| load.spread_percent(|slot| slot.operations_per_second))
    }

    fn steady_growth(&self) -> Option<f64> {
        self.steady()?.growth_percent()
    }

    fn beside_over_alone(&self) -> Option<f64> {
        let is_it = |cell: &&Cell| cell.server == self.server && cell.path == mixed::GETS_BESIDE;
        self.report.over_alone(self.report.cells.iter().find(is_it)?).map(|[.., p999]| p999)
    }

    fn cpu_ratio(&self, path: &str, raw: &str) -> Option<f64> {
        let cpu = |path| self.cell(path, TXN_MANY).map(|cell| cell.per_operation.cpu_micros);
        Some(cpu(path)? / cpu(raw)?)
    }

    fn commit_ratio(&self) -> Option<f64> {
        let p50 = |kind: Kind| self.cell(kind.name(), 1).map(|cell| cell.latency.p50);
        Some(p50(Kind::AsyncCommit)? / p50(Kind::TwoPhase)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::limits::tests::cell;
    use crate::scenarios::steady::Slot;

    #[test]
    fn reads_beside_other_work_are_held_against_the_same_alone() {
        let at_half = |path: &str, p999| {
            let latency = crate::load::latency::LatencySummary { p999, ..Default::default() };
            Cell { latency, offered_per_second: Some(1000.0), ..cell(path, 512, 10.0) }
        };
        let cells = vec![at_half("raw get at half load, alone", 400.0), at_half(mixed::GETS_BESIDE, 1200.0)];
        let found = aims(&Report { cells, ..Report::default() });
        assert!(found.len() == 1 && !found[0].is_reached() && (found[0].measured - 3.0).abs() < 1e-9, "{found:?}");
    }

    #[test]
    fn a_steady_load_is_judged_by_its_throughput_and_its_memory() {
        let slot =
            |mebibytes: u64| Slot { operations_per_second: 900.0, resident_bytes: mebibytes << 20, ..Slot::default() };
        let slots = [50, 100, 104, 110].map(slot).to_vec();
        let load = SteadyLoad { server: "uring".into(), offered_per_second: 900.0, slots };
        let found = aims(&Report { steady_loads: vec![load], ..Report::default() });
        assert_eq!(found.iter().map(Aim::is_reached).collect::<Vec<_>>(), [true, false], "{found:?}");
    }

    #[test]
    fn the_median_round_counts_and_each_is_held_against_itself() {
        let run = |(raw, snapshot)| Report {
            cells: vec![cell("raw get, unary", 64, raw), cell(Kind::Get.name(), 64, snapshot)],
            ..Report::default()
        };
        let rounds = [(10.0, 40.0), (40.0, 40.0), (5.0, 10.0)].map(run).into();
        let found = aims(&Report { rounds, ..run((10.0, 5.0)) });
        assert_eq!(Vec::from_iter(found.iter().map(|aim| (aim.measured, aim.spread))), [(2.0, Some([1.0, 4.0]))]);
    }

    #[test]
    fn an_aim_is_judged_by_the_cells_that_it_names() {
        let mut report = Report {
            cells: vec![cell("raw get, unary", 64, 10.0), cell(Kind::Get.name(), 64, 14.0)],
            ..Report::default()
        };
        let found = aims(&report);
        assert_eq!(found.len(), 1, "nothing else was measured: {found:?}");
        assert!(found[0].is_reached() && (found[0].measured - 1.4).abs() < 1e-9, "{found:?}");
        report.cells[1].per_operation.cpu_micros = 16.0;
        assert!(!aims(&report)[0].is_reached());
    }
}
