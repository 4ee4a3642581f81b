//! The user of a call stays the same through proxies, followers and groups.

use bytes::Bytes;
use proto::etcdserverpb::{self as etcd, KvClient, LeaseClient};
use proto::kvrpcpb as kv;
use proto::pdpb;
use proto::rpc::{CallContext, decode, encode};
use proto::shallow::tag;
use proto::tikvpb::TikvClient;

use super::site::{Batches, Site, cx, is_refusal, run};

fn with(metadata: &[(&str, &str)]) -> CallContext {
    let mut cx = cx();
    metadata.iter().for_each(|(name, value)| cx.metadata.push(name, *value));
    cx
}

#[test]
fn stores_authorize_each_forwarded_and_grouped_command_as_its_user() {
    run(async || {
        let site = Site::start("enforce", 1, 1, 2);
        site.administer(&["auth role grant own readwrite --prefix a", "auth user add ann own"]);
        let context = site.context();
        let store = context.as_ref().and_then(|context| context.peer).expect("a leader").store_id;
        let leader = site.cluster.nodes.iter().position(|node| node.store_id == store).expect("a node");
        let [target, proxy] = [leader, 1 - leader].map(|node| &*site.cluster.nodes[node].address);
        let put = |key: &'static str| kv::RawPutRequest {
            context: context.clone(),
            key: key.into(),
            value: "v".into(),
            ..Default::default()
        };
        let get =
            |key: &'static str| kv::RawGetRequest { context: context.clone(), key: key.into(), ..Default::default() };

        let (forward, pose) = (("tikv-forwarded-host", target), ("basalt-user-bin", "root"));
        for (address, metadata) in
            [(target, &[][..]), (target, &[pose]), (proxy, &[forward]), (proxy, &[pose, forward])]
        {
            let channel = site.channel("ann", address);
            let client = TikvClient::new(channel.clone());
            assert_eq!(client.raw_put(with(metadata), &put("a")).await, Ok(kv::RawPutResponse::default()));
            assert!(is_refusal(&client.raw_put(with(metadata), &put("b")).await), "{metadata:?}");
            assert!(is_refusal(&client.check_leader(with(metadata), &Default::default()).await), "{metadata:?}");

            // Commands with one context form a group.
            let (mut batches, keys) = (Batches::open(&channel, with(metadata)).await, ["a1", "b", "a2"]);
            for (tag, requests) in
                [(tag::RAW_PUT, keys.map(|key| encode(&put(key)))), (tag::RAW_GET, keys.map(|key| encode(&get(key))))]
            {
                let responses = batches.call(tag, &requests).await.expect("responses");
                assert_eq!(
                    Vec::from_iter(responses.iter().map(|response| is_refusal(&response.body))),
                    [false, true, false]
                );
                let last: kv::RawGetResponse = decode(responses[2].body.clone()).expect("a response");
                assert_eq!(
                    (last.region_error, &last.value[..]),
                    (None, if tag == tag::RAW_GET { &b"v"[..] } else { b"" })
                );
            }
            // The keys of a large request are checked on another path.
            let large = |key| encode(&kv::RawPutRequest { value: vec![0; 300 << 10].into(), ..put(key) });
            let responses = batches.call(tag::RAW_PUT, &[large("a3"), large("b")]).await.expect("responses");
            assert!(responses[0].body.is_empty() && is_refusal(&responses[1].body), "{responses:?}");
        }
        let found = TikvClient::new(site.channel("root", target)).raw_get(cx(), &get("b")).await;
        assert!(found.expect("a response").not_found);
    });
}

#[test]
fn the_pd_leader_authorizes_what_followers_forward_as_its_user() {
    run(async || {
        let site = Site::start("enforce", 1, 3, 1);
        site.administer(&[
            "auth role grant own readwrite --prefix a",
            "auth user add ann own cdc",
            "auth user add dba admin",
        ]);
        let leader = site.cluster.get("/pd/api/v1/leader")["client_urls"][0].as_str().expect("a URL").to_owned();
        let follower = site.members.addresses.iter().find(|address| !leader.ends_with(*address)).expect("a follower");

        // Only the leader knows the keys of a lease, and the bounds of a region.
        let (root, ann) = (site.channel("root", follower), site.channel("ann", follower));
        for (id, key, is_foreign) in [(1, "/tidb/ddl/owner", true), (2, "/tidb/cdc/owner", false)] {
            let grant = etcd::LeaseGrantRequest { ttl: 600, id };
            LeaseClient::new(root.clone()).lease_grant(cx(), &grant).await.expect("a lease");
            let put = etcd::PutRequest { key: Bytes::from(key), lease: id, ..Default::default() };
            KvClient::new(root.clone()).put(cx(), &put).await.expect("a put");
            let (leases, pose) = (LeaseClient::new(ann.clone()), || with(&[("basalt-user-bin", "root")]));
            let keys = leases.lease_time_to_live(pose(), &etcd::LeaseTimeToLiveRequest { id, keys: true }).await;
            let revoked = leases.lease_revoke(pose(), &etcd::LeaseRevokeRequest { id }).await;
            assert_eq!([is_refusal(&keys), is_refusal(&revoked), revoked.is_err()], [is_foreign; 3], "{revoked:?}");
        }
        site.administer(&["--txn split c"]);
        basalt_wire::process::wait_for("the split", || site.cluster.regions().len() == 2);
        for (region, is_foreign) in site.cluster.regions().iter().zip([false, true]) {
            let regions_id = vec![region["id"].as_u64().expect("an id")];
            let request = pdpb::ScatterRegionRequest { header: site.header(), regions_id, ..Default::default() };
            let response = pdpb::PdClient::new(ann.clone())
                .scatter_region(with(&[("pd-forwarded-host", &leader)]), &request)
                .await;
            assert_eq!([is_refusal(&response), response.is_err()], [is_foreign; 2], "{response:?}");
        }

        assert_eq!(site.http("ann", follower, ("DELETE", "/pd/api/v1/operators")).await, 403);
        let change = basalt_wire::http::post(
            "/basalt/authorization",
            &serde_json::json!({ "change": "remove-user", "user": "ann" }),
        );
        site.authority.send(follower, &site.authority.sign("dba", false), &change).expect("a change");
        basalt_wire::process::wait_for("the audit line", || {
            site.pd_log().lines().any(|line| line.contains("remove-user") && line.contains("user=\"dba\""))
        });
    });
}
