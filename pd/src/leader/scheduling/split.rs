//! Splits regions at keys given by a client. PD sends the split to each region's leader on its heartbeat stream.

use super::LeaderState;
use super::operators::add_operator_of_batch;
use crate::slices::{Slice, visit_all};
use bytes::Bytes;
use pd_core::schedule::Request;
use proto::pdpb::*;
use std::collections::BTreeMap;
use std::time::Duration;

/// The default and the maximum number of attempts.
const ROUNDS: u64 = 5;
const ROUNDS_MAX: u64 = 20;
/// The interval and the number of progress checks per attempt.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_PER_ROUND: usize = 20;

/// Splits until each key starts a region or the attempts run out. Returns the percentage of keys that start a
/// region, and the ids of those regions.
pub(crate) async fn split_at(leader_state: &LeaderState, keys: &[Bytes], retry_limit: u64) -> (u64, Vec<u64>) {
    let rounds = if retry_limit == 0 { ROUNDS } else { retry_limit.min(ROUNDS_MAX) };
    'rounds: for _ in 0..rounds {
        super::refresh_stores(leader_state);
        let (missing, mut slice) = (not_yet_split(leader_state, keys).await, Slice::start());
        for (region, keys) in missing {
            request_split(leader_state, region, keys).await;
            slice.step().await;
        }
        for _ in 0..POLLS_PER_ROUND {
            if not_yet_split(leader_state, keys).await.is_empty() {
                break 'rounds;
            }
            executor::sleep(POLL_INTERVAL).await;
        }
    }
    let region_tree = leader_state.regions.tree();
    let starting_at = |key: &Bytes| region_tree.by_key(key).filter(|region| region.meta.start_key == *key);
    let done: Vec<u64> = keys.iter().filter_map(starting_at).map(|region| region.meta.id).collect();
    let percentage = if keys.is_empty() { 100 } else { done.len() * 100 / keys.len() };
    (percentage as u64, done)
}

/// Returns the keys that do not start a region, grouped by the region that contains them.
async fn not_yet_split(leader_state: &LeaderState, keys: &[Bytes]) -> BTreeMap<u64, Vec<Bytes>> {
    let region_tree = leader_state.regions.tree().clone();
    let mut missing: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
    visit_all(keys, |key| {
        if let Some(region) = region_tree.by_key(key).filter(|region| region.meta.start_key != *key) {
            missing.entry(region.meta.id).or_default().push(key.clone());
        }
    })
    .await;
    missing
}

async fn request_split(leader_state: &LeaderState, region: u64, mut keys: Vec<Bytes>) {
    keys.sort();
    keys.dedup();
    let split = Request::Split(CheckPolicy::Usekey, keys);
    if let Err(error) = add_operator_of_batch(leader_state, region, &split).await {
        tracing::debug!(region, %error, "failed to request a region split");
    }
}
