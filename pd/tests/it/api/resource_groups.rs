//! Resource groups and their tokens, as TiDB uses them.

use crate::common::{Pd, cx, on_core, start, with_pd};
use net::Channel;
use prost::Message as _;
use proto::meta_storagepb::{GetRequest, WatchRequest};
use proto::resource_manager::*;
use proto::rpc::Status;
use std::time::Duration;

pub(super) fn client(pd: &Pd) -> ResourceManagerClient<Channel> {
    ResourceManagerClient::new(pd.channel.clone())
}

pub(super) fn group(name: &str, fill_rate: u64) -> ResourceGroup {
    let settings = TokenLimitSettings { fill_rate, burst_limit: fill_rate as i64, max_tokens: 0.0 };
    let bucket = TokenBucket { settings: Some(settings), tokens: 0.0 };
    let r_u_settings = Some(GroupRequestUnitSettings { r_u: Some(bucket) });
    ResourceGroup { name: name.into(), mode: GroupMode::RuMode.into(), r_u_settings, ..Default::default() }
}

pub(super) fn put(group: ResourceGroup) -> PutResourceGroupRequest {
    PutResourceGroupRequest { group: Some(group) }
}

pub(super) fn limit(group: &ResourceGroup) -> (u64, i64) {
    let settings = group.r_u_settings.and_then(|settings| settings.r_u?.settings).expect("a limit");
    (settings.fill_rate, settings.burst_limit)
}

async fn get(pd: &Pd, name: &str) -> Result<ResourceGroup, Status> {
    let request = GetResourceGroupRequest { resource_group_name: name.into(), with_ru_stats: true, keyspace_id: None };
    Ok(client(pd).get_resource_group(cx(), &request).await?.group.expect("a group"))
}

async fn delete(pd: &Pd, name: &str) -> Result<DeleteResourceGroupResponse, Status> {
    let request = DeleteResourceGroupRequest { resource_group_name: name.into(), keyspace_id: None };
    client(pd).delete_resource_group(cx(), &request).await
}

#[test]
fn changes_of_groups_reach_watchers() {
    with_pd(|pd| async move {
        assert_eq!(limit(&get(&pd, "default").await.expect("exists")), (2_147_483_647, -1));
        let (key, range_end) = ("resource_group/settings".into(), "resource_group/settingt".into());
        let all = GetRequest { key, range_end, ..Default::default() };
        let loaded = pd.meta.get(cx(), &all).await.expect("response");
        assert_eq!(loaded.count, 1);
        let start_revision = loaded.header.expect("a header").revision + 1;
        let watch =
            WatchRequest { key: all.key, range_end: all.range_end, start_revision, prev_kv: true, header: None };
        let mut changes = pd.meta.watch(cx(), &watch).await.expect("the stream opens");
        let mut next = async || changes.next().await.expect("no error").expect("a change").events.remove(0);

        assert_eq!(client(&pd).add_resource_group(cx(), &put(group("a", 10))).await.expect("added").body, "Success!");
        assert_eq!(ResourceGroup::decode(next().await.kv.expect("a value").value), Ok(group("a", 10)));
        client(&pd).modify_resource_group(cx(), &put(group("a", 20))).await.expect("modified");
        assert_eq!(ResourceGroup::decode(next().await.kv.expect("a value").value), Ok(group("a", 20)));
        let listed = client(&pd).list_resource_groups(cx(), &Default::default()).await.expect("listed").groups;
        assert_eq!(listed.iter().map(|group| group.name.as_str()).collect::<Vec<_>>(), ["a", "default"]);
        delete(&pd, "a").await.expect("deleted");
        assert_eq!(ResourceGroup::decode(next().await.prev_kv.expect("a value").value), Ok(group("a", 20)));
        assert!(get(&pd, "a").await.expect_err("gone").message.contains("the a resource group does not exist"));
    });
}

#[test]
fn invalid_changes_are_refused() {
    with_pd(|pd| async move {
        for (group, text) in [
            (group("", 1), "ErrInvalidGroup"),
            (group(&"x".repeat(33), 1), "ErrInvalidGroup"),
            (ResourceGroup { priority: 17, ..group("a", 1) }, "ErrInvalidGroup"),
            (ResourceGroup { mode: GroupMode::RawMode.into(), ..group("a", 1) }, "must use RU mode"),
            (ResourceGroup { r_u_settings: None, ..group("a", 1) }, "should set RU settings"),
        ] {
            let status = client(&pd).add_resource_group(cx(), &put(group)).await.expect_err(text);
            assert!(status.message.contains(text), "{status:?}");
        }
        let status = client(&pd).modify_resource_group(cx(), &put(group("a", 1))).await.expect_err("unknown");
        assert!(status.message.contains("ErrGroupNotExists"), "{status:?}");
        assert!(delete(&pd, "default").await.expect_err("reserved").message.contains("cannot delete reserved group"));
    });
}

/// Reports 7 request units (RU) as consumed in each group and asks for a million. Each group is a name and
/// `is_background`. Returns each grant's group, tokens, and the milliseconds over which the client must spend them.
async fn acquire(pd: &Pd, groups: &[(&str, bool)]) -> Vec<(String, f64, i64)> {
    let items = token_bucket_request::RequestRu { request_r_u: vec![RequestUnitItem { r#type: 0, value: 1e6 }] };
    let request = |(name, is_background): &(&str, bool)| TokenBucketRequest {
        resource_group_name: (*name).into(),
        request: Some(token_bucket_request::Request::RuItems(items.clone())),
        consumption_since_last_request: Some(Consumption { r_r_u: 7.0, ..Default::default() }),
        is_background: *is_background,
        is_tiflash: false,
        keyspace_id: None,
    };
    let (sender, mut receiver) = client(pd).acquire_token_buckets(cx()).await.expect("the stream opens");
    let requests = groups.iter().map(request).collect();
    let batch = TokenBucketsRequest { requests, target_request_period_ms: 5000, client_unique_id: 1 };
    sender.send(&batch).await.expect("sent");
    let summary = |response: TokenBucketResponse| {
        let grant = response.granted_r_u_tokens[0];
        (response.resource_group_name, grant.granted_tokens.expect("tokens").tokens, grant.trickle_time_ms)
    };
    receiver.next().await.expect("no error").expect("a response").responses.into_iter().map(summary).collect()
}

#[test]
fn a_new_leader_keeps_the_limits_and_the_consumption() {
    on_core(|path| async move {
        let pd = start(&path).await;
        client(&pd).add_resource_group(cx(), &put(group("a", 100))).await.expect("added");
        let grants = acquire(&pd, &[("default", false), ("unknown", false), ("a", true), ("a", false)]).await;
        assert_eq!(grants, [("default".into(), 1e6, 0), ("a".into(), 600.0, 5000)]);
        let key = format!("/pd/{}/basalt/consumption/a", pd.server.cluster_id()).into();
        let saved = GetRequest { key, ..Default::default() };
        let wait = async {
            while pd.meta.get(cx(), &saved).await.expect("response").count == 0 {
                executor::sleep(Duration::from_millis(100)).await;
            }
        };
        executor::timeout(Duration::from_secs(60), wait).await.expect("the consumption is saved");
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        assert_eq!(acquire(&pd, &[("a", false)]).await, [("a".into(), 600.0, 5000)]);
        assert_eq!(get(&pd, "a").await.expect("exists").ru_stats.map(|total| total.r_r_u), Some(21.0));
    });
}
