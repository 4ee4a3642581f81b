//! The hash of a region's stored data, without the entries in which intact replicas may differ.
//!
//! Each replica runs GC and compactions independently. The hash therefore excludes garbage at a safe point that no
//! replica has passed. Raw data is hashed as clients see it, without old versions and without values that expire soon.
//!
//! It also excludes *orphans*: the values below the safe point that no write record refers to. A replica keeps one if
//! its GC ran between the imports of a write file and its default file.
//!
//! The write CF decides which values of the default CF are garbage, so the scan of the default CF trails that of the
//! write CF. Each entry is read once.

use std::collections::BTreeSet;

use base::{hash, keys};
use bytes::Bytes;
use engine::{EngineSnapshot, Tier, TtlFilter, data_range};
use executor::Class;
use mvcc::Cf;
use mvcc::raw::RawMode;
use mvcc::txn::{GcClassifier, GcDecision, TimeStamp, WriteRecord, key};
use proto::metapb;

use crate::context::ShardContext;
use crate::types::TaskError;

/// What a hash excludes. Hashes are comparable only if their exclusions are equal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exclusions {
    /// The versions that are garbage at this safe point.
    pub(crate) safe_point: u64,
    /// The raw values that expire by this Unix time, in seconds.
    pub(crate) expiry: u64,
    pub(crate) ranges: base::KeySet,
}

/// Decides which entries are hashed. It must see the entries of each CF in key order.
#[derive(Default)]
struct EntryFilter {
    excluded: Exclusions,
    ttl: Option<TtlFilter>,
    has_raw_versions: bool,
    /// The last raw key, without its version.
    raw_key: Vec<u8>,
    /// The last transactional key of the write CF.
    txn_key: Option<(Vec<u8>, GcClassifier)>,
    /// The keys of the default CF below the safe point that a live record refers to.
    live_values: BTreeSet<Bytes>,
}

impl EntryFilter {
    fn includes(&mut self, cf: Cf, engine_key: &[u8], value: &[u8]) -> bool {
        let stored_key = keys::origin_key(engine_key).unwrap_or_default();
        match cf {
            _ if self.excluded.ranges.contains(stored_key) => false,
            // An entry that no transaction wrote is raw data.
            Cf::Write => self.is_live_record(stored_key, value).unwrap_or(true),
            Cf::Default => self.is_live_value(stored_key, value) && !self.expires(engine_key, value),
            _ => true,
        }
    }

    fn is_live_record(&mut self, stored_key: &[u8], value: &[u8]) -> Option<bool> {
        let (encoded, commit_ts) = key::split(stored_key).ok()?;
        if self.txn_key.as_ref().is_none_or(|(current, _)| current != encoded) {
            key::decode(encoded).ok()?;
            self.txn_key = Some((encoded.to_vec(), GcClassifier::new(TimeStamp(self.excluded.safe_point))));
        }
        let record = WriteRecord::decode_without_value(value).ok()?;
        let is_live = self.txn_key.as_mut()?.1.classify(commit_ts, &record) == GcDecision::Keep;
        if record.has_long_value() && record.start_ts.0 <= self.excluded.safe_point && is_live {
            self.live_values.insert(key::versioned(encoded, record.start_ts));
        }
        Some(is_live)
    }

    fn is_live_value(&mut self, stored_key: &[u8], value: &[u8]) -> bool {
        let Ok((encoded, ts)) = key::split(stored_key) else { return true };
        if self.has_raw_versions && encoded.starts_with(b"r") {
            let is_newest = self.raw_key != encoded;
            encoded.clone_into(&mut self.raw_key);
            return is_newest && value != RawMode::tombstone();
        }
        self.live_values.remove(stored_key) || ts.0 > self.excluded.safe_point || key::decode(encoded).is_err()
    }

    fn expires(&self, engine_key: &[u8], value: &[u8]) -> bool {
        let expiry = self.ttl.as_ref().and_then(|ttl| ttl.expiry(engine_key, value));
        expiry.is_some_and(|expiry| expiry <= self.excluded.expiry)
    }
}

