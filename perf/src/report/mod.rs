//! The results of a run, stored as JSON and rendered as text or HTML. JSON field names are a stable format.

mod clusters;
pub(crate) mod compare;
pub(crate) mod html;
pub(crate) mod limits;
pub(crate) mod plot;
pub(crate) mod table;
pub(crate) mod tables;
mod targets;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use procfs::{CpuInfo, Current as _, LoadAverage, Meminfo};

use crate::calibrate::Calibration;
use crate::calibrate::rocks::RocksCase;
use crate::case::{Case, Settings};
use crate::report::limits::CostModel;
use crate::report::table::grouped;
use crate::scenarios::failover::Failover;
use crate::scenarios::mixed;
use crate::scenarios::overload::Overload;
use crate::scenarios::pairs::Pairs;
use crate::scenarios::restart::Restart;
use crate::scenarios::steady::SteadyLoad;
use crate::server::cpus::Cpus;
use crate::server::empty::EmptyNode;
use crate::suite::Capacity;

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Machine {
    cpu_model: String,
    cpus: usize,
    kernel: String,
    memory_kib: u64,
    load_before: String,
    load_after: String,
}

impl Machine {
    /// Reads the machine's description from `/proc`.
    pub(crate) fn read() -> Machine {
        let cpu_model = CpuInfo::current().ok().and_then(|info| info.model_name(0).map(str::to_owned));
        Machine {
            cpu_model: cpu_model.unwrap_or_default(),
            cpus: executor::allowed_cpus(),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
            memory_kib: Meminfo::current().map_or(0, |info| info.mem_total / 1024),
            load_before: load(),
            load_after: String::new(),
        }
    }
}

/// Returns the 1, 5 and 15 minute load averages.
fn load() -> String {
    let format = |load: LoadAverage| format!("{:.2} {:.2} {:.2}", load.one, load.five, load.fifteen);
    LoadAverage::current().map(format).unwrap_or_default()
}

/// All results of a run.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    version: String,
    #[serde(rename = "began_unix_seconds")]
    started_unix_seconds: u64,
    machine: Machine,
    placement: String,
    #[serde(rename = "seconds_per_cell")]
    seconds_per_case: f64,
    keys: u64,
    seed: u64,
    notes: Vec<String>,
    /// The calibration at the start of the run.
    pub(crate) calibration: Calibration,
    /// The calibration at the end of the run. The difference shows how much the machine drifted.
    pub(crate) calibration_after: Calibration,
    #[serde(rename = "cells")]
    pub(crate) cases: Vec<Case>,
    pub(crate) capacities: Vec<Capacity>,
    pub(crate) overloads: Vec<Overload>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) restarts: Vec<Restart>,
    pub(crate) steady_loads: Vec<SteadyLoad>,
    pub(crate) pairs: Vec<Pairs>,
    pub(crate) rocks: Vec<RocksCase>,
    pub(crate) empty: Option<EmptyNode>,
    /// See [`round`](crate::scenarios::round).
    pub(crate) rounds: Vec<Report>,
}

impl Report {
    pub(crate) fn new(machine: Machine, cpus: Cpus, settings: Settings) -> Report {
        let mut notes = Vec::new();
        if cpus.is_shared() {
            notes.push("server and generator share one CPU: rates and latencies mean little".to_owned());
        }
        Report {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_unix_seconds: executor::unix_time().seconds(),
            machine,
            placement: cpus.describe(),
            seconds_per_case: settings.window.as_secs_f64(),
            keys: settings.keys,
            seed: settings.seed,
            notes,
            ..Report::default()
        }
    }

    /// Reads the JSON of an earlier run.
    pub(crate) fn load(path: &Path) -> Result<Report> {
        let text = fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} is not a benchmark report", path.display()))
    }

    pub(crate) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Records the load average at the end of the run.
    pub(crate) fn finish(&mut self) {
        self.machine.load_after = load();
    }

    /// Returns the base costs from which limits are computed.
    pub(crate) fn cost_model(&self) -> CostModel<'_> {
        CostModel { calibration: &self.calibration, rocks: &self.rocks, cases: &self.cases }
    }

    /// Finds a closed-loop case.
    pub(crate) fn case(&self, server: &str, workload: &str, in_flight: usize) -> Option<&Case> {
        let is_match = |case: &&Case| {
            (case.server.as_str(), case.workload.as_str(), case.in_flight) == (server, workload, in_flight)
                && case.offered_per_second.is_none()
        };
        self.cases.iter().find(is_match)
    }

    /// Returns the p50, p99 and p99.9 of a case with background load, relative to the same case with no such load.
    /// Returns `None` for other cases.
    pub(crate) fn relative_to_baseline(&self, case: &Case) -> Option<[f64; 3]> {
        let (requests, _) = case.workload.rsplit_once(", ").filter(|(_, suffix)| *suffix != mixed::ALONE)?;
        let workload = format!("{requests}, {}", mixed::ALONE);
        let baseline =
            &self.cases.iter().find(|other| other.server == case.server && other.workload == workload)?.latency;
        let loaded = &case.latency;
        Some([loaded.p50 / baseline.p50, loaded.p99 / baseline.p99, loaded.p999 / baseline.p999])
    }

    /// Returns the report's header: version, machine, settings and notes.
    pub(crate) fn headline(&self) -> String {
        let machine = &self.machine;
        let mut out = format!(
            "basalt {} on {} × {}, {} MiB, Linux {}, load {} before and {} after\n{}; {} keys of 16 bytes, 128-byte values, \
             {} s per case\n",
            self.version,
            machine.cpus,
            machine.cpu_model,
            machine.memory_kib / 1024,
            machine.kernel,
            machine.load_before,
            machine.load_after,
            self.placement,
            grouped(self.keys as f64),
            self.seconds_per_case,
        );
        for note in &self.notes {
            // Writing to a `String` cannot fail.
            let _ = writeln!(out, "Note: {note}.");
        }
        out
    }

    pub(crate) fn render(&self) -> String {
        let mut out = format!("\n{}", self.headline());
        for (title, table, legend) in self.tables() {
            let _ = write!(out, "\n{title}\n{}{legend}", table.render());
        }
        if let Some(empty) = &self.empty {
            let _ = write!(out, "\n{}", render_empty(empty));
        }
        out
    }
}

