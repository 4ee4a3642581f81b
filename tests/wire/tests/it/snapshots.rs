//! Raft snapshots between real processes. They share the node's bandwidth limit and do not block writes. Invalid or
//! stale snapshot streams leave nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::clients::Clients;
use crate::common::rpc::{Rpc, Status, code};
use crate::common::{block_on, bytes};
use basalt_wire::cluster::{Cluster, ClusterOptions, all_replicated, low_space_settings};
use basalt_wire::process::wait_for;
use basalt_wire::steal_time::StealTime;
use prost::Message as _;
use proto::metapb::{Peer, Region};
use proto::raft_serverpb::{KeyValue, RaftMessage, RaftSnapshotData, SnapshotCfFile, SnapshotChunk, SnapshotMeta};
use serde_json::json;
use tikv_client::RawClient;

const MIB: u64 = 1 << 20;
/// The node's snapshot bandwidth in bytes per second, and the size of the test data.
const RATE: u64 = 4 * MIB;
const VALUES: u64 = 64;
const VALUE_BYTES: u64 = 256 << 10;
/// Bytes allowed above the rate: a tenth of a second of bandwidth, plus one value for each of the two snapshots.
const BURST: u64 = RATE / 10 + 2 * VALUE_BYTES;
/// Maximum write latency. It allows for a busy machine and for elections while peers are added.
const WRITE_MAX: Duration = Duration::from_secs(3);

const CONFIG: &str = "[server]\nsnap-io-max-bytes-per-sec = \"4MiB\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const READ_BYTES: &str = "basalt_shard_snapshot_read_bytes_total";

/// Puts small values until `stop`. Returns the highest latency.
async fn write(client: RawClient, stop: Arc<AtomicBool>) -> Duration {
    let mut longest = Duration::ZERO;
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        client.put(format!("small-{}", number % 100), number.to_string()).await.expect("a put");
        longest = longest.max(started.elapsed());
        number += 1;
    }
    assert!(number > 100, "{number} writes");
    longest
}

#[test]
fn early_flushes_keep_the_log_for_followers() {
    let cluster = Cluster::replicated(3, 1, &format!("{CONFIG}[basalt]\nflush-min-size = \"1MiB\"\n"));
    block_on(async {
        let client = crate::common::raw::client(&cluster.pd).await;
        let flushes = || cluster.metric(0, "basalt_shard_flushes_total");
        let (before, mut written) = (flushes(), 0);
        while flushes() < before + 8 {
            assert!(written < 100 * MIB, "too few flushes");
            client.put("key".to_owned(), vec![7; VALUE_BYTES as usize]).await.expect("a put");
            written += VALUE_BYTES;
        }
        wait_for("the log to retain all writes", || cluster.metric(0, "basalt_shard_log_unflushed_bytes") >= written);
    });
}

