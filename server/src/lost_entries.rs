//! Sees a node through the loss of entries that it had acknowledged, as with an older copy of its files or a corrupt log.
//!
//! ```text
//!  a sign of the loss ─▶ peers abstain ─▶ record in node.json ─▶ snapshots ─▶ all have caught up ─▶ remove the record
//! ```
//!
//! The shards notice the signs, and each peer votes again as soon as a check here finds that it has caught up.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pd_client::{PdClient, PdClientError};
use proto::metapb::{PeerRole, Region};
use shard::status::LEADER_SILENCE;
use shard::{CoreHost, LogLoss};

use crate::coordinator::Coordinator;
use crate::error::pd_error;
use crate::readiness::check_node;
use crate::{Node, NodeError, NodeIdent, posted_marks};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PAGE_REGIONS: i32 = 1024;

/// Returns whether PD shows the data directory to be an older copy, and records that loss if the disk has space. Call it
/// before this start is counted.
pub(crate) async fn check_directory(node: &Node, pd: &PdClient) -> Result<bool, NodeError> {
    let ident = NodeIdent::load(&node.config.data_dir).await?.filter(|ident| ident.cluster_id == pd.cluster_id());
    let Some(ident) = ident else { return Ok(false) };
    let is_outdated = Box::pin(posted_marks::is_outdated(pd, &ident)).await.map_err(pd_error)?;
    if is_outdated {
        tracing::error!("the data directory is an older copy, since PD knows of later writes to its Raft logs");
        record(node).await;
    }
    Ok(is_outdated)
}

/// Continues with a loss that was found before the shards were opened. Call it before any peer runs.
pub(crate) fn resume(ident: &NodeIdent, loss: &LogLoss) {
    if ident.lost_entries {
        loss.report();
    }
}

/// Records and settles each loss, until it is cancelled.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>, host: Rc<CoreHost>) {
    let loss = &host.node.resources.log_loss;
    loop {
        while !loss.is_open() {
            coordinator.regions.log_lost.notified().await;
        }
        tracing::error!(
            "this store has lost data that it had acknowledged; its peers do not vote until they have it back"
        );
        while !record(&node).await {
            executor::sleep(CHECK_INTERVAL).await;
        }
        loss.set_recorded();
        let Some(signs) = wait_for_peers(&coordinator, &host).await else { return };
        loss.settle(signs);
        tracing::info!("this store has its lost data back");
        // A record that stays only makes the next start check again.
        if !loss.is_open() {
            drop(node.ident_file.update(|ident| ident.lost_entries = false).await);
        }
    }
}

/// Returns whether the loss is in `node.json` now.
async fn record(node: &Node) -> bool {
    let saved = node.ident_file.update(|ident| ident.lost_entries = true).await;
    saved.inspect_err(|error| tracing::warn!(%error, "failed to record the loss of data in node.json")).is_ok()
}

/// Waits until all peers have caught up, and the leaders of missing ones have had time to show them. Returns the number
/// of signs up to then, or `None` if the node stops.
async fn wait_for_peers(coordinator: &Coordinator, host: &CoreHost) -> Option<u64> {
    let loss = &host.node.resources.log_loss;
    let (mut signs, mut seen_at) = (loss.signs(), executor::now());
    loop {
        let peers = check_node(coordinator, host).await?;
        if loss.signs() != signs {
            (signs, seen_at) = (loss.signs(), executor::now());
        } else if peers.lagging + peers.blocked == 0 && executor::now().since(seen_at) >= LEADER_SILENCE {
            return Some(signs);
        }
        executor::sleep(CHECK_INTERVAL).await;
    }
}

/// Decides whether other replicas are to rebuild a shard with a corrupt log, and records the loss if so.
///
/// The log may be the last source of some data, which only an administrator may give up. It cannot tell which regions it
/// had, so every region of the store must have a quorum without it.
pub(crate) async fn may_rebuild(node: &Node, pd: &PdClient, store: u64, loss: &LogLoss) -> Result<bool, PdClientError> {
    let mut start = bytes::Bytes::new();
    loop {
        let page = pd.scan_regions(&start, b"", PAGE_REGIONS).await?;
        if page.is_empty() {
            return Ok(false);
        }
        for region in page {
            // PD may not know a part of the key space yet.
            if region.start_key > start || !has_quorum_without(&region, store) {
                return Ok(false);
            }
            start = region.end_key;
        }
        if start.is_empty() {
            let is_recorded = record(node).await;
            if is_recorded {
                loss.report();
            }
            return Ok(is_recorded);
        }
    }
}

/// Returns whether the voters of `region` on other stores than `store` are a quorum.
pub fn has_quorum_without(region: &Region, store: u64) -> bool {
    [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|joint| {
        let voters = || region.peers.iter().filter(|peer| [PeerRole::Voter, joint].contains(&peer.role()));
        2 * voters().filter(|peer| peer.store_id != store).count() > voters().count()
    })
}

#[cfg(test)]
mod tests {
    use proto::metapb::Peer;

    use super::*;

    #[test]
    fn a_store_is_rebuilt_only_if_its_regions_can_do_without_it() {
        use PeerRole::*;
        for (roles, expected) in [
            (&[Voter][..], false),
            (&[Voter, Learner, Learner], false),
            (&[Voter, Voter], false),
            (&[Voter, Voter, IncomingVoter], false),
            (&[Learner, Voter], true),
            (&[Voter, Voter, Voter], true),
            (&[Voter, Voter, IncomingVoter, DemotingVoter], true),
        ] {
            let peer = |(store_id, role): (u64, &PeerRole)| Peer { store_id, role: *role as i32, ..Peer::default() };
            let region = Region { peers: (1..).zip(roles).map(peer).collect(), ..Region::default() };
            assert_eq!(has_quorum_without(&region, 1), expected, "{roles:?}");
        }
    }
}
