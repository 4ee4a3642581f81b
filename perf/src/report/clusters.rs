//! Tables for the failover, disruption, restart and steady-load scenarios.

use crate::case::Section;
use crate::report::tables::percent;
use crate::results::Report;
use crate::results::outcomes::{Failover, INTERVAL_SECONDS, Interval, SteadyLoad};
use crate::table::{Table, grouped, short};

impl Report {
    /// Two rows for each cluster whose leaders were killed.
    pub(super) fn failover(&self) -> Table {
        let head = ["server", "unavailable", "samples", "p50 ms", "p90", "p99", "max"];
        let verified = ["kills", "writes verified", "regions verified"];
        let mut table = Table::new(&[&head[..], &verified].concat(), 2);
        for failover in &self.failovers {
            let counts = [f64::from(failover.kills), failover.writes as f64, failover.regions as f64].map(grouped);
            let lines =
                [("its ranges", &failover.range_millis, &counts[..]), ("all ranges", &failover.all_ranges_millis, &[])];
            for (scope, outages, counts) in lines.into_iter().filter(|(_, outages, _)| outages.count() > 0) {
                let mut row = vec![failover.server.clone(), scope.to_owned(), outages.count().to_string()];
                row.extend([0.5, 0.9, 0.99, 1.0].map(|quantile| short(outages.quantile(quantile))));
                row.extend_from_slice(counts);
                table.row(row);
            }
        }
        table
    }

    /// A histogram of the recovery time per kill.
    pub(super) fn outages(&self) -> Table {
        let mut table = Table::new(&["server", "ms", "kills", ""], 2).text_last();
        for failover in &self.failovers {
            for (bucket, count) in buckets(failover) {
                table.row(vec![failover.server.clone(), bucket, count.to_string(), "▪".repeat(count)]);
            }
        }
        table
    }

    pub(super) fn disruptions(&self) -> Table {
        let mut table =
            Table::new(&["server", "event", "seconds", "puts", "p50", "p90", "p99", "max", ""], 2).text_last();
        for case in self.section(Section::Disruptions) {
            let (latency, puts) = (&case.latency, grouped(case.operations as f64));
            let mut row = vec![case.server.clone(), case.workload.clone(), short(case.seconds), puts];
            row.extend([latency.p50, latency.p90, latency.p99, latency.max].map(|micros| short(micros / 1000.0)));
            row.push(case.note.clone());
            table.row(row);
        }
        table
    }

    pub(super) fn restart(&self) -> Table {
        let mut table = Table::new(&["server", "MiB unflushed", "seconds to ready", "seconds to first response"], 1);
        for restart in &self.restarts {
            let mebibytes = (restart.unflushed_bytes >> 20).to_string();
            let seconds = [restart.ready_seconds, restart.response_seconds].map(short);
            table.row([vec![restart.server.clone(), mebibytes], seconds.to_vec()].concat());
        }
        table
    }

    /// One row for each node under a steady load.
    pub(super) fn steady(&self) -> Table {
        let row = |load: &SteadyLoad| {
            let max = |of: fn(&Interval) -> f64| percent(load.intervals.iter().map(of).fold(0.0, f64::max));
            [
                ("server", load.server.clone()),
                ("offered/s", grouped(load.offered_per_second)),
                ("seconds", (load.intervals.len() as u64 * INTERVAL_SECONDS).to_string()),
                ("ops/s: spread %", short(load.spread_percent(|interval| interval.operations_per_second))),
                ("CPU µs: spread %", short(load.spread_percent(|interval| interval.cpu_micros))),
                ("MiB resident", short(load.median(3..4, Interval::resident_mebibytes))),
                ("growth %", load.growth_percent().map_or_else(String::new, short)),
                ("p99 µs, first half", short(load.median(0..2, |interval| interval.p99))),
                ("second half", short(load.median(2..4, |interval| interval.p99))),
                ("max other CPU", max(|interval| interval.other_cpus)),
                ("max stall", max(|interval| interval.stalled_share)),
            ]
        };
        Table::from_rows(1, self.steady_loads.iter().map(row))
    }
}

/// Returns the labelled histogram buckets of the time until all ranges were writable.
pub(super) fn buckets(failover: &Failover) -> Vec<(String, usize)> {
    let buckets = failover.all_ranges_millis.histogram().into_iter();
    buckets.map(|(from, to, count)| (format!("{from:.0} to {to:.0}"), count)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::results::outcomes::{Outages, Restart};

    #[test]
    fn the_restart_table_shows_the_replayed_size() {
        let (unflushed_bytes, ready_seconds, response_seconds) = (112 << 20, 1.25, 1.5);
        let restart = Restart { server: "uring".into(), unflushed_bytes, ready_seconds, response_seconds };
        let table = Report { restarts: vec![restart], ..Report::default() }.restart().render();
        let row: Vec<_> = table.lines().last().into_iter().flat_map(str::split_ascii_whitespace).collect();
        assert_eq!(row, ["uring", "112", "1.25", "1.50"]);
    }

    #[test]
    fn the_steady_table_shows_spread_and_growth() {
        let interval = |p99, mebibytes: u64| Interval {
            operations_per_second: 9000.0,
            p99,
            cpu_micros: 20.0,
            other_cpus: mebibytes as f64 / 1000.0,
            stalled_share: p99 / 10_000.0,
            resident_bytes: mebibytes << 20,
        };
        let intervals = vec![interval(400.0, 80), interval(300.0, 100), interval(500.0, 101), interval(500.0, 102)];
        let load = SteadyLoad { server: "uring".into(), offered_per_second: 9000.0, intervals };
        let table = Report { steady_loads: vec![load], ..Report::default() }.steady().render();
        let row: Vec<_> = table.lines().last().into_iter().flat_map(str::split_ascii_whitespace).collect();
        assert_eq!(row, ["uring", "9,000", "40", "0", "0", "102", "2.00", "350", "500", "10%", "5%"]);
    }

    #[test]
    fn outages_are_shown_as_quantiles_and_a_histogram() {
        let outages = |millis: &[u64]| millis.iter().copied().map(Duration::from_millis).collect();
        let (range_millis, all_ranges_millis) = (outages(&[640, 660, 710]), outages(&[645, 710]));
        let failover =
            Failover { server: "uring".into(), kills: 2, writes: 12_345, regions: 26, range_millis, all_ranges_millis };
        let mut report = Report { failovers: vec![failover], ..Report::default() };
        let rows = |table: Table| -> Vec<String> {
            table.rows().0[1..].iter().map(|row| row.join(" ").trim_end().to_owned()).collect()
        };
        let of_ranges = "uring its ranges 3 660 710 710 710 2 12,345 26";
        assert_eq!(rows(report.failover()), [of_ranges, "uring all ranges 2 645 710 710 710"]);
        let counted = ["640 to 650 1 ▪", "650 to 660 0", "660 to 670 0", "670 to 680 0"];
        assert_eq!(rows(report.outages())[..4], counted.map(|row| format!("uring {row}")));
        report.failovers[0].all_ranges_millis = Outages::default();
        assert_eq!(rows(report.failover()), [of_ranges], "older reports lack the all-ranges times");
        assert!(report.outages().is_empty());
    }
}
