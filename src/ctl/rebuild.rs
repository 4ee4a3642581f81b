//! `basalt ctl rebuild-replica`: replaces the data of a replica that differs from the others.

use anyhow::{Context as _, Result};
use serde_json::json;
use server::{Comparer, Rebuilt};

use super::cluster::Cluster;
use super::console::Console;

#[derive(clap::Args)]
pub(super) struct RebuildArgs {
    /// ID of the region.
    #[arg(long)]
    region: u64,
    /// ID of the store whose replica is replaced.
    #[arg(long)]
    store: u64,
    /// ID of a store whose replica you know to be good. Required if the majority does not decide.
    #[arg(long)]
    from_store: Option<u64>,
}

pub(super) async fn run(args: RebuildArgs, cluster: &Cluster, console: &Console) -> Result<()> {
    let RebuildArgs { region, store, from_store } = args;
    let comparer = Comparer::new(cluster.pd_client().await?, cluster.channels.clone());
    let rebuilt = comparer.rebuild(region, store, from_store).await;
    let Rebuilt { was_replaced, remaining } =
        rebuilt.with_context(|| format!("failed to rebuild region {region} on store {store}"))?;
    let outcome = if was_replaced { "was rebuilt" } else { "needs no rebuild" };
    let others = remaining
        .as_ref()
        .map_or_else(|| "all replicas are equal".to_owned(), |found| format!("{found}; {}", found.advice()));
    let odd_stores = remaining.map(|difference| difference.odd_stores()).unwrap_or_default();
    let json = json!({ "region": region, "store": store, "rebuilt": was_replaced, "odd_stores": odd_stores });
    console.result(&json, &format!("the replica of region {region} on store {store} {outcome}; {others}\n"))
}
