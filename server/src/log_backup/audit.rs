//! Slowly compares the files of a native log with the counts of its flushes, and reports those that the storage has lost.
//!
//! It reads the metadata, and only the sizes of the data files. `basalt backup verify` reads everything.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::time::Duration;

use backup_log::{Flush, INDEX_DIR, Index, METADATA_DIR, MetadataName, TRUNCATION_SUFFIX, unseal};
use executor::Class;
use external_storage::{ErrorKind, Span, Storage};

use super::run::{Activity, Outcome, Run};

const FILE_BYTES_MAX: usize = 1 << 30;
/// The pause after a pass is this many times its duration, within [`PAUSES`]. A pass has one request in flight.
const PAUSE_FACTOR: u32 = 100;
const PAUSES: (Duration, Duration) = (Duration::from_secs(20), Duration::from_hours(24));

pub(super) async fn run(run: &Run<'_>) {
    let _clear = DropGuard::new((), |()| run.set_failure(Activity::Audit, None));
    let mut pause = PAUSES.0;
    loop {
        executor::sleep(pause).await;
        let started = executor::now();
        // The other activities report a storage or a PD that is away.
        match Box::pin(find_loss(run)).await {
            Ok(Some(loss)) => {
                let remedy = "put it back, or make a full backup and truncate the log up to that";
                run.set_failure(Activity::Audit, Some(format!("the log is damaged: {loss}; {remedy}")));
                pause = PAUSES.0.max(executor::now().since(started));
                continue;
            }
            Ok(None) => run.set_failure(Activity::Audit, None),
            Err(error) => tracing::debug!(%error, "failed to check the files of the log backup"),
        }
        pause = (executor::now().since(started) * PAUSE_FACTOR).clamp(PAUSES.0, PAUSES.1);
    }
}

/// Describes the first lost file.
async fn find_loss(run: &Run<'_>) -> Outcome<Option<String>> {
    // A flush is counted only after its files are written, and truncated before they are deleted.
    let (counts, storage) =
        (run.client.pd.log_records::<Index>(&run.task).await?.flushes, run.checked_storage().await?);
    let truncated = truncated_flushes(&storage).await?;
    let kept = |writer: u64| truncated.get(&writer).copied().unwrap_or(0)..counts.get(&writer).copied().unwrap_or(0);
    let (mut listing, mut found) = (storage.list_in(Span::of(METADATA_DIR)).await?, BTreeMap::<u64, usize>::new());
    let mut loss = None;
    'listing: while let Some(page) = listing.next().await? {
        let names = page.iter().filter_map(|file| Some((&file.name, MetadataName::parse(&file.name)?.id)));
        for (name, id) in names.filter(|(_, id)| kept(id.writer).contains(&id.number)) {
            *found.entry(id.writer).or_default() += 1;
            loss = check_flush(&storage, name).await?;
            if loss.is_some() {
                break 'listing;
            }
        }
    }
    let lacks = |writer: &&u64| found.get(*writer).copied().unwrap_or(0) < kept(**writer).count();
    let missing = |writer: &u64| format!("a file {METADATA_DIR}*-{writer:016x}-*.meta is missing");
    let loss = loss.or_else(|| counts.keys().find(lacks).map(missing));
    if loss.is_some() && truncated_flushes(&storage).await? != truncated {
        return Err("the log was truncated meanwhile".into());
    }
    Ok(loss)
}

/// Returns the number of each writer's flushes that truncations have removed.
async fn truncated_flushes(storage: &Storage) -> Outcome<BTreeMap<u64, u64>> {
    let (mut listing, mut latest) = (storage.list_in(Span::of(INDEX_DIR)).await?, Index::default());
    while let Some(page) = listing.next().await? {
        for file in page.iter().filter(|file| file.name.ends_with(TRUNCATION_SUFFIX)) {
            // As for a restore, the flushes of a damaged record count as missing.
            let next = unseal(&file.name, &storage.get(&file.name, FILE_BYTES_MAX).await?).unwrap_or_default();
            latest = std::cmp::max_by_key(latest, next, |index| index.since);
        }
    }
    Ok(latest.flushes)
}

/// Describes what is wrong with the metadata file `name`, or with the size of one of its data files.
async fn check_flush(storage: &Storage, name: &str) -> Outcome<Option<String>> {
    let contents = match storage.get(name, FILE_BYTES_MAX).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(format!("{name} is missing"))),
        contents => contents?,
    };
    let path = name.to_owned();
    let files = move || -> Result<Vec<_>, backup_log::Error> {
        let flush: Flush = unseal(&path, &contents)?;
        Ok(flush.file_groups.into_iter().map(|group| (group.path, group.length)).collect())
    };
    let files = match executor::blocking(Class::Background, files).await {
        Err(backup_log::Error::Altered) => return Ok(Some(format!("{name} is truncated or altered"))),
        files => files?,
    };
    for (path, length) in files {
        match storage.size(&path).await? {
            None => return Ok(Some(format!("{path} is missing"))),
            Some(size) if size != length => return Ok(Some(format!("{path} has {size} bytes instead of {length}"))),
            Some(_) => {}
        }
    }
    Ok(None)
}
