//! The resource groups of keyspaces.

use super::resource_groups::{client, group, limit, put};
use crate::common::{Pd, cx, on_core, start, with_pd};
use prost::Message as _;
use proto::meta_storagepb::{GetRequest, WatchRequest};
use proto::resource_manager::*;
use proto::rpc::Status;
use std::time::Duration;

const NO_KEYSPACE: u32 = u32::MAX;

/// Bootstraps the cluster, which then has the keyspaces 0 to 10.
async fn create_keyspaces(pd: &Pd) {
    pd.bootstrap().await;
    for id in 1..=10 {
        assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", &format!(r#"{{"name":"k{id}"}}"#)).await.0, 200);
    }
}

fn id(value: u32) -> Option<KeyspaceIdValue> {
    Some(KeyspaceIdValue { value })
}

fn group_in(keyspace: u32, name: &str, fill_rate: u64) -> PutResourceGroupRequest {
    put(ResourceGroup { keyspace_id: id(keyspace), ..group(name, fill_rate) })
}

async fn get(pd: &Pd, keyspace: u32, name: &str) -> Result<ResourceGroup, Status> {
    let request =
        GetResourceGroupRequest { resource_group_name: name.into(), with_ru_stats: true, keyspace_id: id(keyspace) };
    Ok(client(pd).get_resource_group(cx(), &request).await?.group.expect("a group"))
}

/// Returns the name and the fill rate of each group.
async fn list(pd: &Pd, keyspace: u32) -> Result<String, Status> {
    let request = ListResourceGroupsRequest { with_ru_stats: false, keyspace_id: id(keyspace) };
    let groups = client(pd).list_resource_groups(cx(), &request).await?.groups;
    assert!(groups.iter().all(|group| group.keyspace_id == id(keyspace)), "{groups:?}");
    Ok(groups.iter().map(|group| format!("{}={}", group.name, limit(group).0)).collect::<Vec<_>>().join(" "))
}

async fn delete(pd: &Pd, keyspace: u32, name: &str) -> Result<(), Status> {
    let request = DeleteResourceGroupRequest { resource_group_name: name.into(), keyspace_id: id(keyspace) };
    client(pd).delete_resource_group(cx(), &request).await.map(drop)
}

#[test]
fn groups_of_one_name_are_independent() {
    with_pd(|pd| async move {
        create_keyspaces(&pd).await;
        client(&pd).add_resource_group(cx(), &put(group("app", 5))).await.expect("added");
        for (keyspace, rate) in [(0, 100), (1, 101), (10, 110)] {
            client(&pd).add_resource_group(cx(), &group_in(keyspace, "app", rate)).await.expect("added");
        }
        client(&pd).modify_resource_group(cx(), &group_in(0, "app", 200)).await.expect("modified");
        client(&pd).modify_resource_group(cx(), &group_in(2, "default", 7)).await.expect("it always exists");
        let status = client(&pd).modify_resource_group(cx(), &group_in(2, "app", 1)).await.expect_err("not its group");
        assert!(status.message.contains("ErrGroupNotExists"), "{status}");
        delete(&pd, 10, "app").await.expect("deleted");
        assert!(delete(&pd, 3, "default").await.expect_err("reserved").message.contains("ErrDeleteReservedGroup"));
        for (keyspace, expected) in [
            (NO_KEYSPACE, "app=5 default=2147483647"),
            (0, "app=200 default=2147483647"),
            (1, "app=101 default=2147483647"),
            (2, "default=7"),
            (3, "default=2147483647"),
            (10, "default=2147483647"),
        ] {
            assert_eq!(list(&pd, keyspace).await.as_deref(), Ok(expected), "keyspace {keyspace}");
        }
        for refused in [
            client(&pd).add_resource_group(cx(), &group_in(11, "app", 1)).await.map(drop),
            get(&pd, 11, "default").await.map(drop),
            list(&pd, 11).await.map(drop),
            delete(&pd, 11, "app").await,
        ] {
            assert!(refused.expect_err("no such keyspace").message.ends_with("does not exist with id 11"));
        }
    });
}

