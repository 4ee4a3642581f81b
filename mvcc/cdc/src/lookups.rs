//! A view for lookups in ascending order that bypass the block cache.
//!
//! A point read that caches nothing would read the index and the filter of a cold SST each time. An open cursor keeps the
//! index and its current block.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use mvcc::{Cf, Cursor, ReadError, ReadView};

/// The open cursors of a view, by CF.
pub(crate) type Cursors<C> = [Option<C>; Cf::DATA.len()];

/// Serves all reads with one cursor for each CF, so only the last read of a CF may go on.
pub(crate) struct Lookups<'a, V: ReadView> {
    view: &'a V,
    cursors: Rc<RefCell<&'a mut Cursors<V::Cursor>>>,
}

/// The shared cursor of a CF, with narrower bounds.
pub(crate) struct Window<'a, V: ReadView> {
    lookups: Lookups<'a, V>,
    cf: Cf,
    lower: Vec<u8>,
    upper: Vec<u8>,
    is_positioned: bool,
}

impl<'a, V: ReadView> Lookups<'a, V> {
    pub(crate) fn new(view: &'a V, cursors: &'a mut Cursors<V::Cursor>) -> Lookups<'a, V> {
        Lookups { view, cursors: Rc::new(RefCell::new(cursors)) }
    }

    fn with<T>(&self, cf: Cf, read: impl FnOnce(&mut V::Cursor) -> Result<T, ReadError>) -> Result<T, ReadError> {
        match &mut self.cursors.borrow_mut()[cf.index()] {
            Some(cursor) => read(cursor),
            unopened => read(unopened.insert(self.view.cursor(cf, b"", b"")?)),
        }
    }
}

impl<'a, V: ReadView> ReadView for Lookups<'a, V> {
    type Cursor = Window<'a, V>;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.with(cf, |cursor| {
            cursor.seek(key)?;
            Ok(cursor.next_with(|found, value| (found == key).then(|| Bytes::copy_from_slice(value)))?.flatten())
        })
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Window<'a, V>, ReadError> {
        let lookups = Lookups { view: self.view, cursors: self.cursors.clone() };
        Ok(Window { lookups, cf, lower: lower.into(), upper: upper.into(), is_positioned: false })
    }
}

impl<V: ReadView> Cursor for Window<'_, V> {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.is_positioned = true;
        self.lookups.with(self.cf, |cursor| cursor.seek(key.max(&self.lower)))
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        if !self.is_positioned {
            self.seek(b"")?;
        }
        let entry = self.lookups.with(self.cf, Cursor::next_entry)?;
        Ok(entry.filter(|(key, _)| base::keys::contains(&self.lower, &self.upper, key)))
    }

    fn seek_for_prev(&mut self, _: &[u8]) -> Result<(), ReadError> {
        self.prev_entry().map(drop)
    }

    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        Err(ReadError::Failed("an incremental scan reads only forward".into()))
    }
}
