//! Refuses requests that may need versions which garbage collection has removed. Elsewhere old timestamps keep working.

use bytes::Bytes;
use mvcc::Horizon;
use mvcc::txn::{TimeStamp, key};

use crate::response::{Outcome, Refusal};
use shard::RegionRead;

/// Checks a read at `ts` of encoded ranges. It comes after the read: a compaction filter ignores engine snapshots.
pub(super) fn check_read<K: AsRef<[u8]>>(
    read: &RegionRead,
    ts: TimeStamp,
    ranges: impl IntoIterator<Item = (K, K)>,
) -> Outcome<()> {
    check(read, ts, ranges, |horizon| horizon.read_ts)
}

/// Checks that a transaction of `start_ts` would still see each conflict on these encoded keys, and its own rollback.
pub(super) fn check_write(read: &RegionRead, start_ts: TimeStamp, keys: &[Bytes]) -> Outcome<()> {
    check(read, start_ts, ranges_of(keys), |horizon| horizon.write_ts)
}

/// The range of each encoded key.
pub(super) fn ranges_of(keys: &[Bytes]) -> impl Iterator<Item = (Bytes, Bytes)> {
    keys.iter().map(|encoded| (encoded.clone(), key::after(encoded).into()))
}

fn check<K: AsRef<[u8]>>(
    read: &RegionRead,
    ts: TimeStamp,
    ranges: impl IntoIterator<Item = (K, K)>,
    lowest_ts: impl Fn(Horizon) -> u64,
) -> Outcome<()> {
    let horizons = read.garbage.horizons();
    if horizons.are_all_below(ts.0) {
        return Ok(());
    }
    match ranges.into_iter().map(|(start, end)| lowest_ts(horizons.of(start.as_ref(), end.as_ref()))).max() {
        Some(lowest) if lowest > ts.0 => Err(Refusal::Request(format!(
            "GC life time is shorter than transaction duration: timestamp {} is below {lowest}, up to which old versions of these \
             keys were removed; start a new transaction, or raise the GC life time",
            ts.0
        ))),
        _ => Ok(()),
    }
}