/// Renders the results of the empty node in two lines.
pub(crate) fn render_empty(empty: &EmptyNode) -> String {
    format!(
        "Empty node, {} cores: {:.0} MiB resident, {:.2}% of a CPU, {:.0} context switches/s, \
         {} threads, observed for {:.0} s\n\
         Cluster start to first response: {:.0} ms with an empty data directory, {:.0} ms on restart\n",
        empty.cores,
        empty.resident_bytes as f64 / f64::from(1 << 20),
        empty.cpus * 100.0,
        empty.switches_per_second,
        empty.threads,
        empty.seconds,
        empty.first_start_millis,
        empty.second_start_millis,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Section;
    use crate::load::latency::LatencySummary;
    use crate::report::limits::tests::{calibration, case, rocks};
    use crate::scenarios::steady::Interval;

    fn report() -> Report {
        let cases = vec![case("echo, unary", 1, 8.0), case("echo, unary", 256, 8.0), case("raw get, unary", 256, 20.0)];
        Report { cases, calibration: calibration(), rocks: rocks(), ..Report::default() }
    }

    #[test]
    fn a_saturated_generator_is_flagged() {
        let mut report = report();
        (report.cases[2].generator_cpus, report.cases[2].other_cpus) = (0.96, 0.2);
        let text = report.render();
        let line = text.lines().find(|line| line.contains("raw get, unary")).expect("a row");
        let rate = text.lines().find(|line| line.ends_with("G!"));
        assert!(rate.is_some_and(|line| line.contains("50,000")), "{text}");
        assert!(line.contains("uring"), "{line}");
    }

    #[test]
    fn efficiency_and_bottleneck_are_shown() {
        let text = report().render();
        assert!(text.contains("0.50    20.0     10.0  CPU, mostly HTTP/2"), "{text}");
    }

    #[test]
    fn an_efficiency_above_one_is_a_model_error() {
        let mut report = report();
        report.cases[2] = case("raw get, unary", 256, 5.0);
        let text = report.render();
        let lines: Vec<_> =
            text.lines().filter(|line| line.contains("raw get") && line.contains(limits::MODEL_ERROR)).collect();
        assert_eq!(lines.len(), 2, "the target and the efficiency table: {text}");
    }

    #[test]
    fn latency_under_background_load_is_relative_to_the_baseline() {
        let at_half = |workload: &str, times: f64| Case {
            section: Section::Mixed,
            latency: LatencySummary { p50: 100.0 * times, p99: 200.0 * times, p999: 400.0, ..Default::default() },
            note: if times > 1.0 { "70 rows/s".into() } else { String::new() },
            ..case(workload, 512, 10.0)
        };
        let cases = vec![
            at_half("1PC at half load, alone", 1.0),
            at_half("1PC at half load, beside full scans", 1.5),
            at_half("snapshot get at half load, beside full scans", 1.5),
        ];
        let text = Report { cases, ..Report::default() }.render();
        let ends: Vec<bool> = text.lines().map(|line| line.ends_with("1.50, 1.50, 1.00 × alone; 70 rows/s")).collect();
        assert_eq!(ends.iter().filter(|ends| **ends).count(), 1, "the get has no baseline: {text}");
    }

    #[test]
    fn empty_tables_are_omitted() {
        assert_eq!(Report::default().tables().len(), 0);
    }

    #[test]
    fn a_report_round_trips_through_json() {
        let text = serde_json::to_string(&report()).expect("serializable");
        let back: Report = serde_json::from_str(&text).expect("a valid report");
        assert_eq!(back.render(), report().render());
    }

    #[test]
    fn older_reports_can_be_read() {
        let mut old = serde_json::to_value(report()).expect("serializable");
        let fields = old.as_object_mut().expect("an object");
        for name in ["failovers", "restarts", "steady_loads", "rounds"] {
            fields.remove(name).expect("a newer field");
        }
        for case in old["cells"].as_array_mut().expect("a list") {
            case.as_object_mut().and_then(|case| case.remove("note")).expect("a newer field");
        }
        let back: Report = serde_json::from_value(old).expect("a valid report");
        assert_eq!(back.render(), report().render());
    }

    #[test]
    fn json_keeps_the_released_names() {
        let released = serde_json::json!({
            "began_unix_seconds": 7,
            "seconds_per_cell": 2.0,
            "cells": [{ "section": "trouble" }, { "section": "peers" }],
            "failovers": [{ "gaps_millis": [1.0], "whole_millis": [2.0] }],
            "restarts": [{ "answer_seconds": 1.5 }],
            "steady_loads": [{ "slots": [Interval::default()] }],
        });
        let report: Report = serde_json::from_value(released.clone()).expect("a valid report");
        let written = serde_json::to_value(report).expect("serializable");
        let fields = "began_unix_seconds seconds_per_cell cells/0/section cells/1/section failovers/0/gaps_millis \
            failovers/0/whole_millis restarts/0/answer_seconds steady_loads/0/slots";
        for field in fields.split(' ').map(|field| format!("/{field}")) {
            assert_eq!(written.pointer(&field), released.pointer(&field), "{field}");
        }
    }
}
