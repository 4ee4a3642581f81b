//! A view for lookups in ascending order that bypass the block cache.
//!
//! A point read that caches nothing would read the index and the filter of a cold SST each time. An open cursor keeps the
//! index and its current block. It seeks only if the wanted entry is not among the next few.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use mvcc::{Cf, Cursor, ReadError, ReadView};

/// A seek costs about as much as ten steps.
const STEPS_MAX: usize = 4;

/// A step over a value of this size may read a block, as a seek does.
const LARGE_VALUE_BYTES: usize = 4096;

/// Small entries share an allocation of this size.
const BUFFER_BYTES: usize = 16 << 10;

/// A stored key and its value. They share memory with other entries, so they should not be kept.
pub(crate) type Entry = (Bytes, Bytes);

/// The open cursors of a view, by CF.
pub(crate) type Cursors<C> = RefCell<[Option<Position<C>>; Cf::DATA.len()]>;

/// A cursor that remembers its entry.
pub(crate) struct Position<C> {
    cursor: C,
    /// `None` at the end.
    entry: Option<Entry>,
    /// No key from this one on lies before `entry`.
    floor: Vec<u8>,
    buffer: BytesMut,
}

impl<C: Cursor> Position<C> {
    fn new(cursor: C, key: &[u8]) -> Result<Position<C>, ReadError> {
        let mut position = Position { cursor, entry: None, floor: Vec::new(), buffer: BytesMut::new() };
        position.seek(key).map(|()| position)
    }

    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        key.clone_into(&mut self.floor);
        self.cursor.seek(key)?;
        self.step()
    }

    fn step(&mut self) -> Result<(), ReadError> {
        let buffer = &mut self.buffer;
        self.entry = self.cursor.next_with(|key, value| {
            if buffer.capacity() < key.len() + value.len() {
                *buffer = BytesMut::with_capacity(BUFFER_BYTES.max(key.len() + value.len()));
            }
            [key, value].into_iter().for_each(|part| buffer.extend_from_slice(part));
            (buffer.split_to(key.len()).freeze(), buffer.split().freeze())
        })?;
        Ok(())
    }

    /// Moves to the first entry at or after `key`.
    fn move_to(&mut self, key: &[u8]) -> Result<(), ReadError> {
        if *key < *self.floor {
            return self.seek(key);
        }
        let mut steps_left = STEPS_MAX;
        while let Some((passed, value)) = self.entry.as_ref().filter(|(found, _)| **found < *key) {
            if steps_left == 0 {
                return self.seek(key);
            }
            steps_left = if value.len() < LARGE_VALUE_BYTES { steps_left - 1 } else { 0 };
            set_after(&mut self.floor, passed);
            self.step()?;
        }
        Ok(())
    }
}

/// Sets `bound` to the lowest key above `key`.
pub(crate) fn set_after(bound: &mut Vec<u8>, key: &[u8]) {
    key.clone_into(bound);
    bound.push(0);
}

/// Serves all reads with one cursor for each CF. It must not be used after an error.
pub(crate) struct Lookups<'a, V: ReadView> {
    pub(crate) view: &'a V,
    pub(crate) cursors: &'a Cursors<V::Cursor>,
}

/// The shared cursor of a CF, with narrower bounds.
pub(crate) struct Window<'a, V: ReadView> {
    lookups: Lookups<'a, V>,
    cf: Cf,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// Where the next step looks, unless it is below `lower`.
    next: Vec<u8>,
}

impl<V: ReadView> Lookups<'_, V> {
    /// Returns the first entry at or after `key`, if `is_wanted` accepts its key.
    pub(crate) fn first_from(
        &self,
        cf: Cf,
        key: &[u8],
        is_wanted: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Option<Entry>, ReadError> {
        let mut cursors = self.cursors.borrow_mut();
        let position = match &mut cursors[cf.index()] {
            Some(position) => position,
            unopened => unopened.insert(Position::new(self.view.cursor(cf, b"", b"")?, key)?),
        };
        position.move_to(key)?;
        Ok(position.entry.as_ref().filter(|(found, _)| is_wanted(found)).cloned())
    }
}

impl<'a, V: ReadView> ReadView for Lookups<'a, V> {
    type Cursor = Window<'a, V>;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.first_from(cf, key, |found| found == key)?.map(|(_, value)| value))
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Window<'a, V>, ReadError> {
        let lookups = Lookups { view: self.view, cursors: self.cursors };
        Ok(Window { lookups, cf, lower: lower.into(), upper: upper.into(), next: Vec::new() })
    }
}

impl<V: ReadView> Cursor for Window<'_, V> {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        key.clone_into(&mut self.next);
        Ok(())
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, ReadError> {
        let is_inside = |key: &[u8]| base::keys::contains(b"", &self.upper, key);
        let entry = self.lookups.first_from(self.cf, (&self.next).max(&self.lower), is_inside)?;
        Ok(entry.inspect(|(key, _)| set_after(&mut self.next, key)))
    }

    fn seek_for_prev(&mut self, _: &[u8]) -> Result<(), ReadError> {
        self.prev_entry().map(drop)
    }

    fn prev_entry(&mut self) -> Result<Option<Entry>, ReadError> {
        Err(ReadError::Failed("an incremental scan reads only forward".into()))
    }
}
