//! Region lookups, split id allocation and split reports.

use super::LeaderState;
use pd_core::region_tree::{RangesError, Region, ScanRange};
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

impl LeaderState {
    pub(super) async fn get_region(&self, request: GetRegionRequest) -> Result<GetRegionResponse, Status> {
        self.wait_until_covered(&request.region_key).await;
        let region = self.lookup_with_leader(|region_tree| region_tree.by_key(&request.region_key).cloned()).await;
        self.region_response(region, request.need_buckets)
    }

    pub(super) async fn get_prev_region(&self, request: GetRegionRequest) -> Result<GetRegionResponse, Status> {
        self.wait_until_covered(&request.region_key).await;
        let region = self.lookup_with_leader(|region_tree| region_tree.before_key(&request.region_key).cloned()).await;
        self.region_response(region, request.need_buckets)
    }

    pub(super) async fn get_region_by_id(&self, request: GetRegionByIdRequest) -> Result<GetRegionResponse, Status> {
        let region = self.lookup_with_leader(|region_tree| region_tree.by_id(request.region_id).cloned()).await;
        self.region_response(region, request.need_buckets)
    }

    /// Waits until a region covers `key`, unless no report that could fill the hole is expected.
    async fn wait_until_covered(&self, key: &[u8]) {
        let started = executor::now();
        while self.region_tree.borrow().by_key(key).is_none()
            && self.pending_lookups.wait_for_hole_report(started).await
        {}
    }

    fn region_response(&self, region: Option<Rc<Region>>, need_buckets: bool) -> Result<GetRegionResponse, Status> {
        self.check_serving()?;
        let header = self.header();
        let Some(region) = region else { return Ok(GetRegionResponse { header, ..GetRegionResponse::default() }) };
        Ok(GetRegionResponse {
            header,
            region: Some(region.meta.clone()),
            leader: region.leader,
            down_peers: region.down_peers.clone(),
            pending_peers: region.pending_peers.clone(),
            buckets: self.buckets_of(&region, need_buckets),
        })
    }

    /// Returns a region's buckets if they are requested and known.
    pub(super) fn buckets_of(&self, region: &Region, wanted: bool) -> Option<metapb::Buckets> {
        self.region_tree.borrow().buckets(region.meta.id).filter(|_| wanted).map(|buckets| (**buckets).clone())
    }

    pub(super) async fn scan_regions(&self, request: ScanRegionsRequest) -> Result<ScanRegionsResponse, Status> {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        self.wait_until_covered(&request.start_key).await;
        self.check_serving()?;
        let mut response = ScanRegionsResponse { header: self.header(), ..ScanRegionsResponse::default() };
        let region_tree = self.region_tree.borrow();
        for region in region_tree.scan(&request.start_key, &request.end_key).take(limit) {
            response.region_metas.push(region.meta.clone());
            response.leaders.push(region.leader.unwrap_or_default());
            response.regions.push(region.to_list_entry(None));
        }
        Ok(response)
    }

    pub(super) async fn batch_scan_regions(
        &self,
        request: BatchScanRegionsRequest,
    ) -> Result<BatchScanRegionsResponse, Status> {
        let range = |range: KeyRange| ScanRange { start: range.start_key, end: range.end_key };
        let ranges: Vec<_> = request.ranges.into_iter().map(range).collect();
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let started = executor::now();
        let found = loop {
            let found = self.region_tree.borrow().scan_ranges(&ranges, limit, request.contain_all_key_range);
            if found != Err(RangesError::Hole) || !self.pending_lookups.wait_for_hole_report(started).await {
                break found;
            }
        };
        self.check_serving()?;
        Ok(match found {
            Ok(regions) => {
                let entry = |region: &Rc<Region>| region.to_list_entry(self.buckets_of(region, request.need_buckets));
                BatchScanRegionsResponse { header: self.header(), regions: regions.iter().map(entry).collect() }
            }
            Err(error) => {
                let kind = match error {
                    RangesError::Hole => ErrorType::RegionsNotContainAllKeyRange,
                    RangesError::Inverted | RangesError::Overlapping => ErrorType::Unknown,
                };
                BatchScanRegionsResponse { header: self.error(kind, error), regions: Vec::new() }
            }
        })
    }

    pub(super) async fn ask_split(&self, request: AskSplitRequest) -> Result<AskSplitResponse, Status> {
        let request = AskBatchSplitRequest { region: request.region, split_count: 1, ..Default::default() };
        let AskBatchSplitResponse { header, mut ids } = self.ask_batch_split(request).await?;
        let SplitId { new_region_id, new_peer_ids } = ids.pop().unwrap_or_default();
        Ok(AskSplitResponse { header, new_region_id, new_peer_ids })
    }

    pub(super) async fn ask_batch_split(&self, request: AskBatchSplitRequest) -> Result<AskBatchSplitResponse, Status> {
        Ok(match self.split_ids(request.region.as_ref(), request.split_count).await? {
            Ok(ids) => AskBatchSplitResponse { header: self.header(), ids },
            Err(error) => AskBatchSplitResponse { header: self.error(ErrorType::Unknown, error), ids: Vec::new() },
        })
    }

