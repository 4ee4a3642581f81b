//! Gets on a data set many times larger than the block cache.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use proto::kvrpcpb as kv;

use crate::common::{Node, block_on, bytes, start};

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

fn evict_ssts(dir: &Path) {
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            evict_ssts(&path);
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            // A compaction may have deleted the file.
            let _ = executor::BufferedFile::open(&path).map(|file| file.evict());
        }
    }
}

/// Reads the keys that have been flushed, with and without the page cache. Returns how many batches of reads went to the
/// blocking pool in each pass, or `None` if the filesystem sends every block cache miss there.
fn pool_batches(io: &str) -> Option<[u64; 2]> {
    let (cluster, dir) = start(1, io, CONFIG, &[]);
    let data = dir.path().to_owned();
    block_on(async {
        let node = Node::connect(cluster, dir).await;
        load(&node, &node.context(b"").await).await;
        let read_all = async || {
            let before = node.cluster.metric("basalt_core_read_batches_total");
            // The memtable holds at most the last quarter of the data.
            for number in (0..KEYS).map(|step| step * STRIDE % KEYS).filter(|number| *number < KEYS / 2) {
                assert_eq!(node.get(&key(number)).await, value(number));
            }
            node.cluster.metric("basalt_core_read_batches_total") - before
        };
        let warm = read_all().await;
        let mut probe = tempfile::NamedTempFile::new_in(&data).expect("a file");
        probe.write_all(b"probe").and_then(|()| probe.as_file().sync_all()).expect("written");
        if !executor::BufferedFile::open(probe.path()).expect("the file").can_miss() {
            assert!(warm > 0);
            return None;
        }
        assert!(node.cluster.metric("basalt_core_engine_page_cache_reads_total") > KEYS / 4);
        evict_ssts(&data);
        let batches = [warm, read_all().await];
        assert!(node.cluster.metric("basalt_service_cache_misses_total") > 0);
        Some(batches)
    })
}

#[test]
fn a_core_with_a_ring_serves_cache_misses_itself() {
    let Some(batches) = pool_batches("uring") else { return };
    assert_eq!(batches, [0, 0]);
}

#[test]
fn a_core_without_a_ring_uses_the_pool_for_the_disk() {
    let Some([warm, cold]) = pool_batches("epoll") else { return };
    assert!(cold > warm, "{warm}, {cold}");
}
