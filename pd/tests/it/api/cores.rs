//! Core heartbeats and core operators.

use crate::common::{Pd, cx, error_of, with_pd};
use proto::corepb::*;
use proto::rpc::{Code, Status};
use serde_json::json;

/// Returns a report of store 1, whose peer of region 2 is hot on the first of two cores.
fn report(pd: &Pd) -> CoreHeartbeatRequest {
    let peer = PeerLoad { region_id: 2, is_leader: true, queries: 1000, read_bytes: 4096 * 200, ..Default::default() };
    let busy = CoreLoad { busy_ms: 500, queries: 1000, peer_count: 1, peers: vec![peer], ..Default::default() };
    let cores = vec![busy, CoreLoad { core: 1, ..Default::default() }];
    CoreHeartbeatRequest { header: pd.header(), store_id: 1, interval_ms: 2000, cores, ..Default::default() }
}

async fn send(pd: &Pd, request: CoreHeartbeatRequest) -> Result<CoreHeartbeatResponse, Status> {
    CoreSchedulerClient::new(pd.channel.clone()).core_heartbeat(cx(), &request).await
}

async fn transfer(pd: &Pd, region: u64, store: u64, core: i64) -> u16 {
    let body = json!({ "name": "transfer-core", "region_id": region, "store_id": store, "to_core": core });
    pd.http("POST", "/pd/api/v1/operators", &body.to_string()).await.0
}

#[test]
fn the_load_of_valid_reports_is_shown() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let misnumbered = vec![CoreLoad { core: 7, ..Default::default() }];
        for invalid in [
            CoreHeartbeatRequest { interval_ms: 0, ..report(&pd) },
            CoreHeartbeatRequest { cores: Vec::new(), ..report(&pd) },
            CoreHeartbeatRequest { cores: misnumbered, ..report(&pd) },
        ] {
            assert_eq!(send(&pd, invalid).await.expect_err("invalid").code, Code::InvalidArgument);
        }
        let unknown = send(&pd, CoreHeartbeatRequest { store_id: 9, ..report(&pd) }).await.expect("response");
        assert!(error_of(&unknown.header).is_some());
        send(&pd, report(&pd)).await.expect("response");
        let hot_peers = json!([{ "region_id": 2, "is_leader": true, "load": 600 }]);
        let cores = json!([
            { "core": 0, "load": 600, "busy_percent": 25, "peer_count": 1, "hot_peers": hot_peers },
            { "core": 1, "load": 0, "busy_percent": 0, "peer_count": 0, "hot_peers": [] },
        ]);
        let expected = json!({ "stores": [{ "store_id": 1, "cores": cores }] });
        assert_eq!(pd.get_json("/pd/api/v1/hotspot/cores").await, expected);
    });
}

#[test]
fn a_core_operator_runs_until_its_result_or_its_cancellation() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        assert_eq!(transfer(&pd, 2, 1, 1).await, 400, "the store has not reported its cores");
        send(&pd, report(&pd)).await.expect("response");
        for (region, store, core, status) in
            [(9, 1, 1, 404), (2, 9, 1, 400), (2, 1, 2, 400), (2, 1, -1, 400), (2, 1, 1, 200), (2, 1, 0, 500)]
        {
            assert_eq!(transfer(&pd, region, store, core).await, status, "region {region}, store {store}, core {core}");
        }
        let listed = pd.get_json("/pd/api/v1/operators?kind=core").await.to_string();
        assert!(listed.contains("admin-transfer-core {move the peer on store 1 to core 1}"), "{listed}");
        let moves = send(&pd, report(&pd)).await.expect("response").moves;
        assert_eq!(moves.iter().map(|next| (next.region_id, next.to_core)).collect::<Vec<_>>(), [(2, 1)]);
        assert_eq!(send(&pd, report(&pd)).await.expect("response").moves, moves, "a move is repeated");

        let results = vec![MoveResult { id: moves[0].id, error: "the disk is full".into() }];
        let with_result = || CoreHeartbeatRequest { results: results.clone(), ..report(&pd) };
        assert_eq!(send(&pd, with_result()).await.expect("response").moves, []);
        let record = pd.get_json("/pd/api/v1/operators/2").await.to_string();
        assert!(record.contains("status: CANCEL") && record.contains("the disk is full"), "{record}");

        assert_eq!(transfer(&pd, 2, 1, 1).await, 200);
        assert_eq!(send(&pd, with_result()).await.expect("response").moves.len(), 1, "the result is an older move's");
        assert_eq!(pd.http("DELETE", "/pd/api/v1/operators/2", "").await.0, 200);
        assert_eq!(send(&pd, report(&pd)).await.expect("response").moves, []);
    });
}
