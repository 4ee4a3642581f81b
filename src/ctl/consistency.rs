//! `basalt ctl consistency`: runs the nodes' comparison of replicas at once, and at full speed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::{KeyRange, KeySet};
use pd_client::ReplicaHash;
use proto::{metapb, pdpb};
use serde_json::{Value, json};
use server::{CompareError, Compared, Comparer};

use super::cluster::{Cluster, rpc_context};
use super::console::Console;
use crate::error_chain;

/// How long a region is tried again, for example while it elects a leader or a replica receives a snapshot.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Cluster {
    /// Compares one region, or all regions if `region` is `None`, and prints each result.
    ///
    /// # Errors
    /// Replicas differ, or a region could not be compared.
    pub(super) async fn consistency(&self, region: Option<u64>, console: &Console) -> Result<()> {
        let comparer = Comparer::new(self.pd_client().await?, self.channels.clone());
        let (mut same, mut different, mut unknown) = (0, 0, 0);
        let (mut results, mut tried) = (Vec::new(), KeySet::default());
        let mut unreachable = BTreeMap::new();
        let mut pending = self.untried(&tried).await?;
        pending.retain(|meta| region.is_none_or(|region| region == meta.id));
        while let Some(mut meta) = pending.pop_front() {
            // Each further region of a store that is down would wait as long as the first.
            let outcome = match meta.peers.iter().find_map(|peer| unreachable.get_key_value(&peer.store_id)) {
                Some((store, why)) => Err(CompareError::Unreachable(*store, String::clone(why)).into()),
                None => Box::pin(self.compare(&comparer, &mut meta)).await,
            };
            if let Some(CompareError::Unreachable(store, why)) =
                outcome.as_ref().err().and_then(anyhow::Error::downcast_ref)
            {
                unreachable.insert(*store, why.clone());
            }
            if outcome.is_err()
                && let Some(merge_target) = self.merge_target(&meta).await?
            {
                console.progress(&format!("region {}: has merged into region {}\n", meta.id, merge_target.id))?;
                results.push(json!({ "region": meta.id, "result": "merged", "into": merge_target.id }));
                if pending.iter().all(|next| next.id != merge_target.id) {
                    pending.push_back(merge_target);
                }
                continue;
            }
            let (text, result) = describe(meta.id, &outcome);
            console.progress(&format!("region {}: {text}\n", meta.id))?;
            results.push(result);
            match outcome {
                Ok(compared) if compared.is_equal() => same += 1,
                Ok(_) => different += 1,
                Err(_) => unknown += 1,
            }
            tried.insert(KeyRange { start: meta.start_key, end: meta.end_key });
            if pending.is_empty() && region.is_none() {
                // A region may have split since it was listed.
                pending = self.untried(&tried).await?;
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

    /// Returns the regions that have other keys than the `tried` ones.
    async fn untried(&self, tried: &KeySet) -> Result<VecDeque<metapb::Region>> {
        let regions = self.all_regions().await?.into_iter().filter_map(|found| found.region);
        Ok(regions.filter(|region| !tried.covers(&region.start_key, &region.end_key)).collect())
    }

    /// Compares all replicas of `region`, and updates it if it changes meanwhile.
    async fn compare(&self, comparer: &Comparer, region: &mut metapb::Region) -> Result<Compared> {
        let mut deadline = None;
        loop {
            let error = match Box::pin(comparer.compare(region, true)).await {
                Ok(compared) => {
                    let is_whole = compared.replicas.len() == region.peers.len();
                    ensure!(is_whole || !compared.is_equal(), "a replica that may differ does not respond");
                    return Ok(compared);
                }
                Err(error) => error,
            };
            if executor::now() >= *deadline.get_or_insert(executor::now() + RETRY_TIMEOUT) {
                return Err(error.into());
            }
            executor::sleep(RETRY_PAUSE).await;
            let (header, region_id) = (self.header(), region.id);
            let request = pdpb::GetRegionByIdRequest { header, region_id, ..Default::default() };
            *region = self.pd.get_region_by_id(rpc_context(), &request).await?.region.context("the region is gone")?;
        }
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

/// Returns the outcome as text and as JSON.
fn describe(region: u64, outcome: &Result<Compared>) -> (String, Value) {
    let compared @ Compared { index, safe_point, destroyed_ranges, replicas } = match outcome {
        Ok(compared) => compared,
        Err(error) => {
            let error = error_chain(error);
            return (
                format!("not compared: {error}"),
                json!({ "region": region, "result": "unknown", "error": error }),
            );
        }
    };
    if compared.is_equal() {
        let (keys, bytes) = replicas.iter().map(|(replica, bytes)| (replica.keys, *bytes)).max().unwrap_or_default();
        let mut result = json!({ "region": region, "result": "same", "index": index, "keys": keys, "bytes": bytes });
        let mut text = format!("the same at entry {index}: {keys} keys, {bytes} bytes");
        if *destroyed_ranges > 0 {
            result["destroyed_ranges"] = json!(destroyed_ranges);
            text += &format!(", without {destroyed_ranges} destroyed ranges");
        }
        return (text, result);
    }
    let hashes = replicas.iter().map(|(ReplicaHash { store, hash, keys }, bytes)| {
        (store, json!({ "index": index, "safe_point": safe_point, "hash": hash, "keys": keys, "bytes": bytes }))
    });
    let text: Vec<String> = hashes.clone().map(|(store, hash)| format!("store {store}: {hash}")).collect();
    let replicas: Value = hashes.map(|(store, hash)| json!({ "store": store, "hash": hash })).collect();
    (
        format!("DIFFERENT: {}", text.join(", ")),
        json!({ "region": region, "result": "different", "replicas": replicas }),
    )
}
