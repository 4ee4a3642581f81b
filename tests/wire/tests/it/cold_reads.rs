//! Gets on a data set many times larger than the block cache.

use std::time::Duration;

use proto::kvrpcpb as kv;

use crate::common::{Node, bytes, with_node};

const CONFIG: &str = "[storage.block-cache]\ncapacity = \"1MiB\"\n[basalt]\nrow-cache = 0\nflush-min-size = \"1MiB\"\n";
const KEYS: u64 = 4000;
/// Coprime to `KEYS`, so its multiples visit every key, each far from the previous one.
const STRIDE: u64 = 1237;

fn key(number: u64) -> bytes::Bytes {
    bytes(format!("key-{number:06}"))
}

/// Returns the final value of a key. Every tenth key is deleted.
fn value(number: u64) -> Option<bytes::Bytes> {
    (!number.is_multiple_of(10)).then(|| bytes(format!("{number:08}").repeat(1000)))
}

async fn load(node: &Node, context: &kv::Context) {
    for first in (0..KEYS).step_by(50) {
        let pair =
            |number| kv::KvPair { key: key(number), value: value(number).unwrap_or(bytes("x")), ..Default::default() };
        let pairs = (first..first + 50).map(pair).collect();
        let request = kv::RawBatchPutRequest { context: Some(context.clone()), pairs, ..Default::default() };
        let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &request).await;
        assert_eq!(response, Default::default());
        // Lets the flushes keep up, so that little stays in the memtable.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let keys = (0..KEYS).filter(|number| value(*number).is_none()).map(key).collect();
    let request = kv::RawBatchDeleteRequest { context: Some(context.clone()), keys, ..Default::default() };
    let response: kv::RawBatchDeleteResponse = node.tikv.tikv("RawBatchDelete", &request).await;
    assert_eq!(response, Default::default());
}

/// A core first tries a get against the block cache, and repeats it on the blocking pool after a miss. When most gets
/// miss, the core must send most of them straight to the pool.
#[test]
fn repeated_cache_misses_skip_the_lookup_on_the_core() {
    with_node(1, CONFIG, async |node| {
        let context = node.context(b"").await;
        load(node, &context).await;
        // The memtable holds at most the last quarter of the data.
        let cold = (0..KEYS).map(|step| step * STRIDE % KEYS).filter(|number| *number < KEYS / 2);
        let (flushed, deleted): (Vec<u64>, Vec<u64>) = cold.partition(|number| value(*number).is_some());
        let on_core = node.cluster.metric("basalt_core_engine_gets_total");
        for number in &flushed {
            assert_eq!(node.get(&key(*number)).await, value(*number));
        }
        let on_core = node.cluster.metric("basalt_core_engine_gets_total") - on_core;
        assert!(on_core < flushed.len() as u64 / 4, "{on_core} of {} gets were looked up on the core", flushed.len());
        assert!(node.cluster.metric("basalt_core_read_batches_total") > 0);
        for number in deleted {
            assert_eq!(node.get(&key(number)).await, None);
        }
    });
}
