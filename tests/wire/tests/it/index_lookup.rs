//! Index lookups across regions and cores, and the limits and commit timestamps of scans.

use std::time::Duration;

use basalt_wire::cluster::Cluster;
use prost::Message as _;
use proto::coprocessor::{Request, Response, StoreBatchTask};
use proto::kvrpcpb::{self as kv, Context};
use proto::tipb::{self, SelectResponse};
use serde_json::json;
use test_plans::Cell::Int;
use test_plans::*;

use crate::common::clients::{Clients, Route};
use crate::common::{STEADY_LEADERS, block_on};

const ROWS: i64 = 2000;
const ATTEMPTS: usize = 1500;
const PAUSE: Duration = Duration::from_millis(20);

async fn route(clients: &Clients, key: &[u8]) -> Route {
    clients.route(&base::codec::memcomparable(key)).await
}

/// Prewrites pairs of one region, and returns the commit timestamp if `try_one_pc` is set.
async fn write(clients: &Clients, pairs: Vec<(Vec<u8>, Vec<u8>)>, start_version: u64, try_one_pc: bool) -> u64 {
    let put =
        |(key, value): (Vec<u8>, Vec<u8>)| kv::Mutation { key: key.into(), value: value.into(), ..Default::default() };
    let mutations: Vec<_> = pairs.into_iter().map(put).collect();
    let primary_lock = mutations[0].key.clone();
    let mut request = kv::PrewriteRequest {
        primary_lock,
        mutations,
        start_version,
        lock_ttl: 600_000,
        try_one_pc,
        ..Default::default()
    };
    for _ in 0..ATTEMPTS {
        let route = route(clients, &request.primary_lock).await;
        request.context = Some(route.context(route.leader));
        let response: kv::PrewriteResponse = clients.store(route.leader).tikv("KvPrewrite", &request).await;
        assert_eq!(response.errors, []);
        if response.region_error.is_none() {
            return response.one_pc_commit_ts;
        }
        tokio::time::sleep(PAUSE).await;
    }
    panic!("the leader accepted no prewrite");
}

fn rows(ids: impl IntoIterator<Item = i64>) -> Vec<(Vec<u8>, Vec<u8>)> {
    ids.into_iter().map(|id| (row_key(id), row_v2(&[(3, Int(id))], false))).collect()
}

/// Writes the table, and gives the index and each half of the rows a region. Returns the commit timestamp.
async fn load(clients: &Clients) -> u64 {
    let entries = (0..ROWS).map(|id| (index_key(&[Int(id), Int(id)]), b"0".to_vec()));
    let commit_ts = write(clients, entries.chain(rows(0..ROWS)).collect(), clients.timestamp().await, true).await;
    let route = route(clients, &row_key(0)).await;
    let split_keys = [0, ROWS / 2].map(|id| row_key(id).into()).into();
    let split = kv::SplitRegionRequest { context: Some(route.context(route.leader)), split_keys, ..Default::default() };
    let response: kv::SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &split).await;
    assert_eq!(response.regions.len(), 3, "{response:?}");
    commit_ts
}

/// Sends a request to the leader of its first key, until there is no region error.
async fn send(clients: &Clients, request: &Request) -> Response {
    for _ in 0..ATTEMPTS {
        let route = route(clients, &request.ranges[0].start).await;
        let request = Request { context: Some(route.context(route.leader)), ..request.clone() };
        let response: Response = clients.store(route.leader).tikv("Coprocessor", &request).await;
        if response.region_error.is_none() {
            assert_eq!((&response.other_error[..], &response.locked), ("", &None));
            return response;
        }
        tokio::time::sleep(PAUSE).await;
    }
    panic!("the request was not served");
}

/// Decodes rows of two integers.
fn pairs_in(chunks: &[tipb::Chunk]) -> Vec<(i64, u64)> {
    let data: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.rows_data.clone()).collect();
    let (mut data, mut numbers) = (&data[..], Vec::new());
    // A datum is a flag and a varint, whose lowest bit is the sign.
    while data.split_off_first().is_some() {
        numbers.push(prost::encoding::decode_varint(&mut data).expect("a number") / 2);
    }
    numbers.chunks(2).map(|pair| (pair[0] as i64, pair[1])).collect()
}

fn with_commit_ts() -> tipb::Executor {
    table_scan(&[handle_column(), column(-5, INT)], &[], false)
}

/// Looks up all rows at `start_ts`, until `left` entries are in the channel. Returns the rows' ids and commit timestamps.
async fn look_up(clients: &Clients, start_ts: u64, left: &[i64]) -> Vec<(i64, u64)> {
    let plan = lookup(vec![index_scan(&[column(2, INT), handle_column()], &[], false)], 1, vec![with_commit_ts()], 2);
    let mut in_channel = Vec::new();
    for _ in 0..ATTEMPTS {
        let response = send(clients, &Request { start_ts, ..index_request(&plan) }).await;
        let select = SelectResponse::decode(response.data).expect("a response");
        in_channel = pairs_in(&select.intermediate_outputs[0].chunks).into_iter().map(|(id, _)| id).collect();
        let found = pairs_in(&select.chunks);
        let mut all: Vec<i64> = found.iter().map(|(id, _)| *id).chain(in_channel.iter().copied()).collect();
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..ROWS));
        if in_channel == left {
            let read = response.exec_details_v2.and_then(|details| details.scan_detail_v2).expect("details");
            assert_eq!(read.processed_versions, (ROWS as usize + found.len()) as u64);
            return found;
        }
        // A new region has yet to elect its leader.
        tokio::time::sleep(PAUSE).await;
    }
    panic!("{} entries were left to the client", in_channel.len());
}

