//! Reads the committed values of consecutive keys from the write CF, for [`RangeScan`](super::RangeScan).

use bytes::Bytes;

use super::pairs::Pairs;
use super::read::read_committed_value;
use super::reader::STEPS_BEFORE_SEEK;
use super::write::plain_value;
use super::{ReadOptions, Reader, TimeStamp, TxnError, WriteKind, WriteRecord, key};
use crate::{Cf, Cursor, ReadView};

/// A step ends after this many bytes of keys and values, so that its pairs stay in the CPU's cache.
const STEP_BYTES: usize = 256 << 10;

/// When a step ends.
#[derive(Clone, Copy)]
pub(super) struct SpanLimit {
    pairs: usize,
    bytes: usize,
    entries: u64,
}

impl SpanLimit {
    pub(super) fn new(out: &Pairs, rows: usize, entries: u64) -> SpanLimit {
        SpanLimit { pairs: out.len().saturating_add(rows), bytes: out.bytes() + STEP_BYTES, entries }
    }

    #[inline]
    pub(super) fn is_reached(self, out: &Pairs, entries: u64) -> bool {
        out.len() >= self.pairs || out.bytes() >= self.bytes || entries >= self.entries
    }

    /// Returns whether the lock check of a span must stop. The number of locks and the bytes of their values are
    /// counted separately from the write records, against limits of the same size.
    pub(super) fn is_reached_by_locks(self, count: u64, bytes: usize) -> bool {
        count >= self.entries || bytes >= STEP_BYTES
    }
}

/// What a forward scan does after an entry.
enum Next {
    /// The entry was an older version of a finished key.
    Skip,
    /// The entry finished its key.
    Finished,
    /// The entry is not a visible Put with a short value.
    Examine(TimeStamp, Bytes),
}

/// One pass over the write CF, for a span: as many consecutive keys as one step allows. It ignores locks.
pub(super) struct Span<'a, V: ReadView> {
    reader: &'a Reader<'a, V>,
    options: &'a ReadOptions,
    key_only: bool,
    limit: SpanLimit,
    out: &'a mut Pairs,
    /// A read at a later timestamp might return other pairs.
    met_newer_version: bool,
}

