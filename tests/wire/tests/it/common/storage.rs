//! Blocking requests to a cluster whose nodes may restart between them, and access to the nodes' SST files.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use prost::Message;
use proto::errorpb;
use proto::kvrpcpb::{self as kv, Context};

use super::clients::Clients;
use super::{FAST_HEARTBEATS, block_on, bytes};

pub(crate) const MIB: u64 = 1 << 20;
/// Size of a value, and the number of keys per MiB.
pub(crate) const VALUE_BYTES: usize = 4096;
pub(crate) const KEYS_PER_MIB: u32 = 256;

/// Returns a configuration with frequent checks and early flushes, preceded by the dotted keys in `more`.
pub(crate) fn config(more: &str) -> String {
    let heartbeats: String = FAST_HEARTBEATS.lines().map(|line| format!("raftstore.{line}\n")).collect();
    format!(
        "{more}\n{heartbeats}raftstore.region-compact-check-interval = '200ms'\nbasalt.flush-min-size = '1MiB'\n\
         basalt.scrub-interval = '1s'\nbasalt.gc-poll-interval = '200ms'\n"
    )
}

/// Returns a raw key that is also valid in the default keyspace of API V2.
pub(crate) fn key(number: u32) -> Bytes {
    bytes(format!("r\0\0\0{number:06}"))
}

/// Returns an incompressible value.
pub(crate) fn value(number: u32) -> Bytes {
    let mut prng = Prng::new(number.into());
    (0..VALUE_BYTES / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect()
}

/// The kind of a request, which determines how its key is routed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Api {
    Raw,
    RawV2,
    Txn,
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum RequestError {
    Region(Box<errorpb::Error>),
    Status,
}

/// The first field of every response.
#[derive(Clone, PartialEq, Message)]
struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    region_error: Option<errorpb::Error>,
}

/// Sends a request to the leader of `key`, and retries on temporary region errors.
pub(crate) fn try_send<Q: Message, A: Message + Default>(
    cluster: &Cluster,
    api: Api,
    key: &[u8],
    method: &str,
    request: impl Fn(Option<Context>) -> Q,
) -> Result<A, RequestError> {
    let region_key = if api == Api::Raw { key.to_vec() } else { memcomparable(key) };
    let api_version = if api == Api::RawV2 { kv::ApiVersion::V2 } else { kv::ApiVersion::V1 }.into();
    block_on(async {
        let clients = Clients::connect(cluster).await;
        for _ in 0..1000 {
            let route = clients.route(&region_key).await;
            let body = request(Some(Context { api_version, ..route.context(route.leader) })).encode_to_vec();
            let response = clients.store(route.leader).bytes(&format!("/tikvpb.Tikv/{method}"), &body, &[]).await;
            let response = response.inspect_err(|status| println!("{method}: {status:?}"));
            let response = response.map_err(|_| RequestError::Status)?;
            match AnyResponse::decode(response.clone()).expect("a response").region_error {
                None => return Ok(A::decode(response).expect("a response")),
                Some(error) if is_temporary(&error) => tokio::time::sleep(Duration::from_millis(20)).await,
                Some(error) => return Err(RequestError::Region(Box::new(error))),
            }
        }
        panic!("no leader serves {method}");
    })
}

fn is_temporary(error: &errorpb::Error) -> bool {
    error.not_leader.is_some()
        || error.epoch_not_match.is_some()
        || error.region_not_found.is_some()
        || error.stale_command.is_some()
        || error.server_is_busy.is_some()
        || error.max_timestamp_not_synced.is_some()
}

/// Like [`try_send`], for a request that must succeed.
pub(crate) fn send<Q: Message, A: Message + Default>(
    cluster: &Cluster,
    api: Api,
    key: &[u8],
    method: &str,
    request: impl Fn(Option<Context>) -> Q,
) -> A {
    try_send(cluster, api, key, method, request).unwrap_or_else(|error| panic!("{method}: {error:?}"))
}

/// Puts raw keys of one region, 1 MiB at a time. A `ttl` of 0 means no expiry.
pub(crate) fn try_fill(cluster: &Cluster, api: Api, numbers: Range<u32>, ttl: u64) -> Result<(), RequestError> {
    try_fill_with(cluster, api, numbers, ttl, value)
}

/// Like [`try_fill`], with `value` mapping key numbers to values.
pub(crate) fn try_fill_with(
    cluster: &Cluster,
    api: Api,
    numbers: Range<u32>,
    ttl: u64,
    value: impl Fn(u32) -> Bytes,
) -> Result<(), RequestError> {
    for first in numbers.clone().step_by(KEYS_PER_MIB as usize) {
        let pair = |number| kv::KvPair { key: key(number), value: value(number), ..Default::default() };
        let pairs: Vec<_> = (first..numbers.end.min(first + KEYS_PER_MIB)).map(pair).collect();
        let ttls = if ttl == 0 { Vec::new() } else { vec![ttl; pairs.len()] };
        let response: kv::RawBatchPutResponse = try_send(cluster, api, &key(first), "RawBatchPut", |context| {
            kv::RawBatchPutRequest { context, pairs: pairs.clone(), ttls: ttls.clone(), ..Default::default() }
        })?;
        assert_eq!(response.error, "");
    }
    Ok(())
}

/// Puts raw keys under API V1.
pub(crate) fn fill(cluster: &Cluster, numbers: Range<u32>) {
    try_fill(cluster, Api::Raw, numbers, 0).expect("the puts succeed");
}

/// Checks that each of these raw keys has its value.
pub(crate) fn check_values(cluster: &Cluster, api: Api, numbers: Range<u32>) {
    for first in numbers.clone().step_by(KEYS_PER_MIB as usize) {
        let part = first..numbers.end.min(first + KEYS_PER_MIB);
        let response: kv::RawBatchGetResponse = send(cluster, api, &key(first), "RawBatchGet", |context| {
            kv::RawBatchGetRequest { context, keys: part.clone().map(key).collect(), ..Default::default() }
        });
        let found = response.pairs.into_iter().map(|pair| (pair.key, pair.value));
        assert!(found.eq(part.clone().map(|number| (key(number), value(number)))), "keys {part:?} differ");
    }
}

/// Stops a node gracefully, which flushes its memtables, and starts it again.
pub(crate) fn restart(cluster: &mut Cluster, number: usize) {
    cluster.stop(number);
    cluster.launch(number);
}

/// Returns the SST files of a node with one shard.
pub(crate) fn sst_files(cluster: &Cluster, number: usize) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(cluster.nodes[number].data_dir.join("shard-000/engine")).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).collect()
}

/// Waits for a scrub pass that starts after this call. With [`config`], several size checks run meanwhile.
pub(crate) fn wait_for_scrub(cluster: &Cluster, number: usize) {
    let passes = || cluster.metric(number, "basalt_shard_scrub_passes_total");
    let before = passes();
    wait_for("two scrub passes", || passes() >= before + 2);
}
