//! A session: one generation of the standby, in which one process writes to it.
//!
//! ```text
//!  follower:  feeds ─▶ rows ─▶ standby                       "all rows up to R are written"
//!  publisher: range deletes, gaps, a step of the copy or of a doubt ─▶ record: checkpoint, frontier
//!  watcher:   a TiKV standby's feed ─▶ record: the commits of other clients
//!  chores:    heartbeat, removals, GC holds, the primary's copy of the frontier, PD's state
//! ```
//!
//! Any failure ends the session, and the next starts from the record.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::Progress;
use base::Instant;
use base::KeyRange;
use executor::Notify;
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use futures_util::lock::Mutex;
use pd_client::{MirrorGap, MirrorRecord, MirrorRole};
use proto::kvrpcpb::ApiVersion;

use super::ddl::Ddl;
use super::follower::Follower;
use super::{RateLimit, chores, doubts, publisher, watcher};
use crate::rows::Writer;
use crate::{Error, Options, Result, Side, keys, pd_state};

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Session<'a> {
    pub(super) source: &'a Side,
    pub(super) writer: Writer<'a>,
    pub(super) options: &'a Options,
    pub(super) progress: &'a dyn Progress,
    pub(super) rate: RateLimit,
    /// The primary's record, as it was read last.
    pub(super) primary: RefCell<MirrorRecord>,
    /// The standby's record, as it was written last.
    record: RefCell<MirrorRecord>,
    /// Orders this session's changes of that record.
    turn: Mutex<()>,
    /// Follows each of them.
    pub(super) updated: Notify,
    pub(super) ddl: Ddl<'a>,
    /// The revision of the mark that an unsafe recovery has left on the standby.
    pub(super) loss: Cell<Option<i64>>,
    /// By the order of their starts: when each running step began, and what to say of it.
    steps: RefCell<BTreeMap<u64, (Instant, String)>>,
    /// The regions that the copy has finished, also since the last checkpoint.
    pub(super) copied_regions: Cell<u64>,
    /// Whether the last split of the polled keys has failed. Only the first failure in a row is reported.
    has_split_failed: Cell<bool>,
    /// The ids of the keyspaces that were copied, or that a row has had.
    keyspaces: RefCell<BTreeSet<u32>>,
    has_new_keyspace: Cell<bool>,
    /// The last result of [`can_remove`](Self::can_remove), and its time.
    can_remove: Cell<Option<(bool, Instant)>>,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        (source, primary): (&'a Side, &MirrorRecord),
        (target, claimed): (&'a Side, MirrorRecord),
        options: &'a Options,
        progress: &'a dyn Progress,
    ) -> Session<'a> {
        Session {
            source,
            writer: Writer { side: target, generation: claimed.generation, options },
            options,
            progress,
            rate: RateLimit::new(options.bytes_per_second),
            primary: RefCell::new(primary.clone()),
            copied_regions: Cell::new(claimed.copied_regions.0),
            record: RefCell::new(claimed),
            turn: Mutex::default(),
            updated: Notify::new(),
            ddl: Ddl::new(source),
            loss: Cell::new(None),
            steps: RefCell::default(),
            has_split_failed: Cell::new(false),
            keyspaces: RefCell::default(),
            has_new_keyspace: Cell::new(false),
            can_remove: Cell::new(None),
        }
    }

    pub(super) fn record(&self) -> MirrorRecord {
        self.record.borrow().clone()
    }

    /// Changes the standby's record.
    pub(super) async fn update(&self, change: impl Fn(MirrorRecord) -> MirrorRecord) -> Result<()> {
        let _turn = self.turn.lock().await;
        self.record.replace(self.writer.side.update(&self.record(), change).await?);
        self.updated.notify();
        Ok(())
    }

    /// Runs a step that the checkpoint waits for. `obstacle` describes it in case it takes long.
    pub(super) async fn doing<T>(&self, obstacle: &str, step: impl Future<Output = T>) -> T {
        let id = self.steps.borrow().last_key_value().map_or(0, |(id, _)| id + 1);
        self.steps.borrow_mut().insert(id, (executor::now(), obstacle.into()));
        let result = Box::pin(step).await;
        self.steps.borrow_mut().remove(&id);
        result
    }

    /// Describes the oldest running step, if it is older than `age`.
    pub(super) fn slow_step(&self, age: Duration) -> Option<String> {
        let steps = self.steps.borrow();
        steps.values().next().filter(|(began, _)| executor::now().since(*began) > age).map(|(_, text)| text.clone())
    }

    /// Returns whether the standby can remove a range at once. A log backup needs a version for each key instead.
    pub(super) async fn can_remove(&self) -> Result<bool> {
        let target = self.writer.side;
        if let Some(known) =
            self.can_remove.get().filter(|(_, at)| executor::now().since(*at) < self.options.pd_interval)
        {
            return Ok(known.0);
        }
        let has_log =
            target.retry("read the log backup task", async || Ok(target.pd.log_task().await?)).await?.is_some();
        let can_remove = !has_log && !target.entry_limits().await?.contains(&0);
        self.can_remove.set(Some((can_remove, executor::now())));
        Ok(can_remove)
    }

    /// Tries to give the polled keys regions of their own.
    pub(super) async fn isolate_polled(&self) {
        let failure = Box::pin(self.source.isolate_r_keys()).await.err();
        if !self.has_split_failed.replace(failure.is_some())
            && let Some(failure) = failure
        {
            self.progress.note(&format!(
                "warning: cannot split {} at the keys `r` and `s`: {failure}; retrying. Until then, writes of keys that \
                 start with `r` can stall the mirror",
                self.source
            ));
        }
    }

    /// Returns all keys, in ranges that suit both clusters.
    pub(super) fn parts(&self) -> Vec<KeyRange> {
        keys::parts(self.source.api, self.source.is_tikv)
    }

    /// Returns the keys that no feed can follow, and that are therefore reconciled at each checkpoint.
    pub(super) fn polled(&self) -> Option<KeyRange> {
        (self.source.is_tikv && self.source.api == ApiVersion::V1).then(keys::r_keys)
    }

    /// Notes the keyspace of a key that is about to be written.
    pub(super) fn note_keyspace(&self, key: &[u8]) {
        if let (ApiVersion::V2, [b'r' | b'x', first, second, third, ..]) = (self.source.api, key)
            && self.keyspaces.borrow_mut().insert(u32::from_be_bytes([0, *first, *second, *third]))
        {
            self.has_new_keyspace.set(true);
        }
    }

    /// Copies the keyspaces if the standby may have keys of a new one, whose id a promoted standby would give to another.
    /// `has_unseen_keys` tells of keys that have not come through a feed.
    pub(super) async fn copy_keyspaces(&self, has_unseen_keys: bool) -> Result<()> {
        if self.has_new_keyspace.take() || has_unseen_keys {
            let ids = Box::pin(pd_state::copy_keyspaces(self.source, self.writer.side)).await?;
            self.keyspaces.borrow_mut().extend(ids);
        }
        Ok(())
    }

    /// Takes a newer record of the primary.
    ///
    /// # Errors
    /// [`Error::Superseded`] if it is no longer the primary.
    pub(super) fn observe(&self, primary: MirrorRecord) -> Result<()> {
        if !primary.is_primary() || primary.epoch != self.record.borrow().epoch {
            return Err(Error::Superseded);
        }
        self.primary.replace(primary);
        Ok(())
    }

    /// Reads the primary's record and its gaps.
    ///
    /// # Errors
    /// Also [`Error::Refused`] if the primary has gone back in time, so that the standby may have the only copy of commits.
    pub(super) async fn read_primary(&self) -> Result<(MirrorRecord, Vec<MirrorGap>)> {
        let (source, target, known) = (self.source, self.writer.side, self.record.borrow().peer_revision);
        let (record, gaps) =
            source.retry("read the gaps", async || Ok(source.pd.mirror_record_and_gaps().await?)).await?;
        let record = record.unwrap_or_default();
        self.observe(record.clone())?;
        // A rebuilt PD has other revisions, but its nodes have kept their data.
        let is_rebuilt = known < i64::MAX && gaps.iter().any(|gap| gap.is_named(MirrorGap::LOST_RECORD));
        if record.revision < known && !is_rebuilt {
            self.update(|record| MirrorRecord { peer_revision: i64::MAX, ..record }).await?;
            return Err(Error::Refused(format!(
                "{source} has gone back in time, as after a restore of its disks; keep the standby's newer data with `basalt \
                 mirror promote --force --to {target}`, or give it up with `basalt mirror rewind --discard --from {source} \
                 --to {target}`"
            )));
        }
        Ok((record, gaps))
    }

    pub(super) async fn run(&self) -> Result<!> {
        let obstacle = RefCell::default();
        let work = async {
            let checkpoint = Box::pin(self.prepare()).await?;
            self.progress.note(&format!("mirroring {} to {}", self.source, self.writer.side));
            let follower = Follower::new(self, checkpoint, &obstacle);
            let tasks = [
                follower.run().boxed_local(),
                publisher::run(self, &follower).boxed_local(),
                watcher::run(self).boxed_local(),
                chores::remove(self).boxed_local(),
                chores::hold_gc(self).boxed_local(),
                chores::copy_pd_state(self).boxed_local(),
            ];
            select_all(tasks).await.0
        };
        select_all([work.boxed_local(), chores::beat(self, &obstacle).boxed_local()]).await.0
    }

    /// Returns the timestamp after which the feeds start.
    async fn prepare(&self) -> Result<u64> {
        let (source, target, (primary, _)) = (self.source, self.writer.side, self.read_primary().await?);
        target.announce(&self.record()).await?;
        target
            .retry("remove old gaps", async || Ok(target.pd.clear_mirror_gaps(self.writer.generation).await?))
            .await?;
        if primary.awaits_stores && primary.role == MirrorRole::Primary {
            // From then on, each import has a gap.
            source.announce(&primary).await?;
            self.observe(source.update(&primary, |record| MirrorRecord { awaits_stores: false, ..record }).await?)?;
        }
        self.copy_keyspaces(true).await?;
        self.check_gc().await?;
        if source.is_tikv {
            Box::pin(self.list_jobs()).await?;
        }
        match self.record() {
            MirrorRecord { replay_from: 0, checkpoint, .. } => Ok(checkpoint),
            MirrorRecord { replay_from, checkpoint, .. } => {
                let collected = source.safe_points().await?.highest().max(target.safe_points().await?.highest());
                Ok(replay_from.max(collected).max(primary.readable_from).min(checkpoint))
            }
        }
    }

    /// Records the DDL jobs that were running at the checkpoint. The feeds tell of all later changes.
    async fn list_jobs(&self) -> Result<()> {
        let (ts, keyspaces) = (self.record().checkpoint, self.keyspaces.borrow().iter().copied().collect());
        let jobs = self.ddl.running_at(keyspaces, ts.min(self.source.timestamp().await?)).await?;
        let change = |mut record: MirrorRecord| {
            doubts::set_running(&mut record.doubts, jobs.clone());
            MirrorRecord { follows_ddl: true, ..record }
        };
        self.update(change).await
    }

    /// Starts over from the present if the copy has yet to begin, GC has removed what the feeds need, or the standby has
    /// lost progress. The gaps of that period are no longer listed.
    async fn check_gc(&self) -> Result<()> {
        let (source, target, record) = (self.source, self.writer.side, self.record());
        let collected = if target.is_tikv { 0 } else { target.safe_points().await?.highest() };
        let frontier = if collected > record.frontier { 0 } else { record.frontier };
        let (now, mut checkpoint) = (source.timestamp().await?, record.checkpoint);
        let has_gone_back = checkpoint < self.primary.borrow().frontier.max(1);
        let is_intact = !has_gone_back
            && checkpoint >= collected
            && source.safe_points().await?.highest() <= checkpoint
            && chores::hold(source, &record, checkpoint, now).await?;
        let has_begun = record.pending != [Default::default()] || record.copied_regions.1 > 0;
        let is_new = !has_begun || !is_intact;
        if has_begun && has_gone_back {
            self.progress.note(&format!("warning: {target} has lost progress, so all data is compared again"));
        } else if has_begun && !is_intact {
            let (side, since) = (if checkpoint < collected { target } else { source }, backup::Moment(checkpoint));
            self.progress.note(&format!("warning: GC on {side} has passed {since}, so all data is compared again"));
        }
        if is_new {
            checkpoint = checkpoint.max(collected).max(now);
            if !chores::hold(source, &record, checkpoint, now).await? {
                return Err(source.error(format!("its txn safe point is above the timestamp {checkpoint}")));
            }
            self.copied_regions.set(0);
        }
        // Rows that an earlier session has added may have been deleted since, unseen.
        let is_first_copy = record.is_first_copy && (!is_new || !has_begun);
        let pending = if is_new { vec![Default::default()] } else { record.pending };
        // A total marks that the copy has begun, which it does with the first row of a feed.
        let copied_regions = if is_new { (0, 1) } else { record.copied_regions };
        let change = |record| MirrorRecord {
            frontier,
            checkpoint,
            pending: pending.clone(),
            is_first_copy,
            copied_regions,
            ..record
        };
        self.update(change).await
    }

    /// Tries to leave the cause of a failure in the record. Returns whether the session was superseded.
    pub(super) async fn report(&self, error: &Error) -> bool {
        let update = self.update(|record| MirrorRecord { obstacle: chores::shorten(error.to_string()), ..record });
        matches!(executor::timeout(REPORT_TIMEOUT, Box::pin(update)).await, Ok(Err(Error::Superseded)))
    }
}