impl<'a, V: ReadView> Span<'a, V> {
    pub(super) fn new(
        reader: &'a Reader<'a, V>,
        options: &'a ReadOptions,
        key_only: bool,
        limit: SpanLimit,
        out: &'a mut Pairs,
    ) -> Span<'a, V> {
        Span { reader, options, key_only, limit, out, met_newer_version: false }
    }

    pub(super) fn met_newer_version(&self) -> bool {
        self.met_newer_version
    }

    /// Reads upwards in an encoded range. Returns the last key that it finished, or `None` if it finished the range.
    pub(super) fn forward(&mut self, lower: &[u8], upper: &[u8]) -> Result<Option<Vec<u8>>, TxnError> {
        let mut writes = self.reader.view().cursor(Cf::Write, lower, upper)?;
        self.reader.count_seek();
        let mut long_values = None;
        // The key of the last entry, whether it is finished, and how many of its entries have been read.
        let (mut current, mut is_finished, mut versions) = (Vec::new(), false, 0);
        loop {
            self.reader.step()?;
            let next = writes.next_with(|stored_key, stored| {
                let (encoded, commit_ts) = key::split(stored_key)?;
                if *encoded != *current {
                    encoded.clone_into(&mut current);
                    (is_finished, versions) = (false, 0);
                }
                versions += 1;
                Ok::<_, crate::ReadError>(match plain_value(stored) {
                    _ if is_finished => Next::Skip,
                    Some(value) if commit_ts <= self.options.ts => {
                        self.push(encoded, value);
                        Next::Finished
                    }
                    _ => Next::Examine(commit_ts, Bytes::copy_from_slice(stored)),
                })
            })?;
            let Some(next) = next else { return Ok(None) };
            match next? {
                Next::Skip if versions > STEPS_BEFORE_SEEK => {
                    self.reader.count_seek();
                    writes.seek(&key::after(&current))?;
                    continue;
                }
                Next::Skip => continue,
                Next::Finished => {}
                Next::Examine(commit_ts, stored) => match self.visible_data(&current, commit_ts, &stored)? {
                    Some(record) => self.push_forward(&current, &record, upper, &mut long_values)?,
                    None if versions >= STEPS_BEFORE_SEEK => self.push_by_point_get(&current)?,
                    None => continue,
                },
            }
            is_finished = true;
            if self.is_full() {
                return Ok(Some(current));
            }
        }
    }

    /// Reads downwards in an encoded range. Returns the last key that it finished, or `None` if it finished the range.
    pub(super) fn backward(&mut self, lower: &[u8], upper: &[u8]) -> Result<Option<Vec<u8>>, TxnError> {
        let mut writes = self.reader.view().cursor(Cf::Write, lower, upper)?;
        self.reader.count_seek();
        let mut entry = writes.prev_entry()?;
        while let Some((stored_key, _)) = &entry {
            let encoded = stored_key.slice_ref(key::split(stored_key)?.0);
            // The versions of a key come from the oldest to the newest.
            let (mut newest, mut versions) = (None, 0);
            while let Some((stored_key, stored)) = entry.as_ref().filter(|(key, _)| key.starts_with(&encoded)) {
                self.reader.step()?;
                versions += 1;
                if versions > STEPS_BEFORE_SEEK {
                    break;
                }
                newest = self.visible_data(&encoded, key::split(stored_key)?.1, stored)?.or(newest);
                entry = writes.prev_entry()?;
            }
            if versions > STEPS_BEFORE_SEEK {
                self.push_by_point_get(&encoded)?;
                self.reader.count_seek();
                writes.seek_for_prev(&encoded)?;
                entry = writes.prev_entry()?;
            } else if let Some(record) = newest {
                self.push_record(&encoded, &record)?;
            }
            if self.is_full() {
                return Ok(Some(encoded.into()));
            }
        }
        Ok(None)
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.limit.is_reached(self.out, self.reader.stats().entries_visited)
    }

    /// Returns the record if it is a Put or a Delete at or before the read timestamp.
    fn visible_data(&mut self, encoded: &[u8], ts: TimeStamp, stored: &Bytes) -> Result<Option<WriteRecord>, TxnError> {
        let record = WriteRecord::decode(stored)?;
        if ts <= self.options.ts {
            // A record with a GC fence is hidden from reads at or above the fence, so a later read may differ.
            self.met_newer_version |= !record.passes_fence(TimeStamp::MAX);
            return Ok(record.kind.is_data().then_some(record));
        }
        self.met_newer_version = true;
        if self.options.checks_newer() && record.kind != WriteKind::Rollback {
            return Err(self.options.rc_check_conflict(&key::decode(encoded)?, record.start_ts, ts));
        }
        Ok(None)
    }

    #[inline]
    fn push(&mut self, encoded: &[u8], value: &[u8]) {
        self.out.push(encoded, if self.key_only { &[] } else { value });
    }

    fn has_value(&self, record: &WriteRecord) -> bool {
        record.kind == WriteKind::Put && record.passes_fence(self.options.ts)
    }

    fn push_record(&mut self, encoded: &[u8], record: &WriteRecord) -> Result<(), TxnError> {
        match self.has_value(record) {
            true if self.key_only => self.push(encoded, &[]),
            true => self.push(encoded, &self.reader.value(encoded, record.short_value.as_ref(), record.start_ts)?),
            false => {}
        }
        Ok(())
    }

    /// Like `push_record`, but reads a long value with a cursor, which usually finds it a step or two ahead.
    fn push_forward(
        &mut self,
        encoded: &[u8],
        record: &WriteRecord,
        upper: &[u8],
        long_values: &mut Option<V::Cursor>,
    ) -> Result<(), TxnError> {
        if self.key_only || record.short_value.is_some() || !self.has_value(record) {
            return self.push_record(encoded, record);
        }
        let wanted = key::versioned(encoded, record.start_ts);
        let values = match long_values {
            Some(values) => values,
            None => long_values.insert(self.reader.view().cursor(Cf::Default, &wanted, upper)?),
        };
        for steps in 0..=STEPS_BEFORE_SEEK / 2 {
            if steps == STEPS_BEFORE_SEEK / 2 {
                self.reader.count_seek();
                values.seek(&wanted)?;
            }
            let found =
                values.next_with(|stored_key, value| (*stored_key == *wanted).then(|| self.push(encoded, value)));
            if found?.flatten().is_some() {
                return Ok(());
            }
        }
        // The value is missing, which the point read reports.
        self.push_record(encoded, record)
    }

    /// Reads a key that has many versions. A point get seeks, and can skip runs of rollbacks.
    fn push_by_point_get(&mut self, encoded: &[u8]) -> Result<(), TxnError> {
        let found = read_committed_value(self.reader, &key::decode(encoded)?, encoded, self.options)?;
        self.met_newer_version |= found.valid_from.is_none();
        if let Some(value) = found.value {
            self.push(encoded, &value);
        }
        Ok(())
    }
}
