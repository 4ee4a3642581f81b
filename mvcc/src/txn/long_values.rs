//! Reads the long values of consecutive keys with one cursor over the default CF.

use super::reader::STEPS_BEFORE_SEEK;
use super::{Reader, TimeStamp};
use crate::{Cf, Cursor, ReadError, ReadView};

/// A seek costs about as much as stepping over this many bytes of other values.
const SEEK_BYTES: usize = 16 << 10;

/// The long values of an encoded range, in scan order. Only other versions lie between them, so the next one is usually
/// a step or two away.
pub(crate) struct LongValues<'a, C> {
    cursor: &'a mut Option<C>,
    reverse: bool,
    /// The bound of the range at which the scan ends.
    end: &'a [u8],
    /// The stored key of the value that is being read.
    wanted: Vec<u8>,
    /// The work of passing other values, in bytes.
    skipped_bytes: usize,
}

impl<'a, C: Cursor> LongValues<'a, C> {
    /// `cursor` is the one that earlier values of the same scan were read with, if any.
    pub(crate) fn new(cursor: &'a mut Option<C>, reverse: bool, end: &'a [u8]) -> LongValues<'a, C> {
        LongValues { cursor, reverse, end, wanted: Vec::new(), skipped_bytes: 0 }
    }

    pub(super) fn is_open(&self) -> bool {
        self.cursor.is_some()
    }

    pub(crate) fn skipped_bytes(&self) -> usize {
        self.skipped_bytes
    }

    /// Lends `take` the value that transaction `start_ts` put. Returns `None` if the value is missing.
    pub(crate) fn read<V: ReadView<Cursor = C>, T>(
        &mut self,
        reader: &Reader<'_, V>,
        (encoded, start_ts): (&[u8], TimeStamp),
        mut take: impl FnMut(&[u8]) -> T,
    ) -> Result<Option<T>, ReadError> {
        encoded.clone_into(&mut self.wanted);
        base::codec::encode_u64_desc(start_ts.0, &mut self.wanted);
        let (wanted, reverse) = (&self.wanted[..], self.reverse);
        let cursor = match &mut *self.cursor {
            Some(cursor) => cursor,
            closed => {
                reader.count_seek();
                closed.insert(match reverse {
                    true => reader.view().cursor(Cf::Default, self.end, &[wanted, &[0]].concat())?,
                    false => reader.view().cursor(Cf::Default, wanted, self.end)?,
                })
            }
        };
        let mut step = |cursor: &mut C, skipped_bytes: &mut usize| {
            let visit = |stored_key: &[u8], value: &[u8]| {
                if stored_key == wanted {
                    return Some(take(value));
                }
                *skipped_bytes += value.len();
                None
            };
            if reverse { cursor.prev_with(visit) } else { cursor.next_with(visit) }
        };
        let bytes_max = self.skipped_bytes + SEEK_BYTES;
        for _ in 0..STEPS_BEFORE_SEEK {
            match step(cursor, &mut self.skipped_bytes)? {
                Some(None) if self.skipped_bytes < bytes_max => {}
                Some(None) => break,
                found => return Ok(found.flatten()),
            }
        }
        reader.count_seek();
        self.skipped_bytes += SEEK_BYTES;
        if reverse {
            cursor.seek_for_prev(wanted)?
        } else {
            cursor.seek(wanted)?
        }
        Ok(step(cursor, &mut self.skipped_bytes)?.flatten())
    }
}
