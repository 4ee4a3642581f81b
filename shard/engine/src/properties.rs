//! The table properties that Basalt records in each SST of the default and write CFs. See docs/reference/formats.md.
//!
//! They include a sample of the keys. Whether an entry is sampled depends only on its key and size, so every file
//! decides alike. Looking the sampled keys up thus gives an unbiased estimate of a range's *live* size, whatever has been
//! overwritten or deleted.

use bytes::Bytes;
use mvcc::Cf;
use mvcc::txn::key::{self, TS_BYTES};
use prost::Message as _;

/// A sample may take this many bytes, and a thousandth of its file's data. Open SSTs keep it in memory.
const SAMPLE_BYTES_BASE: u64 = 4096;

/// The first byte of a write record of the kind `Put`.
const PUT_TAG: u8 = b'P';

/// The properties of one SST, or of a range of the memtables. They ignore tombstones.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TableProperties {
    /// The first engine key.
    #[prost(bytes = "vec", tag = "1")]
    pub first: Vec<u8>,
    /// The last engine key.
    #[prost(bytes = "vec", tag = "2")]
    pub last: Vec<u8>,
    /// The number of entries.
    #[prost(uint64, tag = "3")]
    pub entries: u64,
    /// Write records that GC can remove at `max_ts`: all but each key's newest, and that too unless it is a `Put`.
    #[prost(uint64, tag = "4")]
    pub old_records: u64,
    /// The lowest timestamp in a key, if any key has one.
    #[prost(uint64, optional, tag = "5")]
    pub min_ts: Option<u64>,
    /// The highest timestamp in a key, if any key has one.
    #[prost(uint64, optional, tag = "6")]
    pub max_ts: Option<u64>,
    /// The mean bytes of data per sampled key; 0 if the keys are too long to keep a sample.
    #[prost(uint64, tag = "7")]
    pub sample_interval: u64,
    /// The length of the prefix that each sampled key shares with the one before it.
    #[prost(uint32, repeated, tag = "8")]
    shared: Vec<u32>,
    #[prost(bytes = "bytes", repeated, tag = "9")]
    suffixes: Vec<Bytes>,
    /// The size of the `old_records`; 0 in the files of release 0.3.0.
    #[prost(uint64, tag = "10")]
    pub old_bytes: u64,
}

impl TableProperties {
    /// Returns the sampled engine keys in order.
    pub fn sampled_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.shared.iter().zip(&self.suffixes).scan(Vec::new(), |key, (shared, suffix)| {
            key.truncate(*shared as usize);
            key.extend_from_slice(suffix);
            Some(key.clone())
        })
    }
}

/// Returns whether an entry is sampled. The probability is its size over `interval`. This is part of the stored format.
pub fn is_sampled(key: &[u8], value: &[u8], interval: u64) -> bool {
    let position = (u128::from(base::hash::fold_bytes(0, key)) * u128::from(interval)) >> 64;
    position < entry_bytes(key, value).into()
}

/// Returns the size of an entry without the prefix of its engine key.
pub fn entry_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len().saturating_sub(1) + value.len()) as u64
}

/// Computes the properties of entries that it gets in key order.
pub(crate) struct Collector {
    cf: Cf,
    properties: TableProperties,
    bytes: u64,
    last_sampled: Vec<u8>,
}

impl Collector {
    pub(crate) fn new(cf: Cf, sample_interval: u64) -> Collector {
        let properties = TableProperties { sample_interval, ..TableProperties::default() };
        Collector { cf, properties, bytes: 0, last_sampled: Vec::new() }
    }

    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        let table = &mut self.properties;
        if table.entries == 0 {
            table.first = key.to_vec();
        }
        // A version is `z`, groups of nine bytes and a timestamp. A raw key of that length only widens the range.
        if let Some(Ok((row, ts))) = (key.len() > 9 && (key.len() - 1) % 9 == TS_BYTES).then(|| key::split(key)) {
            table.min_ts = Some(table.min_ts.map_or(ts.0, |min| min.min(ts.0)));
            table.max_ts = table.max_ts.max(Some(ts.0));
            let is_old = || value.first() != Some(&PUT_TAG) || table.last.starts_with(row);
            if self.cf == Cf::Write && is_old() {
                table.old_records += 1;
                table.old_bytes += entry_bytes(key, value);
            }
        }
        if is_sampled(key, value, table.sample_interval) {
            let shared = key.iter().zip(&self.last_sampled).take_while(|(a, b)| a == b).count();
            table.shared.push(shared as u32);
            table.suffixes.push(Bytes::copy_from_slice(&key[shared..]));
            key.clone_into(&mut self.last_sampled);
        }
        key.clone_into(&mut table.last);
        table.entries += 1;
        self.bytes += entry_bytes(key, value);
    }

    pub(crate) fn finish(self) -> TableProperties {
        self.properties
    }

    /// Returns the stored form.
    pub(crate) fn encode(&mut self) -> Vec<u8> {
        let table = &mut self.properties;
        if table.suffixes.iter().map(Bytes::len).sum::<usize>() as u64 > SAMPLE_BYTES_BASE + self.bytes / 1000 {
            (table.sample_interval, table.shared, table.suffixes) = Default::default();
        }
        table.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_stored_in_this_form() {
        let version = |ts: u64| [&b"zk\0\0\0\0\0\0\0\xF8"[..], &(!ts).to_be_bytes()].concat();
        let mut collector = Collector::new(Cf::Write, 1);
        [9, 7].into_iter().for_each(|ts| collector.add(&version(ts), b"P"));
        let counts = b"\x18\x02\x20\x01\x28\x07\x30\x09\x38\x01\x42\x02\x00\x11\x4A\x12";
        let stored =
            [&b"\x0A\x12"[..], &version(9), b"\x12\x12", &version(7), counts, &version(9), b"\x4A\x01\xF8"].concat();
        // Release 0.3.0 writes all but the last field.
        assert_eq!(collector.encode(), [&stored[..], b"\x50\x12"].concat());
        let decoded = TableProperties::decode(&stored[..]).expect("decodes");
        assert_eq!(Vec::from_iter(decoded.sampled_keys()), [version(9), version(7)]);
    }

    #[test]
    fn long_keys_leave_no_sample() {
        let mut collector = Collector::new(Cf::Default, 1);
        (0..2).for_each(|byte| collector.add(&[byte; 4000], b""));
        let decoded = TableProperties::decode(&collector.encode()[..]).expect("decodes");
        assert_eq!((decoded.entries, decoded.sample_interval, decoded.sampled_keys().count()), (2, 0, 0));
    }

    #[test]
    fn entries_of_a_tenth_of_the_interval_are_sampled_once_in_ten() {
        let keys = (0..100_000_u32).map(|number| [&b"z"[..], &number.to_be_bytes()].concat());
        // Stored samples depend on the exact choice.
        assert_eq!(keys.filter(|key| is_sampled(key, &[0; 96], 1000)).count(), 10099);
    }
}
