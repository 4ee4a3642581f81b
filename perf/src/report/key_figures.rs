//! The key figures of a run, with which its report begins.

use crate::calibrate::rocks;
use crate::case::{Case, Section};
use crate::report::limits::MODEL_ERROR;
use crate::results::Report;
use crate::results::outcomes::{EmptyNode, Overload, SteadyLoad};
use crate::results::pairs::median;
use crate::scenarios::{cores, mixed, restart};
use crate::suite::{PEAK_IN_FLIGHT, RAW_WORKLOADS, TXN_CONCURRENCY};
use crate::workload::raw::RawOperation;
use crate::workload::txn::Kind;

/// A key figure of one server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Figure {
    pub(crate) name: String,
    pub(crate) server: String,
    pub(crate) measured: f64,
    /// The minimum and maximum over all rounds, if `measured` is their median.
    pub(crate) spread: Option<[f64; 2]>,
}

impl Figure {
    pub(crate) fn warning(&self) -> &'static str {
        if self.name.ends_with('η') && self.measured > 1.0 { MODEL_ERROR } else { "" }
    }
}

/// Evaluates every figure that the run has the data for, per server. Results from rounds take precedence.
pub(crate) fn figures(report: &Report) -> Vec<Figure> {
    let in_rounds: Vec<Figure> = report.rounds.iter().flat_map(measured_once).collect();
    let mut figures: Vec<Figure> = Vec::new();
    for figure in in_rounds.iter().chain(&measured_once(report)) {
        let is_same = |other: &Figure| other.name == figure.name && other.server == figure.server;
        if figures.iter().any(is_same) {
            continue;
        }
        let all = in_rounds.iter().filter(|other| is_same(other)).map(|other| other.measured);
        let spread = all.clone().reduce(f64::min).zip(all.clone().reduce(f64::max)).map(Into::into);
        let measured = if spread.is_some() { median(all.collect()) } else { figure.measured };
        figures.push(Figure { measured, spread, ..figure.clone() });
    }
    figures
}

fn measured_once(report: &Report) -> Vec<Figure> {
    let cases = report.cases.iter().filter(|case| case.section != Section::Competitors).map(|case| &case.server);
    let killed =
        report.failovers.iter().map(|found| &found.server).chain(report.restarts.iter().map(|result| &result.server));
    let steady = report.steady_loads.iter().map(|load| &load.server);
    let mut servers: Vec<&str> = Vec::new();
    for server in cases.chain(killed).chain(steady) {
        if !servers.contains(&server.as_str()) {
            servers.push(server);
        }
    }
    let of_servers = servers.into_iter().flat_map(|server| Evaluator { report, server }.all());
    of_servers.chain(report.empty.iter().flat_map(empty_node_figures)).collect()
}

fn empty_node_figures(empty: &EmptyNode) -> [Figure; 3] {
    let figure = |name: &str, measured| {
        let server = format!("{} cores", empty.cores);
        Figure { name: format!("empty node: {name}"), server, measured, spread: None }
    };
    [
        figure("MiB resident", empty.resident_bytes as f64 / f64::from(1 << 20)),
        figure("% of a CPU", empty.cpus * 100.0),
        figure("seconds to first response on restart", empty.second_start_millis / 1000.0),
    ]
}

fn ratio(one: Option<f64>, other: Option<f64>) -> Option<f64> {
    Some(one? / other?)
}

struct Evaluator<'a> {
    report: &'a Report,
    server: &'a str,
}

