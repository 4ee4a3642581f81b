//! `/stats/region`: totals over a key range.

use super::encoding::Query;
use super::{Reply, hot, ok, regions, stores};
use crate::leader::LeaderState;
use crate::slices::visit_all;
use pd_core::region_tree::Region;
use pd_core::schedule::view::is_leader_peer;
use serde_json::json;
use std::collections::BTreeMap;

/// A sum per store: its name, whether only leaders count, and what a region adds.
type Column = (&'static str, bool, fn(&Region) -> u64);

const SIZES: [Column; 6] = [
    ("store_leader_count", true, |_| 1),
    ("store_peer_count", false, |_| 1),
    ("store_leader_size", true, Region::size_mib),
    ("store_peer_size", false, Region::size_mib),
    ("store_leader_keys", true, |region| region.approximate_keys),
    ("store_peer_keys", false, |region| region.approximate_keys),
];
const FLOWS: [Column; 6] = [
    ("store_write_bytes", false, |region| region.flow.bytes_written / region.flow_seconds()),
    ("store_write_keys", false, |region| region.flow.keys_written / region.flow_seconds()),
    ("store_write_query", true, |region| region.flow.write_queries / region.flow_seconds()),
    ("store_leader_read_bytes", true, |region| region.flow.bytes_read / region.flow_seconds()),
    ("store_leader_read_keys", true, |region| region.flow.keys_read / region.flow_seconds()),
    ("store_leader_read_query", true, |region| region.flow.read_queries / region.flow_seconds()),
];
const PEER_READS: [&str; 3] = ["store_peer_read_bytes", "store_peer_read_keys", "store_peer_read_query"];

/// `engine` selects the stores of the sums per store. `use_hot` adds their engines, and their flow per second.
pub(super) async fn get(leader_state: &LeaderState, query: &Query) -> Reply {
    let (start, end) = regions::key_range(query, "start_key")?;
    let has_flows = query.is_set("use_hot");
    let columns: Vec<&Column> = SIZES.iter().chain(FLOWS.iter().filter(|_| has_flows)).collect();
    let (mut count, mut empty, mut size, mut keys) = (0_u64, 0_u64, 0_u64, 0_u64);
    let mut by_store: BTreeMap<u64, [u64; SIZES.len() + FLOWS.len()]> = BTreeMap::new();
    let region_tree = leader_state.regions.tree().clone();
    visit_all(region_tree.scan(&start, &end), |region| {
        count += 1;
        empty += u64::from(region.size_mib() <= 1);
        size += region.size_mib();
        keys += region.approximate_keys;
        for peer in &region.meta.peers {
            let is_leader = is_leader_peer(region, peer);
            for (sum, (_, needs_leader, value)) in by_store.entry(peer.store_id).or_default().iter_mut().zip(&columns) {
                *sum += if is_leader || !needs_leader { value(region) } else { 0 };
            }
        }
    })
    .await;
    let engine = |id: u64| Some(stores::label(&leader_state.peek().store(id)?, "engine")?.to_owned());
    if let Some(wanted) = query.text("engine").filter(|wanted| !wanted.is_empty()) {
        by_store.retain(|id, _| engine(*id).is_some_and(|engine| engine == wanted));
    }
    let mut stats = json!({
        "count": count,
        "empty_count": empty,
        "storage_size": size,
        "storage_keys": keys,
        "user_storage_size": size,
        "user_storage_keys": keys,
    });
    for (index, (name, ..)) in columns.iter().enumerate() {
        stats[name] = by_store.iter().map(|(store, sums)| (store.to_string(), sums[index])).collect();
    }
    for &store in by_store.keys().filter(|_| has_flows) {
        stats["store_engine"][store.to_string()] = json!(engine(store));
        for (name, rate) in PEER_READS.into_iter().zip(hot::reads_in_range(leader_state, store, &start, &end)) {
            stats[name][store.to_string()] = json!(rate as u64);
        }
        executor::yield_now().await;
    }
    ok(stats)
}
