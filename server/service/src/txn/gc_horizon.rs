//! Rejects requests that may need versions that GC has removed. Old timestamps keep working in other key ranges.

use bytes::Bytes;
use mvcc::Horizon;
use mvcc::txn::{TimeStamp, key};

use crate::types::response::{CommandError, Outcome};
use shard::RegionRead;

/// Checks a read of encoded ranges at `ts`. Call it after the read: compaction filters ignore engine snapshots, so GC
/// may remove versions while the read runs.
pub(super) fn check_read<K: AsRef<[u8]>>(
    read: &RegionRead,
    ts: TimeStamp,
    ranges: impl IntoIterator<Item = (K, K)>,
) -> Outcome<()> {
    check(read, ts, ranges, |horizon| horizon.read_ts)
}

/// Checks that the transaction `start_ts` would still see every conflict on these encoded keys, and its own rollback.
pub(super) fn check_write(read: &RegionRead, start_ts: TimeStamp, keys: &[Bytes]) -> Outcome<()> {
    check(read, start_ts, ranges_of(keys), |horizon| horizon.write_ts)
}

/// Returns the single-key range of each encoded key.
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
    match ranges.into_iter().map(|(start, end)| lowest_ts(horizons.max_in_range(start.as_ref(), end.as_ref()))).max() {
        Some(lowest) if lowest > ts.0 => Err(CommandError::Request(format!(
            "GC life time is shorter than transaction duration: timestamp {} is below {lowest}, up to which old versions of these \
             keys were removed; start a new transaction, or raise the GC life time",
            ts.0
        ))),
        _ => Ok(()),
    }
}
