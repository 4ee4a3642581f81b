//! Finds the size and the split keys of a region.

use std::collections::BTreeMap;

use engine::{EngineSnapshot, SstFile, Tier, TtlFilter, data_range, entry_bytes};
use mvcc::Cf;
use proto::metapb;

use crate::admin::size_sample::{CfSample, SizeSample, Weight};
use crate::admin::split_keys::without_timestamp;
use crate::peer::Measured;
use crate::types::{ShardConfig, TaskError};

#[derive(Default)]
struct CfSize {
    bytes: u64,
    keys: u64,
    expired_bytes: u64,
    scanned_bytes: u64,
    /// Bytes by the time of their expiry, rounded up.
    expiring: BTreeMap<u64, u64>,
    split_keys: Vec<Vec<u8>>,
}

/// Measures a region. Scans the CFs that `sample` lacks, so it must run on the blocking pool.
///
/// Split keys come from the largest CF, one per `region_split_bytes`. With too many write records they come from the
/// write CF, one per `region_split_bytes` or `region_split_keys`, whichever is reached first. There are at most
/// `batch_split_limit`. If the last part would have less than half of that size, it joins the previous part. A part
/// ends up to an eighth early where one of `files` does, so that it shares no SST with the next; a quarter in a sample.
pub(super) fn measure_region(
    snapshot: &EngineSnapshot,
    sample: SizeSample,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
    files: &[SstFile],
) -> Result<Measured, TaskError> {
    let default = measure_cf(snapshot, Cf::Default, sample.default.as_ref(), region, config, ttl, files)?;
    let lock = measure_cf(snapshot, Cf::Lock, None, region, config, None, files)?;
    let write = measure_cf(snapshot, Cf::Write, sample.write.as_ref(), region, config, None, files)?;
    let bytes = default.bytes + lock.bytes + write.bytes;
    let mut expired = 0;
    let mut total = Measured {
        bytes,
        entries: default.keys + lock.keys + write.keys,
        write_records: write.keys,
        expired_bytes: default.expired_bytes,
        expires_at: default.expiring.iter().find_map(|(at, expiring)| {
            expired += expiring;
            (expired >= bytes / 16).then_some(*at)
        }),
        split_keys: Vec::new(),
        read_bytes: sample.read_bytes + default.scanned_bytes + lock.scanned_bytes + write.scanned_bytes,
    };
    let transactional = write.keys + lock.keys > 0;
    let source = match () {
        () if write.keys >= config.region_max_keys => Some((Cf::Write, write)),
        () if bytes < config.region_max_bytes => None,
        () => [(Cf::Write, write), (Cf::Lock, lock), (Cf::Default, default)]
            .into_iter()
            .max_by_key(|(_, cf_size)| cf_size.bytes),
    };
    if let Some((cf, mut cf_size)) = source {
        if cf_size.split_keys.is_empty() && cf != Cf::Lock && cf_size.bytes < bytes / 4 * 3 {
            // Inline and long values divide the data so that no CF reaches the split size. Halve the larger one.
            let halving = ShardConfig { region_split_bytes: cf_size.bytes.div_ceil(2), ..config.clone() };
            let (sample, ttl) = if cf == Cf::Write { (&sample.write, None) } else { (&sample.default, ttl) };
            cf_size = measure_cf(snapshot, cf, sample.as_ref(), region, &halving, ttl, files)?;
            total.read_bytes += cf_size.scanned_bytes;
        }
        let is_versioned = is_versioned(cf, transactional, config);
        let bounds = cf_size.split_keys.iter().map(|key| bound_at(key, is_versioned)).collect();
        let mut split_keys = split_keys_inside(region, bounds);
        split_keys.truncate(config.batch_split_limit);
        total.split_keys = split_keys;
    }
    Ok(total)
}

/// Returns whether the CF's keys are known to end in a timestamp.
fn is_versioned(cf: Cf, transactional: bool, config: &ShardConfig) -> bool {
    cf == Cf::Write || (cf == Cf::Default && (transactional || config.versioned_raw_keys))
}

