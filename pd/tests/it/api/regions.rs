//! Region heartbeats and lookups.

use crate::common::{Pd, cx, error_of, peer, region, store, with_pd};
use bytes::Bytes;
use proto::metapb;
use proto::pdpb::*;
use proto::rpc::Code;
use std::time::Duration;

fn by_key(pd: &Pd, key: &'static str) -> GetRegionRequest {
    GetRegionRequest { header: pd.header(), region_key: key.into(), need_buckets: true }
}

fn heartbeat(pd: &Pd, region: metapb::Region) -> RegionHeartbeatRequest {
    RegionHeartbeatRequest {
        header: pd.header(),
        leader: region.peers.first().copied(),
        region: Some(region),
        ..RegionHeartbeatRequest::default()
    }
}

/// Creates regions 2, 3 and 4, split at b and d, then drops region 3 to leave a hole.
async fn with_a_hole(pd: &Pd) {
    pd.bootstrap().await;
    pd.split_in_three().await;
    assert_eq!(pd.http("DELETE", "/pd/api/v1/admin/cache/region/3", "").await.0, 200);
}

#[test]
fn lookup_in_a_hole_returns_only_a_header() {
    with_pd(|pd| async move {
        with_a_hole(&pd).await;
        let found = pd.pd.get_region(cx(), &by_key(&pd, "c")).await.expect("response");
        assert_eq!((error_of(&found.header), found.region, found.leader), (None, None, None));
        let found = pd.pd.get_prev_region(cx(), &by_key(&pd, "d")).await.expect("response");
        assert_eq!((error_of(&found.header), found.region), (None, None), "the hole precedes the region");
        let scan = ScanRegionsRequest { header: pd.header(), start_key: "c".into(), ..Default::default() };
        let found = pd.pd.scan_regions(cx(), &scan).await.expect("response");
        assert_eq!(found.region_metas.iter().map(|region| region.id).collect::<Vec<_>>(), [4]);
    });
}

/// A new region's leader may report it before the parent's leader has reported the split.
#[test]
fn lookup_in_a_new_hole_waits_for_the_next_report() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let (first, second) = (region(2, "", "m", 2), region(3, "m", "", 2));
        let (reports, _commands) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        reports.send(&heartbeat(&pd, first.clone())).await.expect("sent");
        pd.wait_for_version(2, 2).await;
        let range = KeyRange { start_key: "a".into(), end_key: "".into() };
        let whole = BatchScanRegionsRequest {
            header: pd.header(),
            ranges: vec![range],
            contain_all_key_range: true,
            ..Default::default()
        };
        let split = ReportBatchSplitRequest { header: pd.header(), regions: vec![first, second] };
        let key = by_key(&pd, "x");
        let (found, scanned, reported) =
            futures_util::join!(pd.pd.get_region(cx(), &key), pd.pd.batch_scan_regions(cx(), &whole), async {
                executor::sleep(Duration::from_millis(50)).await;
                pd.pd.report_batch_split(cx(), &split).await
            });
        assert_eq!(error_of(&reported.expect("response").header), None);
        assert_eq!(found.expect("response").region.map(|region| region.id), Some(3));
        assert_eq!(scanned.expect("response").regions.len(), 2);
    });
}

#[test]
fn invalid_ranges_get_the_errors_that_clients_match() {
    with_pd(|pd| async move {
        with_a_hole(&pd).await;
        let range = |start: &'static str, end: &'static str| KeyRange { start_key: start.into(), end_key: end.into() };
        let scan = async |ranges: Vec<KeyRange>, contain_all_key_range| {
            let header = pd.header();
            let request = BatchScanRegionsRequest { header, ranges, contain_all_key_range, ..Default::default() };
            let response = pd.pd.batch_scan_regions(cx(), &request).await.expect("response");
            (response.regions.len(), error_of(&response.header))
        };
        assert_eq!(scan(vec![range("a", "z")], false).await, (2, None), "a hole is allowed");
        let (found, error) = scan(vec![range("a", "z")], true).await;
        let (kind, _) = error.expect("a hole is not allowed");
        assert_eq!((found, kind), (0, ErrorType::RegionsNotContainAllKeyRange));
        assert_eq!(
            scan(vec![range("a", "a1"), range("e", "")], true).await,
            (2, None),
            "the hole is between the ranges"
        );
        let overlapped = "invalid key range, ranges overlapped".to_owned();
        assert_eq!(scan(vec![range("a", "c"), range("b", "d")], false).await.1, Some((ErrorType::Unknown, overlapped)));
        let inverted = "invalid key range, start key > end key".to_owned();
        assert_eq!(scan(vec![range("c", "a")], false).await.1, Some((ErrorType::Unknown, inverted)));
    });
}

