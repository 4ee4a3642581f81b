//! The rows of what was written before a subscription began.

use bytes::Bytes;
use mvcc::txn::{TimeStamp, WriteRecord, key};
use mvcc::{Cf, Cursor as _, ReadError, ReadView};
use proto::cdcpb::event::{LogType, Row};

use crate::Capture;
use crate::rows::{Rows, Selection, committed_row, raw_row};

/// Reads all locks of a snapshot, and then its versions above a checkpoint. It must not be used after an error.
pub struct IncrementalScan<V: ReadView> {
    view: V,
    checkpoint: TimeStamp,
    /// The CF that is being read; `None` at the end.
    cf: Option<Cf>,
    cursor: Option<V::Cursor>,
}

impl<V: ReadView> IncrementalScan<V> {
    /// Creates a scan, and reads nothing yet.
    pub fn new(view: V, selection: &Selection, checkpoint: TimeStamp) -> IncrementalScan<V> {
        IncrementalScan {
            view,
            checkpoint,
            cf: Some(if selection.is_raw { Cf::Default } else { Cf::Lock }),
            cursor: None,
        }
    }

    /// Returns whether the capture knows all locks, so that it can follow later writes.
    pub fn has_read_locks(&self) -> bool {
        self.cf != Some(Cf::Lock)
    }

    /// Returns whether the INITIALIZED row has been produced.
    pub fn is_done(&self) -> bool {
        self.cf.is_none()
    }

    /// Reads about `bytes`, and adds the locks among them to `capture`.
    pub fn step(&mut self, capture: &mut Capture, bytes: usize) -> Result<Rows, ReadError> {
        let mut out = Rows::default();
        while let Some(cf) = self.cf.filter(|_| out.bytes < bytes) {
            let cursor = match &mut self.cursor {
                Some(cursor) => cursor,
                unopened => unopened.insert(self.view.cursor(cf, &capture.selection.start, &capture.selection.end)?),
            };
            let copy_if_new = |stored_key: &[u8], stored: &[u8]| {
                out.count(stored_key.len() + stored.len());
                let is_old = cf != Cf::Lock && key::split(stored_key).is_ok_and(|(_, ts)| ts <= self.checkpoint);
                let is_wanted = !is_old && capture.selection.has_key(stored_key);
                is_wanted.then(|| (Bytes::copy_from_slice(stored_key), Bytes::copy_from_slice(stored)))
            };
            match cursor.next_with(copy_if_new)? {
                Some(Some((key, stored))) if cf == Cf::Lock => capture.on_lock(&self.view, &key, &stored, &mut out)?,
                Some(Some((key, stored))) => self.on_version(&capture.selection, &key, stored, &mut out)?,
                Some(None) => {}
                None if cf == Cf::Lock => (self.cf, self.cursor) = (Some(Cf::Write), None),
                None => {
                    (self.cf, self.cursor) = (None, None);
                    out.push(Row { r#type: LogType::Initialized.into(), ..Row::default() });
                }
            }
        }
        Ok(out)
    }

    fn on_version(
        &self,
        selection: &Selection,
        stored_key: &[u8],
        stored: Bytes,
        out: &mut Rows,
    ) -> Result<(), ReadError> {
        let (encoded, ts) = key::split(stored_key)?;
        if selection.is_raw {
            out.push(raw_row(encoded, ts, stored)?);
            return Ok(());
        }
        let record = WriteRecord::decode(&stored)?;
        if record.kind.is_data() && selection.has_source(record.txn_source) {
            out.push(committed_row(&self.view, encoded, ts, &record)?);
        }
        Ok(())
    }
}
