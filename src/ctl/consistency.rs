//! `basalt ctl consistency`: have all replicas of a region hash their data at the same entry, and compare.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use proto::{metapb, pdpb};
use serde_json::Value;

use super::cluster::{Cluster, call};
use crate::error_chain;

/// For one question to a status port.
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// For the hashes of one region: a node reads some hundred MiB within it.
const HASH_LIMIT: Duration = Duration::from_secs(120);
/// Regions that are asked for at a time.
const REGIONS_PER_CALL: i32 = 1000;
/// Times that all peers are asked whether they lead.
const ROUNDS: u32 = 20;

/// What came of one region.
enum Verdict {
    Same {
        index: u64,
        keys: u64,
        bytes: u64,
    },
    Different(Vec<(u64, Value)>),
    /// Perhaps its leader moved, or a node is down.
    Unknown(String),
}

impl Cluster {
    /// Compares one region, or all, and prints each.
    ///
    /// # Errors
    /// If replicas differ, or some region could not be compared.
    pub(super) async fn consistency(&self, region: Option<u64>) -> Result<()> {
        let request = pdpb::GetAllStoresRequest { header: self.header(), ..Default::default() };
        let stores = self.pd.get_all_stores(call(), &request).await?.stores;
        let (mut same, mut different, mut unknown) = (0, 0, 0);
        let is_asked = |meta: &metapb::Region| region.is_none_or(|region| region == meta.id);
        let found = self.all_regions().await?.into_iter().filter_map(|found| found.region);
        let mut left: VecDeque<metapb::Region> = found.filter(is_asked).collect();
        while let Some(meta) = left.pop_front() {
            let verdict = self.compare(&stores, &meta).await;
            if let Verdict::Unknown(_) = verdict
                && let Some(heir) = self.heir(&meta).await?
            {
                println!("region {}: has merged into region {}", meta.id, heir.id);
                if left.iter().all(|next| next.id != heir.id) {
                    left.push_back(heir);
                }
                continue;
            }
            println!("region {}: {}", meta.id, describe(&verdict));
            match verdict {
                Verdict::Same { .. } => same += 1,
                Verdict::Different(_) => different += 1,
                Verdict::Unknown(_) => unknown += 1,
            }
        }
        match (different, unknown) {
            (0, 0) if same == 0 => bail!("region not found"),
            (0, 0) => Ok(()),
            (0, unknown) => bail!("failed to compare {unknown} regions"),
            (different, _) => bail!("the replicas of {different} regions differ"),
        }
    }

    /// Compares one region. Replicas collect garbage each by itself, so they hash what a collection at the placement driver's
    /// safe point leaves. If that has risen meanwhile, a replica may have collected more, and a difference says nothing.
    async fn compare(&self, stores: &[metapb::Store], region: &metapb::Region) -> Verdict {
        let tls = self.channels.tls.as_ref();
        for _ in 0..ROUNDS {
            let found = match self.safe_point().await {
                Ok(safe_point) => hashes(stores, region, safe_point, tls).await,
                Err(why) => Err(why),
            };
            let (index, hashes) = match found {
                Ok(found) => found,
                Err(why) => return Verdict::Unknown(error_chain(&why)),
            };
            let first = &hashes[0].1;
            let number = |name: &str| first[name].as_u64().unwrap_or(0);
            if hashes.iter().all(|(_, hash)| hash == first) {
                return Verdict::Same { index, keys: number("keys"), bytes: number("bytes") };
            }
            match self.safe_point().await {
                Ok(safe_point) if safe_point <= number("safe_point") => return Verdict::Different(hashes),
                Ok(_) => {}
                Err(why) => return Verdict::Unknown(error_chain(&why)),
            }
        }
        Verdict::Unknown("the safe point of garbage collection rises again and again".into())
    }

    async fn safe_point(&self) -> Result<u64> {
        let request = pdpb::GetGcSafePointRequest { header: self.header() };
        Ok(self.pd.get_gc_safe_point(call(), &request).await?.safe_point)
    }

