//! A log backup of the whole cluster. A reader takes each commit from the files of the first checkpoint that covers it,
//! so a checkpoint that is published too early loses a change.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ::client::{Change, Client, DeletedRange, Extent, LockPolicy, Region};
use backup::log::{self, Index, Log};
use backup::{Cause, ExistingKeys, PointInTime};
use base::KeyRange;
use base::{Prng, TimeStamp};
use bytes::Bytes;
use external_storage::sim::with_files;
use prost::Message as _;
use proto::cdcpb::event::row::OpType;
use proto::kvrpcpb::ScanLockRequest;

use super::backup_client::{
    Error, GC_TTL, Selection, Silent, StorageFaults, archive, connect, reset_storage, restore_to, set_storage_faults,
};
use super::cluster::RECOVERY_LIMIT;
use super::pd_group::PD_ENDPOINTS;
use super::workload::History;
use super::{Cluster, change_feeds};

const LOCATION: &str = "log";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a client looks for the checkpoint that it needs.
const POLLS_MAX: usize = 30;

/// Changes by commit timestamp and key.
type Commits = BTreeMap<(u64, Bytes), Change>;

/// What the model knows that may make a restore impossible. Any other refusal is a failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excuses {
    /// Something was imported or restored into the range.
    pub(super) has_gap: bool,
    /// A range delete after the moment may have met locks, or a log that had not read or stored the changes before it.
    pub(super) may_lose_history: bool,
}

