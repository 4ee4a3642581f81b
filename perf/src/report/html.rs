//! Renders a report as a self-contained HTML page: plots, then all tables.

use std::fmt::Write as _;

use crate::case::{Case, Section};
use crate::report::clusters::buckets;
use crate::report::plot::{self, Scale, Series, escape};
use crate::results::Report;
use crate::results::outcomes::{Failover, INTERVAL_SECONDS, Interval};
use crate::results::pairs::Pairs;
use crate::suite::PEAK_IN_FLIGHT;

/// Concurrency of the transaction cases that are plotted.
const TXN_CONCURRENCY: usize = 64;

const HEAD: &str = "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
<meta name=\"viewport\" content=\"width=device-width\">\n<title>Basalt benchmark report</title>\n<style>\n\
:root{color-scheme:light dark;--text:#1c2024;--soft:#667;--grid:#dde1e6}\n\
@media(prefers-color-scheme:dark){:root{--text:#e3e6ea;--soft:#98a1ab;--grid:#333a42}}\n\
body{font:15px/1.5 system-ui,sans-serif;color:var(--text);max-width:1360px;margin:2em auto;padding:0 1.5em}\n\
h1{font-size:1.5em}h2{font-size:1.1em;margin:2em 0 .4em}p,figcaption{color:var(--soft);white-space:pre-line}\n\
.plots{display:grid;grid-template-columns:repeat(auto-fit,minmax(440px,1fr));gap:1.5em 2.5em}figure{margin:0}\n\
svg{width:100%;height:auto}svg text{fill:var(--soft)}\n\
.legend span{margin-right:1.2em;white-space:nowrap}.legend i{display:inline-block;width:.8em;height:.8em;border-radius:2px;\
margin-right:.4em}\n\
.scroll{overflow-x:auto}table{border-collapse:collapse;font-variant-numeric:tabular-nums;font-size:13px}\n\
th,td{padding:.2em .8em .2em 0;text-align:right;white-space:nowrap;border-bottom:1px solid var(--grid)}\n\
th{color:var(--soft);font-weight:500}.text{text-align:left}\n</style>\n";

pub(crate) fn render(report: &Report) -> String {
    let mut out =
        format!("{HEAD}<h1>Basalt benchmark report</h1>\n<p>{}</p>\n<div class=\"plots\">", escape(&report.headline()));
    for (title, plot) in plots(report) {
        if !plot.is_empty() {
            // Writing to a `String` cannot fail.
            let _ = writeln!(out, "<figure><h2>{}</h2>{plot}</figure>", escape(title));
        }
    }
    out.push_str("</div>\n");
    for (title, table, legend) in report.tables() {
        let _ = write!(out, "<h2>{}</h2><div class=\"scroll\"><table>", escape(title));
        let (rows, is_text) = table.rows();
        for (number, row) in rows.iter().enumerate() {
            out.push_str("<tr>");
            for (column, text) in row.iter().enumerate() {
                let tag = if number == 0 { "th" } else { "td" };
                let class = if is_text(column) { " class=\"text\"" } else { "" };
                let _ = write!(out, "<{tag}{class}>{}</{tag}>", escape(text));
            }
            out.push_str("</tr>\n");
        }
        let _ = writeln!(out, "</table></div><p>{}</p>", escape(legend));
    }
    if let Some(empty) = &report.empty {
        let _ = writeln!(out, "<h2>Empty node</h2><p>{}</p>", escape(&crate::report::render_empty(empty)));
    }
    out
}