#[test]
fn scan_returns_parallel_lists_and_respects_its_limit() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        pd.split_in_three().await;
        // Region 5 has no known leader.
        let report = ReportBatchSplitRequest {
            header: pd.header(),
            regions: vec![
                metapb::Region { peers: vec![peer(50, 9)], ..region(5, "d", "e", 4) },
                metapb::Region { peers: vec![peer(40, 9)], ..region(4, "e", "", 4) },
            ],
        };
        pd.pd.report_batch_split(cx(), &report).await.expect("response");
        let scan = async |start: &'static str, end: &'static str, limit| {
            let (start_key, end_key) = (start.into(), end.into());
            let request = ScanRegionsRequest { header: pd.header(), start_key, end_key, limit };
            pd.pd.scan_regions(cx(), &request).await.expect("response")
        };
        let found = scan("", "", -1).await;
        let ids: Vec<u64> = found.region_metas.iter().map(|region| region.id).collect();
        assert_eq!(ids, [2, 3, 5, 4]);
        let leaders: Vec<u64> = found.leaders.iter().map(|leader| leader.id).collect();
        assert_eq!(leaders, [20, 30, 0, 0], "an unknown leader is an empty peer");
        let entries: Vec<_> = found.regions.iter().map(|entry| entry.region.as_ref().map(|region| region.id)).collect();
        assert_eq!(entries, ids.iter().copied().map(Some).collect::<Vec<_>>());
        assert_eq!(scan("", "", 2).await.regions.len(), 2);
        assert_eq!(scan("c", "d", 0).await.region_metas.len(), 1, "the end is exclusive");
    });
}

#[test]
fn lookups_return_what_the_leader_reported() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let (requests, mut responses) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        let whole = metapb::Region { peers: vec![peer(20, 1), peer(21, 8), peer(22, 9)], ..region(2, "", "", 1) };
        let down = PeerStats { peer: Some(peer(21, 8)), down_seconds: 700 };
        let full = RegionHeartbeatRequest {
            down_peers: vec![down],
            pending_peers: vec![peer(22, 9)],
            approximate_size: 30 << 20,
            approximate_keys: 77,
            ..heartbeat(&pd, whole.clone())
        };
        requests.send(&full).await.expect("sent");
        // A heartbeat with unknown sizes keeps the known ones.
        let without_sizes = RegionHeartbeatRequest { approximate_size: 0, approximate_keys: 0, ..full };
        requests.send(&without_sizes).await.expect("sent");
        requests.close();
        assert_eq!(responses.next().await.expect("accepted"), None);
        let found = pd.pd.get_region(cx(), &by_key(&pd, "k")).await.expect("response");
        assert_eq!((found.region, found.leader), (Some(whole), Some(peer(20, 1))));
        assert_eq!((found.down_peers, found.pending_peers), (vec![down], vec![peer(22, 9)]));
        let shown = pd.get_json("/pd/api/v1/region/id/2").await;
        assert_eq!((&shown["approximate_size"], &shown["approximate_keys"]), (&30.into(), &77.into()));
        assert_eq!(pd.get_json("/pd/api/v1/regions/replicated?startKey=&endKey=").await, "PENDING");
        assert_eq!(pd.get_json("/pd/api/v1/regions/check/down-peer").await["count"], 1);
        assert_eq!(shown["down_peers"][0]["down_seconds"], 700);
        for (kind, store, count) in
            [("leader", 1, 1), ("leader", 8, 0), ("pending", 9, 1), ("learner", 9, 0), ("all", 8, 1)]
        {
            let path = format!("/pd/api/v1/regions/store/{store}?type={kind}");
            assert_eq!(pd.get_json(&path).await["count"], count, "{path}");
        }
    });
}

