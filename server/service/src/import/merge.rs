//! Reads the backup files of one CF as one sorted sequence.
//!
//! An open file takes a descriptor and buffers, so only a few are read at once. If there are more, groups of them are
//! first merged into temporary files. Of the entries with one key, their values alone decide which one stays. The
//! result therefore does not depend on the groups, which differ between the replicas of a region.

use std::collections::VecDeque;

use engine::rocks::BackupCompression;
use mvcc::Cf;
use mvcc::txn::{WriteKind, WriteRecord};
use proto::rpc::Status;
use shard::staging::StagingError;

use crate::backup_file::{FileFormat, FileWriter};
use crate::import::fetch::{LocalFile, RUNNING_PER_CORE, STEP_BYTES};
use crate::import::rewrite::{Pair, Span};
use crate::import::stage::{Stager, invalid};

/// The most files of one CF that are open at once. Each holds its index, a block and 256 KiB that it has read ahead.
const OPEN_FILES_MAX: usize = 16;

/// A file and its current entry.
pub(super) struct Input {
    /// For error messages.
    name: String,
    file: LocalFile,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Input {
    pub(super) fn new(name: &str, file: LocalFile) -> Input {
        Input { name: name.into(), file, key: Vec::new(), value: Vec::new() }
    }

    /// Returns whether there is another entry. Blocks.
    fn advance(&mut self) -> Result<bool, StagingError> {
        let entry = self.file.next_entry().map_err(|error| match error {
            StagingError::Invalid(why) => invalid(&format!("{}: {why}", self.name)),
            error => error,
        });
        let Some((key, value)) = entry? else { return Ok(false) };
        key.clone_into(&mut self.key);
        value.clone_into(&mut self.value);
        Ok(true)
    }
}

/// The entries of several files in key order, with one entry for each key.
pub(super) struct Merge {
    cf: Cf,
    /// The files that are not open yet.
    unread: Vec<Input>,
    /// The files whose current entry is yet to be returned.
    ahead: Vec<Input>,
    /// The files whose current entry has the key that was returned last.
    spent: Vec<Input>,
    read_bytes: usize,
}

impl Merge {
    /// Merges groups of `inputs` until the rest can be open together.
    pub(super) async fn new(
        mut stager: Stager,
        cf: Cf,
        inputs: Vec<Input>,
        span: &Span,
    ) -> Result<(Stager, Merge), Status> {
        let (mut inputs, open_max) = (VecDeque::from(inputs), open_files_max());
        while inputs.len() > open_max {
            let count = open_max.min(inputs.len() - open_max + 1);
            let (group, format) = (inputs.drain(..count).collect(), FileFormat::new((BackupCompression::Lz4, 0)));
            let (merge, file) = (Merge::of(cf, group), LocalFile::new(&stager, span));
            let mut unfinished = Some(Spill { merge, format, writer: None, file });
            while let Some(spill) = unfinished.take() {
                let progress;
                (stager, progress) = stager.run_with(move |_| spill.step()).await?;
                match progress {
                    Progress::Running(spill) => unfinished = Some(*spill),
                    Progress::Finished(file) => inputs.extend(file.map(|file| Input::new("a temporary file", file))),
                }
            }
        }
        Ok((stager, Merge::of(cf, inputs.into())))
    }

    fn of(cf: Cf, unread: Vec<Input>) -> Merge {
        Merge { cf, unread, ahead: Vec::new(), spent: Vec::new(), read_bytes: 0 }
    }

    /// Returns the bytes of all entries so far, including those that lost to another with the same key.
    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Returns the next entry. Blocks.
    pub(super) fn next_entry(&mut self) -> Result<Option<Pair<'_>>, StagingError> {
        while let Some(mut input) = self.spent.pop().or_else(|| self.unread.pop()) {
            if input.advance()? {
                self.read_bytes += input.key.len() + input.value.len();
                self.ahead.push(input);
            }
        }
        let Some(first) = (0..self.ahead.len()).min_by_key(|index| &self.ahead[*index].key) else { return Ok(None) };
        let first = self.ahead.swap_remove(first);
        self.spent.extend(self.ahead.extract_if(.., |input| input.key == first.key));
        self.spent.push(first);
        let cf = self.cf;
        let winner = self.spent.iter().max_by(|a, b| precedence(cf, &a.value).cmp(&precedence(cf, &b.value)));
        Ok(winner.map(|input| (&input.key[..], &input.value[..])))
    }
}

/// Orders the values of one stored key; the greatest stays. In a compacted log, an empty value says that the entry was
/// removed. A commit replaces another transaction's rollback at the same timestamp.
fn precedence(cf: Cf, value: &[u8]) -> (bool, bool, &[u8]) {
    let is_rollback = |record: WriteRecord| record.kind == WriteKind::Rollback;
    (value.is_empty(), cf != Cf::Write || !WriteRecord::decode_without_value(value).is_ok_and(is_rollback), value)
}

/// Returns how many files a merge may open. All downloads, with two CFs each, take at most half of the spare descriptors.
fn open_files_max() -> usize {
    let merges = 2 * RUNNING_PER_CORE * executor::cores();
    (engine::rocks::spare_descriptors() / 2 / merges as u64).clamp(2, OPEN_FILES_MAX as u64) as usize
}

/// A merge while it is written to a temporary file.
struct Spill {
    merge: Merge,
    format: FileFormat,
    /// Started by the first entry, because an SST cannot be empty.
    writer: Option<FileWriter>,
    file: LocalFile,
}

enum Progress {
    Running(Box<Spill>),
    /// With the file, unless it would be empty.
    Finished(Option<LocalFile>),
}

impl Spill {
    /// Writes the next entries. Blocks.
    fn step(mut self) -> Result<Progress, StagingError> {
        let end = self.merge.read_bytes() + STEP_BYTES;
        while self.merge.read_bytes() < end {
            let Some((key, value)) = self.merge.next_entry()? else {
                let Some(writer) = self.writer else { return Ok(Progress::Finished(None)) };
                self.file.append(&writer.finish()?)?;
                return Ok(Progress::Finished(Some(self.file)));
            };
            match &mut self.writer {
                Some(writer) => writer.put(key, value)?,
                unstarted => unstarted.insert(FileWriter::new(self.format)?).put(key, value)?,
            }
        }
        self.file.append(&self.writer.as_mut().map(FileWriter::take_bytes).unwrap_or_default())?;
        Ok(Progress::Running(Box::new(self)))
    }
}
