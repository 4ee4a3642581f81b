//! `basalt ctl prefer-replica`: has a region whose replicas differ serve the data of one of them.

use anyhow::{Context as _, Result};
use serde_json::json;
use server::Comparer;

use super::cluster::Cluster;
use super::console::Console;

#[derive(clap::Args)]
pub(super) struct PreferArgs {
    /// ID of the region, as `basalt ctl health` prints it.
    #[arg(long)]
    region: u64,
    /// ID of the store whose data all clients are to see.
    #[arg(long)]
    store: u64,
}

pub(super) async fn run(args: PreferArgs, cluster: &Cluster, console: &Console) -> Result<()> {
    let PreferArgs { region, store } = args;
    let comparer = Comparer::new(cluster.pd_client().await?, cluster.channels.clone());
    comparer
        .prefer(region, store)
        .await
        .with_context(|| format!("failed to prefer store {store} in region {region}"))?;
    let text =
        format!("a voter with the data of store {store} will lead region {region}; all replicas keep their data\n");
    console.result(&json!({ "region": region, "store": store }), &text)
}
