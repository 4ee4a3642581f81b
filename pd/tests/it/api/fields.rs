//! Rare fields and unknown enum values, which must not pass as if they were absent.

use crate::common::{cx, error_of, with_pd};
use proto::etcdserverpb::{self as etcd, request_op::Request, watch_request::RequestUnion};
use proto::keyspacepb::{KeyspaceState, LoadKeyspaceRequest, UpdateKeyspaceStateRequest};
use proto::meta_storagepb as meta;
use proto::pdpb::{GlobalConfigItem, LoadGlobalConfigRequest, StoreGlobalConfigRequest};
use proto::resource_manager::{self as rm, token_bucket_request};
use proto::rpc::{Code, Status};

const UNKNOWN: i32 = 99;

fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Status>, text: &str) {
    let status = outcome.expect_err(text);
    assert!(status.code == Code::InvalidArgument && status.message.contains(text), "{status:?}");
}

#[test]
fn meta_storage_deletes_a_range_unless_it_has_keys_of_pd() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        for key in ["a1", "a2", "b"] {
            pd.meta.put(cx(), &meta::PutRequest { key: key.into(), ..Default::default() }).await.expect("a put");
        }
        let delete = async |key: &'static str, end: &'static str| {
            let request = meta::DeleteRequest { key: key.into(), range_end: end.into(), prev_kv: true, header: None };
            let response = pd.meta.delete(cx(), &request).await.map_err(|status| status.code)?;
            assert_eq!(response.deleted, response.prev_kvs.len() as i64);
            Ok(Vec::from_iter(response.prev_kvs.into_iter().map(|kv| kv.key)))
        };
        assert_eq!(delete("\0", "\0").await, Err(Code::PermissionDenied));
        assert_eq!(delete("a", "b").await, Ok(vec!["a1".into(), "a2".into()]));
        assert_eq!(delete("a", "b").await, Ok(Vec::new()));
        assert_eq!(delete("b", "").await, Ok(vec!["b".into()]));
    });
}

#[test]
fn etcd_refuses_unknown_comparisons_orders_and_filters() {
    with_pd(|pd| async move {
        let put = Request::RequestPut(etcd::PutRequest { key: "k".into(), ..Default::default() });
        for (result, target) in [(UNKNOWN, 0), (0, UNKNOWN)] {
            let compare = vec![etcd::Compare { key: "k".into(), result, target, ..Default::default() }];
            let success = vec![etcd::RequestOp { request: Some(put.clone()) }];
            let txn = etcd::TxnRequest { compare, success, failure: Vec::new() };
            assert_refused(pd.kv.txn(cx(), &txn).await, "unknown result or target");
        }
        let range = etcd::RangeRequest { key: "k".into(), ..Default::default() };
        assert_eq!(pd.kv.range(cx(), &range).await.expect("a range").count, 0);
        for (sort_order, sort_target) in [(UNKNOWN, 0), (0, UNKNOWN)] {
            let sorted = etcd::RangeRequest { sort_order, sort_target, ..range.clone() };
            assert_refused(pd.kv.range(cx(), &sorted).await, "invalid sort option");
        }

        let (requests, mut responses) = pd.watch.watch(cx()).await.expect("the stream opens");
        let create = etcd::WatchCreateRequest { key: "k".into(), filters: vec![UNKNOWN], ..Default::default() };
        let request = etcd::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(&request).await.expect("sent");
        let response = responses.next().await.expect("no failure").expect("a response");
        assert!(response.canceled && response.cancel_reason.contains("unknown watch filter"), "{response:?}");
    });
}

#[test]
fn a_member_cannot_get_two_urls() {
    with_pd(|pd| async move {
        let cluster = etcd::ClusterClient::new(pd.channel.clone());
        let members = cluster.member_list(cx(), &Default::default()).await.expect("a list").members;
        let request = etcd::MemberUpdateRequest { id: members[0].id, peer_urls: vec![pd.server.url().to_owned(); 2] };
        assert_refused(cluster.member_update(cx(), &request).await, "peer_urls");
    });
}

#[test]
fn an_unknown_state_does_not_enable_a_keyspace() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", r#"{"name":"one"}"#).await.0, 200);
        let request = LoadKeyspaceRequest { header: pd.header(), name: "one".into() };
        let load = async || pd.keyspaces.load_keyspace(cx(), &request).await.expect("loaded").keyspace.expect("found");
        let id = load().await.id;
        let update = async |state| {
            pd.keyspaces
                .update_keyspace_state(cx(), &UpdateKeyspaceStateRequest { header: pd.header(), id, state })
                .await
        };
        assert_eq!(error_of(&update(KeyspaceState::Disabled.into()).await.expect("a response").header), None);
        assert_refused(update(UNKNOWN).await, "unknown keyspace state 99");
        assert_eq!(load().await.state(), KeyspaceState::Disabled);
    });
}

#[test]
fn a_config_item_of_an_unknown_kind_stores_nothing() {
    with_pd(|pd| async move {
        let item = |kind| GlobalConfigItem { name: "a".into(), value: "1".into(), kind, ..Default::default() };
        let request = StoreGlobalConfigRequest { changes: vec![item(0), item(UNKNOWN)], ..Default::default() };
        assert_refused(pd.pd.store_global_config(cx(), &request).await, "unknown kind 99");
        let loaded = pd.pd.load_global_config(cx(), &LoadGlobalConfigRequest::default()).await.expect("loaded");
        assert_eq!(loaded.items, []);
    });
}

#[test]
fn an_unknown_kind_of_unit_gets_no_tokens() {
    with_pd(|pd| async move {
        let request_r_u =
            [(0, 5.0), (UNKNOWN, 100.0)].map(|(r#type, value)| rm::RequestUnitItem { r#type, value }).into();
        let request = Some(token_bucket_request::Request::RuItems(token_bucket_request::RequestRu { request_r_u }));
        let requests =
            vec![rm::TokenBucketRequest { resource_group_name: "default".into(), request, ..Default::default() }];
        let client = rm::ResourceManagerClient::new(pd.channel.clone());
        let (sender, mut receiver) = client.acquire_token_buckets(cx()).await.expect("the stream opens");
        let batch = rm::TokenBucketsRequest { requests, target_request_period_ms: 5000, client_unique_id: 1 };
        sender.send(&batch).await.expect("sent");
        let responses = receiver.next().await.expect("no failure").expect("a response").responses;
        assert_eq!(responses[0].granted_r_u_tokens[0].granted_tokens.map(|bucket| bucket.tokens), Some(5.0));
    });
}
