//! The finished pieces of a running backup, and their copy in the storage.
//!
//! The file has the encoding of `backupmeta`, with the pieces in `ranges` and only pair files in `files`. Where the
//! storage refuses to replace it, later copies get numbered names.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use external_storage::ErrorKind;
use futures_util::{StreamExt as _, stream};
use mvcc::Cf;
use proto::backup::{BackupMeta, BackupRange, File};

use crate::manifest::{self, Period, codec};
use crate::range::Gaps;
use crate::verify::FILES_IN_FLIGHT;
use crate::{Archive, Result};
use base::KeyRange;

const CHECKPOINT: &str = "backup.checkpoint";
/// The pause between two saves. The file is written whole, so the pause grows by a millisecond for each piece.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The growth of that pause with each numbered copy, none of which can be deleted. A day's backup leaves about 50.
const COPY_PAUSE_FACTOR: f64 = 1.2;

pub(super) struct Checkpoint<'a> {
    archive: &'a Archive,
    meta: RefCell<BackupMeta>,
    pub(super) period: Cell<Period>,
    gaps: RefCell<Gaps>,
    /// The number of pieces in the stored copy; `None` before the first save.
    saved: Cell<Option<u64>>,
    /// The number of the latest stored copy.
    number: Cell<u32>,
    /// The copies that this run has had to add.
    added: Cell<i32>,
}

fn name_of(number: u32) -> String {
    if number == 0 { CHECKPOINT.into() } else { format!("{CHECKPOINT}.{number}") }
}

async fn latest_number(archive: &Archive) -> Result<u32> {
    let mut number = 0;
    while archive.storage.exists(&name_of(number + 1)).await? {
        number += 1;
    }
    Ok(number)
}

/// Returns whether `name` is that of a stored copy.
pub(super) fn is_checkpoint(name: &str) -> bool {
    name == CHECKPOINT
        || name.strip_prefix(CHECKPOINT).and_then(|rest| rest.strip_prefix('.')?.parse::<u32>().ok()).is_some()
}

impl<'a> Checkpoint<'a> {
    pub(super) async fn load(archive: &Archive) -> Result<Option<(BackupMeta, Period)>> {
        let name = name_of(latest_number(archive).await?);
        let Some(stored) = archive.read(&name).await? else { return Ok(None) };
        Ok(Some((codec::decode(archive, CHECKPOINT, &stored)?, codec::decode_period(archive, &stored))))
    }

    /// Starts from a plan or a loaded checkpoint of `range`, without the pieces whose files are gone, and saves it.
    pub(super) async fn open(
        archive: &'a Archive,
        range: &KeyRange,
        mut meta: BackupMeta,
        period: Period,
    ) -> Result<Checkpoint<'a>> {
        let pieces = stream::iter(std::mem::take(&mut meta.ranges));
        let pair_files = std::mem::take(&mut meta.files);
        meta.raw_ranges.truncate(1);
        let (meta, period, gaps) = (RefCell::new(meta), Cell::new(period), RefCell::new(Gaps::new(range)));
        let number = Cell::new(latest_number(archive).await?);
        let checkpoint =
            Checkpoint { archive, meta, period, gaps, saved: Cell::new(None), number, added: Cell::new(0) };
        let check = async |piece: BackupRange| (first_absent(archive, &piece.files).await, piece);
        let mut checked = pieces.map(check).buffer_unordered(FILES_IN_FLIGHT);
        while let Some((absent, piece)) = checked.next().await {
            if absent?.is_none() {
                checkpoint.add(piece);
            }
        }
        // The pair files of a CF must leave no gap.
        for file in pair_files {
            if first_absent(archive, std::slice::from_ref(&file)).await?.is_some() {
                break;
            }
            checkpoint.add_pairs(file);
        }
        checkpoint.save().await?;
        Ok(checkpoint)
    }

    /// Records a piece, unless some of its keys are in another one. Returns whether it was recorded.
    pub(super) fn add(&self, piece: BackupRange) -> bool {
        let is_new = self.gaps.borrow_mut().fill(&KeyRange::new(&piece.start_key, &piece.end_key));
        if is_new {
            self.meta.borrow_mut().ranges.push(piece);
        }
        is_new
    }

    /// Records the next pair file of its CF.
    pub(super) fn add_pairs(&self, file: File) {
        manifest::add_pair_file(&mut self.meta.borrow_mut(), file);
    }

    /// Returns the key before which the pair files of `cf` are complete, if it has any.
    pub(super) fn end_of_pairs(&self, cf: Cf) -> Option<Bytes> {
        self.meta.borrow().files.iter().rfind(|file| file.cf == cf.name()).map(|file| file.end_key.clone())
    }

    /// Returns the first `limit` ranges that no piece covers.
    pub(super) fn gaps(&self, limit: usize) -> Vec<KeyRange> {
        self.gaps.borrow().iter().take(limit).collect()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.gaps.borrow().is_empty()
    }

    pub(super) fn pieces(&self) -> u64 {
        let meta = self.meta.borrow();
        (meta.ranges.len() + meta.files.len()) as u64
    }

    /// Returns the start and the end version.
    pub(super) fn versions(&self) -> (u64, u64) {
        let meta = self.meta.borrow();
        (meta.start_version, meta.end_version)
    }

    pub(super) async fn save(&self) -> Result<()> {
        let pieces = Some(self.pieces());
        if self.saved.get() != pieces {
            let stored = codec::encode(self.archive, &self.meta.borrow(), None, self.period.get())?;
            let (storage, number) = (&self.archive.storage, self.number.get());
            match storage.put(&name_of(number), stored.clone()).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    // A cancelled save may have added the next copy.
                    let next = latest_number(self.archive).await? + 1;
                    storage.put(&name_of(next), stored).await.map_err(|_| error)?;
                    self.number.set(next);
                    self.added.update(|added| added + 1);
                }
                put => put?,
            }
            self.saved.set(pieces);
        }
        Ok(())
    }

    /// Saves periodically, until that fails.
    pub(super) async fn keep(&self) -> Result<!> {
        loop {
            let pause = SAVE_INTERVAL.mul_f64(COPY_PAUSE_FACTOR.powi(self.added.get()));
            executor::sleep(pause + Duration::from_millis(self.pieces())).await;
            self.save().await?;
        }
    }

    /// Returns the contents of `backupmeta`.
    pub(super) fn into_manifest(self) -> BackupMeta {
        assert!(self.is_complete(), "a backup with gaps must not be published");
        let mut meta = self.meta.into_inner();
        let pair_files = std::mem::take(&mut meta.files);
        meta.ranges.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        meta.files = meta.ranges.drain(..).flat_map(|piece| piece.files).chain(pair_files).collect();
        meta.backup_size = meta.files.iter().fold(0, |sum, file| file.size.saturating_add(sum));
        meta
    }
}

/// Returns the name of a file that the storage lacks, or has with another size.
pub(super) async fn first_absent(archive: &Archive, files: &[File]) -> Result<Option<String>> {
    for file in files {
        if archive.storage.size(&file.name).await? != Some(file.size) {
            return Ok(Some(file.name.clone()));
        }
    }
    Ok(None)
}