/// Counts the subscriptions that a full buffer has ended.
pub(super) fn buffer_stalls() -> u64 {
    base::rare::counts().get("the buffer of a log backup is full").copied().unwrap_or(0)
}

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
        let mut published = Published::new().await;
        while end.is_none_or(|end| position < end) {
            published.check();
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

/// The checkpoint files as they were first seen.
struct Published {
    prefix: String,
    files: BTreeMap<u64, (Bytes, Index)>,
}

impl Published {
    async fn new() -> Published {
        Published { prefix: format!("{}/", archive(LOCATION).await), files: BTreeMap::new() }
    }

    /// Returns the new checkpoints. A copy restores a checkpoint only if no later file asks for more flushes.
    fn check(&mut self) -> Vec<u64> {
        let parse = |(url, contents): (&String, &Bytes)| {
            Some((Index::checkpoint_of(url.strip_prefix(&self.prefix)?)?, contents.clone()))
        };
        let first = format!("{}{}", self.prefix, Index::checkpoint_path(0));
        let (found, mut new) = (with_files(|files| files.range(first..).map_while(parse).collect::<Vec<_>>()), vec![]);
        for (ts, contents) in found {
            if let Some((known, _)) = self.files.get(&ts) {
                assert!(*known == contents, "the file of checkpoint {ts} was replaced");
                continue;
            }
            let index = Index::decode(&contents[..]).expect("a checkpoint file is an index");
            for (_, other) in self.files.values() {
                let (earlier, later) = if other.checkpoint < ts { (other, &index) } else { (&index, other) };
                let is_covered = |(writer, count)| later.flushes.get(writer) >= Some(count);
                assert!(earlier.flushes.iter().all(is_covered), "{earlier:?} counts more flushes than {later:?}");
            }
            self.files.insert(ts, (contents, index));
            new.push(ts);
        }
        new
    }
}

/// Adds the commits after `position`, and returns the new one.
async fn read(position: u64, commits: &mut Commits) -> Result<u64, Error> {
    let archive = archive(LOCATION).await;
    let log = Log::open(&archive).await?;
    if log.index.checkpoint <= position {
        return Ok(position);
    }
    let (rows, deletes) = log.changes(position, log.index.checkpoint, &Silent).await?;
    for row in rows {
        // A later copy of an expired value is a delete.
        let known = commits.entry((row.commit_ts, row.key.clone())).or_default();
        known.start_ts = row.start_ts;
        known.value = known.value.take().or((row.op_type() == OpType::Put).then_some(row.value));
    }
    for delete in deletes {
        let Some(KeyRange { start, end }) = KeyRange::new(&delete.start, &delete.end).user_keys() else { continue };
        let known = &mut commits.entry((delete.ts, start)).or_default().range;
        let known = known.get_or_insert_with(|| Box::new(DeletedRange { end: end.clone(), ..DeletedRange::default() }));
        known.end = end.max(known.end.clone());
        known.is_incomplete |= delete.intact_until.is_some();
    }
    Ok(log.index.checkpoint)
}

fn check_failure(error: &Error) {
    assert!(matches!(error, Error::Storage(_)), "the log is unreadable: {error}");
}

fn changes_in(commits: &Commits, range: &KeyRange) -> Vec<Change> {
    let mut values = BTreeMap::new();
    let selected =
        commits.clone().into_iter().filter(|((_, key), _)| base::keys::contains(&range.start, &range.end, key));
    let changes = selected.map(|((commit_ts, key), change)| {
        let old_value = values.insert(key.clone(), change.value.clone()).flatten().unwrap_or_default();
        Change { commit_ts, key, old_value, ..change }
    });
    changes.collect()
}

/// A delayed request may have left a lock that never expires.
pub(super) async fn remove_locks(client: &Client, max_version: u64) -> Result<(), ::client::Error> {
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

/// Copies the running log as a sync tool does: it lists the files, and reads them later. Of the files that have appeared
/// meanwhile, it finds only some. Returns the prefix of the copy's URLs.
async fn copy_to(location: &str) -> String {
    let (source, target) = (format!("{}/", archive(LOCATION).await), format!("{}/", archive(location).await));
    let listed = with_files(|files| files.clone());
    executor::sleep(Duration::from_millis(executor::with_rng(|prng| prng.below(1500)))).await;
    for (url, contents) in with_files(|files| files.clone()) {
        let Some(name) = url.strip_prefix(&source) else { continue };
        if listed.contains_key(&url) || executor::with_rng(|prng| prng.one_in(2)) {
            with_files(|files| files.insert(format!("{target}{name}"), contents));
        } else {
            base::rare::reached("restore from a copy with missing files");
        }
    }
    target
}

/// Rolls the backup in `location` forward to `to`, in place of the present keys, with the log or a copy of it. Returns
/// `false` after a refusal that is excused.
pub(super) async fn restore(location: &str, to: u64, excuses: Excuses) -> Result<bool, Error> {
    let (name, threads) = (format!("copy-for-{location}"), executor::with_rng(|prng| prng.range(1, 4)) as usize);
    let copy = if executor::with_rng(|prng| prng.one_in(2)) { Some(copy_to(&name).await) } else { None };
    let log = archive(if copy.is_some() { &name } else { LOCATION }).await;
    let point = PointInTime { log, to: Some(to), skips_gaps: false, sort_bytes: 2000, threads, gc_ttl: GC_TTL };
    let result = Box::pin(restore_to(PD_ENDPOINTS, location, Some(&point), ExistingKeys::Replace)).await;
    with_files(|files| files.retain(|url, _| copy.as_ref().is_none_or(|prefix| !url.starts_with(prefix))));
    match result {
        Err(Error::Gap { obstacle, .. }) => {
            let is_excused = match obstacle.cause {
                Cause::Gap { .. } => excuses.has_gap || change_feeds::has_lost_records(),
                Cause::EarlyDelete(_) => excuses.may_lose_history,
                Cause::DeleteDuringBackup(_) | Cause::Skipped(_) => false,
            };
            assert!(is_excused, "the restore of {location} to {to} is refused without a reason: {obstacle:?}");
            base::rare::reached("restore refused across a gap");
            Ok(false)
        }
        // A late request of an interrupted run.
        Err(Error::Invalid(why)) if why.contains("has changed while") => Err(Error::Invalid(why)),
        Err(
            error @ (Error::Damaged(_)
            | Error::DamagedLog { .. }
            | Error::Log(_)
            | Error::OutsideWindow { .. }
            | Error::Invalid(_)),
        ) => {
            panic!("a restore has failed: {error}")
        }
        result => result.map(|()| true),
    }
}

impl Cluster {
    /// Cuts a node from PD that leads the first region, which makes it the advancer, or that leads another.
    ///
    /// # Panics
    /// If the checkpoint stands still for a minute.
    pub fn log_with_a_leader_cut_from_pd(mut self, leads_first: bool) {
        reset_storage(self.seed, StorageFaults::default());
        let (client, second) = (self.start_scenario(), base::codec::memcomparable(b"second"));
        self.split_at(&second, RECOVERY_LIMIT);
        self.block_on(RECOVERY_LIMIT, start(Duration::from_secs(1)));
        self.ensure_leader_on(b"first", 0);
        self.ensure_leader_on(&second, 1);
        self.run_for(Duration::from_secs(2));
        self.partition_from_pd(self.nodes[usize::from(!leads_first)].sim);
        self.run_for(Duration::from_secs(1));
        self.block_on(Duration::from_secs(60), async move {
            let now = client.pd.timestamp().await.expect("PD is up");
            while !reaches(now).await {}
        });
    }

    /// Raises the global checkpoint, as the advancer on another node does around a change of the first region's leader.
    ///
    /// # Panics
    /// If the advancer publishes an earlier checkpoint afterwards, or none at all.
    pub fn log_with_a_second_advancer(mut self) {
        reset_storage(self.seed, StorageFaults::default());
        let (_, second) = (self.start_scenario(), base::codec::memcomparable(b"second"));
        self.split_at(&second, RECOVERY_LIMIT);
        self.block_on(RECOVERY_LIMIT, start(Duration::from_secs(1)));
        // A node reads the task before its own reports, so only those of another node can be outdated.
        self.ensure_leader_on(b"first", 0);
        self.ensure_leader_on(&second, 1);
        self.block_on(Duration::from_secs(120), async move {
            let (client, _) = connect(LOCATION).await.expect("the cluster is up");
            let task = client.pd.log_task().await.expect("PD is up").expect("the task runs");
            let mut published = Published::new().await;
            for _ in 0..10 {
                // Nothing writes, so any checkpoint is true. This one is ahead of the stores' next reports.
                let ahead = client.timestamp().await.expect("PD is up") + TimeStamp::from_millis(2000).0;
                client.pd.raise_log_checkpoint(&task, None, ahead).await.expect("PD is up");
                // The advancer may be writing a checkpoint that it has already confirmed.
                executor::sleep(Duration::from_millis(50)).await;
                published.check();
                assert!(reaches(ahead).await, "the checkpoint stands still");
                let new = published.check();
                assert!(new.iter().all(|ts| *ts >= ahead), "{new:?} are published after {ahead}");
                executor::sleep(Duration::from_millis(executor::with_rng(|prng| prng.range(2000, 3000)))).await;
            }
        });
    }
}