    /// Allocates region and peer ids for a split, unless PD knows a newer epoch of the region.
    async fn split_ids(
        &self,
        region: Option<&metapb::Region>,
        count: u32,
    ) -> Result<Result<Vec<SplitId>, SplitError>, Status> {
        let region = match self.check_split(region, count) {
            Ok(region) => region,
            Err(error) => return Ok(Err(error)),
        };
        self.skip_ids_of(region);
        let peers = u32::try_from(region.peers.len()).unwrap_or(u32::MAX);
        let split = self.write(|state| {
            let alloc = |_| {
                let new_region_id = state.alloc_id(1);
                let new_peer_ids = (0..peers).map(|_| state.alloc_id(1)).collect();
                SplitId { new_region_id, new_peer_ids }
            };
            (0..count).map(alloc).collect()
        });
        let split: Vec<SplitId> = split.await?;
        let last = split.iter().flat_map(|ids| &ids.new_peer_ids).max();
        self.ids_allocated(last.copied().unwrap_or_default());
        // Tell the scheduler now, so that it does not merge these regions right after the split. The store's report of
        // the split may be lost, and the store does not resend it.
        self.regions_split(split.iter().map(|ids| ids.new_region_id).chain([region.id]));
        Ok(Ok(split))
    }

    fn check_split<'a>(
        &self,
        region: Option<&'a metapb::Region>,
        count: u32,
    ) -> Result<&'a metapb::Region, SplitError> {
        let region = region.ok_or(SplitError::MissingRegion)?;
        if self.is_recovering() {
            return Err(SplitError::Recovering);
        }
        if count > SPLIT_COUNT_MAX {
            return Err(SplitError::TooMany(count));
        }
        let region_tree = self.region_tree.borrow();
        let known = region_tree.by_key(&region.start_key).ok_or(SplitError::RegionNotFound(region.id))?;
        let epoch = region.region_epoch.unwrap_or_default();
        let (version, conf_ver) = (known.version(), known.conf_ver());
        if epoch.version < version || epoch.conf_ver < conf_ver {
            return Err(SplitError::StaleEpoch { request: epoch, version, conf_ver });
        }
        Ok(region)
    }

    pub(super) async fn report_split(&self, request: ReportSplitRequest) -> Result<ReportSplitResponse, Status> {
        let regions: Vec<_> = request.left.into_iter().chain(request.right).collect();
        Ok(ReportSplitResponse { header: self.check_split_report(&regions) })
    }

    pub(super) async fn report_batch_split(
        &self,
        request: ReportBatchSplitRequest,
    ) -> Result<ReportBatchSplitResponse, Status> {
        let header = self.check_split_report(&request.regions);
        if header.as_ref().is_some_and(|header| header.error.is_none()) {
            self.apply_split_regions(&request.regions).await?;
        }
        Ok(ReportBatchSplitResponse { header })
    }

    /// Adds the regions of a split to the region tree atomically. With separate heartbeats, clients would find no
    /// region for some keys in between. The children's leaders are assumed to be on the store of the parent's leader. A
    /// region older than the region tree's is skipped; its next heartbeat updates it.
    async fn apply_split_regions(&self, regions: &[metapb::Region]) -> Result<(), Status> {
        self.proposals.admit().await?;
        let now_s = executor::unix_time().seconds();
        let mut region_tree = self.region_tree.borrow_mut();
        let parent = regions.iter().find_map(|region| region_tree.by_id(region.id));
        let store = parent.and_then(|parent| parent.leader.as_ref().map(|leader| leader.store_id));
        let leader_move = parent.and_then(|parent| self.resolved_ts.borrow().leader_move(parent.meta.id));
        let mut overlapped = Vec::new();
        let mut state = self.state.borrow_mut();
        for region in regions {
            let leader = region.peers.iter().find(|peer| Some(peer.store_id) == store).cloned();
            let report = RegionHeartbeatRequest { region: Some(region.clone()), leader, ..Default::default() };
            if let Ok(accepted) = region_tree.heartbeat(&report, now_s)
                && accepted.changed
            {
                accepted.overlapped.iter().for_each(|id| state.drop_region(*id));
                state.put_region(region);
                self.resolved_ts.borrow_mut().record_leader_move(region.id, leader_move);
                overlapped.extend(accepted.overlapped);
            }
        }
        drop((state, region_tree));
        self.pending_lookups.reported(false);
        self.regions_removed(&overlapped);
        self.regions_split(regions.iter().map(|region| region.id));
        self.proposals.enqueue_changes();
        Ok(())
    }

    /// Validates a split report and returns the response header.
    fn check_split_report(&self, regions: &[metapb::Region]) -> Option<ResponseHeader> {
        let adjacent = |pair: &[metapb::Region]| pair[0].end_key == pair[1].start_key && !pair[0].end_key.is_empty();
        if regions.len() < 2 {
            return self.error(ErrorType::Unknown, "invalid split region: fewer than two regions");
        }
        if !regions.windows(2).all(adjacent) {
            return self.error(ErrorType::Unknown, "invalid split region: the regions are not adjacent");
        }
        let ids: Vec<_> = regions.iter().map(|region| region.id).collect();
        tracing::info!(regions = ?ids, "region split");
        self.header()
    }
}
