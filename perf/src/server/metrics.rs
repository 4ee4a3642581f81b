//! Scrapes a server's counters from `/metrics`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use crate::server::proc_stats::ProcSample;

/// Scrape timeout. A core with 256 requests in flight responds within milliseconds.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const CPU_SECONDS: &str = "process_cpu_seconds_total";
/// The steps in which servers may round their CPU time: whole seconds, or the ticks of `/proc`. Basalt does not round.
const CPU_STEPS_SECONDS: [f64; 2] = [1.0, 0.01];
/// The largest relative rounding error of a CPU time that is still reported.
const CPU_ERROR_MAX: f64 = 0.05;

/// Counters by name, summed over cores and all other labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Counters(BTreeMap<String, f64>);

impl Counters {
    /// Parses the Prometheus text format. Skips comments and malformed lines.
    pub(crate) fn parse(text: &str) -> Counters {
        let mut sums = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some((name, value)) = parse_line(line) {
                *sums.entry(name.to_owned()).or_insert(0.0) += value;
            }
        }
        Counters(sums)
    }

    /// Adds the counters of another process.
    pub(crate) fn add(&mut self, other: &Counters) {
        for (name, value) in &other.0 {
            *self.0.entry(name.clone()).or_insert(0.0) += value;
        }
    }

    /// Returns the counter `name`, or 0 if the server does not export it.
    pub(crate) fn value(&self, name: &str) -> f64 {
        self.0.get(name).copied().unwrap_or(0.0)
    }

    /// Returns whether the server exports its CPU time.
    pub(crate) fn has_cpu_time(&self) -> bool {
        self.0.contains_key(CPU_SECONDS)
    }

    /// Returns the standard process metrics of `processes` servers on other machines, as an increase since `earlier`.
    ///
    /// TiKV exports its CPU time in whole seconds. The time is left at 0, for unknown, unless rounding affects it little.
    pub(crate) fn process_since(&self, earlier: &Counters, processes: usize) -> ProcSample {
        let is_rounded_to = |step: &f64| {
            let steps = [self, earlier].map(|counters| counters.value(CPU_SECONDS) / step);
            steps.iter().all(|steps| (steps - steps.round()).abs() < 1e-4)
        };
        let error = processes as f64 * CPU_STEPS_SECONDS.into_iter().find(is_rounded_to).unwrap_or(0.0);
        let seconds = self.since(earlier, CPU_SECONDS);
        ProcSample {
            run_nanos: if error <= seconds * CPU_ERROR_MAX { (seconds * 1e9) as u64 } else { 0 },
            resident_bytes: self.value("process_resident_memory_bytes") as u64,
            ..ProcSample::default()
        }
    }

    /// Returns the increase of `name` since `earlier`.
    pub(crate) fn since(&self, earlier: &Counters, name: &str) -> f64 {
        (self.value(name) - earlier.value(name)).max(0.0)
    }

    /// Scrapes the server at `address`.
    ///
    /// # Errors
    /// Fails if the server does not respond with status 200 in time.
    pub(crate) async fn fetch(address: SocketAddr, tls: Option<&net::Tls>) -> Result<Counters> {
        let page = net::fetch(&address.to_string(), tls, ("GET", "/metrics"), b"", SCRAPE_TIMEOUT).await;
        let page = page.with_context(|| format!("failed to scrape {address}/metrics"))?;
        match page.status {
            200 => Ok(Counters::parse(&String::from_utf8_lossy(&page.body))),
            status => Err(anyhow!("{address}/metrics returned status {status}")),
        }
    }
}

/// Parses `name{labels} value`. The labels are optional and may contain spaces.
fn parse_line(line: &str) -> Option<(&str, f64)> {
    let (name, value) = match line.split_once('{') {
        Some((name, rest)) => (name, rest.rsplit_once('}')?.1),
        None => line.split_once(' ')?,
    };
    let value = value.split_ascii_whitespace().next()?.parse().ok()?;
    Some((name.trim(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_summed_over_their_labels() {
        let page =
            "# HELP x y\nx{core=\"0\"} 3\nx{core=\"1\",class=\"a b } c\"} 4\ny 2.5\nz{core=\"0\"} oops\n\nw 1 1700\n";
        let counters = Counters::parse(page);
        assert_eq!(counters.value("x"), 7.0);
        assert_eq!(counters.value("y"), 2.5);
        assert_eq!(counters.value("z"), 0.0);
        assert_eq!(counters.value("w"), 1.0);
        assert_eq!(counters.value("missing"), 0.0);
    }

    #[test]
    fn counters_are_summed_over_processes() {
        let mut sum = Counters::parse("x 1\ny 2");
        sum.add(&Counters::parse("x 4\nz 8"));
        assert_eq!(["x", "y", "z"].map(|name| sum.value(name)), [5.0, 2.0, 8.0]);
    }

    #[test]
    fn a_coarse_cpu_time_is_not_reported() {
        let at = |seconds: f64| Counters::parse(&format!("{CPU_SECONDS} {seconds}"));
        for (before, after, processes, millis) in [
            (7.0, 8.0, 1, 0),
            (7.0, 37.0, 1, 30_000),
            (7.0, 37.0, 3, 0),
            (7.0, 7.5, 1, 500),
            (7.25, 7.37, 1, 0),
            (7.25, 7.375, 3, 125),
        ] {
            let nanos = at(after).process_since(&at(before), processes).cpu_nanos();
            assert_eq!(nanos / 1_000_000, millis, "{before} to {after} in {processes} processes");
        }
    }

    #[test]
    fn a_counter_reset_gives_a_zero_delta() {
        let (before, after) = (Counters::parse("x 9"), Counters::parse("x 3\ny 4"));
        assert_eq!(after.since(&before, "x"), 0.0);
        assert_eq!(after.since(&before, "y"), 4.0);
    }
}
