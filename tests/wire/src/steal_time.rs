//! CPU steal time, which tests exclude from their time bounds.

use std::time::Duration;

/// One tick of `/proc/stat`.
const TICK: Duration = Duration::from_millis(10);

/// A sample of each CPU's steal time counter.
pub struct StealTime(Vec<u32>);

impl StealTime {
    /// Samples the counters.
    pub fn now() -> StealTime {
        StealTime(ticks())
    }

    /// Returns the largest steal time of any CPU since the sample.
    pub fn since(&self) -> Duration {
        let lost = ticks().into_iter().zip(&self.0).map(|(now, then)| now.saturating_sub(*then));
        TICK * lost.max().unwrap_or(0)
    }
}

/// Returns the eighth counter of each `cpuN` line, or nothing if `/proc/stat` is missing.
fn ticks() -> Vec<u32> {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let cpus = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu "));
    cpus.filter_map(|line| line.split_whitespace().nth(8)?.parse().ok()).collect()
}
