//! `QueryRegion`, a stream of batched lookups, which client-go may use in place of all single ones.

use crate::leader::LeaderState;
use pd_core::region_tree::Region;
use proto::pdpb::{QueryRegionRequest, QueryRegionResponse, RegionResponse};
use proto::rpc::Status;
use std::rc::Rc;

/// Answers one request of a stream.
pub(super) fn query_regions(
    leader_state: &LeaderState,
    request: &QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    leader_state.check_request(request.header.as_ref())?;
    if let Some(header) = leader_state.not_bootstrapped_header() {
        return Ok(QueryRegionResponse { header: Some(header), ..QueryRegionResponse::default() });
    }
    let region_tree = leader_state.regions.tree();
    let mut response = QueryRegionResponse { header: leader_state.header(), ..QueryRegionResponse::default() };
    let mut add = |region: Option<&Rc<Region>>| {
        let Some(region) = region else { return 0 };
        let id = region.meta.id;
        response.regions_by_id.entry(id).or_insert_with(|| RegionResponse {
            region: Some(region.meta.clone()),
            leader: region.leader,
            down_peers: region.down_peers.clone(),
            pending_peers: region.pending_peers.clone(),
            buckets: leader_state.regions.buckets_of(region, request.need_buckets),
        });
        id
    };
    let key_id_map = request.keys.iter().map(|key| add(region_tree.by_key(key))).collect();
    let prev_key_id_map = request.prev_keys.iter().map(|key| add(region_tree.before_key(key))).collect();
    request.ids.iter().for_each(|id| _ = add(region_tree.by_id(*id)));
    Ok(QueryRegionResponse { key_id_map, prev_key_id_map, ..response })
}
