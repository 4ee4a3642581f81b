//! `compact`: makes the stores rewrite a key range now, which frees the space of its dead data.
//!
//! The command compacts one CF of one shard at a time, so that the cluster stays fast and an interrupt takes effect soon.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use indicatif::BinaryBytes;
use proto::pdpb::GetRegionByIdRequest;
use serde_json::{Value, json};

use super::{KeyArgs, Keys};
use crate::ctl::cluster::rpc_context;
use crate::ctl::output::{display, items};

const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// A large shard takes hours under a low disk budget.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const CFS: [&str; 3] = ["default", "write", "lock"];

#[derive(clap::Args)]
pub(in crate::ctl) struct CompactArgs {
    /// Start key (inclusive). Without a range, --txn or --keyspace, all data is compacted.
    start: Option<OsString>,
    /// End key (exclusive). Defaults to no end.
    end: Option<OsString>,
    /// Compact the range of this region, on the stores that have it.
    #[arg(long, value_name = "ID", conflicts_with = "start")]
    region: Option<u64>,
    /// Comma-separated IDs of the stores. Defaults to all.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    store: Vec<u64>,
    /// Comma-separated column families. Defaults to all.
    #[arg(long, value_delimiter = ',', value_parser = CFS)]
    cf: Vec<String>,
}

/// What each store compacts.
struct Job<'a> {
    /// In the form of region bounds.
    range: (Bytes, Bytes),
    cfs: Vec<&'a str>,
}

/// Compacts the stores in turn, and prints each step.
///
/// # Errors
/// A store has failed. The others are compacted first.
pub(super) async fn run(keys: &Keys<'_>, args: CompactArgs) -> Result<()> {
    let (range, holders) = select_range(keys, &args).await?;
    let cfs = CFS.into_iter().filter(|name| args.cf.is_empty() || args.cf.iter().any(|cf| cf == name)).collect();
    let job = Job { range, cfs };
    let mut stores: Vec<(u64, String)> = Vec::new();
    for store in keys.cluster.all_stores().await?.iter().map(|item| &item["store"]) {
        let id = store["id"].as_u64().unwrap_or(0);
        if store["state_name"] != "Tombstone" && holders.as_ref().is_none_or(|holders| holders.contains(&id)) {
            stores.push((id, display(&store["status_address"])));
        }
    }
    if let Some(id) = args.store.iter().find(|wanted| stores.iter().all(|(id, _)| id != *wanted)) {
        ensure!(holders.is_none(), "store {id} has no replica of the region; see `basalt ctl region`");
        bail!("there is no store {id}; see `basalt ctl stores`");
    }
    stores.retain(|(id, _)| args.store.is_empty() || args.store.contains(id));
    ensure!(!stores.is_empty(), "the cluster has no stores");

    let (mut results, mut errors, mut total) = (Vec::new(), Vec::new(), (0, 0));
    for (id, address) in stores {
        let mut bytes = (0, 0);
        let outcome = compact_store(keys, &job, (id, &address), &mut bytes).await;
        let mut result = json!({ "id": id, "bytes_before": bytes.0, "bytes_after": bytes.1 });
        if let Err(error) = outcome {
            errors.push(format!("failed to compact store {id}: {}", crate::error_chain(&error)));
            result["error"] = errors.last().cloned().into();
        }
        total = (total.0 + bytes.0, total.1 + bytes.1);
        results.push(result);
    }
    let json = json!({ "stores": results, "bytes_before": total.0, "bytes_after": total.1 });
    keys.console.result(&json, &format!("total: {} -> {}\n", BinaryBytes(total.0), BinaryBytes(total.1)))?;
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    Ok(())
}

/// Returns the range in the form of region bounds, and for a region the stores that have it.
async fn select_range(keys: &Keys<'_>, args: &CompactArgs) -> Result<((Bytes, Bytes), Option<Vec<u64>>)> {
    let has_flags = *keys.args != KeyArgs::default();
    if let Some(region_id) = args.region {
        ensure!(!has_flags, "--region excludes --txn, --keyspace and the other flags about keys");
        let request = GetRegionByIdRequest { header: keys.cluster.header(), region_id, ..Default::default() };
        let region = keys.cluster.pd.get_region_by_id(rpc_context(), &request).await?.region;
        let region = region.context("region not found")?;
        let holders = region.peers.iter().map(|peer| peer.store_id).collect();
        return Ok(((region.start_key, region.end_key), Some(holders)));
    }
    if args.start.is_none() && !has_flags {
        return Ok(Default::default());
    }
    let [start, end] = [&args.start, &args.end].map(|key| key.as_deref().unwrap_or_default());
    let ((start, end), scope) = (keys.parse_range(start, end)?, keys.args.client(keys.cluster).await?.scope);
    Ok(((scope.region_key(&scope.full_key(&start)), scope.region_key(&scope.full_end(&end))), None))
}

/// Adds the sizes before and after each step to `bytes`.
async fn compact_store(
    keys: &Keys<'_>,
    job: &Job<'_>,
    (id, address): (u64, &str),
    bytes: &mut (u64, u64),
) -> Result<()> {
    let tls = keys.cluster.channels.tls.as_ref();
    let response = net::fetch(address, tls, ("GET", "/status"), b"", STATUS_TIMEOUT).await?;
    ensure!(response.status == 200, "{}", String::from_utf8_lossy(&response.body).trim());
    let status: Value = serde_json::from_slice(&response.body).context("it is not a node of Basalt")?;
    ensure!(status["store_id"] == id, "store {} responds at its address", status["store_id"]);
    let steps: Vec<_> =
        items(&status["shards"]).flat_map(|shard| job.cfs.iter().map(move |cf| (&shard["shard"], cf))).collect();
    for (number, (shard, cf)) in (1..).zip(&steps) {
        let (start_key, end_key) = (hex::encode(&job.range.0), hex::encode(&job.range.1));
        let body = json!({ "shard": shard, "cf": cf, "start_key": start_key, "end_key": end_key }).to_string();
        let response = net::fetch(address, tls, ("POST", "/compact"), body.as_bytes(), COMPACTION_TIMEOUT).await?;
        let sizes: Value = match response.status {
            200 => serde_json::from_slice(&response.body)?,
            // A surplus shard was drained and removed meanwhile.
            410 => continue,
            404 | 405 => bail!("its release cannot compact on request; upgrade it"),
            _ => bail!("{}", String::from_utf8_lossy(&response.body).trim()),
        };
        let [before, after] = ["bytes_before", "bytes_after"].map(|name| sizes[name].as_u64().unwrap_or(0));
        *bytes = (bytes.0 + before, bytes.1 + after);
        let (count, before, after) = (steps.len(), BinaryBytes(before), BinaryBytes(after));
        keys.console.progress(&format!("store {id} [{number}/{count}]: shard {shard}, {cf}: {before} -> {after}\n"))?;
    }
    Ok(())
}
