//! `basalt ctl consistency`: has all replicas of a region hash their data at the same Raft entry, and compares the
//! hashes.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use proto::{metapb, pdpb};
use serde_json::{Value, json};

use super::cluster::{Cluster, rpc_context};
use super::console::Console;
use crate::error_chain;

/// Timeout of one request to a status server.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the hashes of one region. A node can read several hundred MiB in this time.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts to find a region's leader, and to compare the region under a stable GC safe point.
const ATTEMPTS: u32 = 20;

/// The result of comparing one region.
enum Outcome {
    Same {
        index: u64,
        keys: u64,
        bytes: u64,
    },
    Different(Vec<(u64, Value)>),
    /// The comparison failed, for example because the leader changed or a node is down.
    Unknown(String),
}

impl Cluster {
    /// Compares one region, or all regions if `region` is `None`, and prints each result.
    ///
    /// # Errors
    /// Replicas differ, or a region could not be compared.
    pub(super) async fn consistency(&self, region: Option<u64>, console: &Console) -> Result<()> {
        let request = pdpb::GetAllStoresRequest { header: self.header(), ..Default::default() };
        let stores = self.pd.get_all_stores(rpc_context(), &request).await?.stores;
        let (mut same, mut different, mut unknown) = (0, 0, 0);
        let mut results = Vec::new();
        let is_selected = |meta: &metapb::Region| region.is_none_or(|region| region == meta.id);
        let found = self.all_regions().await?.into_iter().filter_map(|found| found.region);
        let mut pending: VecDeque<metapb::Region> = found.filter(is_selected).collect();
        while let Some(meta) = pending.pop_front() {
            let outcome =
                self.compare(&stores, &meta).await.unwrap_or_else(|error| Outcome::Unknown(error_chain(&error)));
            if let Outcome::Unknown(_) = outcome
                && let Some(merge_target) = self.merge_target(&meta).await?
            {
                console.progress(&format!("region {}: has merged into region {}\n", meta.id, merge_target.id))?;
                results.push(json!({ "region": meta.id, "result": "merged", "into": merge_target.id }));
                if pending.iter().all(|next| next.id != merge_target.id) {
                    pending.push_back(merge_target);
                }
                continue;
            }
            console.progress(&format!("region {}: {}\n", meta.id, describe(&outcome)))?;
            results.push(to_json(meta.id, &outcome));
            match outcome {
                Outcome::Same { .. } => same += 1,
                Outcome::Different(_) => different += 1,
                Outcome::Unknown(_) => unknown += 1,
            }
        }
        console.result(&results.into(), "")?;
        match (different, unknown) {
            (0, 0) if same == 0 => bail!("region not found"),
            (0, 0) => Ok(()),
            (0, unknown) => bail!("failed to compare {unknown} regions"),
            (different, _) => bail!("the replicas of {different} regions differ"),
        }
    }

    /// Compares one region. Each replica runs GC independently, so each hashes only the data that survives GC at PD's
    /// safe point. If the safe point advances meanwhile, a replica may have removed more, so a difference is retried.
    async fn compare(&self, stores: &[metapb::Store], region: &metapb::Region) -> Result<Outcome> {
        let tls = self.channels.tls.as_ref();
        for _ in 0..ATTEMPTS {
            let (index, hashes) = hashes(stores, region, self.safe_point().await?, tls).await?;
            let first = &hashes[0].1;
            let number = |name: &str| first[name].as_u64().unwrap_or(0);
            if hashes.iter().all(|(_, hash)| hash == first) {
                return Ok(Outcome::Same { index, keys: number("keys"), bytes: number("bytes") });
            }
            if self.safe_point().await? <= number("safe_point") {
                return Ok(Outcome::Different(hashes));
            }
        }
        bail!("the GC safe point advanced during every attempt")
    }

    async fn safe_point(&self) -> Result<u64> {
        let request = pdpb::GetGcSafePointRequest { header: self.header() };
        Ok(self.pd.get_gc_safe_point(rpc_context(), &request).await?.safe_point)
    }

