//! The global config RPCs, through which TiDB and old stores share settings.

use crate::common::{Pd, cx, error_of, with_pd};
use proto::etcdserverpb::CompactionRequest;
use proto::pdpb::*;
use proto::rpc::Code;

const ROOT: &str = "/global/config";

fn item(name: &str, value: &str) -> GlobalConfigItem {
    GlobalConfigItem { name: name.into(), value: value.into(), ..Default::default() }
}

async fn store(pd: &Pd, path: &str, changes: Vec<GlobalConfigItem>) {
    let request = StoreGlobalConfigRequest { changes, config_path: path.into() };
    assert_eq!(pd.pd.store_global_config(cx(), &request).await.expect("stored").error, None);
}

async fn load(pd: &Pd, path: &str, names: &[&str]) -> LoadGlobalConfigResponse {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    pd.pd
        .load_global_config(cx(), &LoadGlobalConfigRequest { names, config_path: path.into() })
        .await
        .expect("response")
}

#[test]
fn items_are_loaded_by_name_or_by_prefix() {
    with_pd(|pd| async move {
        let payload = GlobalConfigItem { name: "b".into(), payload: "\0raw".into(), ..Default::default() };
        store(&pd, "", vec![item("a", "1"), payload]).await;
        store(&pd, "/global/config/other/", vec![item("c", "3")]).await;
        let found = load(&pd, ROOT, &["b", "none", "a"]).await.items;
        assert_eq!((found[0].name.as_str(), &found[0].payload[..]), ("b", &b"\0raw"[..]));
        let error = found[1].error.clone().expect("missing");
        assert_eq!((error.r#type(), error.message.as_str()), (ErrorType::GlobalConfigNotFound, "key none not found"));
        assert_eq!(&found[2].payload[..], b"1", "values come back as payloads");
        let names = |items: Vec<GlobalConfigItem>| items.into_iter().map(|item| item.name).collect::<Vec<_>>();
        let all = load(&pd, "", &[]).await;
        assert!(all.revision > 0);
        assert_eq!(names(all.items), ["/global/config/a", "/global/config/b", "/global/config/other/c"]);
        assert_eq!(names(load(&pd, "/global/config/other", &[]).await.items), ["/global/config/other/c"]);
        let deletion = GlobalConfigItem { kind: EventType::Delete.into(), ..item("a", "") };
        store(&pd, "", vec![deletion]).await;
        assert!(load(&pd, "", &["a"]).await.items[0].error.is_some());
    });
}

#[test]
fn paths_outside_the_root_are_rejected() {
    with_pd(|pd| async move {
        for path in ["/pd", "global/config", "/global/configs", "/global/config/../pd", "resource_group/controller/x"] {
            let request = LoadGlobalConfigRequest { names: Vec::new(), config_path: path.into() };
            let status = pd.pd.load_global_config(cx(), &request).await.expect_err(path);
            assert_eq!(status.code, Code::InvalidArgument, "{path}");
            let request = StoreGlobalConfigRequest { changes: vec![item("x", "1")], config_path: path.into() };
            assert_eq!(pd.pd.store_global_config(cx(), &request).await.expect_err(path).code, Code::InvalidArgument);
        }
        // The only exception is this path, which stores read.
        assert_eq!(load(&pd, "resource_group/controller", &[]).await.items.len(), 1);
        let put = proto::etcdserverpb::PutRequest {
            key: "resource_group/controller".into(),
            value: "{}".into(),
            ..Default::default()
        };
        pd.kv.put(cx(), &put).await.expect("put");
        assert_eq!(&load(&pd, "resource_group/controller", &[]).await.items[0].payload[..], b"{}");
    });
}

#[test]
fn items_are_watched_from_a_revision() {
    with_pd(|pd| async move {
        store(&pd, "", vec![item("a", "1")]).await;
        let from = load(&pd, "", &["a"]).await.revision;
        store(&pd, "", vec![item("a", "2"), item("b", "2")]).await;
        let watch = WatchGlobalConfigRequest { config_path: String::new(), revision: from + 1 };
        let mut stream = pd.pd.watch_global_config(cx(), &watch).await.expect("the stream opens");
        let update = stream.next().await.expect("no error").expect("changes");
        assert_eq!((error_of(&update.header), update.revision), (None, from + 1));
        assert_eq!(update.changes.iter().map(|item| &item.payload[..]).collect::<Vec<_>>(), [b"2", b"2"]);
        store(&pd, "", vec![GlobalConfigItem { kind: EventType::Delete.into(), ..item("b", "") }]).await;
        let update = stream.next().await.expect("no error").expect("changes");
        assert_eq!((update.changes.len(), update.changes[0].kind()), (1, EventType::Delete));

        let compact = CompactionRequest { revision: update.revision, physical: false };
        pd.kv.compact(cx(), &compact).await.expect("compacts");
        for revision in [watch.revision, i64::MIN] {
            let watch = WatchGlobalConfigRequest { revision, ..watch.clone() };
            let mut late = pd.pd.watch_global_config(cx(), &watch).await.expect("the stream opens");
            let update = late.next().await.expect("no error").expect("a response");
            assert_eq!(error_of(&update.header).map(|(kind, _)| kind), Some(ErrorType::DataCompacted));
            assert_eq!(late.next().await, Ok(None), "the stream ends");
        }
    });
}
