//! A log backup of the whole cluster. A reader takes each commit from the files of the first checkpoint that covers it,
//! so a checkpoint that is published too early loses a change.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ::client::{Change, Client, Extent, KeyRange, LockPolicy, Region};
use backup::log::{self, Log};
use backup::{ExistingKeys, PointInTime};
use base::Prng;
use bytes::Bytes;
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use proto::kvrpcpb::ScanLockRequest;

use super::backup_client::{
    Error, Selection, Silent, StorageFaults, archive, connect, restore_with, set_storage_faults,
};
use super::change_feeds;
use super::workload::History;

const LOCATION: &str = "log";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a client looks for the checkpoint that it needs.
const POLLS_MAX: usize = 30;

/// Values by commit timestamp and key.
type Commits = BTreeMap<(u64, Bytes), Option<Bytes>>;

/// Starts the task. A failure of the storage could leave the place reserved, so there is none meanwhile.
pub(super) async fn start(flush_interval: Duration) {
    let faults = set_storage_faults(StorageFaults::default());
    let (cluster, archive) = connect(LOCATION).await.expect("the cluster is up");
    Box::pin(log::start(&cluster, &archive, &Selection::default(), flush_interval, &Silent))
        .await
        .expect("the log backup starts");
    set_storage_faults(faults);
}

/// Returns the task of the reader, which also causes outages of the storage, and stops the log backup at the end.
pub(super) fn reader(history: Rc<History>, mut prng: Prng) -> impl Future<Output = ()> {
    let ranges = change_feeds::ranges(&history);
    history.feeds.add_subscribers(ranges.len());
    async move {
        let (client, mut commits, mut position, mut end) =
            (Box::pin(change_feeds::connect(&history)).await, Commits::new(), 0, None);
        while end.is_none_or(|end| position < end) {
            position = Box::pin(read(position, &mut commits)).await.inspect_err(check_failure).unwrap_or(position);
            executor::sleep(POLL_INTERVAL).await;
            if history.feeds.is_ending() {
                end = end.or(client.timestamp().await.ok());
                drop(Box::pin(remove_locks(&client, position)).await);
            } else if prng.one_in(40) {
                let faults = set_storage_faults(StorageFaults { error_rate: 1.0, ..Default::default() });
                executor::sleep(Duration::from_millis(prng.range(100, 4000))).await;
                set_storage_faults(faults);
            }
        }
        // No later flush may have replaced a file.
        while Box::pin(read(0, &mut Commits::new())).await.inspect_err(check_failure).is_err() {}
        let (cluster, _) = connect(LOCATION).await.expect("the cluster is up");
        Box::pin(log::stop(&cluster, true)).await.expect("the log backup stops");
        ranges
            .into_iter()
            .for_each(|range| history.feeds.deliver(range.clone(), position, changes_in(&commits, &range)));
    }
}

/// Adds the commits after `position`, and returns the new one.
async fn read(position: u64, commits: &mut Commits) -> Result<u64, Error> {
    let archive = archive(LOCATION).await;
    let log = Log::open(&archive).await?;
    let add = |row: Row| {
        // A later copy of an expired value is a delete.
        let known = commits.entry((row.commit_ts, row.key.clone())).or_default();
        *known = known.take().or((row.op_type() == OpType::Put).then_some(row.value));
        Ok(())
    };
    if log.index.checkpoint > position {
        log.read(position, log.index.checkpoint, &Silent, add).await?;
    }
    Ok(position.max(log.index.checkpoint))
}

fn check_failure(error: &Error) {
    assert!(matches!(error, Error::Storage(_)), "the log is unreadable: {error}");
}

fn changes_in(commits: &Commits, range: &KeyRange) -> Vec<Change> {
    let mut values = BTreeMap::new();
    let selected =
        commits.clone().into_iter().filter(|((_, key), _)| base::keys::contains(&range.start, &range.end, key));
    let changes = selected.map(|((commit_ts, key), value)| {
        let old_value = values.insert(key.clone(), value.clone()).flatten().unwrap_or_default();
        Change { commit_ts, key, value, old_value, expires: 0 }
    });
    changes.collect()
}

/// A delayed request may have left a lock that never expires.
async fn remove_locks(client: &Client, max_version: u64) -> Result<(), ::client::Error> {
    let scan = async |region: &Region, _: &KeyRange| {
        client.send(region, b"", ScanLockRequest { max_version, ..Default::default() }).await
    };
    let mut walk = client.walk("find locks", KeyRange::default());
    while let Some(found) = walk.next(&scan).await? {
        client.resolve_locks(&found.locks, LockPolicy::Force, Extent::Keys).await?;
    }
    Ok(())
}

/// Waits for a while until the log can restore `ts`, and returns whether it can.
pub(super) async fn reaches(ts: u64) -> bool {
    let archive = archive(LOCATION).await;
    for _ in 0..POLLS_MAX {
        if Log::open(&archive).await.is_ok_and(|log| log.index.checkpoint >= ts) {
            return true;
        }
        executor::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Rolls the backup in `location` forward to `to`, in place of the present keys. Returns `false` if a gap prevents that.
pub(super) async fn restore(location: &str, to: u64) -> Result<bool, Error> {
    let point = PointInTime { log: archive(LOCATION).await, to: Some(to), sort_bytes: 2000 };
    match Box::pin(restore_with(location, Some(&point), ExistingKeys::Replace)).await {
        Err(Error::Gap { .. }) => {
            base::rare::reached("restore refused across a gap");
            Ok(false)
        }
        Err(error @ (Error::Damaged(_) | Error::Log(_) | Error::OutsideWindow { .. })) => {
            panic!("a restore has failed: {error}")
        }
        result => result.map(|()| true),
    }
}
