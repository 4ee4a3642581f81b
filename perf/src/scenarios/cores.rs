//! Multi-core scaling: the overhead of a second core, and the effect of the connection count on several shards.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;

use crate::case::{Case, Section};
use crate::client::http2::BATCH;
use crate::client::tikv::RpcMode;
use crate::results::Report;
use crate::results::pairs::Pairs;
use crate::scenarios::{Run, with_node};
use crate::server::cluster::{Cluster, ClusterConfig};
use crate::server::monitor::Monitor;
use crate::suite::{PEAK_IN_FLIGHT, RAW_WORKLOADS, SystemUnderTest};
use crate::workload::raw::{self, RawOperation, RawWorkload, raw_workload_name};

/// Number of shards (one per core) in the connection cases, and the connection counts to measure.
const SHARDS: usize = 4;
pub(crate) const CONNECTIONS: [usize; 3] = [1, 4, 64];
/// Operations in flight in the connection cases: one full batch per connection at the highest count.
pub(crate) const CONNECTIONS_IN_FLIGHT: usize = CONNECTIONS[2] * BATCH;
/// Number of regions, enough for each shard to have some.
const REGIONS: u64 = 8;
/// Regions count as balanced after this long without a migration. The node rebalances every second.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
const SETTLE_POLLS_MAX: u32 = 10;

pub(crate) fn workload(cores: usize, op_mode: RawWorkload) -> String {
    format!("{}: {}", counted(cores, "core"), raw_workload_name(op_mode))
}

pub(crate) fn connections_workload(connections: usize, operation: RawOperation) -> String {
    format!("{}, {}", workload(SHARDS, (operation, RpcMode::Batched)), counted(connections, "connection"))
}

/// Formats `1 core` or `2 cores`.
fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Measures a one-core and a two-core node alternately and keeps the median pair of each workload. The nodes inherit
/// the calling thread's CPU affinity.
pub(crate) async fn second_core(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let cpus = executor::allowed_cpus();
    let single = Cluster::start(&run.cluster_config(io, "cores-1")).await?;
    let compare = async |double: &SystemUnderTest| {
        let settings = run.settings.brief();
        let both = [SystemUnderTest::of(&single, io, settings), SystemUnderTest { settings, ..double.clone() }];
        for system in &both {
            prepare(system).await?;
        }
        for op_mode in RAW_WORKLOADS {
            let case = async |side: usize| {
                let case = measure(&both[side], &workload(side + 1, op_mode), op_mode, PEAK_IN_FLIGHT).await?;
                Ok(Case { note: note(side + 1, cpus), ..case })
            };
            let pairs = Pairs::measure(case).await?;
            report.cases.extend_from_slice(pairs.quantile(0.5, |case| case.per_operation.cpu_micros));
        }
        Ok(())
    };
    let result = with_node(run, ClusterConfig { cores: 2, ..run.cluster_config(io, "cores-2") }, compare).await;
    single.stop().await;
    result
}

/// Measures a four-core node with each connection count. The node inherits the calling thread's CPU affinity.
pub(crate) async fn connections(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let note = note(SHARDS, executor::allowed_cpus());
    let config = ClusterConfig { cores: SHARDS, ..run.cluster_config(io, "connections") };
    with_node(run, config, async |system| measure_connections(system, &note, report).await).await
}

/// Loads the keys, and spreads them over the node's shards.
async fn prepare(system: &SystemUnderTest) -> Result<()> {
    system.load_raw().await?;
    raw::split(&system.client, system.settings.keys, REGIONS).await?;
    settle(&system.monitor).await?;
    raw::read_all(&system.client, system.settings.keys).await
}

async fn measure_connections(system: &SystemUnderTest, note: &str, report: &mut Report) -> Result<()> {
    prepare(system).await?;
    let mut keep = |case| report.cases.push(Case { note: note.to_owned(), ..case });
    // Run all gets first, because puts leave the caches cold.
    for operation in [RawOperation::Get, RawOperation::Put] {
        for connections in CONNECTIONS {
            let client = Rc::new(system.client.with_connections(connections));
            let (system, workload) =
                (SystemUnderTest { client, ..system.clone() }, connections_workload(connections, operation));
            keep(measure(&system, &workload, (operation, RpcMode::Batched), CONNECTIONS_IN_FLIGHT).await?);
        }
    }
    Ok(())
}

/// Waits until regions are spread over the shards.
async fn settle(node: &Monitor) -> Result<()> {
    let mut last = None;
    for _ in 0..SETTLE_POLLS_MAX {
        executor::sleep(SETTLE_TIME).await;
        let migrations = Some(node.counters().await?.value("basalt_region_moves_total") as u64);
        if migrations == last {
            break;
        }
        last = migrations;
    }
    Ok(())
}

async fn measure(system: &SystemUnderTest, workload: &str, op_mode: RawWorkload, in_flight: usize) -> Result<Case> {
    let workers = system.raw_workers(op_mode, raw::spread(op_mode.1, in_flight), &mut system.prng());
    system.closed_loop(Section::Cores, workload, in_flight, workers).await
}

/// Returns a note on CPU sharing. The generator runs on the last CPU.
fn note(cores: usize, cpus: usize) -> String {
    if cores > cpus {
        format!("{cores} shards and the generator share {cpus} CPUs")
    } else if cores == cpus {
        "a core shares its CPU with the generator".to_owned()
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_describes_cpu_sharing() {
        assert_eq!(note(1, 2), "");
        assert_eq!(note(2, 2), "a core shares its CPU with the generator");
        assert_eq!(note(4, 2), "4 shards and the generator share 2 CPUs");
    }
}
