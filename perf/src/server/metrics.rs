//! Scrapes a server's counters from `/metrics`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use crate::server::proc_stats::ProcSample;

/// Scrape timeout. A core with 256 requests in flight responds within milliseconds.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Returns the standard Prometheus process metrics, for servers on other machines.
    pub(crate) fn process(&self) -> ProcSample {
        ProcSample {
            run_nanos: (self.value("process_cpu_seconds_total") * 1e9) as u64,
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
    fn a_counter_reset_gives_a_zero_delta() {
        let (before, after) = (Counters::parse("x 9"), Counters::parse("x 3\ny 4"));
        assert_eq!(after.since(&before, "x"), 0.0);
        assert_eq!(after.since(&before, "y"), 4.0);
    }
}
