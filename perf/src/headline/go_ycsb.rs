//! Stock go-ycsb on a cluster of each build in turn.
//!
//! The client needs more CPU than the nodes, so nothing is pinned, and the figure to compare is the nodes' CPU time per
//! operation.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::rows::{Goal, Rows};
use super::testbed::{LOAD_SETTLE_MAX, node_settings, start_clusters};
use super::{Headline, Plan};
use crate::results::pairs::alternate;
use crate::server::child::Child;
use crate::server::multi_node::MultiNode;
use crate::server::page_cache;
use crate::table::{grouped, short};

/// The workloads in the order in which they run, and their operations per round at scale 1.
const WORKLOADS: [(char, u64); 3] = [('c', 100_000), ('a', 30_000), ('e', 2000)];
const TIMEOUT: Duration = Duration::from_secs(3600);
/// Time limit for the compactions after a round. Their CPU time counts towards the round.
const SETTLE_MAX: Duration = Duration::from_secs(10);
/// The share of the operations that must succeed. Transactions may meet write conflicts.
const SUCCESS_SHARE_MIN: f64 = 0.9;

/// A cluster and its records of 1 KB, at scale 1.
pub(super) struct Setup {
    pub(super) case: Headline,
    /// The value of go-ycsb's `tikv.type`.
    api: &'static str,
    nodes: usize,
    records: u64,
    cache_mib: u64,
    /// For each of [`WORKLOADS`], the target for the baseline's CPU time divided by ours.
    targets: [f64; 3],
}

pub(super) static SETUPS: [Setup; 3] = [
    Setup {
        case: Headline::YcsbCached,
        api: "raw",
        nodes: 1,
        records: 100_000,
        cache_mib: 1024,
        targets: [1.3, 1.7, 2.0],
    },
    Setup {
        case: Headline::YcsbUncached,
        api: "raw",
        nodes: 1,
        records: 1_000_000,
        cache_mib: 96,
        targets: [2.5, 2.0, 2.0],
    },
    Setup { case: Headline::YcsbTxn, api: "txn", nodes: 3, records: 200_000, cache_mib: 64, targets: [2.5, 2.0, 4.0] },
];

pub(super) fn is_case(case: Headline) -> bool {
    SETUPS.iter().any(|setup| setup.case == case)
}

/// The results of one execution of go-ycsb.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Totals {
    /// Successful operations.
    operations: f64,
    operations_per_second: f64,
    p999_micros: f64,
    /// CPU time of all nodes per operation.
    cpu_micros: f64,
}

pub(super) async fn measure(plan: &Plan, setup: &Setup, rows: &mut Rows) -> Result<()> {
    let records = plan.args.scaled(setup.records);
    let cache_bytes = (setup.cache_mib << 20) / setup.records * records;
    let clusters =
        start_clusters(plan, plan.run().cpus.unpinned(), setup.nodes, |_| node_settings(cache_bytes)).await?;
    let client = GoYcsb { plan, api: setup.api, records };
    let mut loads = Vec::new();
    for cluster in &clusters {
        loads.push(vec![client.execute(cluster, "load", ('a', records), LOAD_SETTLE_MAX).await?]);
    }
    let mut results = vec![("load".to_owned(), Goal::Lower, loads)];
    for ((letter, operations), target) in WORKLOADS.into_iter().zip(setup.targets) {
        let workload = (letter, plan.args.scaled(operations).min(operations));
        let round = async |side: usize| client.execute(&clusters[side], "run", workload, SETTLE_MAX).await;
        let rounds = alternate(clusters.len(), plan.rounds(), round).await?;
        results.push((letter.to_uppercase().to_string(), Goal::TimesLower(target), rounds));
    }
    let data =
        format!("{} records of 1 KB, block cache of {} MB", grouped(records as f64), short(cache_bytes as f64 / 1e6));
    let rows = rows.case(&format!("go-ycsb, {}, {}-node cluster", setup.api, setup.nodes), &data);
    for (name, goal, totals) in results {
        rows.add(&format!("{name}: CPU µs"), goal, &totals, |totals| totals.cpu_micros);
        rows.add(&format!("{name}: operations/s"), Goal::Higher, &totals, |totals| totals.operations_per_second);
        rows.add(&format!("{name}: p99.9 ms"), Goal::Lower, &totals, |totals| totals.p999_micros / 1000.0);
    }
    Ok(())
}

