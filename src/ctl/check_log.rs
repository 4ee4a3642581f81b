//! Checks the Raft logs of a stopped node for corruption.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use proto::metapb;
use serde_json::json;
use server::NodeIdent;
use shard::ApiMode;

use super::cluster::Cluster;
use super::console::Console;
use crate::config::Config;
use crate::engine::RocksSource;

#[derive(clap::Args)]
pub(super) struct CheckLogArgs {
    /// Data directory of the node.
    #[arg(long, env = "BASALT_DATA_DIR")]
    data_dir: PathBuf,
    /// Accept the lost writes, so that regions without another replica serve again from the next start.
    #[arg(long)]
    accept_data_loss: bool,
    /// Declare that no other node has replicas, instead of asking PD.
    #[arg(long, requires = "accept_data_loss")]
    no_other_replicas: bool,
    /// The node's configuration file, which an encrypted directory needs for its master key.
    #[arg(long)]
    config: Option<PathBuf>,
}

/// Prints the corruption in each shard, and optionally accepts the data loss. Accepting asks PD which regions have
/// other replicas, because the lost entries may include conf changes.
///
/// # Errors
/// A log is damaged and its loss was not accepted, the data directory cannot be read, or PD is needed and unreachable.
pub(super) async fn run(
    args: CheckLogArgs,
    connect: impl AsyncFnOnce() -> Result<Cluster>,
    console: &Console,
) -> Result<()> {
    let mut config = Config::load(args.config.as_deref())?;
    // The node may have inherited its format. The check of the logs reports an unreadable `node.json`.
    if let (ApiMode::V1, Ok(Some(ident))) = (config.api(), NodeIdent::load(&args.data_dir).await) {
        (config.api_version, config.enable_ttl) = (if ident.api == "V2" { 2 } else { 1 }, ident.api != "V1");
    }
    // O_DIRECT matters only to a running node, which checks for it itself.
    executor::LogFile::allow_buffered(true);
    let sizing = crate::config::Sizing::new(&config, &crate::config::Machine::detect(), 1, 0)?;
    let source = Arc::new(RocksSource::new(&config, &sizing));
    let regions = match (args.accept_data_loss, args.no_other_replicas) {
        (false, _) => None,
        (true, true) => Some(Vec::new()),
        (true, false) => {
            let regions = regions_from_pd(&args.data_dir, &config, connect).await;
            Some(regions.context(
                "failed to ask PD which regions have other replicas (if none does, pass --no-other-replicas)",
            )?)
        }
    };
    let reports = server::check_node_logs(&args.data_dir, source, &sizing.log, regions.as_deref()).await?;
    let is_settled = args.accept_data_loss || reports.iter().all(|(_, report)| report.is_intact());
    let (mut shards, mut text) = (Vec::new(), String::new());
    for (shard, report) in reports {
        let state = if report.is_intact() { "whole" } else { "damaged" };
        text += &format!("shard {shard}: {state}\n");
        let evidence: Vec<String> = report.evidence.iter().map(ToString::to_string).collect();
        text.extend(evidence.iter().map(|evidence| format!("  {evidence}\n")));
        let mut regions = Vec::new();
        for region in report.regions {
            let state = if region.is_accepted { "serves from the next start on" } else { "closed" };
            text += &format!(
                "  region {} (peer {}): entries applied up to {}, known to be committed up to {}; {state}\n",
                region.region, region.peer, region.applied, region.committed
            );
            regions.push(json!({
                "region": region.region.0,
                "peer": region.peer.0,
                "applied": region.applied,
                "committed": region.committed,
                "accepted": region.is_accepted,
            }));
        }
        shards.push(json!({ "shard": shard.0, "state": state, "evidence": evidence, "regions": regions }));
    }
    console.result(&shards.into(), &text)?;
    ensure!(is_settled, "a Raft log is damaged; see \"Corrupt Raft log\" in docs/troubleshooting.md");
    Ok(())
}

async fn regions_from_pd(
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
