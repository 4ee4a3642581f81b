//! How soon a change of the policy reaches open streams.

use std::time::{Duration, Instant};

use base::codec::memcomparable;
use proto::cdcpb::{ChangeDataClient, ChangeDataRequest};
use proto::etcdserverpb::{WatchClient, WatchCreateRequest, WatchRequest, watch_request};
use proto::rpc::{Code, Inbound, Status, encode};
use proto::shallow::tag;
use proto::{kvrpcpb as kv, pdpb};

use super::site::{Batches, Site, cx, is_refusal, run};

const LIMIT: Duration = Duration::from_secs(2);

async fn end_of<M: prost::Message + Default>(stream: &mut Inbound<M>) -> Status {
    loop {
        match stream.next().await {
            Ok(message) => assert!(message.is_some(), "the stream has ended without an error"),
            Err(status) => return status,
        }
    }
}

#[test]
fn a_revocation_reaches_open_streams_within_two_seconds() {
    run(async || {
        let site = Site::start("enforce", 1, 1, 1);
        site.administer(&["auth role grant own readwrite --prefix a", "auth user add ann own cdc"]);
        let (node, pd, context) = (site.node("ann"), site.pd("ann"), site.context());
        let get = [encode(&kv::RawGetRequest { context: context.clone(), key: "a".into(), ..Default::default() })];
        let mut batches = Batches::open(&node, cx()).await;
        let mut is_get_refused =
            async || is_refusal(&batches.call(tag::RAW_GET, &get).await.expect("a response")[0].body);
        assert!(!is_get_refused().await);

        let context = context.expect("a context");
        let registration = ChangeDataRequest {
            region_id: context.region_id,
            region_epoch: context.region_epoch,
            start_key: memcomparable(b"a").into(),
            end_key: memcomparable(b"b").into(),
            ..Default::default()
        };
        let open_feed = async || {
            let (requests, mut events) = ChangeDataClient::new(node.clone()).event_feed(cx()).await.expect("a stream");
            requests.send(&registration).await.expect("a registration");
            (events.next().await.expect("an event"), requests, events)
        };
        let (first, _registrations, mut feed) = open_feed().await;
        assert!(format!("{first:?}").contains("Initialized"), "{first:?}");

        let (watches, mut watch) = WatchClient::new(pd.clone()).watch(cx()).await.expect("a stream");
        let create = WatchCreateRequest { key: "/tidb/cdc/a".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        watches.send(&create).await.expect("a request");
        assert!(watch.next().await.expect("a response").is_some_and(|response| response.created));

        let (tso_requests, mut tso) = pdpb::PdClient::new(pd).tso(cx()).await.expect("a stream");
        let tso_request = pdpb::TsoRequest { header: site.header(), count: 1, ..Default::default() };

        let change = |command| site.ctl_as("root", command).map(|_| Instant::now()).expect("a change");
        let changed = change("auth user unassign ann own cdc");
        assert_eq!([end_of(&mut feed).await.code, end_of(&mut watch).await.code], [Code::Unavailable; 2]);
        assert!(is_get_refused().await);
        assert!(changed.elapsed() < LIMIT, "{:?}", changed.elapsed());
        assert!(is_refusal(&open_feed().await.0));
        tso_requests.send(&tso_request).await.expect("a request");
        assert!(tso.next().await.expect("a user without roles keeps its timestamps").is_some());

        let changed = change("auth user add ann own");
        while is_get_refused().await {
            assert!(changed.elapsed() < LIMIT, "the grant has not arrived");
            executor::sleep(Duration::from_millis(20)).await;
        }

        let changed = change("auth user remove ann");
        assert_eq!(end_of(&mut tso).await.code, Code::PermissionDenied);
        assert!(changed.elapsed() < LIMIT, "{:?}", changed.elapsed());
    });
}
