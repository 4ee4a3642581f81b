//! The records of a shard's range deletes, from which an incremental scan learns of them.
//!
//! Every replica writes a record to the Raft CF in the batch of its delete. Records belong to keys and not to regions, so
//! splits and merges leave them alone. Snapshots and migrations carry those of their range.

use bytes::Bytes;
use cdc::RangeDelete;
use engine::{EncodedBatch, Engine, EngineSnapshot, Tier};
use executor::Class;
use mvcc::{Cf, ReadError};
use prost::Message as _;
use proto::metapb::Region;

const PREFIX: [u8; 2] = [0x01, 0x07];
const END: [u8; 2] = [0x01, 0x08];
/// The records that a scan reads at a time.
const PAGE_RECORDS: usize = 1024;
/// The limits of a snapshot or a migration, beyond which it carries only the newest records.
const CARRIED_BYTES_MAX: usize = 512 << 10;
const VISITED_MAX: usize = 200_000;

/// Returns the first key of the records after `ts`.
fn key_after(ts: u64) -> Vec<u8> {
    [&PREFIX[..], &ts.saturating_add(1).to_be_bytes()].concat()
}

fn decode(value: &[u8]) -> Result<RangeDelete, ReadError> {
    RangeDelete::decode(value).map_err(|_| ReadError::Failed("the record of a range delete is malformed".into()))
}

pub(crate) fn put(batch: &mut EncodedBatch, records: &[RangeDelete]) {
    for record in records {
        let value = record.encode_to_vec();
        let key = [&PREFIX[..], &record.ts.to_be_bytes(), &base::hash::fold_bytes(0, &value).to_be_bytes()].concat();
        batch.put(Cf::Raft, &key, &value);
    }
}

/// Returns a shard's first records after `ts`, and all others of the last one's timestamp. Blocks.
pub fn range_deletes_after(snapshot: &EngineSnapshot, ts: u64) -> Result<Vec<RangeDelete>, ReadError> {
    let (mut iter, mut page) =
        (snapshot.iter(Cf::Raft, &key_after(ts), &END, Tier::Disk, true), Vec::<RangeDelete>::new());
    let mut entry = iter.first()?;
    while let Some((_, value)) = entry {
        let record = decode(value)?;
        if page.get(PAGE_RECORDS - 1).is_some_and(|last| last.ts < record.ts) {
            break;
        }
        page.push(record);
        entry = iter.next()?;
    }
    Ok(page)
}

/// Returns the records that must accompany a copy of the region's data.
pub(crate) async fn of_region(engine: &Engine, region: &Region) -> Result<Vec<RangeDelete>, ReadError> {
    let (snapshot, start, end) = (engine.snapshot(), region.start_key.clone(), region.end_key.clone());
    if matches!(snapshot.iter(Cf::Raft, &PREFIX, &END, Tier::Cache, false).first(), Ok(None)) {
        return Ok(Vec::new());
    }
    executor::blocking(Class::Foreground, move || newest_in(&snapshot, start, end)).await
}

fn newest_in(snapshot: &EngineSnapshot, start: Bytes, end: Bytes) -> Result<Vec<RangeDelete>, ReadError> {
    let mut iter = snapshot.iter(Cf::Raft, &PREFIX, &END, Tier::Disk, false);
    let (mut entry, mut records, mut bytes, mut visited) = (iter.last()?, Vec::new(), 0, 0);
    while let Some((_, value)) = entry {
        let record = decode(value)?;
        visited += 1;
        if bytes > CARRIED_BYTES_MAX || visited > VISITED_MAX {
            records.push(RangeDelete::unknown(start, end, record.ts));
            break;
        }
        if let Some(part) = record.within(&start, &end) {
            bytes += value.len();
            // A whole record replaces the copy that the receiver may have.
            records.push(if part.is_unknown { part } else { record });
        }
        entry = iter.prev()?;
    }
    Ok(records)
}

/// Returns the batch that removes the records up to `safe_point`, unless there are none. Blocks.
pub(crate) fn collect(snapshot: &EngineSnapshot, safe_point: u64) -> Result<Option<EncodedBatch>, ReadError> {
    let mut iter = snapshot.iter(Cf::Raft, &PREFIX, &key_after(safe_point), Tier::Disk, false);
    let Some(newest) = iter.last()?.map(|(_, value)| decode(value)).transpose()? else { return Ok(None) };
    if newest.is_unknown && iter.prev()?.is_none() {
        return Ok(None);
    }
    let mut batch = EncodedBatch::new();
    forget(&mut batch, newest.ts);
    Ok(Some(batch))
}

/// Accounts for the loss of an SST of the Raft CF whose last key is `last`.
pub(crate) fn forget_file(batch: &mut EncodedBatch, last: &[u8]) {
    if let Some(ts) = last.strip_prefix(&PREFIX).and_then(<[u8]>::first_chunk) {
        base::rare::reached("records of range deletes lost");
        forget(batch, u64::from_be_bytes(*ts));
    }
}

fn forget(batch: &mut EncodedBatch, ts: u64) {
    batch.delete_range(Cf::Raft, &PREFIX, &key_after(ts));
    put(batch, &[RangeDelete::unknown(Bytes::new(), Bytes::new(), ts)]);
}
