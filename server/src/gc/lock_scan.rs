//! Finds the old locks of the whole cluster, in many regions at once. No lock and no failure ends the scan of another
//! keyspace.

use std::time::Duration;

use base::KeyRange;
use bytes::Bytes;
use client::Client;
use futures_util::{StreamExt as _, stream};
use mvcc::txn::{holder_infos, key};
use pd_client::GcPoints;
use proto::kvrpcpb as kv;

/// The number of locks per scan. With 8 KiB keys and the secondaries of async commits, a page takes a few megabytes.
const PAGE_LOCKS: u32 = 256;
/// How often the scans of a region may meet a lock that is being written.
const BUSY_SCANS_MAX: u32 = 5;
/// A range is divided into parts of this many regions, because each region takes two round trips.
const PART_REGIONS: usize = 16;
const PARTS_IN_FLIGHT: usize = 128;
const PAGE_REGIONS: usize = 1024;

/// Keys whose locks a scan may have missed.
#[derive(Debug)]
pub struct ScanFailure {
    /// `None` if they are not all in one keyspace.
    pub keyspace: Option<u32>,
    /// The description.
    pub cause: String,
}

/// Encoded keys that are scanned one region at a time.
struct Part {
    range: KeyRange,
    /// Set if the keyspace has a target of its own.
    keyspace: Option<u32>,
    target: u64,
}

/// Returns the keyspace of a transactional key, which may be encoded.
pub(super) fn keyspace_of(client: &Client, key: &[u8]) -> Option<u32> {
    match *key {
        [b'x', a, b, c, ..] if client.api == kv::ApiVersion::V2 => Some(u32::from_be_bytes([0, a, b, c])),
        _ => None,
    }
}

/// Passes all locks with a start timestamp below `targets` to `visit`, a page at a time. A lock may come twice.
/// The largest target selects all locks.
pub async fn scan_locks(
    client: &Client,
    targets: &GcPoints,
    visit: &impl AsyncFn(Vec<kv::LockInfo>),
) -> Vec<ScanFailure> {
    let ranges = stream::iter(ranges(client, targets)).map(|range| Box::pin(divide(client, range)));
    let parts = ranges.buffered(PARTS_IN_FLIGHT).concat().await;
    let scans = stream::iter(&parts).map(|part| Box::pin(scan_part(client, part, visit)));
    scans.buffer_unordered(PARTS_IN_FLIGHT).concat().await
}

/// Returns the ranges that have a target.
fn ranges(client: &Client, targets: &GcPoints) -> Vec<Part> {
    let (mut parts, mut from) = (Vec::new(), Vec::new());
    let mut add = |start: &[u8], end: &[u8], keyspace| {
        parts.push(Part { range: KeyRange::new(start, end), keyspace, target: targets.of(keyspace) });
    };
    if client.api == kv::ApiVersion::V2 {
        // Raw keys have no locks.
        let ([first, ..], [_, last, ..]) = (base::keyspace::bounds(0), base::keyspace::bounds(0xFF_FFFF));
        add(&from, &first, None);
        from = last;
    }
    for id in targets.keyspaces.keys() {
        let [_, _, start, end] = base::keyspace::bounds(*id);
        add(&from, &start, None);
        add(&start, &end, Some(*id));
        from = end;
    }
    add(&from, b"", None);
    parts.retain(|part| part.target > 0 && !part.range.is_empty());
    parts
}

/// Cuts a range at region bounds. If PD fails, the last part is only larger.
async fn divide(client: &Client, whole: Part) -> Vec<Part> {
    let (mut bounds, end) = (vec![whole.range.start.clone()], &whole.range.end);
    loop {
        let count = bounds.len();
        let page = client.pd.scan_regions(&bounds[count - 1], end, PAGE_REGIONS as i32).await.unwrap_or_default();
        page.iter().step_by(PART_REGIONS).for_each(|region| add_bound(&mut bounds, &region.start_key, end));
        if page.len() < PAGE_REGIONS || bounds.len() == count {
            break;
        }
    }
    bounds.push(end.clone());
    bounds.windows(2).map(|pair| Part { range: KeyRange::new(&pair[0], &pair[1]), ..whole }).collect()
}

