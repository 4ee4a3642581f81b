//! Tells raw keys from the records of transactions, which share all CFs under API V1.
//!
//! A transaction's keys are [encoded](crate::txn::key), and a raw key can be anything. A stored key therefore counts as
//! transactional only if it begins with an encoded key that has a lock or a write record.

use bytes::Bytes;

use crate::step::{Step, step_bytes};
use crate::txn::{KeyLocks, WriteRecord, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// A group of an encoded key has this many bytes of the key, and then a marker: 0xFF less the zeros of its padding.
const GROUP_BYTES: usize = 8;

/// The entries of the lock CF and of the write CF among which a search looks for raw keys. Reading them all would cost as
/// much as a scan of the range. Few raw clients use these CFs.
const SAMPLED_ENTRIES: usize = 4096;

/// Returns false for nearly all raw keys, and for no transactional one.
#[inline]
pub fn may_be_transactional(stored_key: &[u8]) -> bool {
    stored_key.get(GROUP_BYTES).is_some_and(|marker| usize::from(!marker) <= GROUP_BYTES)
        && encoded_prefix(stored_key).is_some()
}

/// Returns false for most raw keys, and for no key that is an encoded key and `suffix` more bytes. It reads one byte.
#[inline]
pub fn may_end_encoded(stored_key: &[u8], suffix: usize) -> bool {
    let encoded = &stored_key[..stored_key.len().saturating_sub(suffix)];
    encoded.len().is_multiple_of(GROUP_BYTES + 1)
        && encoded.last().is_some_and(|marker| (1..=GROUP_BYTES).contains(&usize::from(!marker)))
}

/// Returns the encoded key that a stored key begins with.
fn encoded_prefix(stored_key: &[u8]) -> Option<&[u8]> {
    let (groups, _) = stored_key.as_chunks::<{ GROUP_BYTES + 1 }>();
    let (index, [bytes @ .., marker]) = groups.iter().enumerate().find(|(_, [.., marker])| *marker != 0xFF)?;
    let padding = &bytes[GROUP_BYTES.checked_sub(usize::from(!marker))?..];
    padding.iter().all(|byte| *byte == 0).then(|| &stored_key[..(index + 1) * (GROUP_BYTES + 1)])
}

/// Returns whether a transaction could store this key in `cf`.
pub fn has_txn_form(cf: Cf, stored_key: &[u8]) -> bool {
    let suffix = if cf == Cf::Lock { 0 } else { key::TS_BYTES };
    encoded_prefix(stored_key).is_some_and(|encoded| encoded.len() + suffix == stored_key.len())
}

/// Returns whether an entry of the lock CF or the write CF is a transaction's lock or write record.
pub fn is_record(cf: Cf, stored_key: &[u8], stored: &[u8]) -> bool {
    has_txn_form(cf, stored_key)
        && match cf {
            Cf::Lock => KeyLocks::decode(&Bytes::copy_from_slice(stored)).is_ok(),
            _ => WriteRecord::decode_borrowed(stored).is_ok(),
        }
}

/// Returns whether a key of `cf`, present or not, belongs to a transactional key.
///
/// Cost: a seek and a point read if it has the form for that.
pub fn is_transactional(view: &impl ReadView, cf: Cf, stored_key: &[u8]) -> Result<bool, ReadError> {
    // Readers take every entry of the write CF that begins with a key for one of its versions.
    let is_candidate = cf == Cf::Write || has_txn_form(cf, stored_key);
    let Some(encoded) = encoded_prefix(stored_key).filter(|_| is_candidate) else { return Ok(false) };
    // A raw key that is there already can be changed and deleted.
    if cf != Cf::Default
        && let Some(stored) = view.get(cf, stored_key)?
    {
        return Ok(is_record(cf, stored_key, &stored));
    }
    let mut versions = view.versions(encoded)?;
    versions.seek(encoded)?;
    if versions.next_with(|stored_key, stored| is_record(Cf::Write, stored_key, stored))? == Some(true) {
        return Ok(true);
    }
    Ok(view.get(Cf::Lock, encoded)?.is_some_and(|stored| is_record(Cf::Lock, encoded, &stored)))
}

/// Extends a range of stored keys to all records of the transactional keys that it cuts. An empty end is unbounded.
pub fn with_whole_keys(start: &Bytes, end: &Bytes) -> (Bytes, Bytes) {
    let start = encoded_prefix(start).map_or_else(|| start.clone(), Bytes::copy_from_slice);
    (start, encoded_prefix(end).map_or_else(|| end.clone(), |encoded| end.clone().max(key::after(encoded).into())))
}

/// A kind of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any key that no transaction could have stored.
    Raw,
    /// A lock or a write record.
    Transactional,
}

/// A resumable search for a key of one kind in a range of stored keys.
#[derive(Clone, Debug)]
pub struct KindSearch {
    kind: Kind,
    end: Bytes,
    /// The remaining CFs, each with its position and the number of entries that it may still visit.
    parts: Vec<(Cf, Vec<u8>, usize)>,
    found: Option<Bytes>,
}

impl KindSearch {
    /// Creates a search of `[start, end)`. An empty `end` is unbounded.
    pub fn new(kind: Kind, start: &[u8], end: Bytes) -> KindSearch {
        let limits: &[(Cf, usize)] = match kind {
            Kind::Raw => &[(Cf::Default, usize::MAX), (Cf::Lock, SAMPLED_ENTRIES), (Cf::Write, SAMPLED_ENTRIES)],
            Kind::Transactional => &[(Cf::Lock, usize::MAX), (Cf::Write, usize::MAX)],
        };
        let parts = limits.iter().map(|&(cf, limit)| (cf, start.to_vec(), limit)).collect();
        KindSearch { kind, end, parts, found: None }
    }

    /// Reads up to `entries` entries. Stops early if they are large.
    ///
    /// # Errors
    /// If the view fails. The next call resumes after the last entry.
    pub fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        let (mut entries_left, mut bytes_left) = (entries.max(1), step_bytes(entries.max(1) as u64));
        while let Some((cf, lower, limit)) = self.parts.last_mut() {
            let mut cursor = view.cursor(*cf, lower, &self.end)?;
            while *limit > 0 && self.found.is_none() {
                if entries_left == 0 || bytes_left == 0 {
                    return Ok(Step::More);
                }
                let visit = |stored_key: &[u8], stored: &[u8]| {
                    let is_wanted = match self.kind {
                        Kind::Raw => !has_txn_form(*cf, stored_key),
                        Kind::Transactional => is_record(*cf, stored_key, stored),
                    };
                    self.found = is_wanted.then(|| Bytes::copy_from_slice(stored_key));
                    stored_key.clone_into(lower);
                    lower.push(0);
                    stored.len()
                };
                let Some(bytes) = cursor.next_with(visit)? else { break };
                (*limit, entries_left, bytes_left) = (*limit - 1, entries_left - 1, bytes_left.saturating_sub(bytes));
            }
            self.parts.truncate(if self.found.is_some() { 0 } else { self.parts.len() - 1 });
        }
        Ok(Step::Done)
    }

    /// Returns the stored key that was found, if any.
    pub fn into_found(self) -> Option<Bytes> {
        self.found
    }
}