    /// The region that has the keys of `gone`, if that is there no more.
    async fn heir(&self, gone: &metapb::Region) -> Result<Option<metapb::Region>> {
        let request = pdpb::GetRegionByIdRequest { header: self.header(), region_id: gone.id, ..Default::default() };
        if self.pd.get_region_by_id(call(), &request).await?.region.is_some() {
            return Ok(None);
        }
        let request =
            pdpb::GetRegionRequest { header: self.header(), region_key: gone.start_key.clone(), ..Default::default() };
        Ok(self.pd.get_region(call(), &request).await?.region)
    }

    /// Every region, as the placement driver knows it.
    pub(super) async fn all_regions(&self) -> Result<Vec<pdpb::Region>> {
        let mut regions: Vec<pdpb::Region> = Vec::new();
        let mut start_key = bytes::Bytes::new();
        loop {
            let request = pdpb::ScanRegionsRequest {
                header: self.header(),
                start_key,
                limit: REGIONS_PER_CALL,
                ..Default::default()
            };
            regions.extend(self.pd.scan_regions(call(), &request).await?.regions);
            let end = regions.last().and_then(|last| last.region.as_ref()).map(|region| region.end_key.clone());
            match end {
                Some(end) if !end.is_empty() && end > request.start_key => start_key = end,
                _ => return Ok(regions),
            }
        }
    }
}

fn describe(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Same { index, keys, bytes } => format!("the same at entry {index}: {keys} keys, {bytes} bytes"),
        Verdict::Different(hashes) => {
            let each = hashes.iter().map(|(store, hash)| format!("store {store}: {hash}"));
            format!("DIFFERENT: {}", each.collect::<Vec<_>>().join(", "))
        }
        Verdict::Unknown(why) => format!("not compared: {why}"),
    }
}

/// Has the region's leader, whoever that is, order the hashes; answers with the index at which they are made.
async fn order(addresses: &[(u64, String)], region: u64, safe_point: u64, tls: Option<&net::Tls>) -> Result<u64> {
    let mut last = anyhow!("the region has no peers");
    for round in 0..ROUNDS {
        if round > 0 {
            // Leaders move.
            executor::sleep(Duration::from_millis(250)).await;
        }
        for (_, address) in addresses {
            match get(address, &format!("/consistency?region={region}&safe_point={safe_point}"), tls).await {
                Ok(answer) => return answer["index"].as_u64().context("the leader's response has no index"),
                Err(why) => last = why,
            }
        }
    }
    Err(last)
}

/// What each replica found at the entry of that index, with its store.
async fn hashes(
    stores: &[metapb::Store],
    region: &metapb::Region,
    safe_point: u64,
    tls: Option<&net::Tls>,
) -> Result<(u64, Vec<(u64, Value)>)> {
    let limit = executor::now() + HASH_LIMIT;
    let mut addresses = Vec::new();
    for peer in &region.peers {
        let store = stores.iter().find(|store| store.id == peer.store_id);
        let store = store.with_context(|| format!("PD does not know store {}", peer.store_id))?;
        addresses.push((store.id, store.status_address.clone()));
    }
    'again: loop {
        let index = order(&addresses, region.id, safe_point, tls).await?;
        let mut found = Vec::new();
        for (store, address) in &addresses {
            loop {
                let peer = get(address, &format!("/region?region={}", region.id), tls).await?;
                if peer["hashed"]["index"].as_u64() == Some(index) {
                    found.push((*store, peer["hashed"].clone()));
                    break;
                }
                if executor::now() > limit {
                    bail!("timed out waiting for the hash of store {store} at entry {index}");
                }
                executor::sleep(Duration::from_millis(50)).await;
                // It went to another shard, or came to be by a snapshot.
                let is_past = peer["applied_index"].as_u64() >= Some(index);
                if is_past && peer["hashing"].as_u64() != Some(index) {
                    continue 'again;
                }
            }
        }
        return Ok((index, found));
    }
}

/// A document of a status port.
async fn get(address: &str, path: &str, tls: Option<&net::Tls>) -> Result<Value> {
    let answer = net::fetch(address, tls, ("GET", path), b"", CALL_LIMIT).await?;
    let net::HttpResponse { status, body, .. } = answer;
    if status != 200 {
        bail!("{address}: {}", String::from_utf8_lossy(&body).trim());
    }
    Ok(serde_json::from_slice(&body)?)
}
