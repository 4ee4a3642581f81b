//! The keys that a backup or a restore is about: their kind, their range and their stored form.

use bytes::Bytes;
use mvcc::Cf;
use proto::kvrpcpb::ApiVersion;

use crate::{Error, Result};
use base::KeyRange;

pub(crate) const DEFAULT_CF: &str = "default";
const WRITE_CF: &str = "write";
/// The CFs besides the default CF that a raw client of API V1 can name.
pub(crate) const FURTHER_CFS: [Cf; 2] = [Cf::Lock, Cf::Write];

/// A kind of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Mode {
    #[display("transactional")]
    Txn,
    #[display("raw")]
    Raw,
}

impl Mode {
    /// Returns the column family that has an entry for every key.
    pub(crate) fn cf(self) -> &'static str {
        if self == Mode::Txn { WRITE_CF } else { DEFAULT_CF }
    }

    /// Returns the keys of this kind in an API V2 keyspace. The range starts with their prefix.
    pub(crate) fn keyspace(self, id: u32) -> KeyRange {
        KeyRange::of_keyspace(if self == Mode::Raw { b'r' } else { b'x' }, id)
    }

    pub(crate) fn other(self) -> Mode {
        if self == Mode::Txn { Mode::Raw } else { Mode::Txn }
    }
}

/// The keys that the user has chosen. The default is all keys.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The name of an API V2 keyspace. The bounds are then relative to its prefix.
    pub keyspace: Option<String>,
    /// The first key.
    pub start: Bytes,
    /// The key after the last one; empty for no end.
    pub end: Bytes,
}

impl Selection {
    /// Returns the chosen keys of one kind, or `None` if the range can have none. `keyspace` is the keyspace's id.
    pub(crate) fn range(&self, mode: Mode, api: ApiVersion, keyspace: Option<u32>) -> Result<Option<KeyRange>> {
        let range = KeyRange { start: self.start.clone(), end: self.end.clone() };
        if range.is_empty() {
            return Err(Error::Invalid(format!("the range {range} has no keys; --end must be above --start")));
        }
        let Some(id) = keyspace else {
            let is_limited = mode == Mode::Raw && api == ApiVersion::V2;
            return Ok(if is_limited { range.intersect(&KeyRange::new(b"r", b"s")) } else { Some(range) });
        };
        let whole = mode.keyspace(id);
        let prefixed = |key: &Bytes| Bytes::from([&whole.start[..], key].concat());
        let end = if range.end.is_empty() { whole.end.clone() } else { prefixed(&range.end) };
        Ok(Some(KeyRange { start: prefixed(&range.start), end }))
    }
}

/// A range of one kind of data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(crate) mode: Mode,
    pub(crate) api: ApiVersion,
    /// User keys, with their keyspace prefix.
    pub(crate) range: KeyRange,
}

impl Scope {
    /// Returns whether stored keys are memcomparable and end with a timestamp.
    pub(crate) fn is_versioned(&self) -> bool {
        self.mode == Mode::Txn || self.api == ApiVersion::V2
    }

    /// Returns those of the [`FURTHER_CFS`] that may have raw keys of this scope.
    pub(crate) fn further_cfs(&self) -> &'static [Cf] {
        if self.is_versioned() { &[] } else { &FURTHER_CFS }
    }

    /// Converts a range of user keys to the form of region bounds.
    pub(crate) fn stored(&self, range: &KeyRange) -> KeyRange {
        if self.is_versioned() { range.encode() } else { range.clone() }
    }

    /// Reverses [`stored`](Self::stored). Returns `None` for a bound at which a raw client has split versioned data.
    pub(crate) fn user(&self, stored: &KeyRange) -> Option<KeyRange> {
        if self.is_versioned() { stored.decode() } else { Some(stored.clone()) }
    }

    /// Divides `range` into the parts that one read may span. Under API V2, transactional keys start with `x`, or with
    /// `m` or `t` if they belong to a TiDB without a keyspace.
    pub(crate) fn readable_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        if self.api != ApiVersion::V2 {
            return vec![range.clone()];
        }
        let modes: &[u8] = if self.mode == Mode::Raw { b"r" } else { b"mtx" };
        modes.iter().filter_map(|mode| range.intersect(&KeyRange::new(&[*mode], &[mode + 1]))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_selection_is_limited_to_its_keyspace_and_mode() {
        let range = |start: &[u8], end: &[u8]| Some(KeyRange::new(start, end));
        for (start, end, mode, api, keyspace, expected) in [
            ("", "", Mode::Raw, ApiVersion::V1, None, range(b"", b"")),
            ("", "", Mode::Raw, ApiVersion::V2, None, range(b"r", b"s")),
            ("x", "", Mode::Raw, ApiVersion::V2, None, None),
            ("", "", Mode::Txn, ApiVersion::V2, None, range(b"", b"")),
            ("a", "", Mode::Txn, ApiVersion::V2, Some(7), range(b"x\0\0\x07a", b"x\0\0\x08")),
            ("", "b", Mode::Raw, ApiVersion::V2, Some(7), range(b"r\0\0\x07", b"r\0\0\x07b")),
        ] {
            let selection = Selection { keyspace: None, start: start.into(), end: end.into() };
            assert_eq!(selection.range(mode, api, keyspace).expect("a valid range"), expected);
        }
        let reversed = Selection { keyspace: None, start: "b".into(), end: "a".into() };
        assert_matches!(reversed.range(Mode::Txn, ApiVersion::V1, None), Err(Error::Invalid(_)));
    }
}