#[test]
fn a_client_of_keyspace_1_does_not_see_keyspace_10() {
    with_pd(|pd| async move {
        create_keyspaces(&pd).await;
        let (key, range_end) =
            ("resource_group/keyspace/settings/1".into(), "resource_group/keyspace/settings/2".into());
        let all = GetRequest { key, range_end, ..Default::default() };
        let start_revision = pd.meta.get(cx(), &all).await.expect("response").header.expect("a header").revision + 1;
        let (key, range_end) = (all.key.clone(), all.range_end.clone());
        let watch = WatchRequest { key, range_end, start_revision, prev_kv: false, header: None };
        let mut changes = pd.meta.watch(cx(), &watch).await.expect("the stream opens");
        for keyspace in [10, NO_KEYSPACE, 1] {
            client(&pd).add_resource_group(cx(), &group_in(keyspace, "app", 9)).await.expect("added");
        }
        let events = changes.next().await.expect("no error").expect("a change").events;
        let watched: Vec<_> = events.into_iter().filter_map(|event| event.kv).collect();
        assert_eq!(watched, pd.meta.get(cx(), &all).await.expect("response").kvs);
        let keys: Vec<_> = watched.iter().map(|pair| pair.key.clone()).collect();
        assert_eq!(keys, ["resource_group/keyspace/settings/1/app", "resource_group/keyspace/settings/1/default"]);
        assert_eq!(ResourceGroup::decode(watched[0].value.clone()).ok(), group_in(1, "app", 9).group);
    });
}

/// Reports `keyspace + 1` request units as consumed in each group, and asks for a million. Returns the keyspace and the
/// tokens of each grant.
async fn acquire(pd: &Pd, groups: &[(u32, &str)]) -> Vec<(u32, f64)> {
    let items = token_bucket_request::RequestRu { request_r_u: vec![RequestUnitItem { r#type: 0, value: 1e6 }] };
    let request = |&(keyspace, name): &(u32, &str)| TokenBucketRequest {
        resource_group_name: name.into(),
        request: Some(token_bucket_request::Request::RuItems(items.clone())),
        consumption_since_last_request: Some(Consumption { r_r_u: f64::from(keyspace) + 1.0, ..Default::default() }),
        keyspace_id: id(keyspace),
        ..Default::default()
    };
    let (sender, mut receiver) = client(pd).acquire_token_buckets(cx()).await.expect("the stream opens");
    let requests = groups.iter().map(request).collect();
    sender
        .send(&TokenBucketsRequest { requests, target_request_period_ms: 5000, client_unique_id: 1 })
        .await
        .expect("sent");
    let summary = |response: TokenBucketResponse| {
        let granted = response.granted_r_u_tokens[0].granted_tokens.expect("tokens");
        (response.keyspace_id.expect("a keyspace").value, granted.tokens)
    };
    receiver.next().await.expect("no error").expect("a response").responses.into_iter().map(summary).collect()
}

#[test]
fn each_keyspace_has_its_own_tokens_and_consumption_after_a_restart() {
    on_core(|path| async move {
        let pd = start(&path).await;
        create_keyspaces(&pd).await;
        for (keyspace, rate) in [(1, 100), (2, 10)] {
            client(&pd).add_resource_group(cx(), &group_in(keyspace, "app", rate)).await.expect("added");
        }
        let groups = [(1, "app"), (2, "app"), (3, "app"), (3, "default"), (11, "default")];
        let grants = [(1, 600.0), (2, 60.0), (3, 1e6)];
        assert_eq!(acquire(&pd, &groups).await, grants);
        let key = format!("/pd/{}/basalt/keyspace_consumption/3/default", pd.server.cluster_id()).into();
        let saved = GetRequest { key, ..Default::default() };
        let wait = async {
            while pd.meta.get(cx(), &saved).await.expect("response").count == 0 {
                executor::sleep(Duration::from_millis(100)).await;
            }
        };
        executor::timeout(Duration::from_secs(60), wait).await.expect("the consumption is saved");
        pd.server.stop().await.expect("stops");

        let pd = start(&path).await;
        assert_eq!(acquire(&pd, &groups).await, grants);
        for (keyspace, name, total) in
            [(1, "app", 4.0), (2, "app", 6.0), (3, "default", 8.0), (NO_KEYSPACE, "default", 0.0)]
        {
            let stats = get(&pd, keyspace, name).await.expect("exists").ru_stats;
            assert_eq!(stats.map(|stats| stats.r_r_u), Some(total), "{name} of keyspace {keyspace}");
        }
    });
}
