//! Scans a region to find its size and its split keys.

use std::collections::{BTreeMap, BTreeSet};

use engine::{EngineSnapshot, SstFile, Tier, TtlFilter, data_range};
use mvcc::Cf;
use proto::metapb;

use crate::admin::split_keys::without_timestamp;
use crate::peer::Measured;
use crate::types::{ShardConfig, TaskError};

#[derive(Default)]
struct CfSize {
    bytes: u64,
    keys: u64,
    expired_bytes: u64,
    /// Bytes by the time of their expiry, rounded up.
    expiring: BTreeMap<u64, u64>,
    split_keys: Vec<Vec<u8>>,
}

/// Scans a region. Reads every block once, so it must run on the blocking pool.
///
/// Split keys come from the largest CF, one per `region_split_bytes`. With too many write records they come from the
/// write CF, one per `region_split_bytes` or `region_split_keys`, whichever is reached first. There are at most
/// `batch_split_limit`. If the last part would have less than half of that size, it joins the previous part. A part
/// ends up to an eighth early where one of `files` does, so that it shares no SST with the next.
pub(crate) fn scan_region(
    snapshot: &EngineSnapshot,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
    files: &[SstFile],
) -> Result<Measured, TaskError> {
    let default = measure_cf(snapshot, Cf::Default, region, config, ttl, files)?;
    let lock = measure_cf(snapshot, Cf::Lock, region, config, None, files)?;
    let write = measure_cf(snapshot, Cf::Write, region, config, None, files)?;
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
    };
    let transactional = write.keys + lock.keys > 0;
    let source = match () {
        () if write.keys >= config.region_max_keys => Some((Cf::Write, write)),
        () if bytes < config.region_max_bytes => None,
        () => [(Cf::Write, write), (Cf::Lock, lock), (Cf::Default, default)]
            .into_iter()
            .max_by_key(|(_, cf_size)| cf_size.bytes),
    };
    if let Some((cf, cf_size)) = source {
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

/// Scans one CF of a region for its size, its expiring values and its candidate split keys.
fn measure_cf(
    snapshot: &EngineSnapshot,
    cf: Cf,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
    files: &[SstFile],
) -> Result<CfSize, TaskError> {
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
    let mut cf_size = CfSize::default();
    let split_keys = if cf == Cf::Write { config.region_split_keys } else { u64::MAX };
    let (mut part_bytes, mut part_keys, now) = (0, 0, ttl.map_or(0, TtlFilter::now));
    let file_ends: BTreeSet<&[u8]> = files.iter().filter(|file| file.cf == cf).map(|file| &file.last[..]).collect();
    let mut ends_early = false;
    let mut at = iter.seek(&lower)?;
    while let Some((key, value)) = at {
        let size = (key.len() - 1 + value.len()) as u64;
        let expiry = ttl.and_then(|ttl| ttl.expiry(key, value));
        if expiry.is_some_and(|expiry| expiry <= now) {
            cf_size.expired_bytes += size;
        } else {
            if let Some(expiry) = expiry {
                // Round the expiry up by at most an eighth of the remaining TTL, so that the map stays small.
                let step = 1 << (expiry - now).ilog2().saturating_sub(3);
                *cf_size.expiring.entry(expiry.checked_next_multiple_of(step).unwrap_or(expiry)).or_default() += size;
            }
            if ends_early || part_bytes >= config.region_split_bytes || part_keys >= split_keys {
                cf_size.split_keys.push(key[1..].to_vec());
                (part_bytes, part_keys) = (0, 0);
            }
            cf_size.bytes += size;
            cf_size.keys += 1;
            part_bytes += size;
            part_keys += 1;
            ends_early = part_bytes >= config.region_split_bytes / 8 * 7 && file_ends.contains(key);
        }
        at = iter.next()?;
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
            let measured = scan_region(&engine.snapshot(), &Default::default(), &config, None, &[file]).expect("scans");
            assert_eq!(measured.split_keys, [[split]]);
        }
    }
}
