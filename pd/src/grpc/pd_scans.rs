//! Region scans. One may list all regions, so it works in slices on a snapshot of the tree, taken under the lease.

use crate::leader::LeaderState;
use crate::leader::regions::lists::{ListQuota, RegionList};
use crate::slices::{Slice, visit_all};
use executor::PoolDrop;
use pd_core::region_tree::{RangesError, Region, RegionTree, ScanRange};
use proto::pdpb::{
    BatchScanRegionsRequest, BatchScanRegionsResponse, ErrorType, KeyRange, ScanRegionsRequest, ScanRegionsResponse,
};
use proto::rpc::Status;
use std::time::Duration;

/// A response with more regions is encoded and freed on the blocking pool.
pub(super) const REGIONS_ON_CORE_MAX: usize = 256;

/// The regions of one step of a batch scan, unless it has more ranges. Each step checks all remaining ranges.
const PAGE_REGIONS: usize = 128;

/// A scan that has found a hole is repeated this often, because the report may have come while it ran.
const RESCAN_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn scan_regions(
    leader_state: &LeaderState,
    request: ScanRegionsRequest,
) -> Result<ScanRegionsResponse, Status> {
    leader_state.regions.wait_until_covered(&request.start_key).await;
    leader_state.check_serving()?;
    let tree = leader_state.regions.tree().clone();
    let regions = tree.scan(&request.start_key, &request.end_key).take(limit_of(request.limit));
    let mut found = leader_state.regions.lists().select(regions, |_| true).await?;
    drop(tree);
    let response = ScanRegionsResponse {
        header: leader_state.header(),
        region_metas: Vec::with_capacity(found.len()),
        leaders: Vec::with_capacity(found.len()),
        regions: Vec::with_capacity(found.len()),
    };
    let mut response = PoolDrop::new(found.len() > REGIONS_ON_CORE_MAX, response);
    visit_all(found.take(), |region| {
        response.region_metas.push(region.meta.clone());
        response.leaders.push(region.leader.unwrap_or_default());
        response.regions.push(region.to_list_entry(None));
    })
    .await;
    Ok(response.into_inner())
}

pub(super) async fn batch_scan_regions(
    leader_state: &LeaderState,
    request: BatchScanRegionsRequest,
) -> Result<BatchScanRegionsResponse, Status> {
    let started = executor::now();
    let found = loop {
        leader_state.check_serving()?;
        let tree = leader_state.regions.tree().clone();
        let found = scan_in_pages(leader_state.regions.lists(), tree, &request).await?;
        let report = leader_state.regions.lookups().wait_for_hole_report(started);
        if !matches!(found, Err(RangesError::Hole)) || executor::timeout(RESCAN_INTERVAL, report).await == Ok(false) {
            break found;
        }
    };
    Ok(match found {
        Ok(mut found) => {
            let mut regions = PoolDrop::new(found.len() > REGIONS_ON_CORE_MAX, Vec::with_capacity(found.len()));
            let buckets = |region: &Region| leader_state.regions.buckets_of(region, request.need_buckets);
            visit_all(found.take(), |region| regions.push(region.to_list_entry(buckets(&region)))).await;
            BatchScanRegionsResponse { header: leader_state.header(), regions: regions.into_inner() }
        }
        Err(error) => {
            let kind = match error {
                RangesError::Hole => ErrorType::RegionsNotContainAllKeyRange,
                RangesError::Inverted | RangesError::Overlapping => ErrorType::Unknown,
            };
            BatchScanRegionsResponse { header: leader_state.error(kind, error), regions: Vec::new() }
        }
    })
}

async fn scan_in_pages<'a>(
    quota: &'a ListQuota,
    tree: RegionTree,
    request: &BatchScanRegionsRequest,
) -> Result<Result<RegionList<'a>, RangesError>, Status> {
    let range = |range: &KeyRange| ScanRange { start: range.start_key.clone(), end: range.end_key.clone() };
    let mut ranges = Vec::from_iter(request.ranges.iter().map(range));
    let (limit, mut found, mut slice) = (limit_of(request.limit), quota.start_list(), Slice::start());
    loop {
        let wanted = PAGE_REGIONS.max(ranges.len()).min(limit - found.len());
        let page = match tree.scan_ranges(&ranges, wanted, request.contain_all_key_range) {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };
        let next = page.get(wanted - 1).map(|last| last.meta.end_key.clone());
        found.extend(page)?;
        let Some(next) = next.filter(|next| !next.is_empty() && found.len() < limit) else { return Ok(Ok(found)) };
        ranges.retain(|range| range.end.is_empty() || range.end > next);
        if let Some(first) = ranges.first_mut().filter(|first| first.start < next) {
            first.start = next;
        }
        slice.step().await;
    }
}

/// As in PD, 0 or less means no limit.
fn limit_of(requested: i32) -> usize {
    usize::try_from(requested).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proto::metapb;

    #[test]
    fn pages_give_the_result_of_one_scan() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let key = |at: u64| if at >= 1200 { Bytes::new() } else { format!("{at:04}").into() };
            let (mut whole, mut prng) = (RegionTree::default(), base::Prng::new(1));
            for id in 1..=400 {
                let (start_key, end_key) = (key(3 * id - 3), key(3 * id));
                whole.report(&metapb::Region { id, start_key, end_key, ..Default::default() }).expect("accepted");
            }
            for _ in 0..5000 {
                let mut tree = whole.clone();
                tree.remove(prng.below(500));
                let mut bounds = Vec::from_iter((0..2 * prng.below(20)).map(|_| prng.below(1200)));
                bounds.extend([0, prng.range(1199, 1201)]);
                bounds.sort_unstable();
                let ranges =
                    Vec::from_iter(bounds.chunks(2).map(|at| ScanRange { start: key(at[0]), end: key(at[1]) }));
                let to_wire = |ScanRange { start, end }| KeyRange { start_key: start, end_key: end };
                let request = BatchScanRegionsRequest {
                    ranges: ranges.iter().cloned().map(to_wire).collect(),
                    limit: 64 * prng.below(6) as i32,
                    contain_all_key_range: prng.one_in(2),
                    ..Default::default()
                };
                let expected = tree.scan_ranges(&ranges, request.limit as usize, request.contain_all_key_range);
                let quota = ListQuota::new(0);
                let found = scan_in_pages(&quota, tree, &request).await.expect("a short list");
                assert!(found.map(|mut found| found.take()) == expected, "{request:?}");
            }
        });
    }
}
