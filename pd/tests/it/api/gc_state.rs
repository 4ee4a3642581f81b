//! The GC state RPCs that clients newer than release 8.5 use.

use crate::common::{Pd, cx, with_pd};
use prost::Message;
use proto::pdpb::{RequestHeader, ResponseHeader};
use proto::rpc::Channel as _;

/// The request of `AdvanceTxnSafePoint` and `AdvanceGCSafePoint`. Also serves as a `GetGCState` request, which has no
/// target.
#[derive(Clone, PartialEq, Message)]
struct Advance {
    #[prost(message, optional, tag = "1")]
    header: Option<RequestHeader>,
    #[prost(message, optional, tag = "2")]
    scope: Option<Scope>,
    #[prost(uint64, tag = "3")]
    target: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Scope {
    #[prost(uint32, tag = "1")]
    keyspace: u32,
}

#[derive(Clone, PartialEq, Message)]
struct Advanced {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "2")]
    old: u64,
    #[prost(uint64, tag = "3")]
    new: u64,
    #[prost(string, tag = "4")]
    blocker: String,
}

#[derive(Clone, PartialEq, Message)]
struct NewBarrier {
    #[prost(message, optional, tag = "1")]
    header: Option<RequestHeader>,
    #[prost(message, optional, tag = "2")]
    scope: Option<Scope>,
    #[prost(string, tag = "3")]
    id: String,
    #[prost(uint64, tag = "4")]
    ts: u64,
    #[prost(int64, tag = "5")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct NewGlobalBarrier {
    #[prost(message, optional, tag = "1")]
    header: Option<RequestHeader>,
    #[prost(string, tag = "2")]
    id: String,
    #[prost(uint64, tag = "3")]
    ts: u64,
    #[prost(int64, tag = "4")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Barrier {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    ts: u64,
    #[prost(int64, tag = "3")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct BarrierResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(message, optional, tag = "2")]
    barrier: Option<Barrier>,
}

#[derive(Clone, PartialEq, Message)]
struct GcState {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    #[prost(bool, tag = "2")]
    is_keyspace_level: bool,
    #[prost(uint64, tag = "3")]
    txn: u64,
    #[prost(uint64, tag = "4")]
    gc: u64,
    #[prost(message, repeated, tag = "5")]
    barriers: Vec<Barrier>,
}

#[derive(Clone, PartialEq, Message)]
struct GcStates {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    states: Vec<GcState>,
    #[prost(message, repeated, tag = "3")]
    global: Vec<Barrier>,
}

const NULL_KEYSPACE: u32 = 0xFFFF_FFFF;

async fn call<A: Message + Default>(pd: &Pd, path: &'static str, request: &impl Message) -> A {
    let response = pd.channel.unary(path, cx(), request.encode_to_vec().into()).await.expect("a response");
    A::decode(response).expect("decodes")
}

fn error_message(header: Option<ResponseHeader>) -> String {
    header.expect("a header").error.map_or_else(String::new, |error| error.message)
}

#[test]
fn safe_points_advance_as_far_as_barriers_let_them() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let advance = async |path, target| -> Advanced {
            call(&pd, path, &Advance { header: pd.header(), scope: None, target }).await
        };
        let (txn, gc) = ("/pdpb.PD/AdvanceTxnSafePoint", "/pdpb.PD/AdvanceGCSafePoint");
        let advanced = advance(txn, 10).await;
        assert_eq!((advanced.old, advanced.new, advanced.blocker.as_str()), (0, 10, ""));
        assert!(error_message(advance(txn, 9).await.header).contains("PD:gc:ErrDecreasingTxnSafePoint"));
        assert!(error_message(advance(gc, 11).await.header).contains("PD:gc:ErrGCSafePointExceedsTxnSafePoint"));
        let advanced = advance(gc, 8).await;
        assert_eq!((advanced.old, advanced.new), (0, 8));

        let barrier = NewBarrier { header: pd.header(), scope: None, id: "cdc".into(), ts: 20, ttl: i64::MAX };
        let set: BarrierResponse = call(&pd, "/pdpb.PD/SetGCBarrier", &barrier).await;
        let cdc = Barrier { id: "cdc".into(), ts: 20, ttl: i64::MAX };
        assert_eq!(set.barrier, Some(cdc.clone()));
        let advanced = advance(txn, 30).await;
        assert!((advanced.old, advanced.new) == (10, 20) && advanced.blocker.contains("cdc"), "{advanced:?}");
        let late: BarrierResponse =
            call(&pd, "/pdpb.PD/SetGCBarrier", &NewBarrier { id: "late".into(), ts: 19, ..barrier.clone() }).await;
        assert!(error_message(late.header).contains("PD:gc:ErrGCBarrierTSBehindTxnSafePoint"));

        // On the wire, a single state decodes as a list of one.
        let request = Advance { header: pd.header(), scope: Some(Scope { keyspace: 0 }), target: 0 };
        let found: GcStates = call(&pd, "/pdpb.PD/GetGCState", &request).await;
        let scope = Some(Scope { keyspace: NULL_KEYSPACE });
        let cluster_state = GcState { scope, is_keyspace_level: false, txn: 20, gc: 8, barriers: vec![cdc.clone()] };
        assert_eq!(found.states, [cluster_state], "the default keyspace has no keyspace-level GC");

        let deleted: BarrierResponse = call(&pd, "/pdpb.PD/DeleteGCBarrier", &barrier).await;
        assert_eq!(deleted.barrier, Some(cdc));
        let deleted: BarrierResponse = call(&pd, "/pdpb.PD/DeleteGCBarrier", &barrier).await;
        assert!(deleted.barrier.is_none() && error_message(deleted.header).is_empty());
        assert_eq!(advance(txn, 30).await.new, 30);
    });
}

