//! Requests that visit every region. They must be complete, and leave the foreground to Raft and timestamps.

use crate::common::{Pd, cx, region, store, with_pd};
use executor::Class;
use proto::{metapb, pdpb};
use serde_json::json;

const REGIONS: u64 = 2560;
/// A slice has at most 256 regions.
const SLICES_MIN: u64 = 10;

fn regions() -> Vec<metapb::Region> {
    let key = |at: u64| if at.is_multiple_of(REGIONS) { String::new() } else { format!("{at:04}") };
    (0..REGIONS).map(|at| region(2 + at, &key(at), &key(at + 1), 2)).collect()
}

async fn in_slices<T>(class: Class, work: impl Future<Output = T>) -> T {
    let polls = || executor::metrics().polls_total[class.index()].get();
    let (before, output) = (polls(), work.await);
    assert!(polls() - before >= SLICES_MIN, "{} polls of {class:?}", polls() - before);
    output
}

async fn fill(pd: &Pd) {
    pd.bootstrap().await;
    pd.report(&regions()).await;
}

#[test]
fn heartbeats_run_in_slices() {
    with_pd(|pd| async move { in_slices(Class::Scan, fill(&pd)).await });
}

#[test]
fn scans_run_in_slices() {
    with_pd(|pd| async move {
        fill(&pd).await;
        let request = pdpb::ScanRegionsRequest { header: pd.header(), ..Default::default() };
        let scanned = in_slices(Class::Scan, pd.pd.scan_regions(cx(), &request)).await.expect("response");
        assert_eq!(scanned.region_metas, regions());
        let ranges = vec![pdpb::KeyRange::default()];
        let request = pdpb::BatchScanRegionsRequest { header: pd.header(), ranges, ..Default::default() };
        let batch = in_slices(Class::Scan, pd.pd.batch_scan_regions(cx(), &request)).await.expect("response");
        assert_eq!(batch.regions, scanned.regions);
    });
}

#[test]
fn rest_lists_run_in_slices() {
    with_pd(|pd| async move {
        fill(&pd).await;
        let hot = in_slices(Class::Background, pd.get_json("/pd/api/v1/hotspot/regions/write")).await;
        assert!(hot["as_peer"]["1"].is_object(), "{hot}");
        let list = in_slices(Class::Background, pd.get_json("/pd/api/v1/regions")).await;
        let ids = list["regions"].as_array().expect("a list").iter().map(|region| region["id"].as_u64());
        assert!(ids.eq(regions().iter().map(|region| Some(region.id))));
    });
}

/// Adds three empty stores, to which only a scatter moves regions.
async fn fill_and_add_stores(pd: &Pd) {
    let settings = json!({ "max-replicas": 1, "region-schedule-limit": 0, "merge-schedule-limit": 0 });
    fill(pd).await;
    assert_eq!(pd.http("POST", "/pd/api/v1/config", &settings.to_string()).await.0, 200);
    for store_id in 1..=4 {
        assert_eq!(pd.put_store(store(store_id)).await, None);
        let (capacity, available) = (1 << 40, 1 << 40);
        pd.store_heartbeat(pdpb::StoreStats { store_id, capacity, available, ..Default::default() }).await;
    }
}

#[test]
fn a_scatter_skips_the_store_limits_on_request() {
    with_pd(|pd| async move {
        fill_and_add_stores(&pd).await;
        let scatter = async |ids: std::ops::Range<u64>, skip_store_limit| {
            let (header, group, regions_id) = (pd.header(), ids.start.to_string(), ids.collect());
            let request =
                pdpb::ScatterRegionRequest { header, group, regions_id, skip_store_limit, ..Default::default() };
            assert_eq!(pd.pd.scatter_region(cx(), &request).await.expect("response").finished_percentage, 100);
            pd.get_json("/pd/api/v1/operators").await.as_array().expect("a list").len()
        };
        assert_eq!(scatter(2..802, true).await, 600);
        // The limit of 75 small peers per store and minute is still unused.
        let limited = scatter(802..1602, false).await - 600;
        assert!((220..500).contains(&limited), "{limited} moves");
    });
}

#[test]
fn a_scatter_uses_stores_that_have_just_joined() {
    with_pd(|pd| async move {
        fill_and_add_stores(&pd).await;
        let request = json!({ "regions_id": Vec::from_iter(2..102) });
        assert_eq!(pd.http("POST", "/pd/api/v1/regions/scatter", &request.to_string()).await.0, 200);
        let operators = pd.get_json("/pd/api/v1/operators").await;
        assert_eq!(operators.as_array().map(Vec::len), Some(75));
    });
}
