//! Keeps TiDB's imports from waiting for a store that is down.
//!
//! Lightning's local backend, which also runs `ADD INDEX` and `IMPORT INTO`, writes to every peer that `ScanRegions`
//! lists, and starts over if one fails. After a split it also waits until `GetRegionByID` shows no pending peer. An
//! import needs only a quorum, so these two responses leave out the followers on disconnected stores.
//!
//! Only Go clients get such responses. The other Go caller, client-go's region cache, drops down peers anyway.

use super::pd_scans::REGIONS_ON_CORE_MAX;
use crate::leader::LeaderState;
use crate::slices::visit_all;
use executor::PoolDrop;
use pd_core::schedule::DISCONNECTED_AFTER;
use proto::metapb::Peer;
use proto::pdpb::{GetRegionResponse, PeerStats, ScanRegionsResponse};
use proto::rpc::CallContext;
use raftstore::membership::has_quorum;

/// Moves disconnected followers from each region's peers to its down peers, if a quorum remains.
pub(super) async fn omit_disconnected_peers(
    leader_state: &LeaderState,
    cx: &CallContext,
    response: ScanRegionsResponse,
) -> ScanRegionsResponse {
    if !is_go_client(cx) {
        return response;
    }
    let mut response = PoolDrop::new(response.regions.len() > REGIONS_ON_CORE_MAX, response);
    visit_all(&mut response.regions, |entry| {
        let leader = entry.leader.unwrap_or_default();
        let is_kept = |peer: &Peer| peer.id == leader.id || is_peer_connected(leader_state, peer);
        let Some(region) = entry.region.as_mut().filter(|region| has_quorum(region, is_kept)) else { return };
        entry.pending_peers.retain(is_kept);
        entry.down_peers.retain(|down| down.peer.as_ref().is_some_and(is_kept));
        for peer in region.peers.extract_if(.., |peer| !is_kept(peer)) {
            let down_seconds = leader_state.stores.silence(peer.store_id).as_secs();
            entry.down_peers.push(PeerStats { peer: Some(peer), down_seconds });
        }
    })
    .await;
    response.into_inner()
}

/// Removes disconnected peers from a region's pending peers.
pub(super) async fn omit_disconnected_pending_peers(
    leader_state: &LeaderState,
    cx: &CallContext,
    mut response: GetRegionResponse,
) -> GetRegionResponse {
    if is_go_client(cx) {
        response.pending_peers.retain(|peer| is_peer_connected(leader_state, peer));
    }
    response
}

fn is_peer_connected(leader_state: &LeaderState, peer: &Peer) -> bool {
    leader_state.stores.silence(peer.store_id) < DISCONNECTED_AFTER
}

fn is_go_client(cx: &CallContext) -> bool {
    cx.metadata.get_str(net::USER_AGENT_KEY).is_some_and(|agent| agent.contains("grpc-go/"))
}