/// The progress in one CF. Each has its own hash, so that the result does not depend on the slice boundaries.
struct CfScan {
    cf: Cf,
    /// The engine key before which the CF is hashed.
    next: Vec<u8>,
    sum: u64,
}

/// Hashes a region in slices.
pub(crate) struct DataHasher {
    snapshot: EngineSnapshot,
    filter: EntryFilter,
    scans: [CfScan; Cf::DATA.len()],
    end: Vec<u8>,
    /// The engine key before which the write CF has classified all values.
    classified_to: Vec<u8>,
    /// The number of hashed entries.
    pub(crate) keys: u64,
    /// Bytes of their keys and values.
    pub(crate) bytes: u64,
}

impl DataHasher {
    pub(crate) fn new(
        ctx: &ShardContext,
        snapshot: EngineSnapshot,
        region: &metapb::Region,
        excluded: Exclusions,
    ) -> Box<DataHasher> {
        let (ttl, has_raw_versions) = (ctx.engine.ttl(), ctx.config.versioned_raw_keys);
        DataHasher::with_filter(snapshot, region, EntryFilter { excluded, ttl, has_raw_versions, ..Default::default() })
    }

    fn with_filter(snapshot: EngineSnapshot, region: &metapb::Region, filter: EntryFilter) -> Box<DataHasher> {
        let (start, end) = data_range(&region.start_key, &region.end_key);
        let scans = Cf::DATA.map(|cf| CfScan { cf, next: start.clone(), sum: 0 });
        Box::new(DataHasher { snapshot, filter, scans, end, classified_to: start, keys: 0, bytes: 0 })
    }

    /// Returns the hash, once the whole region is read.
    pub(crate) fn hash(&self) -> Option<u64> {
        let is_done = self.scans.iter().all(|scan| scan.next >= self.end);
        is_done.then(|| self.scans.iter().map(|scan| scan.sum).fold(0, hash::fold))
    }

    /// Reads about `slice_bytes` on the blocking pool. Returns the bytes read, which include excluded entries.
    pub(crate) async fn advance(mut self: Box<Self>, slice_bytes: u64) -> Result<(Box<DataHasher>, u64), TaskError> {
        executor::blocking(Class::Background, move || self.read_slice(slice_bytes).map(|bytes| (self, bytes))).await
    }

    fn read_slice(&mut self, slice_bytes: u64) -> Result<u64, TaskError> {
        let mut read_bytes = 0;
        for cf in [Cf::Lock, Cf::Default, Cf::Write, Cf::Default] {
            read_bytes += self.read_cf(cf, slice_bytes.max(1).saturating_sub(read_bytes))?;
        }
        Ok(read_bytes)
    }

    fn read_cf(&mut self, cf: Cf, bytes_max: u64) -> Result<u64, TaskError> {
        let scan = self.scans.iter_mut().find(|scan| scan.cf == cf).expect("each data CF has a scan");
        let end = if cf == Cf::Default { &self.classified_to } else { &self.end }.clone();
        if bytes_max == 0 || scan.next >= end {
            return Ok(0);
        }
        let (mut iter, mut read_bytes) = (self.snapshot.iter(cf, &scan.next, &end, Tier::Disk, false), 0);
        let mut entry = iter.first()?;
        while let Some((key, value)) = entry.filter(|_| read_bytes < bytes_max) {
            let bytes = (key.len() + value.len()) as u64;
            read_bytes += bytes;
            if self.filter.includes(cf, key, value) {
                scan.sum = hash::fold_bytes(hash::fold_bytes(scan.sum, key), value);
                (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
            }
            entry = iter.next()?;
        }
        scan.next = entry.map_or_else(|| end.clone(), |(key, _)| key.to_vec());
        match (cf, &self.filter.txn_key) {
            (Cf::Write, _) if entry.is_none() => self.classified_to = end,
            (Cf::Write, Some((encoded, _))) => self.classified_to = keys::data_key(encoded),
            _ => {}
        }
        Ok(read_bytes)
    }
}

#[cfg(test)]
mod tests {
    use engine::sim::{SimEngine, SimEngineDisk};
    use engine::{Engine, RawFormat, WriteMode};
    use mvcc::txn::WriteKind;

