//! Where to cut a region that has grown too large, or that is to be halved.

use std::collections::BTreeMap;

use mvcc::Cf;
use proto::metapb;

use super::config::ShardConfig;
use engine::{EngineSnapshot, Tier, TtlFilter, data_range};

/// What a walk over a region found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// Bytes of keys and values in all data CFs, without expired raw values.
    pub bytes: u64,
    /// Entries in all data CFs, without those.
    pub entries: u64,
    /// Entries of the write CF: what `region-max-keys` counts.
    pub write_records: u64,
    /// Bytes of expired raw values.
    pub expired_bytes: u64,
    /// When a sixteenth of `bytes` will have expired, in Unix seconds.
    pub expires_at: Option<u64>,
    /// Where to cut, ascending; empty if the region is not too large.
    pub split_keys: Vec<Vec<u8>>,
}

#[derive(Default)]
struct FamilyMeasure {
    bytes: u64,
    keys: u64,
    expired_bytes: u64,
    /// Bytes by the time of their expiry, rounded up.
    expiring: BTreeMap<u64, u64>,
    cuts: Vec<Vec<u8>>,
}

/// Walks over the region's data. Helpers only: it reads every block of the region once.
///
/// The cuts come from the CF with the most bytes, one after every `region_split_bytes`; or, with too many write records, from the
/// write CF, also after every `region_split_keys`. There are at most `batch_split_limit`; a last piece of less than half the size
/// stays with its neighbour.
///
/// # Errors
/// What the engine said.
pub(crate) fn measure(
    snapshot: &EngineSnapshot,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
) -> Result<Measured, String> {
    let default = measure_family(snapshot, Cf::Default, region, config, ttl)?;
    let lock = measure_family(snapshot, Cf::Lock, region, config, None)?;
    let write = measure_family(snapshot, Cf::Write, region, config, None)?;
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
            .max_by_key(|(_, family)| family.bytes),
    };
    if let Some((cf, family)) = source {
        let mut cuts: Vec<Vec<u8>> = family.cuts;
        if is_versioned(cf, transactional, config) {
            cuts.iter_mut().for_each(|key| key.truncate(key.len().saturating_sub(8)));
        }
        cuts.dedup();
        cuts.retain(|key| *key > region.start_key && base::keys::contains(&region.start_key, &region.end_key, key));
        cuts.truncate(config.batch_split_limit);
        total.split_keys = cuts;
    }
    Ok(total)
}

/// Whether the family's keys end in a timestamp, which a cut must not have.
fn is_versioned(cf: Cf, transactional: bool, config: &ShardConfig) -> bool {
    cf == Cf::Write || (cf == Cf::Default && (transactional || config.versioned_raw_keys))
}

/// The keys among `asked` at which `region` can be cut, ascending: its start key is none of them.
pub fn cuts_inside(region: &metapb::Region, mut asked: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    asked.sort();
    asked.dedup();
    asked.retain(|key| key[..] > region.start_key[..] && base::keys::contains(&region.start_key, &region.end_key, key));
    asked
}

/// The key that halves the region's bytes, however small it is; `None` if it has fewer than two keys. Helpers only: it
/// reads every block of the region once.
///
/// # Errors
/// What the engine said.
pub(crate) fn middle(
    snapshot: &EngineSnapshot,
    region: &metapb::Region,
    config: &ShardConfig,
) -> Result<Option<Vec<u8>>, String> {
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    let mut largest: Option<(Cf, Sample)> = None;
    let mut transactional = false;
    for cf in Cf::DATA {
        let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
        let mut sample = Sample::new();
        let mut at = iter.seek(&lower).map_err(|error| error.to_string())?;
        while let Some((key, value)) = at {
            sample.take(&key[1..], (key.len() - 1 + value.len()) as u64);
            at = iter.next().map_err(|error| error.to_string())?;
        }
        transactional |= cf != Cf::Default && sample.entries > 0;
        if largest.as_ref().is_none_or(|(_, held)| sample.bytes > held.bytes) {
            largest = Some((cf, sample));
        }
    }
    let Some((cf, sample)) = largest else { return Ok(None) };
    let suffix = if is_versioned(cf, transactional, config) { 8 } else { 0 };
    Ok(sample.middle(suffix).filter(|key| !cuts_inside(region, vec![key.clone()]).is_empty()))
}

/// Keys of a walk with how many bytes lay in front of each, evenly thinned out so that they stay few.
struct Sample {
    keys: Vec<(u64, Vec<u8>)>,
    /// Every so many entries one is kept.
    every: u64,
    entries: u64,
    bytes: u64,
}

impl Sample {
    /// Most keys that are held: the middle is found to within a 512th of the entries.
    const KEYS_MAX: usize = 1024;

