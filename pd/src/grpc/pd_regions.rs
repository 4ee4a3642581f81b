//! Region lookups, split id allocation and split reports.

use crate::leader::LeaderState;
use crate::leader::recovery::skip_ids_of;
use crate::leader::regions::apply_split_regions;
use crate::leader::scheduling::{ids_allocated, regions_split};
use pd_core::region_tree::Region;
use proto::metapb;
use proto::pdpb::*;
use proto::rpc::Status;
use std::rc::Rc;

/// The maximum number of regions per split: as many 8 KiB keys as fit in one Raft entry, far more than stores request.
const SPLIT_COUNT_MAX: u32 = 1024;

/// The reason a split is denied ids.
#[derive(Debug, thiserror::Error)]
enum SplitError {
    #[error("missing region for split")]
    MissingRegion,
    #[error("unsafe recovery is running")]
    Recovering,
    #[error("cannot split into {0} regions at once, at most {SPLIT_COUNT_MAX}")]
    TooMany(u32),
    #[error("region not found, request region: {0}")]
    RegionNotFound(u64),
    #[error(
        "invalid region epoch, request: version {} conf_ver {}, current: version {version} conf_ver {conf_ver}",
        .request.version,
        .request.conf_ver
    )]
    StaleEpoch { request: metapb::RegionEpoch, version: u64, conf_ver: u64 },
}

pub(super) async fn get_region(
    leader_state: &LeaderState,
    request: GetRegionRequest,
) -> Result<GetRegionResponse, Status> {
    leader_state.regions.wait_until_covered(&request.region_key).await;
    let region =
        leader_state.regions.lookup_with_leader(|region_tree| region_tree.by_key(&request.region_key).cloned()).await;
    region_response(leader_state, region, request.need_buckets)
}

pub(super) async fn get_prev_region(
    leader_state: &LeaderState,
    request: GetRegionRequest,
) -> Result<GetRegionResponse, Status> {
    leader_state.regions.wait_until_covered(&request.region_key).await;
    let region = leader_state
        .regions
        .lookup_with_leader(|region_tree| region_tree.before_key(&request.region_key).cloned())
        .await;
    region_response(leader_state, region, request.need_buckets)
}

pub(super) async fn get_region_by_id(
    leader_state: &LeaderState,
    request: GetRegionByIdRequest,
) -> Result<GetRegionResponse, Status> {
    let region =
        leader_state.regions.lookup_with_leader(|region_tree| region_tree.by_id(request.region_id).cloned()).await;
    region_response(leader_state, region, request.need_buckets)
}

fn region_response(
    leader_state: &LeaderState,
    region: Option<Rc<Region>>,
    need_buckets: bool,
) -> Result<GetRegionResponse, Status> {
    leader_state.check_serving()?;
    let header = leader_state.header();
    let Some(region) = region else { return Ok(GetRegionResponse { header, ..GetRegionResponse::default() }) };
    Ok(GetRegionResponse {
        header,
        region: Some(region.meta.clone()),
        leader: region.leader,
        down_peers: region.down_peers.clone(),
        pending_peers: region.pending_peers.clone(),
        buckets: leader_state.regions.buckets_of(&region, need_buckets),
    })
}

pub(super) async fn ask_split(
    leader_state: &LeaderState,
    request: AskSplitRequest,
) -> Result<AskSplitResponse, Status> {
    let request = AskBatchSplitRequest { region: request.region, split_count: 1, ..Default::default() };
    let AskBatchSplitResponse { header, mut ids } = ask_batch_split(leader_state, request).await?;
    let SplitId { new_region_id, new_peer_ids } = ids.pop().unwrap_or_default();
    Ok(AskSplitResponse { header, new_region_id, new_peer_ids })
}

pub(super) async fn ask_batch_split(
    leader_state: &LeaderState,
    request: AskBatchSplitRequest,
) -> Result<AskBatchSplitResponse, Status> {
    Ok(match split_ids(leader_state, request.region.as_ref(), request.split_count).await? {
        Ok(ids) => AskBatchSplitResponse { header: leader_state.header(), ids },
        Err(error) => AskBatchSplitResponse { header: leader_state.error(ErrorType::Unknown, error), ids: Vec::new() },
    })
}