    /// Returns the region that covers the start key of `source`, if `source` has been merged away.
    async fn merge_target(&self, source: &metapb::Region) -> Result<Option<metapb::Region>> {
        let request = pdpb::GetRegionByIdRequest { header: self.header(), region_id: source.id, ..Default::default() };
        if self.pd.get_region_by_id(rpc_context(), &request).await?.region.is_some() {
            return Ok(None);
        }
        let request = pdpb::GetRegionRequest {
            header: self.header(),
            region_key: source.start_key.clone(),
            ..Default::default()
        };
        Ok(self.pd.get_region(rpc_context(), &request).await?.region)
    }
}

fn describe(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Same { index, keys, bytes } => format!("the same at entry {index}: {keys} keys, {bytes} bytes"),
        Outcome::Different(hashes) => {
            let each = hashes.iter().map(|(store, hash)| format!("store {store}: {hash}"));
            format!("DIFFERENT: {}", each.collect::<Vec<_>>().join(", "))
        }
        Outcome::Unknown(error) => format!("not compared: {error}"),
    }
}

fn to_json(region: u64, outcome: &Outcome) -> Value {
    match outcome {
        Outcome::Same { index, keys, bytes } => {
            json!({ "region": region, "result": "same", "index": index, "keys": keys, "bytes": bytes })
        }
        Outcome::Different(hashes) => {
            let replicas: Value = hashes.iter().map(|(store, hash)| json!({ "store": store, "hash": hash })).collect();
            json!({ "region": region, "result": "different", "replicas": replicas })
        }
        Outcome::Unknown(error) => json!({ "region": region, "result": "unknown", "error": error }),
    }
}

/// Tries each peer until the leader starts a consistency check. Returns the index at which the replicas hash.
async fn start_check(addresses: &[(u64, String)], region: u64, safe_point: u64, tls: Option<&net::Tls>) -> Result<u64> {
    let mut last_error = anyhow!("the region has no peers");
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            // The leader may be changing.
            executor::sleep(Duration::from_millis(250)).await;
        }
        for (_, address) in addresses {
            match get(address, &format!("/consistency?region={region}&safe_point={safe_point}"), tls).await {
                Ok(response) => return response["index"].as_u64().context("the leader's response has no index"),
                Err(error) => last_error = error,
            }
        }
    }
    Err(last_error)
}

/// Starts a consistency check. Returns its index and each replica's store ID and hash.
async fn hashes(
    stores: &[metapb::Store],
    region: &metapb::Region,
    safe_point: u64,
    tls: Option<&net::Tls>,
) -> Result<(u64, Vec<(u64, Value)>)> {
    let deadline = executor::now() + HASH_TIMEOUT;
    let mut addresses = Vec::new();
    for peer in &region.peers {
        let store = stores.iter().find(|store| store.id == peer.store_id);
        let store = store.with_context(|| format!("PD does not know store {}", peer.store_id))?;
        addresses.push((store.id, store.status_address.clone()));
    }
    'restart: loop {
        ensure!(executor::now() <= deadline, "timed out, because a replica kept passing the entry without hashing");
        let index = start_check(&addresses, region.id, safe_point, tls).await?;
        let mut found = Vec::new();
        for (store, address) in &addresses {
            loop {
                let peer = get(address, &format!("/region?region={}", region.id), tls).await?;
                if peer["hashed"]["index"].as_u64() == Some(index) {
                    found.push((*store, peer["hashed"].clone()));
                    break;
                }
                if executor::now() > deadline {
                    bail!("timed out waiting for the hash of store {store} at entry {index}");
                }
                executor::sleep(Duration::from_millis(50)).await;
                // The peer passed the index without hashing: it migrated to another shard or applied a snapshot.
                let is_past = peer["applied_index"].as_u64() >= Some(index);
                if is_past && peer["hashing"].as_u64() != Some(index) {
                    continue 'restart;
                }
            }
        }
        return Ok((index, found));
    }
}

/// Fetches a JSON document from a node's status server.
async fn get(address: &str, path: &str, tls: Option<&net::Tls>) -> Result<Value> {
    let net::HttpResponse { status, body, .. } = net::fetch(address, tls, ("GET", path), b"", HTTP_TIMEOUT).await?;
    if status != 200 {
        bail!("{address}: {}", String::from_utf8_lossy(&body).trim());
    }
    Ok(serde_json::from_slice(&body)?)
}
