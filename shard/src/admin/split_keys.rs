//! Converts requested split keys into valid region bounds.
//!
//! Transactional and API V2 clients decode every bound, and a bound with a timestamp would separate the versions of a
//! key. Only raw API V1 data can be split at any bytes.

use base::codec::{decode_memcomparable, memcomparable};
use engine::{Tier, data_range};
use executor::Class;
use mvcc::Cf;
use proto::metapb;

use crate::state::Shard;
use crate::types::ApiMode;

/// Returns the bounds for a split of `region` at `keys`. Where bounds must be encoded, an encoded key is stripped
/// of its suffix, and any other key is encoded.
pub async fn safe_bounds(
    shard: &Shard,
    api: ApiMode,
    region: &metapb::Region,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, String> {
    let bounds: Vec<Vec<u8>> = keys.iter().map(|key| encoded_bound(key)).collect();
    let encode = bounds == keys || api == ApiMode::V2 || has_transactional_data(shard, region).await?;
    Ok(if encode { bounds } else { keys })
}

async fn has_transactional_data(shard: &Shard, region: &metapb::Region) -> Result<bool, String> {
    let snapshot = shard.ctx.engine.snapshot();
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    executor::blocking(Class::Background, move || {
        for cf in [Cf::Write, Cf::Lock] {
            let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
            let first = iter.seek(&lower).map_err(|error| error.to_string())?;
            // Raw API V1 clients may write plain keys to these column families.
            if first.is_some_and(|(key, _)| decode_memcomparable(&key[1..]).is_ok()) {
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
    fn a_bound_is_one_encoded_key_without_a_timestamp() {
        let encoded = memcomparable(b"m");
        assert_eq!(encoded_bound(b"m"), encoded);
        assert_eq!(encoded_bound(&encoded), encoded);
        assert_eq!(encoded_bound(&[&encoded[..], &[0xFF; 8]].concat()), encoded);
        assert_eq!(encoded_bound(b""), b"");
    }
}