#[test]
fn buckets_are_streamed_in_and_returned_only_on_request() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let buckets = |version, key: &'static str| {
            let keys: Vec<Bytes> = vec!["".into(), key.into(), "".into()];
            metapb::Buckets { region_id: 2, version, keys, ..Default::default() }
        };
        let (requests, done) = pd.pd.report_buckets(cx()).await.expect("the stream opens");
        for (version, key) in [(2, "m"), (1, "stale")] {
            let report =
                ReportBucketsRequest { header: pd.header(), region_epoch: None, buckets: Some(buckets(version, key)) };
            requests.send(&report).await.expect("sent");
        }
        requests.close();
        done.one().await.expect("accepted");
        let found = pd.pd.get_region(cx(), &by_key(&pd, "k")).await.expect("response");
        assert_eq!(found.buckets, Some(buckets(2, "m")));
        let without = GetRegionRequest { need_buckets: false, ..by_key(&pd, "k") };
        assert_eq!(pd.pd.get_region(cx(), &without).await.expect("response").buckets, None);
    });
}

#[test]
fn streams_of_other_clusters_end() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let foreign = Some(RequestHeader { cluster_id: 7, sender_id: 0 });
        let (requests, mut responses) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        let report = RegionHeartbeatRequest { header: foreign, ..heartbeat(&pd, region(2, "", "", 1)) };
        requests.send(&report).await.expect("sent");
        assert_eq!(responses.next().await.expect_err("refused").code, Code::FailedPrecondition);
        let (requests, done) = pd.pd.report_buckets(cx()).await.expect("the stream opens");
        requests.send(&ReportBucketsRequest { header: foreign, ..Default::default() }).await.expect("sent");
        assert_eq!(done.one().await.expect_err("refused").code, Code::FailedPrecondition);
        let found = pd.pd.get_region(cx(), &by_key(&pd, "k")).await.expect("response");
        assert_eq!(found.leader, None, "the heartbeat was not applied");
    });
}

#[test]
fn heartbeat_before_bootstrap_is_rejected_and_ends_the_stream() {
    with_pd(|pd| async move {
        let (requests, mut responses) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        requests.send(&heartbeat(&pd, region(2, "", "", 1))).await.expect("sent");
        let rejection = responses.next().await.expect("no error").expect("a response");
        assert_eq!(error_of(&rejection.header).map(|(kind, _)| kind), Some(ErrorType::NotBootstrapped));
        assert_eq!(responses.next().await, Ok(None));
    });
}

