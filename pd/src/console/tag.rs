//! Makes a `resource_group_tag` readable. TiDB's is a `tipb.ResourceGroupTag`; other clients send what they like.

use proto::shallow::wire::{Fields, Value};
use serde::Serialize;

/// Field numbers of `tipb.ResourceGroupTag`.
const SQL_DIGEST: u32 = 1;
const PLAN_DIGEST: u32 = 2;
/// The digests are SHA-256.
const DIGEST_BYTES: usize = 32;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(super) enum Tag {
    None,
    /// The digests in hex, as TiDB's statement summary has them. A statement has a tag for each table and index.
    Sql {
        sql_digest: String,
        plan_digest: String,
    },
    Text {
        text: String,
    },
    Binary {
        hex: String,
    },
}

impl Tag {
    pub(super) fn decode(tag: &[u8]) -> Tag {
        match str::from_utf8(tag) {
            Ok("") => Tag::None,
            Ok(text) if !text.contains(char::is_control) => Tag::Text { text: text.to_owned() },
            _ => digests(tag).unwrap_or_else(|| Tag::Binary { hex: hex::encode(tag) }),
        }
    }
}

fn digests(tag: &[u8]) -> Option<Tag> {
    let (mut sql, mut plan) = (&[][..], &[][..]);
    for field in Fields::new(tag) {
        match field.ok()? {
            (SQL_DIGEST, Value::Bytes(digest)) => sql = digest,
            (PLAN_DIGEST, Value::Bytes(digest)) => plan = digest,
            _ => {}
        }
    }
    let is_valid = sql.len() == DIGEST_BYTES && matches!(plan.len(), 0 | DIGEST_BYTES);
    is_valid.then(|| Tag::Sql { sql_digest: hex::encode(sql), plan_digest: hex::encode(plan) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_tag_of_tidb_has_digests() {
        let tag = [&[0x0a, 32][..], &[0xab; 32], &[0x12, 32], &[0xcd; 32], &[0x18, 1, 0x20, 99]].concat();
        let sql = |plan_digest| Tag::Sql { sql_digest: "ab".repeat(32), plan_digest };
        assert_eq!(Tag::decode(&tag), sql("cd".repeat(32)));
        assert_eq!(Tag::decode(&tag[..34]), sql(String::new()));
        assert_eq!(Tag::decode(&tag[..40]), Tag::Binary { hex: hex::encode(&tag[..40]) });
        assert_eq!(Tag::decode(b"\x0a\x01a"), Tag::Binary { hex: "0a0161".into() });
        assert_eq!(Tag::decode("nächtlich <b>".as_bytes()), Tag::Text { text: "nächtlich <b>".into() });
        assert_eq!(Tag::decode(b""), Tag::None);
    }
}
