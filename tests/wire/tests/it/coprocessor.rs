//! Serving coprocessor requests: errors, locks, paging, store batches, the cache, and reads at followers.

use std::time::Duration;

use basalt_wire::cluster::Cluster;
use prost::Message as _;
use proto::coprocessor::{KeyRange, Request, Response, StoreBatchTask};
use proto::kvrpcpb::{self as kv, Context};
use proto::tikvpb::{self, batch_commands_request, batch_commands_response};
use proto::tipb::{self, ScalarFuncSig};
use test_plans::{
    Cell, INT, TEXT, aggregate, aggregation, call, constant, dag, handle_column, handles, projection, request, row_key,
    table_scan,
};

use crate::common::clients::Clients;
use crate::common::rpc::Rpc;
use crate::common::{STEADY_LEADERS, block_on, context};

const DAG: i64 = 103;
const CHECKSUM: i64 = 105;

/// One peer of a region.
#[derive(Clone)]
struct Peer<'a> {
    clients: &'a Clients,
    context: Context,
}

impl<'a> Peer<'a> {
    async fn leader(clients: &'a Clients) -> Peer<'a> {
        let route = clients.route(&base::codec::memcomparable(&row_key(0))).await;
        Peer { clients, context: route.context(route.leader) }
    }

    fn rpc(&self) -> &Rpc {
        self.clients.store(self.context.peer.expect("a peer"))
    }

    /// Prewrites rows, and commits them if `try_one_pc` is set.
    async fn prewrite(&self, ids: std::ops::Range<i64>, start_version: u64, try_one_pc: bool) -> u64 {
        let put = |id| kv::Mutation { key: row_key(id).into(), value: vec![0].into(), ..Default::default() };
        let request = kv::PrewriteRequest {
            context: Some(self.context.clone()),
            primary_lock: row_key(ids.start).into(),
            mutations: ids.map(put).collect(),
            start_version,
            lock_ttl: 60_000,
            try_one_pc,
            ..Default::default()
        };
        for _ in 0..1000 {
            let response: kv::PrewriteResponse = self.rpc().tikv("KvPrewrite", &request).await;
            assert_eq!(response.errors, []);
            if response.region_error.is_none() {
                assert_eq!(response.one_pc_commit_ts > 0, try_one_pc);
                return response.one_pc_commit_ts;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the leader accepted no prewrite");
    }

    async fn insert(&self, ids: std::ops::Range<i64>) {
        self.prewrite(ids, self.clients.timestamp().await, true).await;
    }

    /// Returns a scan of handles at a fresh timestamp.
    async fn scan(&self, range: KeyRange) -> Request {
        let plan = dag(vec![table_scan(&[handle_column()], &[], false)], 1);
        let plan = tipb::DagRequest { collect_execution_summaries: true, ..plan };
        let (context, start_ts) = (Some(self.context.clone()), self.clients.timestamp().await);
        Request { context, start_ts, ranges: vec![range], ..request(DAG, &plan) }
    }

    async fn send(&self, request: &Request) -> Response {
        self.rpc().tikv("Coprocessor", request).await
    }

    /// Retries while there is a region error.
    async fn served(&self, request: &Request) -> Response {
        for _ in 0..1000 {
            let response = self.send(request).await;
            if response.region_error.is_none() {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("not served: {:?}", self.send(request).await);
    }

    async fn send_batched(&self, request: &Request) -> Response {
        let cmd = Some(batch_commands_request::request::Cmd::Coprocessor(request.clone()));
        let batch = tikvpb::BatchCommandsRequest {
            requests: vec![batch_commands_request::Request { cmd }],
            request_ids: vec![1],
        };
        let mut call = self.rpc().open("/tikvpb.Tikv/BatchCommands", &[]).await;
        call.send(&batch.encode_to_vec(), false);
        let mut batch = tikvpb::BatchCommandsResponse::decode(call.next().await.expect("a message")).expect("a batch");
        match batch.responses.remove(0).cmd {
            Some(batch_commands_response::response::Cmd::Coprocessor(response)) => response,
            other => panic!("{other:?}"),
        }
    }
}

fn rows_in(data: &[u8]) -> Vec<u8> {
    tipb::SelectResponse::decode(data)
        .expect("a response")
        .chunks
        .into_iter()
        .flat_map(|chunk| chunk.rows_data)
        .collect()
}

fn rows(ids: std::ops::Range<i64>) -> Vec<u8> {
    ids.flat_map(|id| Cell::Int(id).datum()).collect()
}

#[test]
fn one_store_serves_requests() {
    let cluster = Cluster::replicated(1, 2, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let peer = Peer::leader(&clients).await;
        peer.insert(0..3000).await;
        rows_and_errors(&peer).await;
        pages_add_up(&peer).await;
        a_deadline_ends_a_long_task(&peer).await;
        the_cache_follows_writes(&peer).await;
        a_read_raises_max_ts(&peer).await;
        let first = tasks_of_a_batch_fail_alone(&peer).await;
        only_a_checksum_is_served_during_a_flashback(&first).await;
    });
}

#[test]
fn a_long_aggregation_is_divided_and_counts_each_row_once() {
    const ROWS: i64 = 200_000;
    let cluster = Cluster::replicated(1, 1, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let peer = Peer::leader(&clients).await;
        for first in (0..ROWS).step_by(20_000) {
            peer.insert(first..first + 20_000).await;
        }
        let count =
            aggregation(vec![aggregate(tipb::ExprType::Count, INT, &[constant(Cell::Int(1))])], Vec::new(), true);
        let plan = dag(vec![table_scan(&[handle_column()], &[], false), count], 1);
        let request = Request { data: plan.encode_to_vec().into(), ..peer.scan(handles(0, i64::MAX)).await };
        let data = rows_in(&peer.served(&request).await.data);
        let (mut data, mut counts) = (&data[..], Vec::new());
        // A datum is a flag and a varint, whose lowest bit is the sign.
        while data.split_off_first().is_some() {
            counts.push(prost::encoding::decode_varint(&mut data).expect("a count") as i64 / 2);
        }
        assert!(counts.len() > 1, "{counts:?}");
        assert_eq!(counts.iter().sum::<i64>(), ROWS);
    });
}

#[test]
fn a_costly_aggregation_of_few_rows_is_not_divided() {
    let cluster = Cluster::replicated(1, 1, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let peer = Peer::leader(&clients).await;
        peer.insert(0..3000).await;
        let digest = call(ScalarFuncSig::Md5, TEXT, &[constant(Cell::Text(vec![0; 20_000]))]);
        let count = aggregation(vec![aggregate(tipb::ExprType::Count, INT, &[digest])], Vec::new(), true);
        let plan = dag(vec![table_scan(&[handle_column()], &[], false), count], 1);
        let request = Request { data: plan.encode_to_vec().into(), ..peer.scan(handles(0, 3000)).await };
        assert_eq!(rows_in(&peer.served(&request).await.data), Cell::Int(3000).datum());
    });
}

#[test]
fn the_memory_budget_limits_a_result() {
    const ROW_BYTES: usize = 32 << 10;
    let cluster = Cluster::replicated(1, 1, "memory-usage-limit = '3416MiB'");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let peer = Peer::leader(&clients).await;
        peer.insert(0..11_000).await;
        let wide = projection(vec![call(ScalarFuncSig::Space, TEXT, &[constant(Cell::Int(ROW_BYTES as i64))])]);
        let plan = dag(vec![table_scan(&[handle_column()], &[], false), wide], 1);
        // A result that is sent and one that is refused must both make way for the next.
        for (rows, fits) in [(8500, true), (11_000, false), (8500, true)] {
            let request = Request { data: plan.encode_to_vec().into(), ..peer.scan(handles(0, rows)).await };
            let Response { data, region_error, other_error, .. } = peer.send(&request).await;
            assert_eq!(region_error, None);
            assert_eq!(other_error.contains("larger than 320 MiB"), !fits, "{other_error}");
            assert_eq!(data.len() > rows as usize * ROW_BYTES, fits, "{other_error}");
        }
    });
}

