//! Renders the results of a run as text or HTML.

mod clusters;
pub(crate) mod compare;
pub(crate) mod html;
mod key_figures;
pub(crate) mod limits;
pub(crate) mod plot;
pub(crate) mod tables;

use std::fmt::Write as _;

use crate::case::Case;
use crate::report::limits::CostModel;
use crate::results::Report;
use crate::results::outcomes::EmptyNode;
use crate::scenarios::mixed;
use crate::table::grouped;

impl Report {
    /// Returns the base costs from which limits are computed.
    pub(crate) fn cost_model(&self) -> CostModel<'_> {
        CostModel { calibration: &self.calibration, rocks: &self.rocks, cases: &self.cases }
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
    use crate::results::outcomes::Interval;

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
