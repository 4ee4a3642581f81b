//! Decides when enough replicas have confirmed the files of an import.
//!
//! The leader and a quorum must have them, so that the data survives the same failures as a committed entry. Any other
//! replica catches up by a snapshot. That costs more than a short wait, so the leader grants one to running stores.
//! A replica that can send this snapshot must have the files too, or the import would strand the last intact ones.

use std::time::Duration;

use base::StoreId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proto::basalt::StagedFiles;
use proto::metapb;
use proto::rpc::{Code, Status};

use crate::import::ImportError;
use crate::import::confirm::{confirm_at, region_of};
use crate::peer::{Health, PeerState, is_quorum};
use crate::state::Shard;
use crate::types::busy;

/// Once a quorum has confirmed, the other running stores get as much time again, and at least this much.
const GRACE_MIN: Duration = Duration::from_secs(1);

/// Returns once the leader may propose the ingestion of `files`.
pub(super) async fn confirm_at_quorum(shard: &Shard, files: &StagedFiles) -> Result<(), ImportError> {
    let (region, own, donors) = {
        let leader = shard.peers.find(region_of(files))?;
        (leader.meta.region.clone(), leader.meta.peer.id, possible_donors(&leader))
    };
    let suffice = |counts: &dyn Fn(u64) -> bool| {
        let has_donor = donors.is_empty() || donors.iter().any(|id| counts(*id));
        has_donor && counts(own) && is_quorum(&region, counts)
    };
    let confirm = async |peer: metapb::Peer| (peer, confirm_at(shard, StoreId(peer.store_id), files).await);
    let mut calls: FuturesUnordered<_> = region.peers.iter().copied().map(confirm).collect();
    let (started, mut grace_end) = (executor::now(), None);
    let (mut waiting, mut confirmed, mut failures) = (region.peers.clone(), Vec::new(), Vec::new());
    loop {
        let response = if !suffice(&|id| confirmed.contains(&id)) {
            calls.next().await
        } else if waiting.iter().all(|peer| is_down(shard, StoreId(peer.store_id))) {
            None
        } else {
            let now = executor::now();
            let end = *grace_end.get_or_insert(now + now.since(started).max(GRACE_MIN));
            executor::timeout(end.since(now), calls.next()).await.ok().flatten()
        };
        let Some((peer, result)) = response else { break };
        waiting.retain(|other| other.id != peer.id);
        match result {
            Ok(()) => confirmed.push(peer.id),
            Err(status) => {
                failures.push((peer, status));
                if !suffice(&|id| failures.iter().all(|(failed, _)| failed.id != id)) {
                    return Err(refusal(failures));
                }
            }
        }
    }
    if confirmed.len() < region.peers.len() {
        base::rare::reached("import that a replica has not confirmed");
    }
    Ok(())
}

/// Returns the peers that are not known to need a snapshot themselves.
fn possible_donors(leader: &PeerState) -> Vec<u64> {
    let health = |id| if id == leader.meta.peer.id { leader.health() } else { leader.repair.health_of(id) };
    leader.meta.region.peers.iter().map(|peer| peer.id).filter(|id| health(*id) < Health::Corrupt).collect()
}

fn is_down(shard: &Shard, store: StoreId) -> bool {
    let links = shard.ctx.links();
    links.has_sent_beacon(store) && !links.is_reachable(store)
}

/// Prefers to report a missing file, after which clients send the files again. After `ServerIsBusy` they only wait.
fn refusal(failures: Vec<(metapb::Peer, Status)>) -> ImportError {
    let first = failures.into_iter().min_by_key(|(_, status)| status.code != Code::NotFound);
    let (peer, status) = first.expect("only a failure leads to a refusal");
    let store = StoreId(peer.store_id);
    match status.code {
        Code::NotFound => ImportError::NotStaged(store, status.message),
        _ => busy(&format!("store {store} did not confirm the files of the import: {}", status.message)).into(),
    }
}