async fn rows_and_errors(peer: &Peer<'_>) {
    let scan = peer.scan(handles(0, 3000)).await;
    let elsewhere = Request { context: Some(Context { region_id: 9999, ..peer.context.clone() }), ..scan.clone() };
    let stale = Request { context: Some(Context { region_epoch: None, ..peer.context.clone() }), ..scan.clone() };
    for is_batched in [false, true] {
        let send = async |request| if is_batched { peer.send_batched(request).await } else { peer.send(request).await };
        let response = send(&scan).await;
        assert_eq!((rows_in(&response.data), response.range), (rows(0..3000), None));
        let summaries = tipb::SelectResponse::decode(response.data).expect("a response").execution_summaries;
        let [summary] = &summaries[..] else { panic!("{summaries:?}") };
        assert!(summary.time_processed_ns.is_some() && summary.num_iterations > Some(1));
        assert_eq!(summary.num_produced_rows, Some(3000));
        assert!(send(&elsewhere).await.region_error.expect("an error").region_not_found.is_some());
        assert!(send(&stale).await.region_error.expect("an error").epoch_not_match.is_some());
    }
    for (bad, expected) in [
        (Request { tp: 1, ..scan.clone() }, "request type"),
        (Request { ranges: Vec::new(), ..scan.clone() }, "at least one key range"),
        (Request { ranges: vec![handles(5, 1)], ..scan.clone() }, "ends before its start"),
    ] {
        assert!(peer.send(&bad).await.other_error.contains(expected), "{expected}");
    }
    assert_eq!(rows_in(&peer.send(&Request { ranges: vec![handles(5, 5)], ..scan }).await.data), rows(0..0));
}