    fn new() -> Sample {
        Sample { keys: Vec::new(), every: 1, entries: 0, bytes: 0 }
    }

    fn take(&mut self, key: &[u8], size: u64) {
        if self.entries.is_multiple_of(self.every) {
            if self.keys.len() == Self::KEYS_MAX {
                let mut at = 0;
                self.keys.retain(|_| {
                    at += 1;
                    at % 2 == 1
                });
                self.every *= 2;
            }
            if self.entries.is_multiple_of(self.every) {
                self.keys.push((self.bytes, key.to_vec()));
            }
        }
        self.entries += 1;
        self.bytes += size;
    }

    /// The key nearest to the middle that has others in front of it, without the last `suffix` bytes.
    fn middle(self, suffix: usize) -> Option<Vec<u8>> {
        let half = self.bytes / 2;
        let mut keys = self.keys.into_iter().map(|(before, mut key)| {
            key.truncate(key.len().saturating_sub(suffix));
            (before, key)
        });
        let (_, first) = keys.next()?;
        keys.filter(|(_, key)| *key > first).min_by_key(|(before, _)| before.abs_diff(half)).map(|(_, key)| key)
    }
}

fn measure_family(
    snapshot: &EngineSnapshot,
    cf: Cf,
    region: &metapb::Region,
    config: &ShardConfig,
    ttl: Option<&TtlFilter>,
) -> Result<FamilyMeasure, String> {
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
    let mut family = FamilyMeasure::default();
    let split_keys = if cf == Cf::Write { config.region_split_keys } else { u64::MAX };
    let (mut piece_bytes, mut piece_keys, now) = (0, 0, ttl.map_or(0, TtlFilter::now));
    let mut at = iter.seek(&lower).map_err(|error| error.to_string())?;
    while let Some((key, value)) = at {
        let size = (key.len() - 1 + value.len()) as u64;
        let expiry = ttl.and_then(|ttl| ttl.expiry(key, value));
        if expiry.is_some_and(|expiry| expiry <= now) {
            family.expired_bytes += size;
        } else {
            if let Some(expiry) = expiry {
                // Steps of at most an eighth of the time left keep the map small.
                let step = 1 << (expiry - now).ilog2().saturating_sub(3);
                *family.expiring.entry(expiry.checked_next_multiple_of(step).unwrap_or(expiry)).or_default() += size;
            }
            if piece_bytes >= config.region_split_bytes || piece_keys >= split_keys {
                family.cuts.push(key[1..].to_vec());
                (piece_bytes, piece_keys) = (0, 0);
            }
            family.bytes += size;
            family.keys += 1;
            piece_bytes += size;
            piece_keys += 1;
        }
        at = iter.next().map_err(|error| error.to_string())?;
    }
    if piece_bytes < config.region_split_bytes / 2 && piece_keys < split_keys / 2 && family.cuts.len() > 1 {
        family.cuts.pop();
    }
    Ok(family)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(keys: impl Iterator<Item = (Vec<u8>, u64)>) -> Sample {
        let mut sample = Sample::new();
        keys.for_each(|(key, size)| sample.take(&key, size));
        sample
    }

    #[test]
    fn the_middle_halves_bytes_and_not_keys() {
        let sizes = [10, 10, 10, 10, 1000, 10];
        let found = sample(sizes.iter().enumerate().map(|(at, size)| (vec![at as u8], *size)));
        assert_eq!(found.middle(0), Some(vec![4]), "40 bytes in front of it, 1010 behind");
        let found = sample((0..100_000_u32).map(|at| (at.to_be_bytes().to_vec(), 7)));
        assert!(found.keys.len() <= Sample::KEYS_MAX);
        let middle = found.middle(0).map(|key| u32::from_be_bytes(key.try_into().expect("four bytes")));
        assert!(middle.is_some_and(|middle| middle.abs_diff(50_000) < 200), "{middle:?}");
    }

    #[test]
    fn versions_of_one_key_stay_together() {
        let versions = |keys: &[u8]| sample(keys.iter().map(|key| (vec![*key, 0, 0, 0, 0, 0, 0, 0, 1], 10)));
        assert_eq!(versions(b"aaaaaaaaab").middle(8), Some(b"b".to_vec()));
        assert_eq!(versions(b"aaaa").middle(8), None, "one key cannot be cut");
        assert_eq!(versions(b"").middle(8), None);
    }

    #[test]
    fn a_cut_lies_inside_and_never_at_the_start() {
        let region = metapb::Region { start_key: "b".into(), end_key: "f".into(), ..Default::default() };
        let asked = ["f", "d", "b", "a", "d", "c"].map(|key| key.as_bytes().to_vec()).to_vec();
        assert_eq!(cuts_inside(&region, asked), [b"c".to_vec(), b"d".to_vec()]);
    }
}
