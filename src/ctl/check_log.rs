//! Damaged raft logs in the folder of a node that does not run.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use proto::metapb;
use server::NodeIdent;

use super::cluster::Cluster;
use crate::config::Config;
use crate::engine::RocksSource;

#[derive(clap::Args)]
pub(super) struct DamageArgs {
    /// The node's folder.
    #[arg(long, env = "BASALT_DATA_DIR")]
    data_dir: PathBuf,
    /// Let regions without another replica serve again, without the writes that were lost.
    #[arg(long)]
    accept: bool,
    /// No other node has replicas: accept without asking the placement driver for them.
    #[arg(long, requires = "accept")]
    alone: bool,
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
}

/// Prints what is damaged, and with `accept` lets it serve again. Which regions have other replicas may be among what is lost: the
/// placement driver of the node's cluster knows, and must answer.
///
/// # Errors
/// The folder cannot be read, or nobody says which regions have other replicas.
pub(super) async fn damage(args: DamageArgs, connect: impl AsyncFnOnce() -> Result<Cluster>) -> Result<()> {
    let config = Config::load(args.config.as_deref())?;
    // The node that runs here is the one to insist on O_DIRECT.
    executor::LogFile::allow_buffered(true);
    let sizing = crate::config::Sizing::new(&config, &crate::config::Machine::detect(), 1, 0)?;
    let source = Arc::new(RocksSource::new(&config, &sizing));
    let known = match (args.accept, args.alone) {
        (false, _) => None,
        (true, true) => Some(Vec::new()),
        (true, false) => {
            let known = known_regions(&args.data_dir, &config, connect).await;
            Some(known.context("failed to ask PD which regions have other replicas (if none does, pass --alone)")?)
        }
    };
    let reports = server::check_node_logs(&args.data_dir, source, &sizing.log, known.as_deref()).await?;
    for (shard, report) in reports {
        let state = if report.is_intact() { "whole" } else { "damaged" };
        println!("shard {shard}: {state}");
        report.evidence.iter().for_each(|what| println!("  {what}"));
        for region in report.regions {
            let state = if region.is_accepted { "serves from the next start on" } else { "closed" };
            println!(
                "  region {} (peer {}): entries applied up to {}, known to be committed up to {}; {state}",
                region.region, region.peer, region.applied, region.committed
            );
        }
    }
    Ok(())
}

async fn known_regions(
    data_dir: &Path,
    config: &Config,
    connect: impl AsyncFnOnce() -> Result<Cluster>,
) -> Result<Vec<metapb::Region>> {
    let cluster = connect().await?;
    if let Some(ident) = NodeIdent::load(data_dir).await? {
        ident.check(cluster.cluster_id, config.api())?;
    }
    let regions = cluster.all_regions().await?;
    Ok(regions.into_iter().filter_map(|region| region.region).collect())
}
