//! Three nodes with a replica of everything: what replication costs, and what it is good for.

use crate::scenarios::{Found, Run, failover};
use crate::server::cluster::ClusterConfig;
use crate::server::monitor::Watched;
use crate::server::multi_node::Fleet;
use crate::suite::{REPLICAS, Subject};

/// Nodes report every second, so that replicas are placed within seconds. Elections keep their usual time.
pub(crate) const SETTINGS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// Raw get and put in closed loops, then kills of the node that leads most.
///
/// # Errors
/// If the nodes do not start.
pub(crate) async fn run(run: Run, io: String) -> Result<Found, String> {
    on_a_fleet(&run, &io, async |fleet, subject, found| {
        found.cells = subject.replicated().await?;
        found.failovers.push(failover::measure(fleet, &io, run.settings.keys, run.kills).await?);
        Ok(())
    })
    .await
}

/// Starts the nodes, loads the raw keys, has them measured, and stops them.
pub(super) async fn on_a_fleet(
    run: &Run,
    io: &str,
    measure: impl AsyncFnOnce(&mut Fleet<'_>, &Subject, &mut Found) -> Result<(), String>,
) -> Result<Found, String> {
    let folder = run.folder.join("replicas");
    let config = ClusterConfig { settings: SETTINGS, ..run.cluster(io, &folder) };
    let mut fleet = Fleet::start(config, run.cpus, REPLICAS).await?;
    let mut found = Found::default();
    let measured = async {
        fleet.replicate().await?;
        let (watched, client) = (fleet.watched()?, fleet.client().await?);
        let subject =
            Subject { name: io.to_owned(), watched, driver: Watched::default(), client, settings: run.settings };
        subject.load_raw().await?;
        measure(&mut fleet, &subject, &mut found).await
    };
    found.failure = measured.await.err();
    fleet.stop().await;
    Ok(found)
}
