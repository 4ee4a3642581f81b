//! The rows of what was written before a subscription began.

use bytes::Bytes;
use mvcc::txn::{TimeStamp, WriteRecord, key};
use mvcc::{Cf, Cursor as _, ReadError, ReadView};
use proto::cdcpb::event::{LogType, Row};

use crate::Capture;
use crate::lookups::{Cursors, Lookups};
use crate::rows::{Rows, Selection, at_key, push_committed, raw_row};

/// Stored keys, with a `None` for each entry that was read in vain.
type Candidates = Box<dyn Iterator<Item = Result<Option<Bytes>, ReadError>> + Send>;

/// Reads all locks of a snapshot, and then its versions above a checkpoint. It must not be used after an error.
pub struct IncrementalScan<V: ReadView> {
    view: V,
    checkpoint: TimeStamp,
    /// The CF that is being read; `None` at the end.
    cf: Option<Cf>,
    cursor: Option<V::Cursor>,
    candidates: Option<Candidates>,
    lookups: Cursors<V::Cursor>,
}

impl<V: ReadView> IncrementalScan<V> {
    /// Creates a scan, and reads nothing yet.
    pub fn new(view: V, selection: &Selection, checkpoint: TimeStamp) -> IncrementalScan<V> {
        IncrementalScan {
            view,
            checkpoint,
            cf: Some(if selection.is_raw { Cf::Default } else { Cf::Lock }),
            cursor: None,
            candidates: None,
            lookups: Cursors::default(),
        }
    }

    /// Looks up only these keys instead of reading all versions. They must be the versions above the checkpoint, and
    /// may include some that the snapshot lacks.
    pub fn with_candidates(self, candidates: Candidates) -> IncrementalScan<V> {
        IncrementalScan { candidates: Some(candidates), ..self }
    }

    /// Returns whether the capture knows all locks, so that it can follow later writes.
    pub fn has_read_locks(&self) -> bool {
        self.cf != Some(Cf::Lock)
    }

    /// Returns whether all rows have been produced.
    pub fn is_done(&self) -> bool {
        self.cf.is_none()
    }

    /// Reads about `bytes`, and adds the locks among them to `capture`.
    pub fn step(&mut self, capture: &mut Capture, bytes: usize) -> Result<Rows, ReadError> {
        let mut out = Rows::default();
        while let Some(cf) = self.cf.filter(|_| out.bytes < bytes) {
            match self.next_entry(cf, &capture.selection, &mut out)? {
                Some(Some((key, stored))) => {
                    let view = Lookups::new(&self.view, &mut self.lookups);
                    let converted = match cf {
                        Cf::Lock => capture.on_lock(&view, &key, &stored, &mut out),
                        _ => on_version(&view, &capture.selection, &key, stored, &mut out),
                    };
                    converted.map_err(|error| at_key(error, cf, &key))?;
                }
                Some(None) => {}
                None if cf == Cf::Lock => (self.cf, self.cursor) = (Some(Cf::Write), None),
                None => {
                    (self.cf, self.cursor, self.candidates, self.lookups) = Default::default();
                    if !capture.selection.is_log || capture.selection.extras.commits_only {
                        out.push(Row { r#type: LogType::Initialized.into(), ..Row::default() });
                    }
                }
            }
        }
        Ok(out)
    }

    /// Returns `None` at the end of `cf`, and `Some(None)` for an entry that is not wanted.
    fn next_entry(
        &mut self,
        cf: Cf,
        selection: &Selection,
        out: &mut Rows,
    ) -> Result<Option<Option<(Bytes, Bytes)>>, ReadError> {
        if let Some(candidates) = self.candidates.as_mut().filter(|_| cf != Cf::Lock) {
            out.count(0);
            return match candidates.next().transpose()? {
                Some(Some(key)) if selection.has_key(&key) => {
                    Ok(Some(Lookups::new(&self.view, &mut self.lookups).get(cf, &key)?.map(|stored| (key, stored))))
                }
                other => Ok(other.map(|_| None)),
            };
        }
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            unopened => unopened.insert(self.view.cursor(cf, &selection.start, &selection.end)?),
        };
        cursor.next_with(|stored_key, stored| {
            out.count(stored_key.len() + stored.len());
            let is_old = cf != Cf::Lock && key::split(stored_key).is_ok_and(|(_, ts)| ts <= self.checkpoint);
            (!is_old && selection.has_key(stored_key))
                .then(|| (Bytes::copy_from_slice(stored_key), Bytes::copy_from_slice(stored)))
        })
    }
}

fn on_version(
    view: &impl ReadView,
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
        push_committed(view, selection, (encoded, ts), &record, out)?;
    }
    Ok(())
}
