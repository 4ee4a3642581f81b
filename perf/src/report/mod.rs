//! What a run found: as text for people, as JSON for programs.

mod clusters;
pub(crate) mod compare;
pub(crate) mod html;
mod limits;
mod plot;
pub(crate) mod table;
mod tables;
mod targets;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::calibrate::Calibration;
use crate::calibrate::rocks::RocksCell;
use crate::case::{Cell, Settings};
use crate::report::limits::Pieces;
use crate::report::table::grouped;
use crate::scenarios::failover::Failover;
use crate::scenarios::mixed;
use crate::scenarios::pairs::Pairs;
use crate::scenarios::restart::Restart;
use crate::scenarios::steady::SteadyLoad;
use crate::server::cpus::Cpus;
use crate::server::empty::EmptyNode;
use crate::suite::{Capacity, Overload};

/// The machine that was measured.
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
    /// Looks around.
    pub(crate) fn read() -> Machine {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (cpuinfo, meminfo) = (text("/proc/cpuinfo"), text("/proc/meminfo"));
        let value = |text: &str, name: &str| {
            let line = text.lines().find(|line| line.starts_with(name));
            let value = line.and_then(|line| line.split_once(':'));
            value.map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        let memory = value(&meminfo, "MemTotal");
        Machine {
            cpu_model: value(&cpuinfo, "model name"),
            cpus: executor::allowed_cpus(),
            kernel: text("/proc/sys/kernel/osrelease").trim().to_owned(),
            memory_kib: memory.trim_end_matches(" kB").parse().unwrap_or(0),
            load_before: load(),
            load_after: String::new(),
        }
    }
}

/// Processes that ran or wanted to, on average over 1, 5 and 15 minutes.
fn load() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let numbers: Vec<&str> = text.split_ascii_whitespace().take(3).collect();
    numbers.join(" ")
}

/// All results of a run.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    version: String,
    began_unix_seconds: u64,
    machine: Machine,
    placement: String,
    seconds_per_cell: f64,
    keys: u64,
    seed: u64,
    notes: Vec<String>,
    /// Before everything else, and after it: what lies between is how much the machine itself has changed.
    pub(crate) calibration: Calibration,
    pub(crate) calibration_after: Calibration,
    pub(crate) cells: Vec<Cell>,
    pub(crate) capacities: Vec<Capacity>,
    pub(crate) overloads: Vec<Overload>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) restarts: Vec<Restart>,
    pub(crate) steady_loads: Vec<SteadyLoad>,
    pub(crate) pairs: Vec<Pairs>,
    pub(crate) rocks: Vec<RocksCell>,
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
            began_unix_seconds: executor::unix_time().seconds(),
            machine,
            placement: cpus.describe(),
            seconds_per_cell: settings.window.as_secs_f64(),
            keys: settings.keys,
            seed: settings.seed,
            notes,
            ..Report::default()
        }
    }

    /// Reads the JSON of an earlier run.
    ///
    /// # Errors
    /// If there is none.
    pub(crate) fn load(path: &Path) -> Result<Report, String> {
        let text = fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
        serde_json::from_str(&text).map_err(|error| format!("{} is no report: {error}", path.display()))
    }

    /// Adds a remark on the run.
    pub(crate) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// The run is over.
    pub(crate) fn finish(&mut self) {
        self.machine.load_after = load();
    }

    /// What limits are computed from.
    pub(crate) fn pieces(&self) -> Pieces<'_> {
        Pieces { calibration: &self.calibration, rocks: &self.rocks, cells: &self.cells }
    }

    /// A cell in a closed loop.
    pub(crate) fn cell(&self, server: &str, path: &str, in_flight: usize) -> Option<&Cell> {
        let is_it = |cell: &&Cell| {
            (cell.server.as_str(), cell.path.as_str(), cell.in_flight) == (server, path, in_flight)
                && cell.offered_per_second.is_none()
        };
        self.cells.iter().find(is_it)
    }

    /// The p50, p99 and p99.9 of requests beside other work, as multiples of those of the same requests alone. `None` for all other
    /// cells.
    pub(crate) fn over_alone(&self, cell: &Cell) -> Option<[f64; 3]> {
        let (what, _) = cell.path.rsplit_once(", ").filter(|(_, how)| *how != mixed::ALONE)?;
        let path = format!("{what}, {}", mixed::ALONE);
        let alone = &self.cells.iter().find(|other| other.server == cell.server && other.path == path)?.latency;
        let beside = &cell.latency;
        Some([beside.p50 / alone.p50, beside.p99 / alone.p99, beside.p999 / alone.p999])
    }

    /// What was measured, where and when, in a few lines.
    pub(crate) fn headline(&self) -> String {
        let machine = &self.machine;
        let mut out = format!(
            "basalt {} on {} × {}, {} MiB, Linux {}, load {} before and {} after\n{}; {} keys of 16 bytes, values of 128, \
             {} s a cell\n",
            self.version,
            machine.cpus,
            machine.cpu_model,
            machine.memory_kib / 1024,
            machine.kernel,
            machine.load_before,
            machine.load_after,
            self.placement,
            grouped(self.keys as f64),
            self.seconds_per_cell,
        );
        for note in &self.notes {
            // Writing to a string cannot fail.
            let _ = writeln!(out, "Note: {note}.");
        }
        out
    }

    /// The report as text.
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