async fn pages_add_up(peer: &Peer<'_>) {
    let (mut request, mut pages) = (Request { paging_size: 128, ..peer.scan(handles(0, 3000)).await }, Vec::new());
    for _ in 0..3000 / 128 + 1 {
        let response = peer.send(&request).await;
        pages.push(rows_in(&response.data));
        let Some(done) = response.range else { break };
        request.ranges[0].start = done.end;
    }
    assert!(pages.len() > 2);
    assert_eq!(pages.concat(), rows(0..3000));
}

/// The full response would be about 200 MB, which takes far longer than the 1 ms deadline.
async fn a_deadline_ends_a_long_task(peer: &Peer<'_>) {
    let wide = projection(vec![
        call(ScalarFuncSig::Space, TEXT, &[constant(Cell::Int(50_000))]),
        constant(Cell::Text(vec![0; 20_000])),
    ]);
    let data = dag(vec![table_scan(&[handle_column()], &[], false), wide], 2).encode_to_vec().into();
    let request = Request { data, ..peer.scan(handles(0, 3000)).await };
    let context = Some(Context { max_execution_duration_ms: 1, ..peer.context.clone() });
    let response = peer.send(&Request { context, ..request.clone() }).await;
    assert!(response.region_error.expect("an error").server_is_busy.is_some());
    assert!(rows_in(&peer.send(&Request { ranges: vec![handles(0, 2)], ..request }).await.data).len() > 140_000);
}

async fn the_cache_follows_writes(peer: &Peer<'_>) {
    let offering = async |cache_if_match_version| Request {
        is_cache_enabled: true,
        cache_if_match_version,
        ..peer.scan(handles(2990, 3010)).await
    };
    let before = offering(0).await;
    let first = peer.send(&before).await;
    assert!(!first.is_cache_hit && first.can_be_cached && first.cache_last_version > 0, "{first:?}");
    let hit = peer.send(&offering(first.cache_last_version).await).await;
    assert!(hit.is_cache_hit && hit.data.is_empty(), "{hit:?}");
    peer.insert(3000..3001).await;
    let miss = peer.send(&offering(first.cache_last_version).await).await;
    assert!(!miss.is_cache_hit && miss.can_be_cached);
    assert_eq!(rows_in(&miss.data), rows(2990..3001));
    let old = peer.send(&before).await;
    assert_eq!((rows_in(&old.data), old.can_be_cached), (rows(2990..3000), false));
    let context = Context { isolation_level: kv::IsolationLevel::RcCheckTs.into(), ..peer.context.clone() };
    assert!(peer.send(&Request { context: Some(context), ..before }).await.other_error.contains("write conflict"));
}

async fn a_read_raises_max_ts(peer: &Peer<'_>) {
    let start_ts = peer.clients.timestamp().await;
    let scan = peer.scan(handles(4000, 4010)).await;
    peer.served(&scan).await;
    assert!(peer.prewrite(4000..4001, start_ts, true).await > scan.start_ts);
}

