//! A region's size and garbage estimates. They are stored with the apply state, so a restart scans nothing.
//!
//! A scan measures the size; in a large region it reads only a sample. Between scans puts are added to the size, and
//! `drift_bytes` bounds the error that overwrites and deletes may have caused.
//! The maintenance task scans again when that error is significant.

use std::cell::Cell;

use base::Instant;
use mvcc::txn::key;
use mvcc::{Cf, GarbageForecast, GarbageSpan};

use crate::peer::meta::PeerMeta;

/// Maximum deleted ranges that are tracked separately. Further ones are merged.
const DELETED_RANGES_MAX: usize = 16;

/// The statistics of one entry's writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteStats {
    /// Bytes of puts outside the lock CF. Locks are short-lived, so only a scan counts them.
    bytes: u64,
    /// The number of puts outside the lock CF.
    entries: u64,
    write_records: u64,
    deletes: u64,
    deleted_ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// The number of puts that may turn an older version into garbage.
    versions: u64,
    /// The timestamps of those puts.
    version_span: GarbageSpan,
}

impl WriteStats {
    pub(crate) fn put(&mut self, cf: Cf, key: &[u8], bytes: u64) {
        if cf == Cf::Lock {
            return;
        }
        self.bytes += bytes;
        self.entries += 1;
        self.write_records += u64::from(cf == Cf::Write);
        // An API V2 raw key starts with `r`, and consists of 9-byte memcomparable groups and a timestamp. A raw key of
        // API V1 can look like this too, which only costs a sweep that finds nothing.
        let is_raw_version = key.first() == Some(&b'r') && key.len() % 9 == key::TS_BYTES;
        if cf == Cf::Write || is_raw_version {
            let ts = key::split(key).map_or(0, |(_, ts)| ts.0);
            let span = &mut self.version_span;
            span.first_ts = if self.versions == 0 { ts } else { span.first_ts.min(ts) };
            span.last_ts = span.last_ts.max(ts);
            span.bytes += bytes;
            self.versions += 1;
        }
    }

    pub(crate) fn delete(&mut self, cf: Cf) {
        self.deletes += u64::from(cf != Cf::Lock);
    }

    /// Returns the lowest timestamp of the versions that were written; 0 after a range deletion.
    pub(crate) fn oldest_ts(&self) -> Option<u64> {
        if self.deleted_ranges.is_empty() { (self.versions > 0).then_some(self.version_span.first_ts) } else { Some(0) }
    }

    /// Takes engine keys.
    pub(crate) fn delete_range(&mut self, start: Vec<u8>, end: Vec<u8>) {
        self.deleted_ranges.push((start, end));
    }
}

/// The statistics behind a region's approximate size and its estimate of garbage.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionStats {
    /// The size at the last scan; `None` if this range has not been scanned.
    pub(crate) measured_bytes: Option<u64>,
    pub(crate) entries: u64,
    pub(crate) write_records: u64,
    /// A bound on the error of the approximate size, from the overwrites and deletes since the last scan.
    pub(crate) drift_bytes: u64,
    /// Engine ranges deleted since the last scan, which `drift_bytes` does not include.
    pub(crate) deleted_ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// When enough raw values will have expired for another scan, in Unix seconds.
    pub(crate) expires_at: Option<u64>,
    /// The estimated bytes of garbage at each future safe point; `None` if unknown until the next GC sweep.
    pub(crate) garbage: Option<GarbageForecast>,
    /// A GC sweep is running, so `garbage` covers only the writes since its start.
    pub(crate) is_sweeping: bool,
}

/// [`RegionStats`] as stored in the apply state. See docs/reference/formats.md.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct StatsRecord {
    #[prost(uint64, tag = "1")]
    bytes: u64,
    #[prost(uint64, optional, tag = "2")]
    measured_bytes: Option<u64>,
    #[prost(uint64, tag = "3")]
    entries: u64,
    #[prost(uint64, tag = "4")]
    write_records: u64,
    #[prost(uint64, tag = "5")]
    drift_bytes: u64,
    #[prost(uint64, optional, tag = "6")]
    expires_at: Option<u64>,
    #[prost(uint64, optional, tag = "7")]
    garbage_bytes: Option<u64>,
    #[prost(uint64, tag = "8")]
    garbage_first_ts: u64,
    #[prost(uint64, tag = "9")]
    garbage_last_ts: u64,
}

