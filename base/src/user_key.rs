//! Translates region bounds into user keys.

/// Bytes of the user key in one group of the memcomparable encoding. A marker byte follows them.
const GROUP: usize = 8;

/// The marker of a group that another one follows.
const CONTINUED: u8 = 0xFF;

/// The marker of a last group without key bytes. Each key byte adds one.
const EMPTY: u8 = CONTINUED - GROUP as u8;

/// Returns the lowest user key whose encoding is at or above `bound`.
///
/// For an encoded key, this is the key itself. A split of raw API V1 data leaves bounds that are not encoded keys, and
/// a transactional backup must still cover the regions on both sides.
pub fn first_key_from(mut bound: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(bound.len());
    while let Some(([group @ .., CONTINUED], rest)) = bound.split_first_chunk::<{ GROUP + 1 }>() {
        key.extend_from_slice(group);
        bound = rest;
    }
    let (group, rest) = bound.split_at(bound.len().min(GROUP));
    let unpadded = group.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    // A longer key with the same padded group has a higher marker.
    let by_marker = match rest {
        [marker, suffix @ ..] if *marker >= EMPTY => usize::from(marker - EMPTY) + usize::from(!suffix.is_empty()),
        _ => 0,
    };
    key.extend(group.iter().take(unpadded.max(by_marker)));
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Prng;
    use crate::codec::memcomparable as encode;

    fn random_bytes(prng: &mut Prng, len_max: u64) -> Vec<u8> {
        const BYTES: [u8; 8] = [0, 0, 0, 1, 0xF7, 0xF8, 0xFE, 0xFF];
        (0..prng.below(len_max + 1)).map(|_| BYTES[prng.below(8) as usize]).collect()
    }

    #[test]
    fn user_keys_divide_where_their_encodings_do() {
        let mut prng = Prng::new(1);
        for _ in 0..2000 {
            let mut bound = encode(&random_bytes(&mut prng, 18));
            bound.truncate(prng.below(40) as usize);
            bound.extend(random_bytes(&mut prng, 2));
            let first = first_key_from(&bound);
            let prefixes = (0..=first.len()).map(|len| first[..len].to_vec());
            for key in prefixes.chain((0..8).map(|_| random_bytes(&mut prng, 18))) {
                assert_eq!(key >= first, encode(&key) >= bound, "key {key:?}, bound {bound:?}, first {first:?}");
            }
        }
    }
}
