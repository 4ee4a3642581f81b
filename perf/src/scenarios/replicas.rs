//! A three-node cluster with three replicas: the cost of replication, and the failover time.

use anyhow::Result;

use crate::case::Section;
use crate::results::Report;
use crate::scenarios::{Run, failover};
use crate::server::cluster::ClusterConfig;
use crate::server::monitor::Monitor;
use crate::server::multi_node::MultiNode;
use crate::suite::{REPLICAS, SystemUnderTest};

const IN_FLIGHT: [usize; 3] = [16, 64, 256];
/// One-second PD heartbeats, so that replicas are placed within seconds. Election timeouts keep their defaults.
pub(crate) const SETTINGS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// Measures raw get and put in closed loops, then failover.
pub(crate) async fn run(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_replicas(run, io, async |cluster, system| {
        report.cases.extend(system.raw_loops(Section::Replicas, &IN_FLIGHT).await?);
        report.failovers.push(failover::measure(cluster, io, run.settings.keys, run.kills).await?);
        Ok(())
    })
    .await
}

/// Starts the nodes, loads the raw keys, runs `measure` and stops the nodes.
pub(super) async fn with_replicas(
    run: &Run,
    io: &str,
    measure: impl AsyncFnOnce(&mut MultiNode<'_>, &SystemUnderTest) -> Result<()>,
) -> Result<()> {
    let config = ClusterConfig { settings: SETTINGS.into(), ..run.cluster_config(io, "replicas") };
    let mut cluster = MultiNode::start(config, run.cpus, REPLICAS).await?;
    let measured = async {
        cluster.replicate().await?;
        let (monitor, client) = (cluster.monitor()?, cluster.client().await?);
        let system = SystemUnderTest {
            name: io.to_owned(),
            monitor,
            pd_monitor: Monitor::default(),
            client,
            settings: run.settings,
        };
        system.load_raw().await?;
        measure(&mut cluster, &system).await
    };
    let result = measured.await;
    cluster.stop().await;
    result
}