#[test]
fn global_barrier_blocks_every_keyspace() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let own = r#"{"name":"own","config":{"gc_management_type":"keyspace_level"}}"#;
        assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", own).await.0, 200);
        let barrier = NewGlobalBarrier { header: pd.header(), id: "backup".into(), ts: 20, ttl: 1000 };
        let set: BarrierResponse = call(&pd, "/pdpb.PD/SetGlobalGCBarrier", &barrier).await;
        assert_eq!(set.barrier.map(|barrier| (barrier.id, barrier.ts)), Some(("backup".into(), 20)));
        let request = Advance { header: pd.header(), scope: Some(Scope { keyspace: 1 }), target: 30 };
        let advanced: Advanced = call(&pd, "/pdpb.PD/AdvanceTxnSafePoint", &request).await;
        assert!(advanced.new == 20 && advanced.blocker.contains("backup"), "{advanced:?}");

        let all: GcStates =
            call(&pd, "/pdpb.PD/GetAllKeyspacesGCStates", &Advance { header: pd.header(), ..Advance::default() }).await;
        let points = |state: &GcState| (state.scope.expect("a scope").keyspace, state.is_keyspace_level, state.txn);
        let found: Vec<_> = all.states.iter().map(points).collect();
        assert_eq!(found, [(NULL_KEYSPACE, false, 0), (0, false, 0), (1, true, 20)]);
        assert_eq!(all.global.first().map(|barrier| barrier.id.as_str()), Some("backup"));
        let deleted: BarrierResponse = call(&pd, "/pdpb.PD/DeleteGlobalGCBarrier", &barrier).await;
        assert!(deleted.barrier.is_some());
    });
}

#[test]
fn a_request_selects_the_barriers_of_its_response() {
    use proto::pdpb::*;
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let (header, barrier_ts, ttl_seconds) = (pd.header(), 5, 100);
        let own =
            SetGcBarrierRequest { header, keyspace_scope: None, barrier_id: "own".into(), barrier_ts, ttl_seconds };
        pd.pd.set_gc_barrier(cx(), &own).await.expect("response");
        let global = SetGlobalGcBarrierRequest { header, barrier_id: "global".into(), barrier_ts, ttl_seconds };
        pd.pd.set_global_gc_barrier(cx(), &global).await.expect("response");
        for (has_own, has_global) in [(true, false), (false, true)] {
            let (exclude_gc_barriers, counts) = (!has_own, (usize::from(has_own), usize::from(has_global)));
            let request = GetGcStateRequest {
                header,
                keyspace_scope: None,
                exclude_gc_barriers,
                include_global_gc_barriers: has_global,
            };
            let one = pd.pd.get_gc_state(cx(), &request).await.expect("response");
            let global = one.global_gc_barriers.unwrap_or_default().barriers;
            assert_eq!((one.gc_state.expect("a state").gc_barriers.len(), global.len()), counts);
            let request =
                GetAllKeyspacesGcStatesRequest { header, exclude_gc_barriers, exclude_global_gc_barriers: !has_global };
            let all = pd.pd.get_all_keyspaces_gc_states(cx(), &request).await.expect("response");
            assert_eq!((all.gc_states[0].gc_barriers.len(), all.global_gc_barriers.len()), counts);
        }
    });
}
