//! Compares the files of a backup with its metadata.

use external_storage::{ErrorKind, Expected};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::File;

use crate::manifest::Manifest;
use crate::{Archive, Damage, Error, Progress, Result, Summary, Unit};

/// The files that are read at a time. Each takes a thread and a buffer of 1 MiB.
pub(crate) const FILES_IN_FLIGHT: usize = 8;

/// Checks that a backup is finished, and that each of its files has the recorded size and SHA-256.
///
/// # Errors
/// [`Error::Damaged`] names every file that differs.
pub async fn verify(archive: &Archive, progress: &dyn Progress) -> Result<Summary> {
    let Manifest { meta, period, .. } = Manifest::load(archive).await?;
    verify_files(archive, meta.files.iter().collect(), progress).await?;
    Ok(period.summary(&meta, &meta.files))
}

pub(crate) async fn verify_files(archive: &Archive, files: Vec<&File>, progress: &dyn Progress) -> Result<()> {
    progress.start("verifying", files.iter().fold(0, |sum, file| file.size.saturating_add(sum)), Unit::Bytes);
    let checks = stream::iter(files).map(async |file| {
        let damage = find_damage(archive, file).await;
        progress.advance(file.size);
        damage
    });
    let found: Vec<Option<Damage>> = checks.buffer_unordered(FILES_IN_FLIGHT).try_collect().await?;
    let mut damages: Vec<Damage> = found.into_iter().flatten().collect();
    damages.sort();
    if damages.is_empty() { Ok(()) } else { Err(Error::Damaged(damages)) }
}

async fn find_damage(archive: &Archive, file: &File) -> Result<Option<Damage>> {
    let name = file.name.clone();
    let expected = Expected { size: Some(file.size), sha256: Some(file.sha256.clone()), ..Default::default() };
    match archive.storage.verify(&name, expected, None).await {
        Ok(()) => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Some(Damage::Missing { name })),
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(Some(match archive.storage.size(&name).await? {
            Some(bytes) if bytes < file.size => Damage::Truncated { name, bytes, expected: file.size },
            _ => Damage::Altered { name },
        })),
        Err(error) => Err(error.into()),
    }
}
