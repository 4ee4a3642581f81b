//! The legacy safe point RPCs, and the etcd keys from which other clients read safe points.

use crate::common::{Pd, cx, with_pd};
use proto::etcdserverpb::{PutRequest, RangeRequest};
use proto::pdpb::*;
use proto::rpc::{Code, Status};

async fn update(pd: &Pd, safe_point: u64) -> Result<u64, Status> {
    let request = UpdateGcSafePointRequest { header: pd.header(), safe_point };
    pd.pd.update_gc_safe_point(cx(), &request).await.map(|response| response.new_safe_point)
}

async fn set_service_safe_point(
    pd: &Pd,
    service: &'static str,
    ttl: i64,
    safe_point: u64,
) -> Result<(String, i64, u64), Status> {
    let service_id = service.into();
    let request = UpdateServiceGcSafePointRequest { header: pd.header(), service_id, ttl, safe_point };
    let response = pd.pd.update_service_gc_safe_point(cx(), &request).await?;
    let service = String::from_utf8(response.service_id.to_vec()).expect("text");
    Ok((service, response.ttl, response.min_safe_point))
}

async fn stored_value(pd: &Pd, key: String) -> Option<String> {
    let found =
        pd.kv.range(cx(), &RangeRequest { key: key.into(), ..RangeRequest::default() }).await.expect("response");
    found.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).expect("text"))
}

#[test]
fn safe_points_are_stored_under_the_keys_that_clients_read() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(update(&pd, 0).await, Ok(0), "0 only reads the safe point");
        assert_eq!(update(&pd, 0xABC).await, Ok(0xABC));
        assert_eq!(update(&pd, 0).await, Ok(0xABC));
        let get = GetGcSafePointRequest { header: pd.header() };
        assert_eq!(pd.pd.get_gc_safe_point(cx(), &get).await.expect("response").safe_point, 0xABC);
        let cluster = pd.server.cluster_id();
        assert_eq!(stored_value(&pd, "/tidb/store/gcworker/saved_safe_point".into()).await.as_deref(), Some("2748"));
        assert_eq!(
            stored_value(&pd, format!("/pd/{cluster}/gc/safe_point")).await.as_deref(),
            Some("0000000000000abc")
        );
        set_service_safe_point(&pd, "cdc", 1_000, 0xBCD).await.expect("held");
        let barrier = stored_value(&pd, format!("/pd/{cluster}/gc/safe_point/service/cdc")).await.expect("stored");
        let barrier: serde_json::Value = serde_json::from_str(&barrier).expect("JSON");
        assert_eq!((&barrier["service_id"], &barrier["safe_point"]), (&"cdc".into(), &0xBCD.into()));
        let shown = pd.get_json("/pd/api/v1/gc/safepoint").await;
        assert_eq!(
            (&shown["gc_safe_point"], &shown["service_gc_safe_points"][0]["service_id"]),
            (&0xABC.into(), &"cdc".into())
        );
        let delete = async |service: &str| pd.http("DELETE", &format!("/pd/api/v1/gc/safepoint/{service}"), "").await.0;
        assert_eq!([delete("cdc").await, delete("cdc").await, delete("gc_worker").await], [200, 200, 400]);
        assert_eq!(pd.get_json("/pd/api/v1/gc/safepoint").await["service_gc_safe_points"], serde_json::json!([]));
    });
}

#[test]
fn gc_worker_response_names_the_blocker() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let (service, ttl, min) = set_service_safe_point(&pd, "gc_worker", i64::MAX, 10).await.expect("response");
        assert!((service.as_str(), min) == ("gc_worker", 10) && ttl > i64::MAX / 2, "{service} {ttl} {min}");
        // A backup blocks all keyspaces, and a running TiDB transaction blocks this scope.
        set_service_safe_point(&pd, "native_br", 1_000, 20).await.expect("response");
        let running = PutRequest { key: "/tidb/server/minstartts/s1".into(), value: "30".into(), ..Default::default() };
        pd.kv.put(cx(), &running).await.expect("put");
        let (service, _, min) = set_service_safe_point(&pd, "gc_worker", i64::MAX, 40).await.expect("response");
        assert_eq!((service.as_str(), min), ("native_br", 20));
        set_service_safe_point(&pd, "native_br", 0, 0).await.expect("removed");
        let (service, _, min) = set_service_safe_point(&pd, "gc_worker", i64::MAX, 40).await.expect("response");
        assert_eq!((service.as_str(), min), ("tidb_min_start_ts_/tidb/server/minstartts/s1", 30));
        assert!(
            set_service_safe_point(&pd, "gc_worker", 60, 40).await.is_err(),
            "the TTL of gc_worker must be infinite"
        );
        assert!(set_service_safe_point(&pd, "", 60, 40).await.is_err(), "the service id must not be empty");
    });
}

#[test]
fn keyspace_level_gc_has_separate_safe_points() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        for body in [r#"{"name":"shared"}"#, r#"{"name":"own","config":{"gc_management_type":"keyspace_level"}}"#] {
            assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", body).await.0, 200);
        }
        let (shared, own) = (1, 2);
        let update = async |keyspace_id, safe_point| {
            let request = UpdateGcSafePointV2Request { header: pd.header(), keyspace_id, safe_point };
            pd.pd.update_gc_safe_point_v2(cx(), &request).await.map(|response| response.new_safe_point)
        };
        let get = async |keyspace_id| {
            let request = GetGcSafePointV2Request { header: pd.header(), keyspace_id };
            pd.pd.get_gc_safe_point_v2(cx(), &request).await.map(|response| response.safe_point)
        };
        assert_eq!(update(own, 50).await, Ok(50));
        assert_eq!((get(own).await, get(shared).await, get(u32::MAX).await), (Ok(50), Ok(0), Ok(0)));
        assert_eq!(update(shared, 7).await, Ok(7), "a keyspace with unified GC advances the cluster's safe point");
        assert_eq!((get(own).await, get(shared).await, get(u32::MAX).await), (Ok(50), Ok(7), Ok(7)));
        let barrier = UpdateServiceSafePointV2Request {
            header: pd.header(),
            keyspace_id: own,
            service_id: "cdc".into(),
            safe_point: 60,
            ttl: 1_000,
        };
        pd.pd.update_service_safe_point_v2(cx(), &barrier).await.expect("held");
        assert!(
            update(own, 70).await.is_err() && update(shared, 70).await.is_ok(),
            "the barrier blocks only its keyspace"
        );
        let all = pd.pd.get_all_gc_safe_point_v2(cx(), &GetAllGcSafePointV2Request { header: pd.header() }).await;
        let points = all.expect("response").gc_safe_points;
        assert_eq!(points, [GcSafePointV2 { keyspace_id: own, gc_safe_point: 50 }]);
        let status = get(99).await.expect_err("no such keyspace");
        assert_eq!(status.code, Code::Unknown);
        let key = format!("/keyspaces/tidb/{own}/tidb/store/gcworker/saved_safe_point");
        assert_eq!(stored_value(&pd, key).await.as_deref(), Some("50"));
    });
}
