//! The slow path of a scan, for a span whose locks affect the result.
//!
//! ```text
//!  lock   ──●────────●──▶      the next key is the lower one of the two CFs;
//!  write  ●●●●──●●●●●●●●▶      its other versions are skipped, with a seek if there are many
//! ```

use bytes::Bytes;

use super::Scan;
use crate::txn::peeked::{Peeked, skip};
use crate::txn::read::{LockAction, read_committed_value};
use crate::txn::reader::STEPS_BEFORE_SEEK;
use crate::txn::span::{Sink, SpanLimit};
use crate::txn::{KeyLocks, Lock, LockKind, Reader, TimeStamp, TxnError, WriteKind, key};
use crate::{Cf, ReadView};

struct NextKey {
    encoded: Bytes,
    user_key: Bytes,
    lock: Option<Lock>,
    has_records: bool,
}

impl Scan {
    /// Reads about `entries` locks and write records, at most up to `cut`. Returns true at the end of the range.
    pub(super) fn read_with_locks<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        cut: Option<Vec<u8>>,
        entries: u64,
    ) -> Result<bool, TxnError> {
        let entries = reader.work().saturating_add(entries);
        let limit = SpanLimit::new(&self.results, self.results.pairs.remaining(), entries);
        let (is_last, reverse) = (cut.is_none(), self.request.reverse);
        let end = cut.unwrap_or_else(|| if reverse { self.lower.clone() } else { self.upper.clone() });
        let is_at_end = if reverse { self.backward(reader, &end, limit)? } else { self.forward(reader, &end, limit)? };
        if is_at_end {
            *(if reverse { &mut self.upper } else { &mut self.lower }) = end;
        }
        Ok(is_at_end && is_last)
    }

    /// Returns true if it reaches `upper`.
    fn forward<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        upper: &[u8],
        limit: SpanLimit,
    ) -> Result<bool, TxnError> {
        let mut locks = Peeked::new(reader.view().cursor(Cf::Lock, &self.lower, upper)?);
        let mut writes = Peeked::new(reader.view().cursor(Cf::Write, &self.lower, upper)?);
        locks.seek(reader, &self.lower)?;
        writes.seek(reader, &self.lower)?;
        while let Some(next) = self.next_key(reader, &mut locks, writes.entry.as_ref())? {
            let found = match self.value_from_lock(reader, &next) {
                Ok(None) if next.has_records => self.value_from_records(reader, &mut writes, &next),
                other => other.map(Option::flatten),
            };
            self.add_result(&next.encoded, found)?;
            // The key is done, even if advancing to the next key fails.
            self.lower = key::after(&next.encoded);
            if limit.is_reached(&self.results, reader.work()) {
                return Ok(false);
            }
            skip(reader, &mut writes, &next.encoded)?;
        }
        Ok(true)
    }

    /// Returns true if it reaches `lower`. Cost: two seeks per key.
    fn backward<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        lower: &[u8],
        limit: SpanLimit,
    ) -> Result<bool, TxnError> {
        let mut locks = Peeked::new(reader.view().cursor(Cf::Lock, lower, &self.upper)?);
        locks.back(reader)?;
        loop {
            let mut writes = Peeked::new(reader.view().cursor(Cf::Write, lower, &self.upper)?);
            reader.count_seek();
            writes.back(reader)?;
            let Some(next) = self.next_key(reader, &mut locks, writes.entry.as_ref())? else { return Ok(true) };
            let found = match self.value_from_lock(reader, &next) {
                Ok(None) => {
                    read_committed_value(reader, &next.user_key, &next.encoded, &self.options).map(|found| found.value)
                }
                other => other.map(Option::flatten),
            };
            self.add_result(&next.encoded, found)?;
            self.upper = next.encoded.to_vec();
            if limit.is_reached(&self.results, reader.work()) {
                return Ok(false);
            }
        }
    }

    /// Returns the next key in scan order with its lock, and advances `locks`. `record` is the next write CF entry.
    fn next_key<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        locks: &mut Peeked<V::Cursor>,
        record: Option<&(Bytes, Bytes)>,
    ) -> Result<Option<NextKey>, TxnError> {
        let written = match record {
            Some((stored_key, _)) => Some(stored_key.slice_ref(key::split(stored_key)?.0)),
            None => None,
        };
        let locked = locks.entry.as_ref().map(|(key, _)| key.clone());
        let encoded = match (&locked, &written) {
            (None, None) => return Ok(None),
            (Some(locked), Some(written)) if self.request.reverse => locked.max(written).clone(),
            (Some(locked), Some(written)) => locked.min(written).clone(),
            (Some(key), None) | (None, Some(key)) => key.clone(),
        };
        let user_key = key::decode(&encoded)?;
        let mut lock = None;
        if let Some((_, stored)) = locks.entry.as_ref().filter(|(locked, _)| *locked == encoded) {
            lock = KeyLocks::decode(stored)?.exclusive();
            if self.request.reverse { locks.back(reader)? } else { locks.advance(reader)? }
        }
        let has_records = written.as_ref() == Some(&encoded);
        Ok(Some(NextKey { encoded, user_key, lock, has_records }))
    }

    /// Returns the value according to the key's lock: `Some(None)` for a delete, or `None` if the write records decide.
    fn value_from_lock<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        next: &NextKey,
    ) -> Result<Option<Option<Bytes>>, TxnError> {
        let Some(lock) = &next.lock else { return Ok(None) };
        match self.options.check_lock(lock, &next.user_key)? {
            LockAction::Bypass => Ok(None),
            LockAction::ReadThrough if lock.kind != LockKind::Put => Ok(Some(None)),
            LockAction::ReadThrough => {
                self.value(reader, &next.encoded, lock.short_value.as_ref(), lock.start_ts).map(Some)
            }
        }
    }

    fn value<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        encoded: &[u8],
        short: Option<&Bytes>,
        start_ts: TimeStamp,
    ) -> Result<Option<Bytes>, TxnError> {
        if self.request.key_only {
            return Ok(Some(Bytes::new()));
        }
        Ok(Some(reader.value(encoded, short, start_ts)?))
    }

    /// Returns the value of the key whose newest record `writes` points to.
    fn value_from_records<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        writes: &mut Peeked<V::Cursor>,
        next: &NextKey,
    ) -> Result<Option<Bytes>, TxnError> {
        let NextKey { encoded, user_key, .. } = next;
        let mut steps = 0;
        while let Some((commit_ts, record)) = writes.record_of(encoded)? {
            if commit_ts > self.options.ts {
                if self.options.checks_newer() && record.kind != WriteKind::Rollback {
                    return Err(self.options.rc_check_conflict(user_key, record.start_ts, commit_ts));
                }
            } else if record.kind == WriteKind::Put && record.passes_fence(self.options.ts) {
                return self.value(reader, encoded, record.short_value.as_ref(), record.start_ts);
            } else if record.kind.is_data() {
                return Ok(None);
            }
            steps += 1;
            if steps >= STEPS_BEFORE_SEEK {
                // The key has many versions. A point get seeks, and can also skip runs of rollbacks.
                return Ok(read_committed_value(reader, user_key, encoded, &self.options)?.value);
            }
            writes.advance(reader)?;
        }
        Ok(None)
    }

    fn add_result(&mut self, encoded: &[u8], found: Result<Option<Bytes>, TxnError>) -> Result<(), TxnError> {
        match found {
            Ok(None) => {}
            Ok(Some(value)) => self.results.push(encoded, if self.request.key_only { &[] } else { &value })?,
            Err(error @ TxnError::KeyIsLocked(_)) => self.results.push_locked(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
