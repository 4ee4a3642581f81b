//! Checksums, digests and UNCOMPRESSED_LENGTH.

use md5::{Digest, Md5};
use sha1::Sha1;

use super::string::{measure, transform};
use super::{Sig, Table};
use crate::expr::{Call, Expr};
use crate::types::Str;
use crate::{Error, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::Crc32, |call| measure(call, |bytes| crc32fast::hash(bytes) as usize)),
    (Sig::Md5, |call| transform(call, |bytes| hex::encode(Md5::digest(bytes)).into())),
    (Sig::Sha1, |call| transform(call, |bytes| hex::encode(Sha1::digest(bytes)).into())),
    (Sig::UncompressedLength, uncompressed_length),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::testing::{call, field, null, string};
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
}
