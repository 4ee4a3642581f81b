//! A cursor that keeps its current entry.

use bytes::Bytes;

use super::reader::STEPS_BEFORE_SEEK;
use super::{Reader, TimeStamp, WriteRecord, key};
use crate::{Cursor, ReadError, ReadView};

/// A cursor and its current entry.
pub(super) struct Peeked<C> {
    cursor: C,
    pub(super) entry: Option<(Bytes, Bytes)>,
}

impl<C: Cursor> Peeked<C> {
    pub(super) fn new(cursor: C) -> Peeked<C> {
        Peeked { cursor, entry: None }
    }

    pub(super) fn seek<V: ReadView>(&mut self, reader: &Reader<'_, V>, stored_key: &[u8]) -> Result<(), ReadError> {
        reader.count_seek();
        self.cursor.seek(stored_key)?;
        self.advance(reader)
    }

    pub(super) fn advance<V: ReadView>(&mut self, reader: &Reader<'_, V>) -> Result<(), ReadError> {
        reader.step()?;
        self.entry = self.cursor.next_entry()?.inspect(|(_, stored)| reader.count_bytes(stored));
        Ok(())
    }

    pub(super) fn back<V: ReadView>(&mut self, reader: &Reader<'_, V>) -> Result<(), ReadError> {
        reader.step()?;
        self.entry = self.cursor.prev_entry()?.inspect(|(_, stored)| reader.count_bytes(stored));
        Ok(())
    }

    fn is_at(&self, encoded: &[u8]) -> bool {
        // No encoded key is a prefix of another.
        self.entry.as_ref().is_some_and(|(stored_key, _)| stored_key.starts_with(encoded))
    }

    pub(super) fn record_of(&self, encoded: &[u8]) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        match &self.entry {
            Some((stored_key, stored)) if stored_key.starts_with(encoded) => {
                Ok(Some((key::split(stored_key)?.1, WriteRecord::decode(stored)?)))
            }
            _ => Ok(None),
        }
    }
}

/// Skips the remaining records of a key.
pub(super) fn skip<V: ReadView>(
    reader: &Reader<'_, V>,
    writes: &mut Peeked<V::Cursor>,
    encoded: &[u8],
) -> Result<(), ReadError> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !writes.is_at(encoded) {
            return Ok(());
        }
        writes.advance(reader)?;
    }
    if writes.is_at(encoded) {
        writes.seek(reader, &key::after(encoded))?;
    }
    Ok(())
}