/// Splits the region in four, and returns the first.
async fn tasks_of_a_batch_fail_alone<'a>(peer: &Peer<'a>) -> Peer<'a> {
    let lock_ts = peer.clients.timestamp().await;
    peer.prewrite(25..26, lock_ts, false).await;
    let split_keys = [10, 20, 30].map(|id| row_key(id).into()).into();
    let split = kv::SplitRegionRequest { context: Some(peer.context.clone()), split_keys, ..Default::default() };
    let regions = peer.rpc().tikv::<kv::SplitRegionResponse>("SplitRegion", &split).await.regions;
    let peers: Vec<Peer> = regions.iter().map(|region| Peer { context: context(region), ..*peer }).collect();
    let mut tasks = Vec::new();
    for (peer, id) in peers.iter().zip(0..) {
        let scan = peer.scan(handles(10 * id, 10 * id + 10)).await;
        assert_eq!(peer.served(&scan).await.locked.map(|lock| lock.lock_version), (id == 2).then_some(lock_ts));
        let Context { region_id, region_epoch, peer, .. } = peer.context;
        tasks.push(StoreBatchTask { region_id, region_epoch, peer, ranges: scan.ranges, task_id: id as u64 });
    }
    // The first task reaches beyond its region.
    tasks[0].ranges = vec![handles(0, 11)];
    let response = peers[0].served(&Request { tasks, ..peers[0].scan(handles(0, 10)).await }).await;
    assert_eq!(rows_in(&response.data), rows(0..10));
    let tasks = response.batch_responses;
    assert_eq!(Vec::from_iter(tasks.iter().map(|task| task.task_id)), [0, 1, 2, 3]);
    assert!(tasks[0].region_error.as_ref().is_some_and(|error| error.key_not_in_region.is_some()));
    assert_eq!((rows_in(&tasks[1].data), rows_in(&tasks[3].data)), (rows(10..20), rows(30..40)));
    assert!(tasks[2].locked.is_some() && tasks[2].data.is_empty());
    let resolved = Peer { context: Context { resolved_locks: vec![lock_ts], ..peers[2].context.clone() }, ..*peer };
    let response = resolved.served(&resolved.scan(handles(20, 30)).await).await;
    assert_eq!((rows_in(&response.data), response.can_be_cached), (rows(20..30), false));
    peers[0].clone()
}

async fn only_a_checksum_is_served_during_a_flashback(peer: &Peer<'_>) {
    let prepare = kv::PrepareFlashbackToVersionRequest {
        context: Some(peer.context.clone()),
        start_key: row_key(0).into(),
        end_key: row_key(10).into(),
        version: peer.clients.timestamp().await,
        start_ts: peer.clients.timestamp().await,
    };
    let prepared: kv::PrepareFlashbackToVersionResponse =
        peer.rpc().tikv("KvPrepareFlashbackToVersion", &prepare).await;
    assert_eq!(prepared, Default::default());
    let scan = peer.scan(handles(5, 10)).await;
    assert!(peer.send(&scan).await.region_error.expect("an error").flashback_in_progress.is_some());
    let response = peer.served(&Request { tp: CHECKSUM, data: Default::default(), ..scan }).await;
    assert_eq!(tipb::ChecksumResponse::decode(response.data).expect("a checksum").total_kvs, 5);
}

#[test]
fn followers_serve_replica_and_stale_reads() {
    let cluster = Cluster::replicated(3, 1, STEADY_LEADERS);
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.route(b"").await;
        let leader = Peer::leader(&clients).await;
        for (follower, count) in route.followers().zip([5, 10]) {
            leader.insert(count - 5..count).await;
            let peer = |replica_read, stale_read| Peer {
                clients: &clients,
                context: Context { replica_read, stale_read, ..route.context(follower) },
            };
            for peer in [peer(true, false), peer(false, true)] {
                assert_eq!(rows_in(&peer.served(&peer.scan(handles(0, 100)).await).await.data), rows(0..count));
            }
            let plain = peer(false, false);
            let refused = plain.send(&plain.scan(handles(0, 100)).await).await;
            assert!(refused.region_error.expect("an error").not_leader.is_some());
        }
    });
}
