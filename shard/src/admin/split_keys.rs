//! Converts requested split keys into valid region bounds.
//!
//! Transactional and API V2 clients decode every bound, and a bound with a timestamp would separate the versions of a
//! key. Only raw API V1 data can be split at any bytes. A region without write records need not be raw, though: an
//! import may ingest the values of a transactional range before its write records.

use base::codec::{decode_memcomparable, memcomparable};
use engine::{Tier, data_range};
use executor::Class;
use mvcc::Cf;
use proto::metapb;

use crate::state::Shard;
use crate::types::{ApiMode, TaskError};

/// No timestamp reaches this before the year 2500.
const TIMESTAMP_END: u64 = 1 << 62;

/// Returns the bounds for a split of `region` at `keys`. Where bounds must be encoded, an encoded key is stripped
/// of its suffix, and any other key is encoded. Elsewhere only timestamps are stripped.
pub async fn safe_bounds(
    shard: &Shard,
    api: ApiMode,
    region: &metapb::Region,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, TaskError> {
    let count = keys.len();
    let (are_encoded, keys) = for_keys(count, move || (keys.iter().all(|key| encoded_bound(key) == *key), keys)).await;
    if are_encoded {
        return Ok(keys);
    }
    let encode = api == ApiMode::V2 || has_transactional_data(shard, region).await?;
    let bound = move |key: Vec<u8>| if encode { encoded_bound(&key) } else { without_timestamp(&key).to_vec() };
    Ok(for_keys(count, move || keys.into_iter().map(bound).collect()).await)
}

/// Returns those of the ascending `bounds` that leave a key in each part of `region`.
pub(super) async fn between_keys(
    shard: &Shard,
    region: &metapb::Region,
    bounds: Vec<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, TaskError> {
    let (snapshot, mut start, end) = (shard.ctx.engine.snapshot(), region.start_key.to_vec(), region.end_key.clone());
    executor::blocking(Class::Background, move || {
        let has_key = |start: &[u8], end: &[u8]| {
            let (lower, upper) = data_range(start, end);
            for cf in [Cf::Write, Cf::Default, Cf::Lock] {
                if snapshot.iter(cf, &lower, &upper, Tier::Disk, false).seek(&lower)?.is_some() {
                    return Ok(true);
                }
            }
            Ok::<_, TaskError>(false)
        };
        let mut kept = Vec::new();
        for bound in bounds {
            if has_key(&start, &bound)? {
                start.clone_from(&bound);
                kept.push(bound);
            }
        }
        if !has_key(&start, &end)? {
            kept.pop();
        }
        Ok(kept)
    })
    .await
}

/// Runs `work` in the blocking pool if it handles many keys.
async fn for_keys<T: Send + 'static>(count: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    const KEYS_ON_CORE_MAX: usize = 1024;
    if count > KEYS_ON_CORE_MAX { executor::blocking(Class::Foreground, work).await } else { work() }
}

/// Strips the timestamp if `key` has the form of a version: an encoded key and a timestamp. For a raw key that happens
/// to have this form, the result is as valid a bound.
pub(super) fn without_timestamp(key: &[u8]) -> &[u8] {
    let Some((encoded, suffix)) = key.split_last_chunk() else { return key };
    let is_encoded = decode_memcomparable(encoded).is_ok_and(|(_, len)| len == encoded.len());
    // Timestamps are stored inverted.
    let ts = !u64::from_be_bytes(*suffix);
    if is_encoded && ts < TIMESTAMP_END { encoded } else { key }
}

async fn has_transactional_data(shard: &Shard, region: &metapb::Region) -> Result<bool, TaskError> {
    let snapshot = shard.ctx.engine.snapshot();
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    executor::blocking(Class::Background, move || {
        for cf in [Cf::Write, Cf::Lock, Cf::Default] {
            let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
            let first = iter.seek(&lower)?;
            // Raw API V1 clients may write plain keys to any column family.
            let is_transactional = |key: &[u8]| match cf {
                Cf::Default => without_timestamp(key) != key,
                _ => decode_memcomparable(key).is_ok(),
            };
            if first.is_some_and(|(key, _)| is_transactional(&key[1..])) {
                return Ok(true);
            }
        }
        Ok(false)
    })
    .await
}

fn encoded_bound(key: &[u8]) -> Vec<u8> {
    match decode_memcomparable(key) {
        Ok((_, len)) => key[..len].to_vec(),
        // The empty key stays outside of every region's interior.
        Err(_) if key.is_empty() => Vec::new(),
        Err(_) => memcomparable(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_version_loses_its_suffix() {
        let encoded = memcomparable(b"m");
        let with = |suffix: &[u8]| [&encoded[..], suffix].concat();
        assert_eq!(without_timestamp(&with(&(!7_u64).to_be_bytes())), encoded);
        for raw in [with(b""), with(&7_u64.to_be_bytes()), with(&[0xFF; 9]), vec![0xFF; 17], Vec::new()] {
            assert_eq!(without_timestamp(&raw), raw);
        }
    }

    #[test]
    fn a_bound_is_one_encoded_key_without_a_timestamp() {
        let encoded = memcomparable(b"m");
        assert_eq!(encoded_bound(b"m"), encoded);
        assert_eq!(encoded_bound(&encoded), encoded);
        assert_eq!(encoded_bound(&[&encoded[..], &[0xFF; 8]].concat()), encoded);
        assert_eq!(encoded_bound(b""), b"");
    }
}
