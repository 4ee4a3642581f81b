//! Scans that take one slice, several slices on the core, or continue in the blocking pool.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::common::{Node, bytes, with_node};

const KEYS: usize = 1500;

fn pair(number: usize) -> kv::KvPair {
    let value = bytes(format!("{number:04}").repeat(250));
    kv::KvPair { key: bytes(format!("key{number:04}")), value, ..Default::default() }
}

fn first_pairs(limit: u32, reverse: bool) -> Vec<kv::KvPair> {
    (0..KEYS).map(|number| pair(if reverse { KEYS - 1 - number } else { number })).take(limit as usize).collect()
}

/// Commits every key in one phase, and returns the commit timestamp.
async fn commit_all(node: &Node, start_version: u64, value: impl Fn(kv::KvPair) -> Bytes) -> u64 {
    let put = |pair: kv::KvPair| kv::Mutation { key: pair.key.clone(), value: value(pair), ..Default::default() };
    let request = kv::PrewriteRequest {
        context: Some(node.context(b"key").await),
        primary_lock: pair(0).key,
        mutations: (0..KEYS).map(pair).map(put).collect(),
        start_version,
        try_one_pc: true,
        ..Default::default()
    };
    for _ in 0..1000 {
        let response: kv::PrewriteResponse = node.tikv.tikv("KvPrewrite", &request).await;
        if response.region_error.is_none() {
            assert!(response.errors.is_empty() && response.one_pc_commit_ts > 0, "{response:?}");
            return response.one_pc_commit_ts;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    panic!("the leader accepted no prewrite");
}

#[test]
fn transactional_scans_read_long_values_without_point_reads() {
    with_node(1, "basalt.inline-value-size = '255B'", async |node| {
        let overwritten = commit_all(node, 10, |_| vec![0; 1000].into()).await;
        let version = commit_all(node, overwritten + 1, |pair| pair.value).await;
        let context = Some(node.context(b"key").await);
        let gets = node.cluster.metric("basalt_core_engine_gets_total");
        for (limit, reverse) in [20, 256, 2000].into_iter().flat_map(|limit| [(limit, false), (limit, true)]) {
            let request = kv::ScanRequest { context: context.clone(), version, limit, reverse, ..Default::default() };
            let response: kv::ScanResponse = node.tikv.tikv("KvScan", &request).await;
            let expected = kv::ScanResponse { pairs: first_pairs(limit, reverse), ..Default::default() };
            assert!(response == expected, "{limit} {reverse}: {} pairs", response.pairs.len());
        }
        // Background work may make a few.
        let gets = node.cluster.metric("basalt_core_engine_gets_total") - gets;
        assert!(gets < 20, "{gets} point reads");
    });
}

#[test]
fn raw_scans_return_every_pair_once() {
    with_node(1, "", async |node| {
        let context = Some(node.context(b"key").await);
        let pairs = (0..KEYS).map(pair).collect();
        let request = kv::RawBatchPutRequest { context: context.clone(), pairs, ..Default::default() };
        let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &request).await;
        assert_eq!(response, kv::RawBatchPutResponse::default());
        for (limit, reverse) in [20, 256, 2000].into_iter().flat_map(|limit| [(limit, false), (limit, true)]) {
            let request = kv::RawScanRequest { context: context.clone(), limit, reverse, ..Default::default() };
            let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &request).await;
            let expected = kv::RawScanResponse { kvs: first_pairs(limit, reverse), ..Default::default() };
            assert!(response == expected, "{limit} {reverse}: {} pairs", response.kvs.len());
        }
    });
}