struct GoYcsb<'a> {
    plan: &'a Plan,
    api: &'static str,
    records: u64,
}

impl GoYcsb<'_> {
    /// Runs `go-ycsb load` or `go-ycsb run`, and waits up to `settle` for the compactions that it causes.
    async fn execute(
        &self,
        cluster: &MultiNode<'_>,
        verb: &str,
        (letter, operations): (char, u64),
        settle: Duration,
    ) -> Result<Totals> {
        let dir = self.plan.args.go_ycsb.as_ref().context("--go-ycsb is missing")?.display();
        let (program, workload) = (format!("{dir}/go-ycsb"), format!("{dir}/workloads/workload{letter}"));
        // By default go-ycsb serves pprof on all interfaces.
        let properties = format!(
            "tikv.pd={} tikv.type={} tikv.conncount=2 recordcount={} operationcount={operations} threadcount=64 \
             requestdistribution=uniform maxscanlength=100 debug.pprof=127.0.0.1:0",
            cluster.pd(),
            self.api,
            self.records
        );
        let mut arguments = vec![verb, "tikv", "-P", &workload, "--interval", "9999"];
        arguments.extend(properties.split(' ').flat_map(|property| ["-p", property]));
        let (log, monitor) = (self.plan.run().dir.join("go-ycsb.log"), cluster.monitor()?);
        page_cache::fill(cluster.dir())?;
        let before = monitor.cpu_nanos();
        let has_succeeded = Child::launch_program(&program, &arguments, &log)?.finish(TIMEOUT).await;
        monitor.wait_until_idle(settle).await;
        let cpu_nanos = monitor.cpu_nanos().saturating_sub(before);
        let output = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();
        let last = output.lines().next_back().unwrap_or("no output");
        let totals = parse_totals(&output, cpu_nanos).filter(|_| has_succeeded);
        let totals = totals.with_context(|| format!("go-ycsb {verb} of workload {letter} failed: {last}"))?;
        ensure!(
            totals.operations >= operations as f64 * SUCCESS_SHARE_MIN,
            "go-ycsb {verb} of workload {letter}: only {} of {operations} operations succeeded",
            totals.operations
        );
        Ok(totals)
    }
}

/// Parses the last line like `TOTAL - Takes(s): 1.5, Count: 300, …`, which covers the successful operations.
fn parse_totals(output: &str, cpu_nanos: u64) -> Option<Totals> {
    let (_, fields) = output.lines().rfind(|line| line.starts_with("TOTAL "))?.split_once("- ")?;
    let field = |name: &str| fields.split(", ").find_map(|field| field.strip_prefix(name)?.trim().parse::<f64>().ok());
    let operations = field("Count:")?;
    Some(Totals {
        operations,
        operations_per_second: field("OPS:")?,
        p999_micros: field("99.9th(us):")?,
        cpu_micros: cpu_nanos as f64 / 1000.0 / operations,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_total_is_parsed() {
        let line = |name, count| {
            format!("{name} - Takes(s): 2.0, Count: {count}, OPS: 50.5, 99.9th(us): 700, 99.99th(us): 9\n")
        };
        let output = [line("TOTAL ", 1), line("TOTAL ", 100), line("READ_ERROR", 5)].concat();
        let totals = Totals { operations: 100.0, operations_per_second: 50.5, p999_micros: 700.0, cpu_micros: 3.0 };
        assert_eq!(parse_totals(&output, 300_000), Some(totals));
        assert_eq!(parse_totals(&line("READ_ERROR", 5), 1), None);
    }
}