fn plots(report: &Report) -> Vec<(&'static str, String)> {
    let in_section = |section, in_flight: Option<usize>| {
        let is_match =
            move |case: &&Case| case.section == section && in_flight.is_none_or(|many| case.in_flight == many);
        report.cases.iter().filter(is_match)
    };
    let raw = || in_section(Section::Raw, Some(PEAK_IN_FLIGHT)).filter(|case| !case.workload.starts_with("echo"));
    let at_half = || in_section(Section::Open, None).filter(|case| case.workload.contains("50%"));
    let txn = |in_flight| in_section(Section::Transactions, Some(in_flight));
    let others =
        || in_section(Section::Calls, Some(TXN_CONCURRENCY)).chain(in_section(Section::Replicas, Some(PEAK_IN_FLIGHT)));
    let closed = || raw().chain(others()).chain(txn(TXN_CONCURRENCY));
    let model = report.cost_model();
    let eta = |case: &Case| model.limit(case).map(|limit| (named(case), limit.eta));
    let cpu = |case: &Case| (named(case), case.per_operation.cpu_micros);
    vec![
        ("Efficiency η: throughput / hardware limit", plot::bars(&closed().filter_map(eta).collect::<Vec<_>>(), true)),
        ("Server CPU per operation, µs", plot::bars(&closed().map(cpu).collect::<Vec<_>>(), false)),
        ("Failover: kills by recovery time, ms", plot::bars(&outages(report), false)),
        ("Latency by percentile at 50% of capacity, µs", tails(at_half())),
        ("Latency by percentile, one transaction at a time, µs", tails(txn(1))),
        ("Raw requests over time, 256 in flight: operations/s", slices(raw(), |slice| slice.operations_per_second)),
        ("Raw requests over time, 256 in flight: p99, µs", slices(raw(), |slice| slice.p99)),
        ("Steady load over time: operations/s", steady(report, |interval| interval.operations_per_second)),
        ("Steady load over time: p99, µs", steady(report, |interval| interval.p99)),
        ("Steady load over time: resident memory, MiB", steady(report, Interval::resident_mebibytes)),
        ("Throughput relative to other stores, 64 in flight", plot::bars(&competitor_ratios(report), true)),
    ]
}

fn competitor_ratios(report: &Report) -> Vec<(String, f64)> {
    let bar = |pairs: &Pairs| Some((named(&pairs.0.first()?[1]), pairs.ratio(|case| case.operations_per_second)?[1]));
    report.pairs.iter().filter_map(bar).collect()
}

fn outages(report: &Report) -> Vec<(String, f64)> {
    let of = |failover: &Failover| {
        let server = failover.server.clone();
        buckets(failover).into_iter().map(move |(bucket, count)| (format!("{server}: {bucket}"), count as f64))
    };
    report.failovers.iter().flat_map(of).collect()
}

fn named(case: &Case) -> String {
    format!("{}: {}", case.server, case.workload)
}

/// Plots latency by percentile.
fn tails<'a>(cases: impl Iterator<Item = &'a Case>) -> String {
    let percentile = |one_in: f64| match 100.0 - 100.0 / one_in {
        percent if one_in >= 100.0 => format!("{percent}%"),
        percent => format!("{percent:.0}%"),
    };
    let series = cases.map(|case| Series { name: named(case), points: case.tail.clone() });
    plot::lines(series, Scale::LogXY, percentile)
}

/// Plots a metric over the slices (equal time intervals) of each case.
fn slices<'a>(cases: impl Iterator<Item = &'a Case>, of: impl Fn(&crate::case::Slice) -> f64) -> String {
    let series = cases.map(|case| {
        let each = case.seconds / case.slices.len().max(1) as f64;
        let points = case.slices.iter().enumerate().map(|(at, slice)| ((at + 1) as f64 * each, of(slice)));
        Series { name: named(case), points: points.collect() }
    });
    plot::lines(series, Scale::LogY, |seconds| format!("{seconds:.1} s"))
}

/// Plots a metric over the intervals of each steady load.
fn steady(report: &Report, of: impl Fn(&Interval) -> f64) -> String {
    let series = report.steady_loads.iter().map(|load| {
        let points = (1..).zip(&load.intervals).map(|(end, interval)| ((end * INTERVAL_SECONDS) as f64, of(interval)));
        Series { name: load.server.clone(), points: points.collect() }
    });
    plot::lines(series, Scale::Linear, |seconds| format!("{seconds:.0} s"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Slice;
    use crate::report::limits::tests::{calibration, case, rocks};

    #[test]
    fn the_page_has_plots_and_tables_and_is_self_contained() {
        let slices = vec![Slice { operations_per_second: 5.0, p99: 7.0, cpu_micros: 1.0 }; 3];
        let get = Case { slices, seconds: 3.0, ..case("raw get, unary", 256, 20.0) };
        let cases = vec![case("echo, unary", 1, 8.0), case("echo, unary", 256, 8.0), get];
        let page = render(&Report { cases, calibration: calibration(), rocks: rocks(), ..Report::default() });
        assert_eq!(page.matches("<svg").count(), 4, "η, CPU, rate and p99 over time");
        assert!(page.contains("<td>0.50</td>"), "η in the table");
        assert!(!page.contains("src=") && !page.contains("href=") && !page.contains("url("));
    }
}
