//! Tables of what happens to nodes: when they are killed, and under a load that goes on.

use crate::case::Section;
use crate::report::Report;
use crate::report::table::{Table, grouped, short};
use crate::report::tables::percent;
use crate::scenarios::failover::Failover;
use crate::scenarios::steady::{SLOT_SECONDS, Slot};

impl Report {
    /// Two lines for each cluster whose leaders were killed.
    pub(super) fn failover(&self) -> Table {
        let head = [
            "server",
            "until writable",
            "times",
            "p50 ms",
            "p90",
            "p99",
            "max",
            "kills",
            "writes, none lost",
            "regions, all replicas equal",
        ];
        let mut table = Table::new(&head, 2);
        for found in &self.failovers {
            let counts = [f64::from(found.kills), found.writes as f64, found.regions as f64].map(grouped);
            let lines =
                [("a range that it led", &found.gaps_millis, &counts[..]), ("all ranges", &found.whole_millis, &[])];
            for (what, gaps, counts) in lines.into_iter().filter(|(_, gaps, _)| gaps.count() > 0) {
                let mut row = vec![found.server.clone(), what.to_owned(), gaps.count().to_string()];
                row.extend([0.5, 0.9, 0.99, 1.0].map(|quantile| short(gaps.quantile(quantile))));
                row.extend_from_slice(counts);
                table.row(row);
            }
        }
        table
    }

    /// How many kills were over within which time.
    pub(super) fn gaps(&self) -> Table {
        let mut table = Table::new(&["server", "ms", "kills", ""], 2);
        table.text_last();
        for found in &self.failovers {
            for (slot, count) in slots(found) {
                table.row(vec![found.server.clone(), slot, count.to_string(), "▪".repeat(count)]);
            }
        }
        table
    }

    /// One line for each thing that happened to a cluster while it was written to.
    pub(super) fn trouble(&self) -> Table {
        let mut table = Table::new(&["server", "while", "seconds", "puts", "p50", "p90", "p99", "max", ""], 2);
        table.text_last();
        for cell in self.section(Section::Trouble) {
            let (latency, puts) = (&cell.latency, grouped(cell.operations as f64));
            let mut row = vec![cell.server.clone(), cell.path.clone(), short(cell.seconds), puts];
            row.extend([latency.p50, latency.p90, latency.p99, latency.max].map(|micros| short(micros / 1000.0)));
            row.push(cell.note.clone());
            table.row(row);
        }
        table
    }

    /// One line for each node that was killed and started again.
    pub(super) fn restart(&self) -> Table {
        let mut table = Table::new(&["server", "MiB unflushed", "seconds until ready", "until the first answer"], 1);
        for found in &self.restarts {
            let mebibytes = (found.unflushed_bytes >> 20).to_string();
            let seconds = [found.ready_seconds, found.answer_seconds].map(short);
            table.row([vec![found.server.clone(), mebibytes], seconds.to_vec()].concat());
        }
        table
    }

    /// One line for each node under a steady load.
    pub(super) fn steady(&self) -> Table {
        let head = [
            "server",
            "offered/s",
            "seconds",
            "ops/s: spread %",
            "CPU µs: spread %",
            "MiB resident",
            "growth %",
            "p99 µs, first half",
            "second half",
            "others, most",
            "S, most",
        ];
        let mut table = Table::new(&head, 1);
        for load in &self.steady_loads {
            let seconds = load.slots.len() as u64 * SLOT_SECONDS;
            let mut row = vec![load.server.clone(), grouped(load.offered_per_second), seconds.to_string()];
            let spreads =
                [load.spread_percent(|slot| slot.operations_per_second), load.spread_percent(|slot| slot.cpu_micros)];
            row.extend(spreads.map(short));
            row.push(short(load.median(3..4, Slot::resident_mebibytes)));
            row.push(load.growth_percent().map_or_else(String::new, short));
            row.extend([0..2, 2..4].map(|half| short(load.median(half, |slot| slot.p99))));
            row.push(percent(load.slots.iter().map(|slot| slot.other_cpus).fold(0.0, f64::max)));
            row.push(percent(load.slots.iter().map(|slot| slot.stalled_share).fold(0.0, f64::max)));
            table.row(row);
        }
        table
    }
}

/// After how many kills every range was writable within which time.
pub(super) fn slots(found: &Failover) -> Vec<(String, usize)> {
    let slots = found.whole_millis.histogram().into_iter();
    slots.map(|(from, to, count)| (format!("{from:.0} to {to:.0}"), count)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::scenarios::failover::Gaps;
    use crate::scenarios::restart::Restart;
    use crate::scenarios::steady::SteadyLoad;

    #[test]
    fn a_restart_is_told_with_what_there_was_to_replay() {
        let (unflushed_bytes, ready_seconds, answer_seconds) = (112 << 20, 1.25, 1.5);
        let restart = Restart { server: "uring".into(), unflushed_bytes, ready_seconds, answer_seconds };
        let table = Report { restarts: vec![restart], ..Report::default() }.restart().render();
        let row: Vec<_> = table.lines().last().into_iter().flat_map(str::split_ascii_whitespace).collect();
        assert_eq!(row, ["uring", "112", "1.25", "1.50"]);
    }

    #[test]
    fn a_steady_load_is_told_by_what_changed() {
        let slot = |p99, mebibytes: u64| Slot {
            operations_per_second: 9000.0,
            p99,
            cpu_micros: 20.0,
            other_cpus: mebibytes as f64 / 1000.0,
            stalled_share: p99 / 10_000.0,
            resident_bytes: mebibytes << 20,
        };
        let slots = vec![slot(400.0, 80), slot(300.0, 100), slot(500.0, 101), slot(500.0, 102)];
        let load = SteadyLoad { server: "uring".into(), offered_per_second: 9000.0, slots };
        let table = Report { steady_loads: vec![load], ..Report::default() }.steady().render();
        let row: Vec<_> = table.lines().last().into_iter().flat_map(str::split_ascii_whitespace).collect();
        assert_eq!(row, ["uring", "9,000", "40", "0", "0", "102", "2.00", "350", "500", "10%", "5%"]);
    }

    #[test]
    fn gaps_are_told_as_quantiles_and_counted() {
        let gaps = |millis: &[u64]| millis.iter().copied().map(Duration::from_millis).collect();
        let (gaps_millis, whole_millis) = (gaps(&[640, 660, 710]), gaps(&[645, 710]));
        let failover =
            Failover { server: "uring".into(), kills: 2, writes: 12_345, regions: 26, gaps_millis, whole_millis };
        let mut report = Report { failovers: vec![failover], ..Report::default() };
        let rows = |table: Table| -> Vec<String> {
            table.rows().0[1..].iter().map(|row| row.join(" ").trim_end().to_owned()).collect()
        };
        let of_ranges = "uring a range that it led 3 660 710 710 710 2 12,345 26";
        assert_eq!(rows(report.failover()), [of_ranges, "uring all ranges 2 645 710 710 710"]);
        let counted = ["640 to 650 1 ▪", "650 to 660 0", "660 to 670 0", "670 to 680 0"];
        assert_eq!(rows(report.gaps())[..4], counted.map(|row| format!("uring {row}")));
        report.failovers[0].whole_millis = Gaps::default();
        assert_eq!(rows(report.failover()), [of_ranges], "an older run did not look at all ranges");
        assert!(report.gaps().is_empty());
    }
}