    use super::*;

    /// Hashes entries such as `put:k@5` at safe point and expiry 50, in slices of several sizes. `put` has a short
    /// value, `long` refers to a `value`, and `raw`, `ttl` (which expires at its timestamp) and `gone` are of API V2.
    fn hash_of(entries: &str) -> u64 {
        let engine = Engine::Sim(SimEngine::open(&SimEngineDisk::new(), 1, Default::default()).expect("an engine"));
        let mut batch = engine.batch();
        for entry in entries.split_whitespace() {
            let parts: Vec<&str> = entry.split([':', '@']).collect();
            let ts = TimeStamp(parts[2].parse().expect("a timestamp"));
            let record = |kind, value| (Cf::Write, WriteRecord::new(kind, ts, value).encode().to_vec());
            let (cf, value) = match parts[0] {
                "put" => record(WriteKind::Put, Some(Bytes::from_static(b"v"))),
                "long" => record(WriteKind::Put, None),
                "delete" => record(WriteKind::Delete, None),
                "rollback" => record(WriteKind::Rollback, None),
                "lock" => (Cf::Lock, vec![1]),
                "gone" => (Cf::Default, RawMode::tombstone().to_vec()),
                "ttl" => (Cf::Default, [&ts.0.to_be_bytes()[..], &[1]].concat()),
                _ => (Cf::Default, b"value\0".to_vec()),
            };
            batch.put_data(cf, &key::versioned(&key::encode(parts[1].as_bytes()), ts), &value);
        }
        assert!(engine.write(batch, WriteMode::Blocking).is_ok());
        let hashes = [1, 30, 70, u64::MAX].map(|slice_bytes| {
            let ranges = base::KeySet::from_iter([base::KeyRange::new(b"d", b"e").encode()]);
            let excluded = Exclusions { safe_point: 50, expiry: 50, ranges };
            let ttl = Some(TtlFilter::new(RawFormat::V2, Default::default()));
            let filter = EntryFilter { excluded, ttl, has_raw_versions: true, ..Default::default() };
            let mut hasher = DataHasher::with_filter(engine.snapshot(), &metapb::Region::default(), filter);
            (0..100).find_map(|_| hasher.read_slice(slice_bytes).ok().and(hasher.hash())).expect("a hash")
        });
        assert_eq!(hashes, [hashes[0]; 4], "{entries}");
        hashes[0]
    }

    #[test]
    fn garbage_expiry_and_destroyed_ranges_leave_the_hash_unchanged() {
        for (full, collected) in [
            ("put:k@60 rollback:k@45 put:k@40 put:k@30", "put:k@60 put:k@40"),
            ("delete:k@40 long:k@30 value:k@30 long:l@9 value:l@9", "long:l@9 value:l@9"),
            ("long:k@40 value:k@40 long:k@30 value:k@30 put:m@1", "long:k@40 value:k@40 put:m@1"),
            ("raw:ra@40 raw:ra@30 gone:rb@40 raw:rb@30", "raw:ra@40"),
            ("ttl:ra@50 raw:ra@30", "gone:ra@50"),
            ("put:d@60 lock:dd@70 value:dd@70 put:e@1", "put:e@1"),
        ] {
            assert_eq!(hash_of(full), hash_of(collected), "{full}");
        }
        assert_eq!(hash_of("value:k@30"), hash_of(""));
    }

    #[test]
    fn revived_and_lost_entries_change_the_hash() {
        for (intact, damaged) in [
            ("delete:k@40 put:k@30", "put:k@30"),
            ("", "long:k@30 value:k@30"),
            ("gone:ra@40 raw:ra@30", "raw:ra@30"),
            ("long:k@30 value:k@30", "long:k@30"),
            ("put:k@70 put:k@60", "put:k@70"),
            ("lock:k@60 value:k@60", "lock:k@60"),
            ("lock:e@1", ""),
            ("ttl:ra@51", ""),
        ] {
            assert_ne!(hash_of(intact), hash_of(damaged), "{intact}");
        }
    }
}
