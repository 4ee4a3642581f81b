//! The results of a run, which scenarios fill and reports render. JSON field names are a stable format.

pub(crate) mod outcomes;
pub(crate) mod pairs;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use procfs::{CpuInfo, Current as _, LoadAverage, Meminfo};

use crate::calibrate::Calibration;
use crate::calibrate::rocks::RocksCase;
use crate::case::{Case, Settings};
use crate::server::cpus::Cpus;
use crate::suite::Capacity;
use outcomes::{EmptyNode, Failover, Overload, Restart, SteadyLoad};
use pairs::Pairs;

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Machine {
    pub(crate) cpu_model: String,
    pub(crate) cpus: usize,
    pub(crate) kernel: String,
    pub(crate) memory_kib: u64,
    pub(crate) load_before: String,
    pub(crate) load_after: String,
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
    pub(crate) version: String,
    #[serde(rename = "began_unix_seconds")]
    pub(crate) started_unix_seconds: u64,
    pub(crate) machine: Machine,
    pub(crate) placement: String,
    #[serde(rename = "seconds_per_cell")]
    pub(crate) seconds_per_case: f64,
    pub(crate) keys: u64,
    pub(crate) seed: u64,
    pub(crate) notes: Vec<String>,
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

    /// Finds a closed-loop case.
    pub(crate) fn case(&self, server: &str, workload: &str, in_flight: usize) -> Option<&Case> {
        let is_match = |case: &&Case| {
            (case.server.as_str(), case.workload.as_str(), case.in_flight) == (server, workload, in_flight)
                && case.offered_per_second.is_none()
        };
        self.cases.iter().find(is_match)
    }
}