impl RegionStats {
    /// Returns the estimate for one of `parts` equal parts, which holds until that part is scanned.
    pub(crate) fn split(&self, parts: u64) -> RegionStats {
        RegionStats {
            entries: self.entries / parts,
            write_records: self.write_records / parts,
            garbage: self.garbage.clone().filter(|_| !self.is_sweeping),
            ..RegionStats::default()
        }
    }

    /// Adds the statistics of a merge's source.
    pub(crate) fn merge(&mut self, source: &RegionStats) {
        self.measured_bytes = self.measured_bytes.zip(source.measured_bytes).map(|(own, other)| own + other);
        self.entries += source.entries;
        self.write_records += source.write_records;
        self.drift_bytes += source.drift_bytes;
        source.deleted_ranges.iter().for_each(|range| self.record_deleted_range(range.clone()));
        self.expires_at = self.expires_at.into_iter().chain(source.expires_at).min();
        (self.garbage, self.is_sweeping) = (None, false);
    }

    /// Adds a range, or widens one that it touches. If the list is full and none touches it, widens the first.
    fn record_deleted_range(&mut self, (start, end): (Vec<u8>, Vec<u8>)) {
        let is_full = self.deleted_ranges.len() >= DELETED_RANGES_MAX;
        let touches = |range: &(Vec<u8>, Vec<u8>)| range.0 <= end && start <= range.1;
        let at = self.deleted_ranges.iter().position(touches).or(is_full.then_some(0));
        match at.map(|at| &mut self.deleted_ranges[at]) {
            Some(range) => *range = (start.min(std::mem::take(&mut range.0)), end.max(std::mem::take(&mut range.1))),
            None => self.deleted_ranges.push((start, end)),
        }
    }
}

impl PeerMeta {
    /// Returns the average size of a row: a raw value, or a write record with its value.
    pub(crate) fn row_bytes(&self) -> u64 {
        (self.approximate_bytes / self.approximate_keys.max(1)).max(1)
    }

    /// Adds one entry's writes to the size, drift and garbage estimates.
    pub(crate) fn record_writes(&mut self, written: WriteStats) {
        if written.versions > 0 {
            // A small delete marker can free a large value.
            let bytes = written.version_span.bytes.max(written.versions.saturating_mul(self.row_bytes()));
            self.stats
                .garbage
                .iter_mut()
                .for_each(|garbage| garbage.add_span(GarbageSpan { bytes, ..written.version_span }));
        }
        self.record_deletes(written.deletes);
        self.approximate_bytes += written.bytes;
        self.stats.entries += written.entries;
        self.stats.write_records += written.write_records;
        self.stats.drift_bytes = self.stats.drift_bytes.saturating_add(written.bytes);
        written.deleted_ranges.into_iter().for_each(|range| self.stats.record_deleted_range(range));
        self.count_keys();
    }

    /// Adds ingested entries to the size and drift estimates. Only a sweep can tell what they have turned into garbage.
    pub(crate) fn record_import(&mut self, cf: Cf, entries: u64, bytes: u64) {
        let write_records = if cf == Cf::Write { entries } else { 0 };
        self.record_writes(WriteStats { bytes, entries, write_records, ..WriteStats::default() });
        (self.stats.garbage, self.stats.is_sweeping) = (None, false);
    }

    /// Counts deleted rows, whose sizes are not known.
    pub(crate) fn record_deletes(&mut self, rows: u64) {
        if rows > 0 {
            self.stats.drift_bytes = self.stats.drift_bytes.saturating_add(rows.saturating_mul(self.row_bytes()));
        }
    }

    /// Records the result of a scan. `before` is this peer's state at the start of the scan.
    pub(crate) fn record_scan(&mut self, measured: &Measured, before: &PeerMeta) {
        let stats = &mut self.stats;
        self.approximate_bytes = measured.bytes + self.approximate_bytes.saturating_sub(before.approximate_bytes);
        stats.entries = measured.entries + stats.entries.saturating_sub(before.stats.entries);
        stats.write_records = measured.write_records + stats.write_records.saturating_sub(before.stats.write_records);
        stats.drift_bytes = stats.drift_bytes.saturating_sub(before.stats.drift_bytes);
        // Forget the deleted ranges that the scan has seen. If one was deleted again during the scan, it held only the
        // puts since the scan started, and `drift_bytes` includes those.
        stats.deleted_ranges.retain(|range| !before.stats.deleted_ranges.contains(range));
        stats.measured_bytes = Some(measured.bytes);
        stats.expires_at = measured.expires_at;
        self.count_keys();
    }

