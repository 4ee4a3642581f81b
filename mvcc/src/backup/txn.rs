//! What a transactional backup copies of one write record.

use bytes::Bytes;

use super::scan::Progress;
use super::{Entry, Sink};
use crate::txn::{LongValues, Reader, SHORT_VALUE_BYTES_MAX, TimeStamp, WriteKind, WriteRecord, key, plain_put};
use crate::{Cf, ReadError, ReadView};

/// Selects the newest Put or Delete of each key that was committed in `(start_ts, end_ts]`.
#[derive(Clone, Copy, Debug)]
pub struct TxnSelection {
    /// The timestamp of the previous backup. With 0 the backup is a full one, and has no Deletes.
    pub start_ts: TimeStamp,
    /// The timestamp of the backup.
    pub end_ts: TimeStamp,
}

impl TxnSelection {
    /// Handles a write record of a key whose newer records were all passed over.
    #[inline]
    pub(super) fn visit<V: ReadView, S: Sink>(
        self,
        (reader, values): (&Reader<'_, V>, &mut LongValues<'_, V::Cursor>),
        (stored_key, stored): (&[u8], &[u8]),
        sink: &mut S,
    ) -> Result<Progress, S::Error> {
        let (encoded, commit_ts) = key::split(stored_key)?;
        if commit_ts > self.end_ts {
            return Ok(Progress::TooNew(self.end_ts));
        }
        if commit_ts <= self.start_ts {
            return Ok(Progress::Finished);
        }
        let record;
        let (start_ts, short_value) = match plain_put(stored) {
            Some(put) => put,
            None => {
                record = WriteRecord::decode(&Bytes::copy_from_slice(stored))?;
                match record.kind {
                    WriteKind::Lock | WriteKind::Rollback => return Ok(Progress::Pending),
                    WriteKind::Delete if self.start_ts.is_zero() => return Ok(Progress::Finished),
                    WriteKind::Delete => (record.start_ts, Some(&[][..])),
                    WriteKind::Put if !record.passes_fence(self.end_ts) => return Ok(Progress::Finished),
                    WriteKind::Put => (record.start_ts, record.short_value.as_deref()),
                }
            }
        };
        let user_key = &key::decode_to_vec(encoded)?[..];
        if let Some(value) = short_value.filter(|value| value.len() > SHORT_VALUE_BYTES_MAX) {
            base::rare::reached("inline value backed up");
            let key = &key::versioned(encoded, start_ts);
            let record = WriteRecord { short_value: None, ..WriteRecord::decode_without_value(stored)? };
            sink.put(Entry { cf: Cf::Default, key, value, pair: Some((user_key, value)) })?;
            sink.put(Entry { cf: Cf::Write, key: stored_key, value: &record.encode(), pair: None })?;
            return Ok(Progress::Finished);
        }
        if short_value.is_none() {
            let key = &key::versioned(encoded, start_ts);
            let put = |value: &[u8]| sink.put(Entry { cf: Cf::Default, key, value, pair: Some((user_key, value)) });
            let missing = || ReadError::Failed(format!("the value that transaction {} wrote is missing", start_ts.0));
            values.read(reader, (encoded, start_ts), put)?.ok_or_else(missing)??;
        }
        let pair = short_value.map(|value| (user_key, value));
        sink.put(Entry { cf: Cf::Write, key: stored_key, value: stored, pair })?;
        Ok(Progress::Finished)
    }
}