impl Evaluator<'_> {
    fn all(&self) -> Vec<Figure> {
        let (get, put) = (Kind::Get.name(), Kind::OnePhase.name());
        let steady = self.report.steady_loads.iter().find(|load| load.server == self.server);
        let spread = steady.map(|load| load.spread_percent(|interval| interval.operations_per_second));
        let growth = steady.and_then(SteadyLoad::growth_percent);
        let overload = self.report.overloads.iter().find(|overload| overload.server == self.server);
        let over_target = overload.filter(|load| load.target_micros > 0.0).map(|load| load.p99 / load.target_micros);
        let figures = [
            ("batched raw get: η", self.eta("raw get, batched")),
            ("batched raw get: operations/s", self.rate("raw get, batched")),
            ("unary raw get: η", self.eta("raw get, unary")),
            ("unary raw get: CPU / (echo + RocksDB get)", self.get_over_floor()),
            ("batched raw put: η", self.eta("raw put, batched")),
            ("batched raw put: operations/s", self.rate("raw put, batched")),
            ("batched raw put, 3 replicas: η", self.eta("raw put, 3 replicas, batched")),
            ("killed leader: seconds until every range is writable, p99", self.failover()),
            ("restart with unflushed data: seconds to first response", self.restart()),
            ("steady load: spread of operations/s, %", spread),
            ("steady load: memory growth, %", growth),
            ("single raw get: p50 / echo p50", self.over_echo(|latency| latency.p50)),
            ("single raw get: p99 / echo p99", self.over_echo(|latency| latency.p99)),
            ("single raw put: p50 / minimum latency", self.put_over_floor()),
            ("2× overload: goodput / peak", overload.map(Overload::goodput_share)),
            ("2× overload: p99 of accepted requests / latency target", over_target),
            ("2× overload: seconds to recover", overload.map(|load| load.recovery_seconds)),
            ("raw get during scans and compactions: p99.9 / baseline", self.background_slowdown()),
            ("snapshot get: CPU / raw get CPU", self.cpu_ratio(get, "raw get, unary")),
            ("1PC: CPU / raw put CPU", self.cpu_ratio(put, "raw put, unary")),
            ("async commit: p50 / 2PC p50", self.commit_ratio()),
        ];
        let figures = figures.into_iter().map(|(name, measured)| (name.to_owned(), measured));
        let figures = figures.chain(self.scaling_figures()).filter_map(|(name, measured)| {
            Some(Figure { name, server: self.server.into(), measured: measured?, spread: None })
        });
        figures.collect()
    }

    fn case(&self, workload: &str, in_flight: usize) -> Option<&Case> {
        self.report.case(self.server, workload, in_flight)
    }

    fn eta(&self, workload: &str) -> Option<f64> {
        self.report.cost_model().limit(self.case(workload, PEAK_IN_FLIGHT)?).map(|limit| limit.eta)
    }

    fn rate(&self, workload: &str) -> Option<f64> {
        self.case(workload, PEAK_IN_FLIGHT).map(|case| case.operations_per_second)
    }

    /// Returns the CPU time of a unary raw get, divided by that of an echo plus a RocksDB get.
    fn get_over_floor(&self) -> Option<f64> {
        let (case, model) = (self.case("raw get, unary", PEAK_IN_FLIGHT)?, self.report.cost_model());
        let floor = model.echo(case, PEAK_IN_FLIGHT, false)?.per_operation.cpu_micros + model.engine(rocks::GET)?;
        Some(case.per_operation.cpu_micros / floor)
    }

    /// Returns a latency percentile of a single raw get, divided by that of a single echo.
    fn over_echo(&self, of: impl Fn(&crate::load::latency::LatencySummary) -> f64) -> Option<f64> {
        Some(of(&self.case("raw get, unary", 1)?.latency) / of(&self.case("echo, unary", 1)?.latency))
    }

    /// Returns the median latency of a single raw put, divided by the cost model's minimum latency.
    fn put_over_floor(&self) -> Option<f64> {
        let case = self.case("raw put, unary", 1)?;
        let floor = 1e6 / self.report.cost_model().limit(case)?.operations_per_second;
        Some(case.latency.p50 / floor)
    }

    fn failover(&self) -> Option<f64> {
        let found = self.report.failovers.iter().find(|found| found.server == self.server)?;
        (found.all_ranges_millis.count() > 0).then(|| found.all_ranges_millis.quantile(0.99) / 1000.0)
    }

    /// Returns the figures for the CPU overhead of a second core, and for few connections to four cores.
    fn scaling_figures(&self) -> Vec<(String, Option<f64>)> {
        let mut figures = Vec::new();
        for op_mode in RAW_WORKLOADS {
            let cpu = |many| {
                self.case(&cores::workload(many, op_mode), PEAK_IN_FLIGHT).map(|case| case.per_operation.cpu_micros)
            };
            let name = format!("{}: CPU / CPU with 1 core", cores::workload(2, op_mode));
            figures.push((name, ratio(cpu(2), cpu(1))));
        }
        let [few @ .., max_connections] = cores::CONNECTIONS;
        for operation in [RawOperation::Get, RawOperation::Put] {
            let workload = |connections| cores::connections_workload(connections, operation);
            let rate =
                |many| self.case(&workload(many), cores::CONNECTIONS_IN_FLIGHT).map(|case| case.operations_per_second);
            let name = |few| format!("{}: throughput / throughput with {max_connections}", workload(few));
            figures.extend(few.map(|few| (name(few), ratio(rate(few), rate(max_connections)))));
        }
        figures
    }

    fn restart(&self) -> Option<f64> {
        let found = self.report.restarts.iter().find(|found| found.server == self.server)?;
        // A shorter replay would not be comparable.
        (found.unflushed_bytes >= restart::UNFLUSHED_BYTES).then_some(found.response_seconds)
    }

    fn background_slowdown(&self) -> Option<f64> {
        let is_match = |case: &&Case| case.server == self.server && case.workload == mixed::GETS_WITH_BACKGROUND;
        self.report.relative_to_baseline(self.report.cases.iter().find(is_match)?).map(|[.., p999]| p999)
    }

    fn cpu_ratio(&self, workload: &str, raw: &str) -> Option<f64> {
        let cpu = |workload| self.case(workload, TXN_CONCURRENCY).map(|case| case.per_operation.cpu_micros);
        Some(cpu(workload)? / cpu(raw)?)
    }

    fn commit_ratio(&self) -> Option<f64> {
        let p50 = |kind: Kind| self.case(kind.name(), 1).map(|case| case.latency.p50);
        Some(p50(Kind::AsyncCommit)? / p50(Kind::TwoPhase)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::limits::tests::case;
    use crate::results::outcomes::Interval;

    #[test]
    fn reads_with_background_load_are_compared_with_the_baseline() {
        let at_half = |workload: &str, p999| {
            let latency = crate::load::latency::LatencySummary { p999, ..Default::default() };
            Case { latency, offered_per_second: Some(1000.0), ..case(workload, 512, 10.0) }
        };
        let cases = vec![at_half("raw get at half load, alone", 400.0), at_half(mixed::GETS_WITH_BACKGROUND, 1200.0)];
        let found = figures(&Report { cases, ..Report::default() });
        assert!(found.len() == 1 && (found[0].measured - 3.0).abs() < 1e-9, "{found:?}");
    }

    #[test]
    fn a_steady_load_has_figures_for_its_throughput_and_its_memory() {
        let interval = |mebibytes: u64| Interval {
            operations_per_second: 900.0,
            resident_bytes: mebibytes << 20,
            ..Interval::default()
        };
        let intervals = [50, 100, 104, 110].map(interval).to_vec();
        let load = SteadyLoad { server: "uring".into(), offered_per_second: 900.0, intervals };
        let found = figures(&Report { steady_loads: vec![load], ..Report::default() });
        assert!(found.len() == 2 && found[0].measured == 0.0 && found[1].measured > 5.0, "{found:?}");
    }

    #[test]
    fn ratios_are_computed_per_round_and_the_median_is_used() {
        let run = |(raw, snapshot)| Report {
            cases: vec![case("raw get, unary", 64, raw), case(Kind::Get.name(), 64, snapshot)],
            ..Report::default()
        };
        let rounds = [(10.0, 40.0), (40.0, 40.0), (5.0, 10.0)].map(run).into();
        let found = figures(&Report { rounds, ..run((10.0, 5.0)) });
        assert_eq!(
            Vec::from_iter(found.iter().map(|figure| (figure.measured, figure.spread))),
            [(2.0, Some([1.0, 4.0]))]
        );
    }

    #[test]
    fn a_figure_uses_only_the_cases_it_names() {
        let mut report = Report {
            cases: vec![case("raw get, unary", 64, 10.0), case(Kind::Get.name(), 64, 14.0)],
            ..Report::default()
        };
        let found = figures(&report);
        assert_eq!(found.len(), 1, "nothing else was measured: {found:?}");
        assert!((found[0].measured - 1.4).abs() < 1e-9, "{found:?}");
        report.cases[1].per_operation.cpu_micros = 16.0;
        assert!((figures(&report)[0].measured - 1.6).abs() < 1e-9);
    }
}
