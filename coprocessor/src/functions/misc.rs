//! Checksums, digests, UNCOMPRESSED_LENGTH and UUID.

use md5::{Digest, Md5};
use sha1::Sha1;

use super::string::{measure, transform};
use super::{Sig, Table};
use crate::expr::{Call, Expr};
use crate::types::Str;
use crate::{Error, EvalContext, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::Crc32, |call| measure(call, |bytes| crc32fast::hash(bytes) as usize)),
    (Sig::Md5, |call| transform(call, |bytes| hex::encode(Md5::digest(bytes)).into())),
    (Sig::Sha1, |call| transform(call, |bytes| hex::encode(Sha1::digest(bytes)).into())),
    (Sig::UncompressedLength, uncompressed_length),
    (Sig::Uuid, |call| call.rowwise::<Str>(&[], |cx, _| Ok(Some(new_uuid(cx))))),
];

/// The result of COMPRESS starts with the original length.
fn uncompressed_length(call: Call) -> Result<Expr> {
    call.unary::<Str, i64>(|cx, bytes| {
        Ok(Some(match bytes.split_first_chunk() {
            Some((len, [_, ..])) => u32::from_le_bytes(*len).into(),
            _ if bytes.is_empty() => 0,
            _ => {
                cx.warn(Error::sql(code::ZLIB_DATA, "ZLIB: Input data corrupted"));
                0
            }
        }))
    })
}

/// Returns a version 1 UUID with the request's time. Its clock sequence and node are random, 61 bits in all.
fn new_uuid(cx: &mut EvalContext) -> Str {
    /// The intervals of 100 ns from 1582-10-15 to 1970-01-01.
    const UNIX_EPOCH_TICKS: u64 = 0x01b2_1dd2_1381_4000;
    let [high, low, mut node @ ..] = cx.prng.next_u64().to_be_bytes();
    // The multicast bit marks a node that is no network card's address (RFC 9562, section 6.10).
    node[0] |= 1;
    let ticks = UNIX_EPOCH_TICKS + cx.now.0 / 100;
    uuid::Builder::from_gregorian_timestamp(ticks, u16::from_be_bytes([high, low]), &node)
        .into_uuid()
        .to_string()
        .into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::functions::testing::{call, context, field, null, string};
    use crate::types::SqlType;

    #[test]
    fn digests_and_lengths() {
        let cases = [
            (Sig::Crc32, "123456789", "3421780262"),
            (Sig::Crc32, "", "0"),
            (Sig::Md5, "abc", "900150983cd24fb0d6963f7d28e17f72"),
            (Sig::Sha1, "abc", "a9993e364706816aba3e25717850c26c9cd0d89d"),
            (Sig::UncompressedLength, "", "0"),
            (Sig::UncompressedLength, "\x01\x02\0\0", "0 (warning 1259)"),
            (Sig::UncompressedLength, "\x01\x02\0\0x", "513"),
        ];
        for (sig, text, expected) in cases {
            assert_eq!(call(sig, field(SqlType::VarString), &[string(text)]), expected, "{sig:?} of {text:?}");
            assert_eq!(call(sig, field(SqlType::VarString), &[null()]), "NULL");
        }
    }

    #[test]
    fn uuids_hold_the_time_and_differ() {
        let uuid: uuid::Uuid = call(Sig::Uuid, field(SqlType::VarString), &[]).parse().expect("a UUID");
        assert_eq!((uuid.get_version_num(), uuid.get_variant()), (1, uuid::Variant::RFC4122));
        assert_eq!(uuid.get_timestamp().map(|time| time.to_unix()), Some((1_704_164_645, 0)));
        let mut cx = context();
        assert_eq!((0..1000).map(|_| new_uuid(&mut cx)).collect::<BTreeSet<_>>().len(), 1000);
    }
}
