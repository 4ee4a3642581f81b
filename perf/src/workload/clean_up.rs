//! Deletes the keys that workloads have left in a cluster.
//!
//! It deletes key by key, and only keys of the form that the workloads write. A range delete would be faster, but it would
//! also remove a user's keys with the same prefix.

use anyhow::{Context as _, Result, ensure};
use base::codec::memcomparable;
use bytes::Bytes;
use proto::kvrpcpb::{
    BatchRollbackRequest, KvPair, LockInfo, Mutation, Op, RawBatchDeleteRequest, RawScanRequest, ScanRequest,
};

use crate::client::tikv::{RpcMode, Tikv};
use crate::workload::data::{KEYS_MAX, RAW, key};
use crate::workload::{pushdown, txn};

const ROUTE: (usize, RpcMode) = (0, RpcMode::Unary);
const PAGE_KEYS: u32 = 4096;

/// Deletes the raw keys of all runs, or the transactional ones. Returns their number.
pub(crate) async fn clean_up(client: &Tikv, is_raw: bool) -> Result<u64> {
    let numbered = |prefix| (key(prefix, 0), key(prefix, KEYS_MAX));
    let ranges = match is_raw {
        true => vec![numbered(RAW)],
        false => {
            vec![numbered(txn::REGION_A), numbered(txn::REGION_B), (pushdown::row_key(0), pushdown::row_key(KEYS_MAX))]
        }
    };
    let mut deleted = 0;
    for (mut start, end) in ranges {
        let key_bytes = end.len();
        while start < end {
            let (pairs, next) =
                if is_raw { scan_raw(client, start, &end).await? } else { scan(client, start, &end).await? };
            let pairs = Vec::from_iter(pairs.into_iter().filter(|pair| key_of(pair).len() == key_bytes));
            deleted += pairs.len() as u64;
            if is_raw {
                delete_raw(client, pairs).await?
            } else {
                delete(client, pairs).await?
            }
            start = next.unwrap_or_else(|| end.clone());
        }
    }
    Ok(deleted)
}

/// Some keys of one region, and where to go on unless that was the last region.
type Page = (Vec<KvPair>, Option<Bytes>);

async fn scan_raw(client: &Tikv, start: Bytes, end: &Bytes) -> Result<Page> {
    let (start_key, end_key) = (start.clone(), end.clone());
    let request = RawScanRequest { start_key, end_key, limit: PAGE_KEYS, key_only: true, ..Default::default() };
    let pairs = client.send(ROUTE, &start, request).await?.kvs;
    let next = match pairs.last() {
        Some(last) => Some(after(&last.key)),
        None => Some(client.region_end(&start).await?).filter(|end| !end.is_empty()),
    };
    Ok((pairs, next))
}

async fn scan(client: &Tikv, start: Bytes, end: &Bytes) -> Result<Page> {
    let (stored, end_key, version) = (memcomparable(&start), end.clone(), client.timestamp().await?);
    let request = ScanRequest {
        start_key: start.clone(),
        end_key,
        limit: PAGE_KEYS,
        key_only: true,
        version,
        ..Default::default()
    };
    let response = client.send(ROUTE, &stored, request).await?;
    ensure!(response.error.is_none(), "a scan failed, perhaps because another run is writing: {:?}", response.error);
    let next = match response.pairs.last() {
        Some(last) => Some(after(key_of(last))),
        None => match client.region_end(&stored).await? {
            end if end.is_empty() => None,
            end => {
                let (end, _) = base::codec::decode_memcomparable(&end).context("a region ends at a raw key")?;
                // A bound may lie between the versions of a key.
                Some(after(&start).max(end.into()))
            }
        },
    };
    Ok((response.pairs, next))
}

async fn delete_raw(client: &Tikv, pairs: Vec<KvPair>) -> Result<()> {
    let keys = pairs.into_iter().map(|pair| pair.key).collect();
    let request = |keys| RawBatchDeleteRequest { keys, ..Default::default() };
    for response in client.send_by_region(ROUTE, keys, |key| key[..].into(), request).await? {
        ensure!(response.error.is_empty(), "a raw delete failed: {}", response.error);
    }
    Ok(())
}

async fn delete(client: &Tikv, pairs: Vec<KvPair>) -> Result<()> {
    // An interrupted run leaves locks. Whether their transactions have committed does not matter for keys that go anyway.
    for lock in pairs.iter().filter_map(lock_of) {
        let request = BatchRollbackRequest {
            start_version: lock.lock_version,
            keys: vec![lock.key.clone()],
            ..Default::default()
        };
        client.send(ROUTE, &memcomparable(&lock.key), request).await?;
    }
    let delete = |pair| Mutation { op: Op::Del as i32, key: key_of(pair).clone(), ..Default::default() };
    txn::write_mutations(client, ROUTE, pairs.iter().map(delete).collect()).await
}

fn lock_of(pair: &KvPair) -> Option<&LockInfo> {
    pair.error.as_ref()?.locked.as_ref()
}

fn key_of(pair: &KvPair) -> &Bytes {
    lock_of(pair).map_or(&pair.key, |lock| &lock.key)
}

fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