#[test]
fn commands_go_to_the_latest_stream_of_the_leaders_store() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.put_store(store(3)).await, None);
        let led_by = |store_id| metapb::Region { peers: vec![peer(20, store_id)], ..region(2, "", "", 1) };
        let (old, mut on_old) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        let (new, mut on_new) = pd.pd.region_heartbeat(cx()).await.expect("the stream opens");
        old.send(&heartbeat(&pd, led_by(3))).await.expect("sent");
        pd.wait_for_leader(2, 3).await;
        new.send(&heartbeat(&pd, led_by(1))).await.expect("sent");
        pd.wait_for_leader(2, 1).await;
        let split = |policy: &str| format!(r#"{{"name":"split-region","region_id":2,"policy":"{policy}"}}"#);
        for policy in ["approximate", "scan"] {
            assert_eq!(pd.http("POST", "/pd/api/v1/operators", &split(policy)).await.0, 200);
            let command = on_new.next().await.expect("no error").expect("a command");
            let wanted = command.split_region.expect("a split");
            assert_eq!((command.region_id, command.region_epoch.map(|epoch| epoch.version)), (2, Some(1)));
            assert_eq!(wanted.policy().as_str_name().to_lowercase(), policy);
        }
        // The store switches to the other stream, and commands follow.
        old.send(&heartbeat(&pd, metapb::Region { region_epoch: version(2), ..led_by(1) })).await.expect("sent");
        pd.wait_for_version(2, 2).await;
        let at_key = r#"{"name":"split-region","region_id":2,"policy":"usekey","keys":["6B"]}"#;
        assert_eq!(pd.http("POST", "/pd/api/v1/operators", at_key).await.0, 200);
        let command = on_old.next().await.expect("no error").expect("a command");
        assert_eq!(command.split_region.map(|split| split.keys), Some(vec!["k".into()]));
        // Without a stream, the command cannot be sent.
        old.close();
        new.close();
        assert_eq!((on_old.next().await, on_new.next().await), (Ok(None), Ok(None)));
        assert_eq!(pd.http("POST", "/pd/api/v1/operators", at_key).await.0, 500);
        for (body, status) in [
            (r#"{"name":"split-region","region_id":9,"policy":"scan"}"#, 404),
            (r#"{"name":"split-region","region_id":2,"policy":"half"}"#, 400),
            (r#"{"name":"split-region","region_id":2,"policy":"usekey"}"#, 400),
            (r#"{"name":"split-region","region_id":2,"policy":"usekey","keys":["6"]}"#, 400),
            (r#"{"name":"transfer-leader","region_id":2}"#, 400),
        ] {
            assert_eq!(pd.http("POST", "/pd/api/v1/operators", body).await.0, status, "{body}");
        }
    });
}

fn version(version: u64) -> Option<metapb::RegionEpoch> {
    Some(metapb::RegionEpoch { conf_ver: 1, version })
}

#[test]
fn scatter_finishes_at_once_on_a_single_store() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let scatter = async |request: ScatterRegionRequest| {
            let request = ScatterRegionRequest { header: pd.header(), ..request };
            let response = pd.pd.scatter_region(cx(), &request).await.expect("response");
            (error_of(&response.header).map(|(kind, _)| kind), response.finished_percentage)
        };
        // client-java names one region, client-go a list.
        #[allow(deprecated, reason = "the field of old clients")]
        let one = |region_id| ScatterRegionRequest { region_id, ..Default::default() };
        assert_eq!(scatter(one(2)).await, (None, 100));
        assert_eq!(scatter(one(9)).await.0, Some(ErrorType::RegionNotFound));
        let many = ScatterRegionRequest { regions_id: vec![2], group: "g".into(), ..Default::default() };
        assert_eq!(scatter(many).await, (None, 100));
        let split =
            SplitAndScatterRegionsRequest { header: pd.header(), split_keys: vec!["".into()], ..Default::default() };
        let response = pd.pd.split_and_scatter_regions(cx(), &split).await.expect("response");
        assert_eq!((response.split_finished_percentage, response.scatter_finished_percentage), (100, 100));
    });
}

#[test]
fn invalid_external_and_resolved_timestamps_are_rejected() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let set = async |timestamp| {
            let request = SetExternalTimestampRequest { header: pd.header(), timestamp };
            error_of(&pd.pd.set_external_timestamp(cx(), &request).await.expect("response").header)
        };
        let get = GetExternalTimestampRequest { header: pd.header() };
        assert_eq!(pd.pd.get_external_timestamp(cx(), &get).await.expect("response").timestamp, 0);
        let future = "the external timestamp should not be larger than global ts".to_owned();
        assert_eq!(set(u64::MAX).await, Some((ErrorType::Unknown, future)));
        let report = ReportMinResolvedTsRequest { header: pd.header(), store_id: 9, min_resolved_ts: 5 };
        let response = pd.pd.report_min_resolved_ts(cx(), &report).await.expect("response");
        assert!(error_of(&response.header).is_some(), "unknown store");
    });
}
