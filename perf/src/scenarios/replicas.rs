//! A three-node cluster with three replicas: the cost of replication, and the failover time.

use anyhow::Result;

use crate::scenarios::{Results, Run, failover};
use crate::server::cluster::ClusterConfig;
use crate::server::monitor::Monitor;
use crate::server::multi_node::MultiNode;
use crate::suite::{REPLICAS, Subject};

/// One-second PD heartbeats, so that replicas are placed within seconds. Election timeouts keep their defaults.
pub(crate) const SETTINGS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// Measures raw get and put in closed loops, then failover.
///
/// # Errors
/// Fails if the nodes do not start.
pub(crate) async fn run(run: Run, io: String) -> Result<Results> {
    with_replicas(&run, &io, async |cluster, subject, results| {
        results.cases = subject.replicated().await?;
        results.failovers.push(failover::measure(cluster, &io, run.settings.keys, run.kills).await?);
        Ok(())
    })
    .await
}

/// Starts the nodes, loads the raw keys, runs `measure` and stops the nodes.
pub(super) async fn with_replicas(
    run: &Run,
    io: &str,
    measure: impl AsyncFnOnce(&mut MultiNode<'_>, &Subject, &mut Results) -> Result<()>,
) -> Result<Results> {
    let dir = run.dir.join("replicas");
    let config = ClusterConfig { settings: SETTINGS, ..run.cluster_config(io, &dir) };
    let mut cluster = MultiNode::start(config, run.cpus, REPLICAS).await?;
    let mut results = Results::default();
    let measured = async {
        cluster.replicate().await?;
        let (monitor, client) = (cluster.monitor()?, cluster.client().await?);
        let subject =
            Subject { name: io.to_owned(), monitor, pd_monitor: Monitor::default(), client, settings: run.settings };
        subject.load_raw().await?;
        measure(&mut cluster, &subject, &mut results).await
    };
    results.failure = measured.await.err();
    cluster.stop().await;
    Ok(results)
}