    /// Sets `approximate_keys` to the number of write records, or of raw keys if there are none.
    fn count_keys(&mut self) {
        self.approximate_keys =
            if self.stats.write_records > 0 { self.stats.write_records } else { self.stats.entries };
    }

    /// Returns the statistics to store. Deleted ranges are not stored, so with any the whole size counts as drift.
    pub(crate) fn stats_record(&self) -> StatsRecord {
        let stats = &self.stats;
        let garbage = stats.garbage.as_ref().filter(|_| !stats.is_sweeping).map(GarbageForecast::summary);
        let unknown_bytes = if stats.deleted_ranges.is_empty() { 0 } else { self.approximate_bytes };
        StatsRecord {
            bytes: self.approximate_bytes,
            measured_bytes: stats.measured_bytes,
            entries: stats.entries,
            write_records: stats.write_records,
            drift_bytes: stats.drift_bytes.max(unknown_bytes),
            expires_at: stats.expires_at,
            garbage_bytes: garbage.map(|span| span.bytes),
            garbage_first_ts: garbage.map_or(0, |span| span.first_ts),
            garbage_last_ts: garbage.map_or(0, |span| span.last_ts),
        }
    }

    pub(crate) fn load_stats(&mut self, record: &StatsRecord) {
        let garbage = record.garbage_bytes.map(|bytes| {
            let mut forecast = GarbageForecast::default();
            forecast.add_span(GarbageSpan {
                first_ts: record.garbage_first_ts,
                last_ts: record.garbage_last_ts,
                bytes,
            });
            forecast
        });
        let StatsRecord { measured_bytes, entries, write_records, drift_bytes, expires_at, .. } = *record;
        self.approximate_bytes = record.bytes;
        self.stats = RegionStats {
            measured_bytes,
            entries,
            write_records,
            drift_bytes,
            expires_at,
            garbage,
            ..RegionStats::default()
        };
        self.count_keys();
    }
}

/// The result of a size scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// Bytes of keys and values in all data CFs, without expired raw values.
    pub bytes: u64,
    /// Entries in all data CFs, without expired raw values.
    pub entries: u64,
    /// Entries of the write CF, which `region-max-keys` limits.
    pub write_records: u64,
    /// Bytes of expired raw values.
    pub expired_bytes: u64,
    /// When a sixteenth of `bytes` will have expired, in Unix seconds.
    pub expires_at: Option<u64>,
    /// Split keys in ascending order; empty unless the region is too large.
    pub split_keys: Vec<Vec<u8>>,
    /// The bytes that were read to find this out.
    pub read_bytes: u64,
}

/// A peer's in-memory GC state. Its estimate of garbage is in `RegionStats`, which is stored with the apply state.
#[derive(Debug, Default)]
pub(crate) struct PeerGcState {
    /// Entries that reads have skipped since the last sweep started.
    pub(crate) skipped: Cell<u64>,
    /// The earliest retry after a failed sweep.
    pub(crate) retry_at: Instant,
}

/// Less dead data than this is not worth a compaction.
pub(crate) const DEAD_BYTES_MIN: u64 = 1 << 20;

/// A peer's maintenance state.
#[derive(Debug, Default)]
pub(crate) struct PeerChecks {
    /// The applied index at the last check.
    pub(crate) applied_index: u64,
    /// Whether the applied index was the same at the last two checks.
    pub(crate) is_idle: bool,
    /// The last scan found half of the data deleted. The SST size may hide this, because SSTs are compressed.
    pub(crate) has_shrunk: bool,
    /// A scan has found expired raw values since the maintenance task last compacted the region.
    pub(crate) has_expired: bool,
    /// The earliest retry after a failed scan.
    pub(crate) retry_at: Instant,
    /// The earliest time for the next scan that counts expired raw values.
    pub(crate) next_expiry_scan: Instant,
}

impl PeerChecks {
    pub(crate) fn record_scan(&mut self, before: Option<u64>, measured: &Measured) {
        self.has_shrunk |= before.is_some_and(|before| before >= DEAD_BYTES_MIN && measured.bytes <= before / 2);
        self.has_shrunk |= measured.expired_bytes >= DEAD_BYTES_MIN.max(measured.bytes / 2);
        self.has_expired |= measured.expired_bytes > 0;
    }
}