/// Returns the region bound for a stored key, which must not include a timestamp.
fn bound_at(key: &[u8], is_versioned: bool) -> Vec<u8> {
    let bound = if is_versioned { &key[..key.len().saturating_sub(8)] } else { without_timestamp(key) };
    bound.to_vec()
}

/// Returns the `keys` that are strictly inside `region`, sorted and deduplicated.
pub fn split_keys_inside(region: &metapb::Region, mut keys: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    keys.sort();
    keys.dedup();
    keys.retain(|key| key[..] > region.start_key[..] && base::keys::contains(&region.start_key, &region.end_key, key));
    keys
}

/// Returns the key that halves the region's bytes, or `None` if it has fewer than two keys. Reads every block once, so
/// it must run on the blocking pool.
pub(crate) fn middle_key(
    snapshot: &EngineSnapshot,
    region: &metapb::Region,
    config: &ShardConfig,
) -> Result<Option<Vec<u8>>, TaskError> {
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    let mut largest: Option<(Cf, Sample)> = None;
    let mut transactional = false;
    for cf in Cf::DATA {
        let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
        let mut sample = Sample::new();
        let mut at = iter.seek(&lower)?;
        while let Some((key, value)) = at {
            sample.add(&key[1..], (key.len() - 1 + value.len()) as u64);
            at = iter.next()?;
        }
        transactional |= cf != Cf::Default && sample.entries > 0;
        if largest.as_ref().is_none_or(|(_, best)| sample.bytes > best.bytes) {
            largest = Some((cf, sample));
        }
    }
    let Some((cf, sample)) = largest else { return Ok(None) };
    let middle = sample.middle(is_versioned(cf, transactional, config));
    Ok(middle.filter(|key| !split_keys_inside(region, vec![key.clone()]).is_empty()))
}

/// A bounded, evenly spaced sample of a scan's keys, each with the number of bytes before it.
struct Sample {
    keys: Vec<(u64, Vec<u8>)>,
    /// The sampling interval, in entries.
    stride: u64,
    entries: u64,
    bytes: u64,
}

impl Sample {
    /// Maximum sample size. The middle is accurate to 1/512 of the entries.
    const KEYS_MAX: usize = 1024;

    fn new() -> Sample {
        Sample { keys: Vec::new(), stride: 1, entries: 0, bytes: 0 }
    }

    fn add(&mut self, key: &[u8], size: u64) {
        if self.entries.is_multiple_of(self.stride) {
            if self.keys.len() == Self::KEYS_MAX {
                let mut at = 0;
                self.keys.retain(|_| {
                    at += 1;
                    at % 2 == 1
                });
                self.stride *= 2;
            }
            if self.entries.is_multiple_of(self.stride) {
                self.keys.push((self.bytes, key.to_vec()));
            }
        }
        self.entries += 1;
        self.bytes += size;
    }

    /// Returns the key nearest to the middle, other than the first key, without its timestamp.
    fn middle(self, is_versioned: bool) -> Option<Vec<u8>> {
        let half = self.bytes / 2;
        let mut keys = self.keys.into_iter().map(|(before, key)| (before, bound_at(&key, is_versioned)));
        let (_, first) = keys.next()?;
        keys.filter(|(_, key)| *key > first).min_by_key(|(before, _)| before.abs_diff(half)).map(|(_, key)| key)
    }
}

