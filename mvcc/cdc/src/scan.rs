//! The rows of what was written before a subscription began.

use bytes::Bytes;
use mvcc::txn::{TimeStamp, WriteRecord, key};
use mvcc::{Cf, Cursor as _, ReadError, ReadView};
use proto::cdcpb::event::{LogType, Row};

use crate::Capture;
use crate::lookups::{Cursors, Lookups, set_after};
use crate::rows::{Rows, Selection, at_key, push_committed, raw_row};

/// After this many unwanted entries in a row, the scan asks where the next new version is.
const UNWANTED_MAX: u32 = 4;

/// Reads one further entry at or after a key, in search of a version above the checkpoint. Returns its stored key,
/// `Some(None)` for another entry, and `None` at the end. It may name versions that the snapshot lacks.
pub type FindNewer = Box<dyn FnMut(&[u8]) -> Result<Option<Option<Bytes>>, ReadError> + Send>;

/// Reads all locks of a snapshot, and then its versions above a checkpoint. It must not be used after an error.
pub struct IncrementalScan<V: ReadView> {
    view: V,
    checkpoint: TimeStamp,
    /// The CF that is being read; `None` at the end.
    cf: Option<Cf>,
    locks: Option<V::Cursor>,
    /// The lowest stored key of the versions that are left.
    next: Vec<u8>,
    unwanted: u32,
    find_newer: FindNewer,
    /// They read the versions and their old values in one pass.
    cursors: Cursors<V::Cursor>,
}

impl<V: ReadView> IncrementalScan<V> {
    /// Creates a scan, and reads nothing yet.
    pub fn new(view: V, selection: &Selection, checkpoint: TimeStamp, find_newer: FindNewer) -> IncrementalScan<V> {
        IncrementalScan {
            view,
            checkpoint,
            cf: Some(if selection.is_raw { Cf::Default } else { Cf::Lock }),
            locks: None,
            next: selection.start.to_vec(),
            unwanted: UNWANTED_MAX,
            find_newer,
            cursors: Cursors::default(),
        }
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
            if cf == Cf::Lock {
                if !self.read_lock(capture, &mut out)? {
                    (self.cf, self.locks) = (Some(Cf::Write), None);
                }
            } else if !self.read_version(cf, &capture.selection, &mut out)? {
                // Iterators must not be freed on a core.
                (self.cf, self.cursors) = (None, Cursors::default());
                self.find_newer = Box::new(|_| Ok(None));
                if !capture.selection.is_log || capture.selection.extras.commits_only {
                    out.push(Row { r#type: LogType::Initialized.into(), ..Row::default() });
                }
            }
        }
        Ok(out)
    }

    /// Returns `false` at the end.
    fn read_lock(&mut self, capture: &mut Capture, out: &mut Rows) -> Result<bool, ReadError> {
        let cursor = match &mut self.locks {
            Some(cursor) => cursor,
            unopened => {
                unopened.insert(self.view.cursor(Cf::Lock, &capture.selection.start, &capture.selection.end)?)
            }
        };
        let Some((key, stored)) = cursor.next_entry()? else { return Ok(false) };
        out.count(key.len() + stored.len());
        let view = Lookups { view: &self.view, cursors: &self.cursors };
        capture.on_lock(&view, &key, &stored, out).map_err(|error| at_key(error, Cf::Lock, &key))?;
        Ok(true)
    }

    /// Reads at most one version. Returns `false` at the end.
    fn read_version(&mut self, cf: Cf, selection: &Selection, out: &mut Rows) -> Result<bool, ReadError> {
        out.count(0);
        let searches = self.unwanted >= UNWANTED_MAX;
        if searches {
            match (self.find_newer)(&self.next)? {
                Some(Some(key)) => key[..].clone_into(&mut self.next),
                other => return Ok(other.is_some()),
            }
        }
        let view = Lookups { view: &self.view, cursors: &self.cursors };
        let is_inside = |key: &[u8]| base::keys::contains(b"", &selection.end, key);
        let Some((key, stored)) = view.first_from(cf, &self.next, is_inside)? else { return Ok(false) };
        let is_new = selection.has_key(&key) && key::split(&key).is_ok_and(|(_, ts)| ts > self.checkpoint);
        // The end of a raw key may look like a new timestamp. It stops the feed only if the search names it.
        if is_new && !(mvcc::kinds::has_txn_form(cf, &key) || (searches && key == self.next)) {
            self.unwanted = UNWANTED_MAX;
            return Ok(true);
        }
        set_after(&mut self.next, &key);
        let (rows, bytes) = (out.rows.len(), key.len() + stored.len());
        if is_new {
            self.unwanted = 0;
            on_version(&view, selection, &key, stored, out).map_err(|error| at_key(error, cf, &key))?;
        } else {
            self.unwanted = self.unwanted.saturating_add(1);
        }
        if out.rows.len() == rows {
            out.bytes += bytes;
        }
        Ok(true)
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