/// The empty node in two lines.
pub(crate) fn render_empty(empty: &EmptyNode) -> String {
    format!(
        "Empty node, {} cores: {:.0} MiB resident, {:.2}% of a CPU, {:.0} context switches/s, \
         {} threads, watched {:.0} s\n\
         Start of the cluster to the first answer: {:.0} ms on an empty folder, {:.0} ms the second time\n",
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
    use crate::report::limits::tests::{calibration, cell, rocks};

    fn report() -> Report {
        let cells = vec![cell("echo, unary", 1, 8.0), cell("echo, unary", 256, 8.0), cell("raw get, unary", 256, 20.0)];
        Report { cells, calibration: calibration(), rocks: rocks(), ..Report::default() }
    }

    #[test]
    fn a_generator_that_is_the_limit_is_marked() {
        let mut report = report();
        (report.cells[2].generator_cpus, report.cells[2].other_cpus) = (0.96, 0.2);
        let text = report.render();
        let line = text.lines().find(|line| line.contains("raw get, unary")).expect("a row");
        let rate = text.lines().find(|line| line.ends_with("G!"));
        assert!(rate.is_some_and(|line| line.contains("50,000")), "{text}");
        assert!(line.contains("uring"), "{line}");
    }

    #[test]
    fn the_share_of_the_limit_stands_beside_the_rate() {
        let text = report().render();
        assert!(text.contains("0.50    20.0   10.0  CPU, most of it HTTP/2"), "{text}");
    }

    #[test]
    fn requests_beside_other_work_stand_beside_the_same_alone() {
        let at_half = |path: &str, times: f64| Cell {
            section: Section::Mixed,
            latency: LatencySummary { p50: 100.0 * times, p99: 200.0 * times, p999: 400.0, ..Default::default() },
            note: if times > 1.0 { "70 rows/s".into() } else { String::new() },
            ..cell(path, 512, 10.0)
        };
        let cells = vec![
            at_half("1PC at half load, alone", 1.0),
            at_half("1PC at half load, beside full scans", 1.5),
            at_half("snapshot get at half load, beside full scans", 1.5),
        ];
        let text = Report { cells, ..Report::default() }.render();
        let ends: Vec<bool> = text.lines().map(|line| line.ends_with("1.50, 1.50, 1.00 × alone; 70 rows/s")).collect();
        assert_eq!(ends.iter().filter(|ends| **ends).count(), 1, "nothing is known of the get alone: {text}");
    }

    #[test]
    fn tables_without_rows_are_left_out() {
        assert_eq!(Report::default().tables().len(), 0);
    }

    #[test]
    fn a_report_is_the_same_after_a_trip_through_json() {
        let text = serde_json::to_string(&report()).expect("plain data");
        let back: Report = serde_json::from_str(&text).expect("our own");
        assert_eq!(back.render(), report().render());
    }

    #[test]
    fn results_of_older_runs_can_still_be_read() {
        let mut old = serde_json::to_value(report()).expect("plain data");
        let fields = old.as_object_mut().expect("an object");
        for name in ["failovers", "restarts", "steady_loads", "rounds"] {
            fields.remove(name).expect("it is newer");
        }
        for cell in old["cells"].as_array_mut().expect("a list") {
            cell.as_object_mut().and_then(|cell| cell.remove("note")).expect("it is newer");
        }
        let back: Report = serde_json::from_value(old).expect("our own");
        assert_eq!(back.render(), report().render());
    }
}