/// Finds the size, the expiring values and the candidate split keys of one CF, in `sample` or else by a scan.
fn measure_cf(
    snapshot: &EngineSnapshot,
    cf: Cf,
    sample: Option<&CfSample>,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
    files: &[SstFile],
) -> Result<CfSize, TaskError> {
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    let mut cf_size = CfSize::default();
    let split_keys = if cf == Cf::Write { config.region_split_keys } else { u64::MAX };
    let (mut part_bytes, mut part_keys, now) = (0, 0, ttl.map_or(0, TtlFilter::now));
    let mut file_ends = Vec::from_iter(files.iter().filter(|file| file.cf == cf).map(|file| &file.last[..]));
    file_ends.sort_unstable();
    let mut file_ends = file_ends.into_iter().peekable();
    let early_bytes = config.region_split_bytes / 8 * if sample.is_some() { 6 } else { 7 };
    let mut add = |key: &[u8], Weight { bytes, entries, expiry }| -> Result<(), TaskError> {
        if let Some(expiry) = expiry {
            if expiry <= now {
                cf_size.expired_bytes += bytes;
                return Ok(());
            }
            // Round the expiry up by at most an eighth of the remaining TTL, so that the map stays small.
            let step = 1 << (expiry - now).ilog2().saturating_sub(3);
            // Just after a start the node does not know the time, and scans again once it does.
            let due = if now == 0 { 1 } else { expiry.checked_next_multiple_of(step).unwrap_or(expiry) };
            *cf_size.expiring.entry(due).or_default() += bytes;
        }
        let passed = std::iter::from_fn(|| file_ends.next_if(|end| *end < key)).last();
        let bound = match passed.filter(|_| part_bytes >= early_bytes.max(1)) {
            Some(end) => {
                let mut after = snapshot.iter(cf, &[end, &[0]].concat(), &upper, Tier::Disk, false);
                after.first()?.map(|(next, _)| next[1..].to_vec())
            }
            None => (part_bytes >= config.region_split_bytes || part_keys >= split_keys).then(|| key[1..].to_vec()),
        };
        if let Some(bound) = bound {
            cf_size.split_keys.push(bound);
            (part_bytes, part_keys) = (0, 0);
        }
        (cf_size.bytes, cf_size.keys) = (cf_size.bytes + bytes, cf_size.keys + entries);
        (part_bytes, part_keys) = (part_bytes + bytes, part_keys + entries);
        Ok(())
    };
    if let Some(sample) = sample {
        sample.iter().try_for_each(|(key, weight)| add(key, *weight))?;
    } else {
        let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
        let mut at = iter.seek(&lower)?;
        while let Some((key, value)) = at {
            let expiry = ttl.and_then(|ttl| ttl.expiry(key, value));
            add(key, Weight { bytes: entry_bytes(key, value), entries: 1, expiry })?;
            at = iter.next()?;
        }
        cf_size.scanned_bytes = cf_size.bytes + cf_size.expired_bytes;
    }
    if part_bytes < config.region_split_bytes / 2 && part_keys < split_keys / 2 && cf_size.split_keys.len() > 1 {
        cf_size.split_keys.pop();
    }
    Ok(cf_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(keys: impl Iterator<Item = (Vec<u8>, u64)>) -> Sample {
        let mut sample = Sample::new();
        keys.for_each(|(key, size)| sample.add(&key, size));
        sample
    }

    #[test]
    fn middle_key_halves_bytes_not_keys() {
        let sizes = [10, 10, 10, 10, 1000, 10];
        let found = sample(sizes.iter().enumerate().map(|(at, size)| (vec![at as u8], *size)));
        assert_eq!(found.middle(false), Some(vec![4]), "40 bytes before it, 1010 from it on");
        let found = sample((0..100_000_u32).map(|at| (at.to_be_bytes().to_vec(), 7)));
        assert!(found.keys.len() <= Sample::KEYS_MAX);
        let middle = found.middle(false).map(|key| u32::from_be_bytes(key.try_into().expect("four bytes")));
        assert!(middle.is_some_and(|middle| middle.abs_diff(50_000) < 200), "{middle:?}");
    }

    #[test]
    fn versions_of_one_key_stay_together() {
        let versions = |keys: &[u8]| sample(keys.iter().map(|key| (vec![*key, 0, 0, 0, 0, 0, 0, 0, 1], 10)));
        assert_eq!(versions(b"aaaaaaaaab").middle(true), Some(b"b".to_vec()));
        assert_eq!(versions(b"aaaa").middle(true), None, "a single key cannot be split");
        assert_eq!(versions(b"").middle(true), None);
    }

    #[test]
    fn split_keys_are_strictly_inside_the_region() {
        let region = metapb::Region { start_key: "b".into(), end_key: "f".into(), ..Default::default() };
        let keys = ["f", "d", "b", "a", "d", "c"].map(|key| key.as_bytes().to_vec()).to_vec();
        assert_eq!(split_keys_inside(&region, keys), [b"c".to_vec(), b"d".to_vec()]);
    }

    #[test]
    fn a_part_ends_with_an_sst_shortly_before_the_split_size() {
        let engine = engine::Engine::from(
            engine::sim::SimEngine::open(&Default::default(), 1, Default::default()).expect("opens"),
        );
        let mut batch = engine.batch();
        (1..=120).for_each(|number| batch.put(Cf::Default, &[b'z', number], &[0; 9]));
        engine.write(batch, engine::WriteMode::Blocking).expect("writes");
        let config = ShardConfig { region_split_bytes: 800, region_max_bytes: 1200, ..ShardConfig::default() };
        for (last, split) in [(69, 81), (70, 71), (90, 81)] {
            let file = SstFile {
                number: 1,
                cf: Cf::Default,
                first: vec![b'z'],
                last: vec![b'z', last],
                bytes: 0,
                checksum: None,
            };
            let measured =
                measure_region(&engine.snapshot(), SizeSample::default(), &Default::default(), &config, None, &[file])
                    .expect("scans");
            assert_eq!(measured.split_keys, [[split]]);
        }
    }

    #[test]
    fn a_sample_follows_overwrites_and_deletes_and_reads_little() {
        use engine::rocks::{BlockCache, RocksEngine};
        let dir = tempfile::tempdir().expect("a directory");
        let opened = RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &Default::default());
        let engine = engine::Engine::from(opened.expect("opens"));
        let key = |number: u32| [&b"z"[..], &number.to_be_bytes()].concat();
        let config = ShardConfig { region_split_bytes: 100 << 20, region_max_bytes: 130 << 20, ..Default::default() };
        let check = |what: &str, change: &dyn Fn(&mut engine::EncodedBatch)| {
            engine.flush().expect("flushes");
            let mut batch = engine.batch();
            change(&mut batch);
            engine.write(batch, engine::WriteMode::Blocking).expect("writes");
            let snapshot = engine.snapshot();
            let sample = SizeSample::take(&engine, &snapshot, &data_range(b"", b""), 32 << 20).expect("samples");
            let [sampled, scanned] = [sample, SizeSample::default()].map(|sample| {
                measure_region(&snapshot, sample, &Default::default(), &config, None, &[]).expect("reads")
            });
            // Three standard errors.
            let error = 3 * (scanned.bytes * (512 << 10)).isqrt();
            assert!(sampled.bytes.abs_diff(scanned.bytes) <= error, "{what}: {sampled:?}, {scanned:?}");
            assert!(
                sampled.entries.abs_diff(scanned.entries) <= scanned.entries * error / scanned.bytes,
                "{what}: {sampled:?}"
            );
            assert!(sampled.read_bytes < 4 << 20, "{what}: {sampled:?}");
            assert_eq!(sampled.split_keys.len(), scanned.split_keys.len(), "{what}");
        };
        for (what, len) in [("memtables", 4000), ("same values", 4000), ("smaller values", 2500)] {
            check(what, &|batch| (0..40_000).for_each(|number| batch.put(Cf::Default, &key(number), &vec![0; len])));
        }
        check("deletes", &|batch| (0..40_000).step_by(3).for_each(|number| batch.delete(Cf::Default, &key(number))));
        check("a deleted range", &|batch| batch.delete_range(Cf::Default, &key(5), &key(40_000)));
    }

    #[test]
    fn a_region_splits_although_no_cf_reaches_the_split_size() {
        let engine = engine::Engine::from(
            engine::sim::SimEngine::open(&Default::default(), 1, Default::default()).expect("opens"),
        );
        let mut batch = engine.batch();
        for cf in [Cf::Default, Cf::Write] {
            (0..60).for_each(|number| batch.put_data(cf, &[number; 9], &[0]));
        }
        engine.write(batch, engine::WriteMode::Blocking).expect("writes");
        let config = ShardConfig { region_split_bytes: 800, region_max_bytes: 1200, ..ShardConfig::default() };
        let measured =
            measure_region(&engine.snapshot(), SizeSample::default(), &Default::default(), &config, None, &[]);
        assert_eq!(measured.expect("scans").split_keys, [[30]]);
    }
}
