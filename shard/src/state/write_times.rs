//! Upper bounds on the timestamps of write records, which spare an optimistic prewrite the seek for each key.
//!
//! A plain put or delete conflicts only with a record at or after its `start_ts`. Two bounds together cover all records
//! of a key. The region's *floor* covers those that were stored when it was read from the SST properties. A small hash
//! table covers the later writes: each slot holds the highest timestamp among its keys. A collision only causes a seek.
//!
//! Any change of a range other than by a write voids its `RangePlan`s, and so drops its floor.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Instant, RegionId, hash, keys};
use bytes::Bytes;
use engine::{BatchOp, EncodedBatch};
use mvcc::Cf;
use mvcc::txn::{RecordBound, TimeStamp, key};
use proto::metapb;

/// Far more than the keys that a shard commits during one transaction, in 128 KiB.
const SLOTS: usize = 16 << 10;

/// The bounds of one shard.
#[derive(Default)]
pub(crate) struct WriteTimes {
    /// Empty until the first floor is read, so that other workloads pay nothing.
    slots: Vec<TimeStamp>,
    /// The highest timestamp that the blocking pool has written.
    pool_ts: TimeStamp,
    /// Writes in flight on the blocking pool. Their timestamps are known only afterwards.
    pool_writes: u32,
    floors: BTreeMap<RegionId, (Arc<metapb::Region>, Floor)>,
}

/// What is known about the records that a region had when the table already covered its writes.
#[derive(Clone, Copy)]
pub(crate) enum Floor {
    /// None is above this timestamp.
    Known(TimeStamp),
    /// The properties are being read, or an SST has none. They may be read again at this time.
    Unknown(Instant),
}

impl WriteTimes {
    /// Returns the floor of `region`, if any attempt to read it counts.
    pub(crate) fn floor(&self, region: RegionId) -> Option<Floor> {
        self.floors.get(&region).map(|(_, floor)| *floor)
    }

    /// Records a floor. Set it to `Unknown` before reading the properties, so that the table covers all later writes.
    pub(crate) fn set_floor(&mut self, region: Arc<metapb::Region>, floor: Floor) {
        self.slots.resize(SLOTS, TimeStamp::ZERO);
        self.floors.insert(RegionId(region.id), (region, floor));
    }

    /// Drops the floors of the regions that overlap `[start, end)`.
    pub(crate) fn drop_range(&mut self, start: &[u8], end: &[u8]) {
        self.floors.retain(|_, (region, _)| !keys::overlaps(&region.start_key, &region.end_key, start, end));
    }

    /// Returns which of the encoded `keys` of `region` have no write record at or after `ts`, if that is known of any.
    pub(crate) fn bound(&self, region: RegionId, keys: &[Bytes], ts: TimeStamp) -> Option<RecordBound> {
        let Floor::Known(floor) = self.floor(region).filter(|_| self.pool_writes == 0)? else { return None };
        let newer = || keys.iter().filter(|key| self.slots[slot_of(key)] >= ts).cloned().collect();
        (floor.max(self.pool_ts) < ts).then(|| RecordBound::new(ts, newer()))
    }

    /// Records the timestamps of a batch that the core is about to write.
    pub(crate) fn record(&mut self, batch: &EncodedBatch) {
        if !self.slots.is_empty() {
            for (encoded, ts) in records(batch) {
                let slot = &mut self.slots[slot_of(encoded)];
                *slot = ts.max(*slot);
            }
        }
    }

    pub(crate) fn begin_pool_write(&mut self) {
        self.pool_writes += 1;
    }

    /// `newest_ts` is the [`newest_record_ts`] of the batch.
    pub(crate) fn end_pool_write(&mut self, newest_ts: TimeStamp) {
        self.pool_ts = self.pool_ts.max(newest_ts);
        self.pool_writes -= 1;
    }
}

/// Returns the highest timestamp among the write records of `batch`.
pub(crate) fn newest_record_ts(batch: &EncodedBatch) -> TimeStamp {
    records(batch).map(|(_, ts)| ts).max().unwrap_or_default()
}

fn records(batch: &EncodedBatch) -> impl Iterator<Item = (&[u8], TimeStamp)> {
    batch.ops().filter_map(|change| match change {
        BatchOp::Put(Cf::Write, stored_key, _) => key::split(keys::origin_key(stored_key)?).ok(),
        _ => None,
    })
}

fn slot_of(encoded: &[u8]) -> usize {
    hash::fold_bytes(0, encoded) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: RegionId = RegionId(1);

    fn commit(name: &[u8], ts: u64) -> EncodedBatch {
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Write, &key::versioned(&key::encode(name), TimeStamp(ts)), b"record");
        batch
    }

    fn with_floor(ts: u64) -> WriteTimes {
        let mut times = WriteTimes::default();
        let region = metapb::Region { id: 1, end_key: "m".into(), ..Default::default() };
        times.set_floor(Arc::new(region), Floor::Known(TimeStamp(ts)));
        times
    }

    /// Returns for `a` and `b` whether all their records are known to be below `ts`.
    fn are_below(times: &WriteTimes, ts: u64) -> [bool; 2] {
        let keys = [key::encode(b"a"), key::encode(b"b")];
        let bound = times.bound(REGION, &keys, TimeStamp(ts));
        keys.map(|key| bound.as_ref().is_some_and(|bound| bound.excludes(&key, TimeStamp(ts))))
    }

    #[test]
    fn key_is_known_to_be_older_only_above_the_floor_and_its_last_write() {
        let mut times = with_floor(10);
        times.record(&commit(b"a", 20));
        times.record(&commit(b"a", 15));
        let expected = [[false, false], [false, true], [false, true], [true, true]];
        assert_eq!([10, 11, 20, 21].map(|ts| are_below(&times, ts)), expected);
    }

    #[test]
    fn pool_write_counts_for_all_keys() {
        let mut times = with_floor(10);
        times.begin_pool_write();
        assert_eq!(are_below(&times, 30), [false; 2]);
        times.end_pool_write(newest_record_ts(&commit(b"c", 20)));
        assert_eq!([20, 21].map(|ts| are_below(&times, ts)), [[false; 2], [true; 2]]);
    }

    #[test]
    fn change_of_the_range_drops_the_floor() {
        let mut times = with_floor(10);
        times.drop_range(b"m", b"");
        assert_eq!(are_below(&times, 11), [true; 2]);
        times.drop_range(b"k", b"l");
        assert_eq!(are_below(&times, 11), [false; 2]);
    }
}