/// Allocates region and peer ids for a split, unless PD knows a newer epoch of the region.
async fn split_ids(
    leader_state: &LeaderState,
    region: Option<&metapb::Region>,
    count: u32,
) -> Result<Result<Vec<SplitId>, SplitError>, Status> {
    let region = match check_split(leader_state, region, count) {
        Ok(region) => region,
        Err(error) => return Ok(Err(error)),
    };
    skip_ids_of(leader_state, region);
    let peers = u32::try_from(region.peers.len()).unwrap_or(u32::MAX);
    let split = leader_state.write(|state| {
        let alloc = |_| {
            let new_region_id = state.alloc_id(1);
            let new_peer_ids = (0..peers).map(|_| state.alloc_id(1)).collect();
            SplitId { new_region_id, new_peer_ids }
        };
        (0..count).map(alloc).collect()
    });
    let split: Vec<SplitId> = split.await?;
    let last = split.iter().flat_map(|ids| &ids.new_peer_ids).max();
    ids_allocated(leader_state, last.copied().unwrap_or_default());
    // Tell the scheduler now, so that it does not merge these regions right after the split. The store's report of
    // the split may be lost, and the store does not resend it.
    regions_split(leader_state, split.iter().map(|ids| ids.new_region_id).chain([region.id]));
    Ok(Ok(split))
}

fn check_split<'a>(
    leader_state: &LeaderState,
    region: Option<&'a metapb::Region>,
    count: u32,
) -> Result<&'a metapb::Region, SplitError> {
    let region = region.ok_or(SplitError::MissingRegion)?;
    if leader_state.unsafe_recovery.is_running() {
        return Err(SplitError::Recovering);
    }
    if count > SPLIT_COUNT_MAX {
        return Err(SplitError::TooMany(count));
    }
    let region_tree = leader_state.regions.tree();
    let known = region_tree.by_key(&region.start_key).ok_or(SplitError::RegionNotFound(region.id))?;
    let epoch = region.region_epoch.unwrap_or_default();
    let (version, conf_ver) = (known.version(), known.conf_ver());
    if epoch.version < version || epoch.conf_ver < conf_ver {
        return Err(SplitError::StaleEpoch { request: epoch, version, conf_ver });
    }
    Ok(region)
}

pub(super) async fn report_split(
    leader_state: &LeaderState,
    request: ReportSplitRequest,
) -> Result<ReportSplitResponse, Status> {
    let regions: Vec<_> = request.left.into_iter().chain(request.right).collect();
    Ok(ReportSplitResponse { header: check_split_report(leader_state, &regions) })
}

pub(super) async fn report_batch_split(
    leader_state: &LeaderState,
    request: ReportBatchSplitRequest,
) -> Result<ReportBatchSplitResponse, Status> {
    let header = check_split_report(leader_state, &request.regions);
    if header.as_ref().is_some_and(|header| header.error.is_none()) {
        apply_split_regions(leader_state, &request.regions).await?;
    }
    Ok(ReportBatchSplitResponse { header })
}

/// Validates a split report and returns the response header.
fn check_split_report(leader_state: &LeaderState, regions: &[metapb::Region]) -> Option<ResponseHeader> {
    let adjacent = |pair: &[metapb::Region]| pair[0].end_key == pair[1].start_key && !pair[0].end_key.is_empty();
    if regions.len() < 2 {
        return leader_state.error(ErrorType::Unknown, "invalid split region: fewer than two regions");
    }
    if !regions.windows(2).all(adjacent) {
        return leader_state.error(ErrorType::Unknown, "invalid split region: the regions are not adjacent");
    }
    let ids: Vec<_> = regions.iter().map(|region| region.id).collect();
    tracing::info!(regions = ?ids, "region split");
    leader_state.header()
}
