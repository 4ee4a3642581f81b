//! Reserves the storage for one backup.
//!
//! `backup.lock` is created once and never changed. It names the cluster and an id, under which the runs of the backup
//! exclude each other in that cluster's PD. br refuses a place that has this file and SSTs.

use std::collections::BTreeSet;

use proto::backup::BackupMeta;

use super::checkpoint::is_checkpoint;
use crate::cluster::unique_id;
use crate::log::Log;
use crate::manifest::MANIFEST;
use crate::{Archive, Error, Result, pairs};

const LOCK: &str = "backup.lock";
const LOCK_NOTICE: &str = "This file reserves the directory for one backup. Do not delete it.";

/// # Errors
/// [`Error::Finished`] if the place has a whole backup.
pub(super) async fn refuse_finished(archive: &Archive) -> Result<()> {
    if archive.storage.exists(MANIFEST).await? { Err(Error::Finished(archive.to_string())) } else { Ok(()) }
}

/// Returns whether the place has a lock file. Fails if it has a finished backup, data files of an unknown one, or a log.
pub(super) async fn is_reserved(archive: &Archive) -> Result<bool> {
    refuse_finished(archive).await?;
    if archive.storage.exists(LOCK).await? {
        return Ok(true);
    }
    if Log::is_in(archive).await? {
        return Err(Error::Invalid(format!("{archive} already holds a log; choose an empty place")));
    }
    // br's raw and transactional backups have no lock file.
    let data_files = files(archive, |name| is_data_file(name, archive.storage.store_separator())).await?;
    if data_files.is_empty() { Ok(false) } else { Err(unfinished(archive, "of another tool")) }
}

/// Creates the lock file unless it exists, and returns the backup's id.
pub(super) async fn reserve(archive: &Archive, cluster_id: u64) -> Result<String> {
    let text = format!("{LOCK_NOTICE}\nbasalt 1 {cluster_id} {}\n", hex::encode(unique_id()?));
    if !archive.storage.exists(LOCK).await? {
        archive.storage.put_if_absent(LOCK, text.into()).await?;
    }
    let stored = archive.read(LOCK).await?.unwrap_or_default();
    let words: Vec<&str> =
        str::from_utf8(&stored).ok().and_then(|text| text.lines().nth(1)).unwrap_or("").split(' ').collect();
    match words[..] {
        ["basalt", "1", cluster, id] if cluster == cluster_id.to_string() => Ok(id.to_owned()),
        ["basalt", "1", ..] => Err(unfinished(archive, "of another cluster")),
        _ => Err(unfinished(archive, "of another tool")),
    }
}

/// Removes the checkpoint, and the files of pieces that were interrupted or copied twice.
pub(super) async fn remove_leftovers(archive: &Archive, meta: &BackupMeta) -> Result<()> {
    let needed: BTreeSet<&str> = meta.files.iter().map(|file| file.name.as_str()).collect();
    let separator = archive.storage.store_separator();
    let is_leftover = |name: &str| {
        is_checkpoint(name) || (is_data_file(name, separator) || pairs::is_file_name(name)) && !needed.contains(name)
    };
    for name in &files(archive, is_leftover).await? {
        archive.storage.delete(name).await?;
    }
    Ok(())
}

pub(super) fn unfinished(archive: &Archive, origin: &str) -> Error {
    Error::Unfinished { place: archive.to_string(), origin: origin.to_owned() }
}

async fn files(archive: &Archive, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let (mut listing, mut names) = (archive.storage.list().await?, Vec::new());
    while let Some(page) = listing.next().await? {
        names.extend(page.into_iter().map(|entry| entry.name).filter(|name| is_wanted(name)));
    }
    Ok(names)
}

/// Returns whether a store may have written `name` for a backup in this place, and not in one below it.
///
/// `2026/1_2_3_HASH_…` is a file of store 1 in the place `2026`, made in or copied from a storage whose separator is `_`.
fn is_data_file(name: &str, separator: char) -> bool {
    let Some((store, file)) = name.split_once(separator) else { return false };
    let is_number = |text: &&str| text.parse::<u64>().is_ok();
    // The region and its version.
    let numbers = file.split('_').take_while(is_number).count();
    is_number(&store) && numbers == 2 && !file.contains('/') && file.ends_with(".sst")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_other_backups_are_not_data_files() {
        let foreign = [
            "backupmeta",
            "a.sst",
            "monday/a.sst",
            "2026/1/2_3_ab_4_write.sst",
            "2026/1_2_3_ab_4_write.sst",
            "1/backupmeta",
        ];
        for separator in ['/', '_'] {
            assert!(is_data_file(&format!("1{separator}2_3_ab_4_write.sst"), separator));
            for name in foreign.into_iter().chain(["2026_01_02_a/1_2_3_ab_4_write.sst", "2026_notes.sst"]) {
                assert!(!is_data_file(name, separator), "{name}");
            }
        }
    }
}
