//! Keeps the regions of an API V2 cluster split at the bounds of every keyspace.
//!
//! Stores do not register their API version, so PD infers it. When an API V2 node starts, it requests a split at the
//! bounds of the default keyspace. If the regions are split there, PD splits them at the bounds of all other keyspaces
//! too. The regions are the only state, so a new PD leader continues where the last one stopped.

use super::LeaderState;
use super::split::split_at;
use bytes::Bytes;
use std::rc::Rc;
use std::time::Duration;

/// The interval between checks for missing bounds.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of keys per split request.
const BATCH_KEYS: usize = 64;
/// Attempts per batch, of one second each.
const ROUNDS: u64 = 3;

/// Retries failed or interrupted splits until the term ends.
pub(crate) async fn keep_keyspace_bounds(leader_state: Rc<LeaderState>) {
    loop {
        executor::sleep(CHECK_INTERVAL).await;
        if leader_state.is_serving() {
            split_all_keyspaces(&leader_state).await;
        }
    }
}

/// Splits at the missing bounds of all keyspaces, if the cluster uses API V2.
pub(crate) async fn split_all_keyspaces(leader_state: &LeaderState) {
    if leader_state.regions.tree().has_keyspace_bounds() {
        let ids: Vec<u32> = leader_state.peek().keyspaces(0, 0).iter().map(|meta| meta.id).collect();
        split_keyspaces(leader_state, &ids).await;
    }
}

/// Splits at the missing bounds of these keyspaces and waits for the result, if the cluster uses API V2.
pub(crate) async fn split_keyspaces(leader_state: &LeaderState, ids: &[u32]) {
    let mut missing: Vec<Bytes> = {
        let region_tree = leader_state.regions.tree();
        if !region_tree.has_keyspace_bounds() {
            return;
        }
        let bounds = ids.iter().flat_map(|id| base::keyspace::bounds(*id));
        bounds.filter(|key| !region_tree.is_region_start(key)).map(Bytes::from).collect()
    };
    missing.sort();
    missing.dedup();
    for keys in missing.chunks(BATCH_KEYS) {
        let (percentage, _) = split_at(leader_state, keys, ROUNDS).await;
        if percentage < 100 {
            tracing::warn!(percentage, "regions are not yet split at all keyspace bounds; PD will try again");
        }
    }
}
