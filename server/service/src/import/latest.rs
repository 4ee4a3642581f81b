//! Selects the newest version of each key from the merged files of a compacted log.
//!
//! That version is the first Put or Delete in the period of the rewrite rule. A Delete is kept, because it must hide
//! what the full backup has restored. A long value has the timestamp of its transaction's start, which may precede the
//! period, so its write record alone selects it.

use base::codec::encode_u64_desc;
use mvcc::Cf;
use mvcc::txn::{WriteKind, WriteRecord, key};
use shard::staging::StagingError;

use crate::import::fetch::STEP_BYTES;
use crate::import::merge::Merge;
use crate::import::rewrite::{Rewriter, not_versioned};
use crate::import::stage::{Stager, invalid};

/// The selection while it runs.
pub(super) struct LatestVersions {
    records: Merge,
    values: Merge,
    rewriter: Rewriter,
    /// The encoded key, as in the files, of the last version that was staged.
    last_key: Vec<u8>,
    /// The value that this version still lacks: its stored key in the files, and the rewritten one.
    wanted: Option<(Vec<u8>, Vec<u8>)>,
}

impl LatestVersions {
    /// `rewriter` is that of the write CF, and keeps the timestamps.
    pub(super) fn new(records: Merge, values: Merge, rewriter: Rewriter) -> LatestVersions {
        LatestVersions { records, values, rewriter, last_key: Vec::new(), wanted: None }
    }

    /// Stages the next versions. Returns whether some may be left. Blocks.
    pub(super) fn step(&mut self, stager: &mut Stager) -> Result<bool, StagingError> {
        let end = self.read_bytes() + STEP_BYTES;
        while self.read_bytes() < end {
            if self.wanted.is_some() {
                self.read_value(stager)?;
            } else if !self.read_record(stager)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn read_bytes(&self) -> usize {
        self.records.read_bytes() + self.values.read_bytes()
    }

    /// Returns whether there was another record.
    fn read_record(&mut self, stager: &mut Stager) -> Result<bool, StagingError> {
        let Some((stored_key, value)) = self.records.next_entry()? else { return Ok(false) };
        let (old_key, _) = key::split(stored_key).map_err(|_| not_versioned())?;
        if value.is_empty() || old_key == self.last_key {
            return Ok(true);
        }
        let Some((new_stored_key, value)) = self.rewriter.rewrite(stored_key, value)? else { return Ok(true) };
        let record = WriteRecord::decode_without_value(value).map_err(|error| invalid(&error.to_string()))?;
        if !matches!(record.kind, WriteKind::Put | WriteKind::Delete) {
            return Ok(true);
        }
        stager.put(Cf::Write, new_stored_key, value)?;
        old_key.clone_into(&mut self.last_key);
        if record.has_long_value() {
            let at_start = |encoded: &[u8]| {
                let mut stored = encoded.to_vec();
                encode_u64_desc(record.start_ts.0, &mut stored);
                stored
            };
            let (new_key, _) = key::split(new_stored_key).map_err(|_| not_versioned())?;
            self.wanted = Some((at_start(old_key), at_start(new_key)));
        }
        Ok(true)
    }

    /// Reads one value, and stages it if it is the wanted one. The wanted keys ascend, so none is passed too early.
    fn read_value(&mut self, stager: &mut Stager) -> Result<(), StagingError> {
        let Some((old_key, new_key)) = &self.wanted else { return Ok(()) };
        match self.values.next_entry()? {
            Some((key, _)) if key < &old_key[..] => {}
            Some((key, value)) if key == &old_key[..] && !value.is_empty() => {
                stager.put(Cf::Default, new_key, value)?;
                self.wanted = None;
            }
            _ => {
                let key = base::redact::Quoted(old_key);
                return Err(invalid(&format!("no file of the default CF has the value of the write record {key}")));
            }
        }
        Ok(())
    }
}
