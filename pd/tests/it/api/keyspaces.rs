//! Lookups of keyspaces by id, and conditional changes of their configuration.

use crate::common::{cx, error_of, with_pd};
use proto::keyspacepb::LoadKeyspaceByIdRequest;
use proto::pdpb::ErrorType;
use serde_json::json;

#[test]
fn a_keyspace_is_loaded_by_id() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", r#"{"name":"orders"}"#).await.0, 200);
        let load =
            async |header, id| pd.keyspaces.load_keyspace_by_id(cx(), &LoadKeyspaceByIdRequest { header, id }).await;
        for (id, name) in [(0, "DEFAULT"), (1, "orders")] {
            assert_eq!(load(pd.header(), id).await.expect("response").keyspace.expect("a keyspace").name, name);
        }
        let missing = load(pd.header(), 2).await.expect("response");
        assert_eq!(
            (error_of(&missing.header).expect("an error").0, missing.keyspace),
            (ErrorType::EntryNotFound, None)
        );
        assert!(load(None, 1).await.expect_err("no cluster id").message.starts_with("mismatch cluster id"));
    });
}

#[test]
fn a_configuration_changes_only_if_all_preconditions_hold() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        for (owner, preconditions, status, after) in [
            ("a", json!({ "owner": "" }), 409, json!(null)),
            ("a", json!({ "owner": null }), 200, json!("a")),
            ("b", json!({ "owner": null }), 409, json!("a")),
            ("b", json!({ "owner": "a", "user_kind": "other" }), 409, json!("a")),
            ("b", json!({ "owner": 1 }), 400, json!("a")),
            ("b", json!({ "owner": "a", "user_kind": "basic", "unset": null }), 200, json!("b")),
            ("c", json!(null), 200, json!("c")),
        ] {
            let body = json!({ "config": { "owner": owner }, "preconditions": preconditions }).to_string();
            let (actual, text) = pd.http("PATCH", "/pd/api/v2/keyspaces/DEFAULT/config", &body).await;
            assert_eq!((actual, text.contains("precondition failed")), (status, status == 409), "{body}: {text}");
            assert_eq!(pd.get_json("/pd/api/v2/keyspaces/DEFAULT").await["config"]["owner"], after, "{body}");
        }
    });
}