#[test]
fn a_lookup_reads_the_committed_rows_of_all_cores_and_leaves_the_others() {
    let mut cluster = Cluster::replicated(1, 2, "");
    let (start_ts, left) = block_on(async {
        let clients = Clients::connect(&cluster).await;
        let (loaded, before) = (load(&clients).await, clients.timestamp().await);
        let updated = write(&clients, rows([5]), clients.timestamp().await, true).await;
        write(&clients, rows([ROWS - 1]), clients.timestamp().await, false).await;
        assert_eq!(look_up(&clients, before, &[]).await, Vec::from_iter((0..ROWS).map(|id| (id, loaded))));

        let early = clients.timestamp().await;
        let start_ts = clients.timestamp().await;
        let expected = Vec::from_iter((0..ROWS - 1).map(|id| (id, if id == 5 { updated } else { loaded })));
        assert_eq!(look_up(&clients, start_ts, &[ROWS - 1]).await, expected);
        assert!(write(&clients, rows([ROWS - 2]), early, true).await > start_ts, "the lookup has raised max_ts");

        let scan = Request { start_ts, ranges: vec![handles(0, 9)], ..request(103, &dag(vec![with_commit_ts()], 2)) };
        let select = SelectResponse::decode(send(&clients, &scan).await.data).expect("a response");
        assert_eq!(pairs_in(&select.chunks), expected[..9]);
        (start_ts, [ROWS - 1])
    });
    cluster.kill(0);
    cluster.launch(0);
    block_on(async { look_up(&Clients::connect(&cluster).await, start_ts, &left).await });
}

#[test]
fn a_lookup_leaves_the_rows_of_another_leader() {
    let cluster = Cluster::replicated(3, 1, STEADY_LEADERS);
    cluster.post("/pd/api/v1/config", &json!({"leader-schedule-limit": 0, "hot-region-schedule-limit": 0}));
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        load(&clients).await;
        let start_ts = clients.timestamp().await;
        look_up(&clients, start_ts, &[]).await;
        let route = route(&clients, &row_key(ROWS - 1)).await;
        let (region_id, to) = (route.context(route.leader).region_id, route.followers().next().expect("a follower"));
        let transfer = json!({"name": "transfer-leader", "region_id": region_id, "to_store_id": to.store_id});
        assert!(cluster.add_operator(&transfer));
        look_up(&clients, start_ts, &Vec::from_iter(ROWS / 2..ROWS)).await;
    });
}

#[test]
fn a_lookup_of_rows_beyond_the_response_quota_leaves_some_to_the_client() {
    const WIDE_ROWS: i64 = 1000;
    let cluster = Cluster::replicated(1, 2, "memory-usage-limit = '1GiB'");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        for first in (0..WIDE_ROWS).step_by(50) {
            let row = |id| (row_key(id), row_v2(&[(3, Cell::Text(vec![0; 30_000]))], false));
            let entry = |id| (index_key(&[Int(id), Int(id)]), b"0".to_vec());
            let pairs = (first..first + 50).flat_map(|id| [entry(id), row(id)]).collect();
            write(&clients, pairs, clients.timestamp().await, true).await;
        }
        let plan =
            lookup(vec![index_scan(&[column(2, INT), handle_column()], &[], false)], 1, vec![with_commit_ts()], 2);
        let response = send(&clients, &Request { start_ts: clients.timestamp().await, ..index_request(&plan) }).await;
        let select = SelectResponse::decode(response.data).expect("a response");
        let [found, left] =
            [&select.chunks, &select.intermediate_outputs[0].chunks].map(|chunks| pairs_in(chunks).len());
        assert!(found > 0 && left > 0 && found + left == WIDE_ROWS as usize, "{found} and {left}");
    });
}

#[test]
fn a_batched_task_that_reaches_its_limit_is_left_to_the_client() {
    let cluster = Cluster::replicated(1, 2, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        load(&clients).await;
        let (start_ts, plan) = (clients.timestamp().await, dag(vec![with_commit_ts()], 2));
        let scan = |start, end| Request { start_ts, ranges: vec![handles(start, end)], ..request(103, &plan) };
        send(&clients, &scan(ROWS - 1, ROWS)).await;
        let route = route(&clients, &row_key(ROWS - 1)).await;
        let Context { region_id, region_epoch, peer, .. } = route.context(route.leader);
        let task = |count| StoreBatchTask {
            region_id,
            region_epoch,
            peer,
            ranges: vec![handles(ROWS - count, ROWS)],
            task_id: count as u64,
        };
        for execute_batch_tasks_serially in [false, true] {
            let tasks = [5, 50, 6].map(task).into();
            let request = Request { tasks, max_keys_read: 10, execute_batch_tasks_serially, ..scan(0, 50) };
            let response = send(&clients, &request).await;
            let count = |data: &[u8]| pairs_in(&SelectResponse::decode(data).expect("a response").chunks).len();
            assert_eq!((count(&response.data), response.range.is_some()), (10, true));
            let served = response.batch_responses.iter().map(|task| (task.task_id, count(&task.data)));
            assert_eq!(Vec::from_iter(served), [(5, 5), (6, 6)]);
        }
    });
}