/// The required `eraftpb` fields of a snapshot's first message.
mod eraftpb {
    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Message {
        #[prost(int32, tag = "1")]
        pub(crate) msg_type: i32,
        #[prost(uint64, tag = "2")]
        pub(crate) to: u64,
        #[prost(uint64, tag = "3")]
        pub(crate) from: u64,
        #[prost(uint64, tag = "4")]
        pub(crate) term: u64,
        #[prost(message, optional, tag = "9")]
        pub(crate) snapshot: Option<Snapshot>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct Snapshot {
        #[prost(bytes = "vec", tag = "1")]
        pub(crate) data: Vec<u8>,
        #[prost(message, optional, tag = "2")]
        pub(crate) metadata: Option<SnapshotMetadata>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct SnapshotMetadata {
        #[prost(uint64, tag = "2")]
        pub(crate) index: u64,
        #[prost(uint64, tag = "3")]
        pub(crate) term: u64,
    }

    pub(crate) const MSG_SNAPSHOT: i32 = 7;
}

/// CRC-32C, bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg());
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Builds a valid snapshot stream of `region` at a low index for the peer `to`, with one raw pair per chunk.
fn stream(region: &Region, to: Peer, values: &[Vec<u8>]) -> Vec<SnapshotChunk> {
    let from = region.peers.iter().find(|peer| **peer != to).copied();
    let data = RaftSnapshotData { region: Some(region.clone()), version: 2, ..Default::default() }.encode_to_vec();
    let metadata = Some(eraftpb::SnapshotMetadata { index: 6, term: 1 });
    let message = eraftpb::Message {
        msg_type: eraftpb::MSG_SNAPSHOT,
        to: to.id,
        from: from.map_or(0, |peer| peer.id),
        term: 1,
        snapshot: Some(eraftpb::Snapshot { data, metadata }),
    };
    let message = RaftMessage {
        region_id: region.id,
        from_peer: from,
        to_peer: Some(to),
        message: message.encode_to_vec().into(),
        region_epoch: region.region_epoch,
        ..Default::default()
    };
    let mut chunks = vec![SnapshotChunk { message: Some(message), ..Default::default() }];
    let (mut size, mut summed) = (0, Vec::new());
    for (number, value) in values.iter().enumerate() {
        let key = format!("zstray-{number}");
        size += (key.len() + value.len()) as u64;
        let lengths = [key.len() as u64, value.len() as u64].map(u64::to_le_bytes).concat();
        summed.extend([&lengths[..], key.as_bytes(), value].concat());
        // Each key is prefixed with its CF number.
        let pair = KeyValue { key: bytes(format!("\0{key}")), value: bytes(value) };
        chunks.push(chunk(RaftSnapshotData { data: vec![pair], ..Default::default() }));
    }
    let file = |cf: &str, size, sum: &[u8]| SnapshotCfFile { cf: cf.into(), size, checksum: crc32c(sum) };
    let cf_files = vec![file("default", size, &summed), file("lock", 0, &[]), file("write", 0, &[])];
    let meta = Some(SnapshotMeta { cf_files, ..Default::default() });
    chunks.push(chunk(RaftSnapshotData { meta, ..Default::default() }));
    chunks
}

fn chunk(data: RaftSnapshotData) -> SnapshotChunk {
    SnapshotChunk { data: data.encode_to_vec().into(), ..Default::default() }
}

/// Sends a stream and returns its final status.
async fn send_snapshot(node: &Rpc, chunks: &[SnapshotChunk]) -> Status {
    send_chunks(node, chunks, true).await
}

/// Like [`send_snapshot`], but closes the stream only if `close` is set. Retries while an earlier stream still reserves
/// the range.
async fn send_chunks(node: &Rpc, chunks: &[SnapshotChunk], close: bool) -> Status {
    for _ in 0..500 {
        let mut call = node.open("/tikvpb.Tikv/Snapshot", &[]).await;
        chunks.iter().for_each(|chunk| call.send(&chunk.encode_to_vec(), false));
        if close {
            call.close();
        }
        let end = call.finish().await;
        if !end.message.contains("the range overlaps an incoming snapshot") {
            return end;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the range is still reserved after ten seconds");
}

/// Waits until the only region has two replicas and its peer on `store` is not `before`. Returns that peer's id.
fn replica_on(cluster: &Cluster, store: u64, before: u64) -> u64 {
    let mut found = 0;
    wait_for("a new replica", || {
        let regions = cluster.get("/pd/api/v1/regions");
        let peers = regions["regions"][0]["peers"].as_array().cloned().unwrap_or_default();
        let peer = peers.iter().find(|peer| peer["store_id"] == store);
        found = peer.and_then(|peer| peer["id"].as_u64()).unwrap_or(before);
        all_replicated(&regions, 2) && found != before
    });
    found
}

#[test]
fn corrupt_truncated_or_stale_snapshot_is_discarded() {
    // With fewer nodes than `max-replicas`, PD places no replica, so the second node stays empty.
    let cluster = Cluster::start(ClusterOptions { nodes: 2, config: CONFIG.into(), ..ClusterOptions::default() });
    let store = cluster.nodes[1].store_id;
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let mut region = clients.put(b"kept", b"1").await.region;
        let to = Peer { id: 1 << 32, store_id: store, ..Default::default() };
        region.peers.push(to);
        let node = clients.store(to);
        // A small snapshot is installed from one log record, a large one from files.
        for size in [100, 100 << 10] {
            let whole = stream(&region, to, &[vec![1; size], vec![2; size], vec![3; size]]);
            let mut flipped = whole.clone();
            let mut data = flipped[2].data.to_vec();
            *data.last_mut().expect("a value") ^= 1;
            flipped[2].data = data.into();
            let mut lacking = whole.clone();
            lacking.remove(2);
            let mut malformed = whole.clone();
            malformed[3].data = bytes("no message");
            let cases = [
                ("flipped bit", &flipped[..], code::DATA_LOSS),
                ("missing chunk", &lacking[..], code::DATA_LOSS),
                ("missing checksums", &whole[..4], code::DATA_LOSS),
                ("malformed chunk", &malformed[..], code::INVALID_ARGUMENT),
                ("header only", &whole[..1], code::DATA_LOSS),
            ];
            for (what, chunks, code) in cases {
                let end = send_snapshot(node, chunks).await;
                assert_eq!(end.code, code, "{what}, {size} bytes: {end:?}");
            }
            // The sender dies.
            let mut call = node.open("/tikvpb.Tikv/Snapshot", &[]).await;
            whole[..3].iter().for_each(|chunk| call.send(&chunk.encode_to_vec(), false));
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(call);
        }
        // The sender goes silent. The range must be released long before the connection times out.
        let silent = stream(&region, to, &[vec![1; 100]]);
        let end = send_chunks(node, &silent[..2], false).await;
        assert_eq!(end.code, code::DEADLINE_EXCEEDED, "{end:?}");
        tokio::task::block_in_place(|| {
            assert_eq!(cluster.metric(1, "basalt_shard_regions"), 0, "an invalid snapshot created a peer");
            let files = cluster.nodes[1].data_dir.join("shard-000/snap");
            wait_for("the snapshot files to be deleted", || files.read_dir().expect("a directory").next().is_none());
            // The failed streams must not block a real snapshot.
            cluster.post("/pd/api/v1/config", &json!({ "max-replicas": 2, "low-space-ratio": 0.999 }));
        });

        let first = tokio::task::block_in_place(|| replica_on(&cluster, store, 0));
        let stale = async |id: u64| {
            let to = Peer { id, ..to };
            let mut region = clients.route(b"kept").await.region;
            region.peers.retain(|peer| peer.store_id != store);
            region.peers.push(to);
            let end = send_snapshot(node, &stream(&region, to, &[])).await;
            assert_eq!(end.code, code::FAILED_PRECONDITION, "{end:?}");
            end.message
        };
        // Applying this empty snapshot would erase the replica.
        let message = stale(first).await;
        assert!(message.contains("stale"), "{message}");
        let operator = json!({ "name": "remove-peer", "region_id": region.id, "store_id": store });
        let second = tokio::task::block_in_place(|| {
            wait_for("PD to accept the operator", || cluster.add_operator(&operator));
            replica_on(&cluster, store, first)
        });
        let message = stale(first).await;
        assert!(message.contains("was destroyed on this store"), "{message}");

        let route = clients.put(b"more", b"2").await;
        let replica = route.region.peers.iter().find(|peer| peer.id == second).expect("the new peer");
        for (key, value) in [("kept", Some("1")), ("more", Some("2")), ("stray-0", None)] {
            let found = clients.get(&route.context(*replica), key.as_bytes()).await.0;
            assert_eq!(found, value.map(bytes), "{key}");
        }
    });
    cluster.check_consistency();
}

/// Basalt sends batches, but other stores may use the unbatched `Raft` stream.
#[test]
fn unbatched_raft_message_reaches_its_peer() {
    let cluster = Cluster::replicated(3, 1, CONFIG);
    let (region, store_id) = (cluster.regions().remove(0), cluster.nodes[0].store_id);
    let peer = region["peers"].as_array().into_iter().flatten().find(|peer| peer["store_id"] == store_id);
    let id = peer.and_then(|peer| peer["id"].as_u64()).expect("a peer");
    let removal = RaftMessage {
        region_id: region["id"].as_u64().expect("an id"),
        from_peer: Some(Peer::default()),
        to_peer: Some(Peer { id, store_id, ..Peer::default() }),
        region_epoch: Some(proto::metapb::RegionEpoch { conf_ver: 1000, version: 1 }),
        is_tombstone: true,
        ..RaftMessage::default()
    };
    let is_removed = || cluster.node_log(0).contains("peer was removed from its region");
    assert!(!is_removed());
    block_on(async {
        let store = Rpc::connect(cluster.nodes[0].address.parse().expect("an address")).await;
        store.bytes("/tikvpb.Tikv/Raft", &removal.encode_to_vec(), &[]).await.expect("the message is accepted");
    });
    wait_for("the peer to log its removal", is_removed);
}

mod timed {
    use super::*;

    #[test]
    fn snapshots_share_the_bandwidth_limit_and_do_not_block_writes() {
        let mut cluster =
            Cluster::start(ClusterOptions { nodes: 1, config: CONFIG.into(), ..ClusterOptions::default() });
        cluster.post("/pd/api/v1/config", &low_space_settings());
        block_on(async {
            let client = crate::common::raw::client(&cluster.pd).await;
            for number in 0..VALUES {
                client.put(format!("large-{number:03}"), vec![7; VALUE_BYTES as usize]).await.expect("a put");
            }
            let stop = Arc::new(AtomicBool::new(false));
            let steal = StealTime::now();
            let writes = tokio::spawn(write(client, stop.clone()));
            for number in 1..3 {
                let data_dir = cluster.nodes[0].data_dir.with_file_name(format!("node-{number}"));
                cluster.add(data_dir, "127.0.0.1:0");
            }
            // Samples the snapshot read counter, with the times before and after.
            let sample = |cluster: &Cluster| {
                let before = Instant::now();
                let bytes = cluster.metric(0, READ_BYTES);
                (before, bytes, Instant::now())
            };
            let mut samples = vec![sample(&cluster)];
            let limit = Instant::now() + Duration::from_secs(120);
            while !all_replicated(&cluster.get("/pd/api/v1/regions"), 3) {
                assert!(Instant::now() < limit, "replication timed out; last sample: {:?}", samples.last());
                samples.push(sample(&cluster));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            stop.store(true, Ordering::Relaxed);
            let longest = writes.await.expect("the writer");
            samples.push(sample(&cluster));

            let total = samples[samples.len() - 1].1;
            assert!(total >= 2 * VALUES * VALUE_BYTES, "two snapshots read only {total} bytes");
            for (i, (started, before, _)) in samples.iter().enumerate() {
                for (_, after, ended) in &samples[i..] {
                    let time = *ended - *started;
                    let share = (time.as_secs_f64() * RATE as f64) as u64;
                    assert!(after - before <= share + BURST, "{} bytes in {time:?}", after - before);
                }
            }
            println!("{total} bytes in {:?}, longest write {longest:?}", samples[samples.len() - 1].2 - samples[0].0);
            assert!(longest < WRITE_MAX + steal.since(), "a write took {longest:?}");
        });
    }
}