/// Appends `bound` if it is an encoded key between the last bound and `end`. In a scan, the empty key means no bound.
fn add_bound(bounds: &mut Vec<Bytes>, bound: &[u8], end: &[u8]) {
    let is_inside = bounds.last().is_some_and(|last| last[..] < *bound) && (end.is_empty() || bound < end);
    let encoded = key::decode(bound).ok().filter(|key| !key.is_empty()).map(|key| key::encode(&key));
    bounds.extend(encoded.filter(|encoded| is_inside && encoded == bound));
}

async fn scan_part(client: &Client, part: &Part, visit: &impl AsyncFn(Vec<kv::LockInfo>)) -> Vec<ScanFailure> {
    let (mut rest, mut failures) = (Some(part.range.clone()), Vec::new());
    while let Some(KeyRange { start: at, .. }) = rest {
        let end = match Box::pin(scan_region(client, part, &at, visit)).await {
            Ok(end) => end,
            Err(cause) => {
                let region = client.pd.region(at.clone()).await.ok().flatten().map(|(region, _)| region);
                let name = region.as_ref().map_or("a region".into(), |region| format!("region {}", region.id));
                let end_of = |id| Bytes::copy_from_slice(&base::keyspace::bounds(id)[3]);
                let end = region.unwrap_or_default().end_key;
                let sole = keyspace_of(client, &at).filter(|id| !end.is_empty() && end <= end_of(*id));
                let keyspace = part.keyspace.or(sole);
                failures.push(ScanFailure { keyspace, cause: format!("the locks of {name} are unknown: {cause}") });
                keyspace.map(end_of).unwrap_or_default()
            }
        };
        rest = part.range.after(&KeyRange { start: at, end });
    }
    failures
}

/// Scans the keys of `part` in the region of the encoded key `at`, and returns the region's end.
async fn scan_region(
    client: &Client,
    part: &Part,
    at: &[u8],
    visit: &impl AsyncFn(Vec<kv::LockInfo>),
) -> Result<Bytes, String> {
    let KeyRange { start: start_key, end: end_key } = part.range.decode().expect("a part has encoded keys as bounds");
    // The scan raises `max_ts` to the target, so that a later async commit lies above it.
    let mut scan =
        kv::ScanLockRequest { max_version: part.target, start_key, end_key, limit: PAGE_LOCKS, context: None };
    let (mut previous, mut busy_scans) = (Vec::new(), 0);
    loop {
        let (response, region) = client.call(at, b"", scan.clone()).await.map_err(|error| error.to_string())?;
        if let Some(error) = response.error {
            busy_scans += 1;
            if busy_scans == BUSY_SCANS_MAX {
                return Err(client::describe_key_error(&error));
            }
            executor::sleep(Duration::from_secs(1)).await;
            continue;
        }
        let Some(last) = response.locks.last() else { return Ok(region.range.end) };
        let holders = || response.locks.iter().flat_map(holder_infos);
        let page: Vec<_> = holders().map(|lock| (lock.key.clone(), lock.lock_version)).collect();
        if page == previous {
            return Err(format!("a key keeps {PAGE_LOCKS} or more shared locks"));
        }
        // A transaction that started at the safe point may still run.
        visit(holders().filter(|lock| lock.lock_version < part.target || part.target == u64::MAX).cloned().collect())
            .await;
        // The shared locks of one key may fill many pages.
        let may_continue = !last.shared_lock_infos.is_empty() && page.len() >= PAGE_LOCKS as usize;
        scan.start_key = if may_continue { last.key.clone() } else { [&last.key[..], &[0]].concat().into() };
        (previous, busy_scans) = (page, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_end_at_ascending_encoded_keys_inside_the_range() {
        let [empty, a, b, c, end] = ["", "a", "b", "c", "e"].map(|key| key::encode(key.as_bytes()));
        let mut bounds = vec![Bytes::new()];
        for bound in [&b""[..], &empty, &b, &b, &a, b"bb", &key::versioned(&b, base::TimeStamp(7)), &c, &end] {
            add_bound(&mut bounds, bound, &end);
        }
        assert_eq!(bounds, [Bytes::new(), b, c]);
    }
}
