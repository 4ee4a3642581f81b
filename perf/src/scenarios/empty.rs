//! Resource usage and start time of an empty, idle node.

use std::time::Duration;

use anyhow::Result;

use crate::results::Report;
use crate::results::outcomes::EmptyNode;
use crate::scenarios::Run;
use crate::server::cluster::{Cluster, ClusterConfig};

const CORES: usize = 4;
/// Time for start-up work to finish.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Starts a four-core node twice, and observes it idle after the second start.
pub(crate) async fn measure(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    eprintln!("empty node");
    let config = ClusterConfig { cores: CORES, connections: 1, ..run.cluster_config(io, "empty") };
    let (cluster, first_start_millis) = start(&config).await?;
    cluster.stop().await;
    let (cluster, second_start_millis) = start(&config).await?;
    executor::sleep(SETTLE_TIME).await;
    let (before, started) = (cluster.monitor.sample()?, executor::now());
    executor::sleep(run.idle).await;
    let (after, end) = (cluster.monitor.sample()?, executor::now());
    cluster.stop().await;
    let spent = after.since(&before);
    let seconds = end.since(started).as_secs_f64();
    report.empty = Some(EmptyNode {
        cores: CORES,
        first_start_millis,
        second_start_millis,
        resident_bytes: after.resident_bytes,
        threads: after.threads,
        cpus: spent.cpu_nanos() as f64 / 1e9 / seconds,
        switches_per_second: spent.context_switches as f64 / seconds,
        seconds,
    });
    Ok(())
}

async fn start(config: &ClusterConfig<'_>) -> Result<(Cluster, f64)> {
    let started = executor::now();
    let cluster = Cluster::start(config).await?;
    Ok((cluster, executor::now().since(started).as_secs_f64() * 1000.0))
}
