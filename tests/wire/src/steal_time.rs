//! What the host takes from the machine's CPUs: a bound on how long something may take does not count that.

use std::time::Duration;

/// One tick of `/proc/stat`.
const TICK: Duration = Duration::from_millis(10);

/// A moment, as `/proc/stat` counts.
pub struct Stolen(Vec<u32>);

impl Stolen {
    /// From now on.
    pub fn now() -> Stolen {
        Stolen(ticks())
    }

    /// What was taken from the CPU that has lost most since.
    pub fn since(&self) -> Duration {
        let lost = ticks().into_iter().zip(&self.0).map(|(now, then)| now.saturating_sub(*then));
        TICK * lost.max().unwrap_or(0)
    }
}

/// The eighth number of each line `cpuN`; nothing where there is no such file.
fn ticks() -> Vec<u32> {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let cpus = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu "));
    cpus.filter_map(|line| line.split_whitespace().nth(8)?.parse().ok()).collect()
}
