//! The transactions of the stock `pd-recover`, and the defence against an id counter that is too low.

use crate::common::{self, Pd, cx, on_core, region, store, with_pd};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use proto::pdpb;
use proto::rpc::Code;

fn put(key: String, value: u64) -> Request {
    Request::RequestPut(PutRequest {
        key: key.into(),
        value: value.to_be_bytes().to_vec().into(),
        ..Default::default()
    })
}

fn txn(cluster_id: u64, result: CompareResult, ops: Vec<Request>) -> TxnRequest {
    let (key, target) = (format!("/pd/{cluster_id}/raft").into(), CompareTarget::Create.into());
    let compare = vec![Compare { key, target, result: result.into(), ..Default::default() }];
    TxnRequest {
        compare,
        success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
        failure: vec![],
    }
}

fn new_cluster(cluster_id: u64, id: u64) -> TxnRequest {
    let own =
        ["alloc_id", "raft", "raft/status/raft_bootstrap_time"].map(|name| put(format!("/pd/{cluster_id}/{name}"), id));
    txn(cluster_id, CompareResult::Equal, [&own[..], &[put("/pd/cluster_id".into(), cluster_id)]].concat())
}

fn from_old_member(cluster_id: u64, id: u64) -> TxnRequest {
    let key = |name: &str| format!("/pd/{cluster_id}/{name}");
    let stores = DeleteRangeRequest { key: key("raft/s").into(), range_end: key("raft/t").into(), prev_kv: false };
    txn(cluster_id, CompareResult::NotEqual, vec![put(key("alloc_id"), id), Request::RequestDeleteRange(stores)])
}

async fn send(pd: &Pd, request: TxnRequest) -> Result<bool, Code> {
    pd.kv.txn(cx(), &request).await.map(|response| response.succeeded).map_err(|status| status.code)
}

async fn alloc_id(pd: &Pd) -> u64 {
    pd.pd.alloc_id(cx(), &pdpb::AllocIdRequest { header: pd.header(), count: 0 }).await.expect("an id").id
}

#[test]
fn pd_recover_rebuilds_a_new_pd_once() {
    on_core(|path| async move {
        let pd = common::start(&path).await;
        assert_eq!(send(&pd, new_cluster(77, u64::MAX)).await, Err(Code::FailedPrecondition));
        assert_eq!(send(&pd, new_cluster(77, 5000)).await, Ok(true));
        pd.server.stop().await.expect("stops");
        let pd = common::start(&path).await;
        assert_eq!((pd.server.cluster_id().0, alloc_id(&pd).await), (77, 5001));
        assert_eq!(send(&pd, new_cluster(77, 9000)).await, Ok(false));
        let min_ts = pdpb::GetMinTsRequest { header: pd.header() };
        assert_eq!(pd.pd.get_min_ts(cx(), &min_ts).await.expect_err("no store yet").code, Code::Unavailable);
        assert_eq!(pd.put_store(store(1)).await, None);
        // The tool has brought no time, so other stores first get their chance to contradict this one's clock.
        for beats in 1.. {
            pd.store_heartbeat(pdpb::StoreStats { store_id: 1, region_count: 1, ..Default::default() }).await;
            match pd.pd.get_min_ts(cx(), &min_ts).await {
                Ok(_) => break,
                Err(status) => assert!(beats < 60, "no timestamp: {status}"),
            }
            executor::sleep(std::time::Duration::from_millis(500)).await;
        }
        pd.report(&[region(70_000, "", "", 2)]).await;
        assert!(alloc_id(&pd).await > 700_000, "above the region's peer");
    });
}

#[test]
fn pd_recover_is_refused_on_a_working_cluster() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let own = pd.server.cluster_id().0;
        assert_eq!(send(&pd, new_cluster(own, 1)).await, Ok(false));
        assert_eq!(send(&pd, new_cluster(77, 1)).await, Err(Code::FailedPrecondition));
        assert_eq!(send(&pd, from_old_member(own, 1 << 30)).await, Err(Code::FailedPrecondition));
        assert_eq!((pd.server.cluster_id().0, &pd.get_json("/pd/api/v1/stores").await["count"]), (own, &1.into()));
    });
}

#[test]
fn pd_recover_from_an_old_member_follows_a_forced_start() {
    on_core(|path| async move {
        let pd = common::start(&path).await;
        pd.bootstrap().await;
        pd.server.stop().await.expect("stops");
        let listen = "127.0.0.1:0".parse().expect("an address");
        let forced = pd::PdConfig { listen, data_dir: path.clone(), force_new_cluster: Some(0), ..Default::default() };
        pd::PdServer::start(forced).await.expect("a new group").stop().await.expect("stops");
        let pd = common::start(&path).await;
        assert_eq!(send(&pd, from_old_member(pd.server.cluster_id().0, 1 << 40)).await, Ok(true));
        assert_eq!(pd.get_json("/pd/api/v1/stores").await["count"], 0);
        assert!(alloc_id(&pd).await > 1 << 40);
        assert_eq!(pd.put_store(store(1)).await, None);
    });
}
