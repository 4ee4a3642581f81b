//! Turns "all rows up to a timestamp are written" into a checkpoint, by adding what the rows do not say.
//!
//! Whatever reads the source does so at a timestamp that was allocated for the purpose. No transaction has it, and all gaps
//! that were closed before it are in the list that is read after it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use base::KeyRange;
use base::KeySet;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pd_client::{MirrorDoubt, MirrorGap, MirrorHole, MirrorRecord, MirrorRole};

use super::copy::Copy;
use super::deletes::Delete;
use super::follower::Follower;
use super::frontier::{self, Lack};
use super::reconcile::Reconciler;
use super::session::Session;
use super::{chores, doubts};
use crate::{Result, keys};

/// How often the primary's record is read while the feeds stand still. A fence waits for that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two checkpoints. Each is a write in the standby's PD.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
const DELETES_AT_ONCE: usize = 64;
/// How long a checkpoint compares keys that are in doubt. That adds to the lag.
const DOUBT_STEP: Duration = Duration::from_millis(500);

struct Publisher<'a> {
    session: &'a Session<'a>,
    follower: &'a Follower<'a>,
    copy: Copy<'a>,
    /// By key and revision: when each gap was first seen, and whether it is reconciled.
    gaps: BTreeMap<(Bytes, i64), (Instant, bool)>,
    /// The generation of the primary's record, and when it was first seen.
    generation: (u64, Instant),
    /// The ranges that the next checkpoint must reconcile, besides the gaps.
    stale: Vec<KeyRange>,
    has_published: bool,
}

pub(super) async fn run(session: &Session<'_>, follower: &Follower<'_>) -> Result<!> {
    let (copy, generation) = (Copy::new(session), (0, executor::now()));
    let (gaps, stale) = Default::default();
    let mut publisher = Publisher { session, follower, copy, gaps, generation, stale, has_published: false };
    let mut must_read = false;
    loop {
        let next = executor::now() + INTERVAL_MIN;
        must_read = !Box::pin(publisher.publish(must_read)).await?;
        executor::sleep(next.since(executor::now())).await;
    }
}

impl Publisher<'_> {
    /// Publishes one checkpoint. Returns false instead if that turns out to need reads of the source.
    async fn publish(&mut self, must_read: bool) -> Result<bool> {
        let (session, record) = (self.session, self.session.record());
        let (source, target) = (session.source, session.writer.side);
        let has_work = !record.pending.is_empty() || record.doubts.iter().any(|doubt| !doubt.is_running);
        let may_read = must_read || has_work || session.polled().is_some() || target.is_tikv;
        // A comparison would take the keys that are about to go for present ones.
        while may_read && !session.record().removals.is_empty() {
            session.updated.notified().await;
        }
        let (ts, gaps) = self.next_checkpoint(may_read, record.checkpoint).await?;
        let due: Vec<&MirrorGap> = gaps.iter().filter(|gap| self.is_due(gap, ts)).collect();
        if !may_read && (!due.is_empty() || self.follower.deletes.borrow().has_unknown(ts)) {
            return Ok(false);
        }
        let stale = session.doing("the standby has not finished a range delete", self.apply_deletes(ts)).await?;
        self.stale.extend(stale.into_iter().chain(due.iter().copied().filter_map(keys::of_gap)));
        if !may_read && !self.stale.is_empty() {
            return Ok(false);
        }
        let mut lack = std::mem::take(&mut self.follower.deletes.borrow_mut().lack);
        let moves = record.pending.is_empty() && ts >= lack.until.max(record.complete_from);
        // A switch must find no removal after its last look at the record.
        let may_remove = moves && !target.is_tikv && session.primary.borrow().role == MirrorRole::Primary;
        let reconciler = Reconciler::new(session, ts, may_remove);
        let last_commit = Box::pin(self.close_gaps(&reconciler, ts, &mut lack)).await?;
        let (mut doubts, loss) = (record.doubts, session.loss.take());
        // A rewind to the frontier would undo the step.
        let holes =
            if moves && may_read { self.compare_doubt(&reconciler, ts, &mut doubts).await? } else { Vec::new() };
        session.ddl.take_due(ts).into_iter().for_each(|job| doubts::add_job(&mut doubts, job));
        loss.iter().for_each(|_| doubts::add_loss(&mut doubts));
        let mut pending = record.pending;
        session.copy_keyspaces(!lack.ranges.is_empty() || !pending.is_empty() || has_work).await?;
        if !pending.is_empty() {
            pending = Box::pin(self.copy.step(&pending, record.is_first_copy, ts)).await?;
            // The pages lack what range deletes have removed meanwhile, and TiKV's raw ones are later than `ts`.
            lack.add(source.timestamp().await?, [KeyRange::default()]);
        }
        // TiKV's feed and scans do not check that, and its clients' GC ignores the hold.
        if source.is_tikv && source.safe_points().await?.highest() > record.checkpoint {
            return Err(source.error("GC has passed the mirror's checkpoint"));
        }
        let own_ts = if target.is_tikv { target.timestamp().await? } else { 0 };
        let change = |mut record: MirrorRecord| {
            if record.pending != pending {
                (record.pending, record.obstacle) = (pending.clone(), String::new());
            }
            (record.last_commit, record.doubts) = (record.last_commit.max(last_commit), doubts.clone());
            (record.copied_regions.0, record.replay_from) = (session.copied_regions.get(), 0);
            record.peer_revision = session.primary.borrow().revision;
            record.holes.extend(holes.iter().cloned());
            reconciler.record(&mut record);
            let advanced = frontier::advance(record, ts, &lack);
            MirrorRecord { own_ts: if advanced.position() == ts { own_ts } else { advanced.own_ts }, ..advanced }
        };
        session.update(change).await?;
        self.has_published = true;
        if let Some(revision) = loss {
            target.remove_loss(revision).await?;
        }
        due.iter().for_each(|gap| self.gaps.entry(id_of(gap)).or_insert((executor::now(), true)).1 = true);
        // A rewind to the frontier would undo the later ones.
        if session.record().position() == ts {
            self.remove_reconciled(&gaps).await?;
        }
        Ok(true)
    }

    /// Reconciles the stale and the polled keys, and adds them to `lack`. Returns the timestamp of the last commit.
    async fn close_gaps(&mut self, reconciler: &Reconciler<'_>, ts: u64, lack: &mut Lack) -> Result<u64> {
        let (session, stale) = (self.session, KeySet::union(std::mem::take(&mut self.stale)));
        if let Some(first) = stale.first() {
            let obstacle = format!("the mirror compares {first}, which has changed without rows in the feed");
            session.doing(&obstacle, reconciler.ranges(&stale, None)).await?;
            lack.add(ts, stale);
        }
        let Some(polled) = session.polled() else { return Ok(self.follower.last_commit.get()) };
        reconciler.has_changed.set(false);
        let obstacle = "the mirror compares the keys that start with `r`, which TiKV's feed omits";
        session.doing(obstacle, reconciler.ranges(std::slice::from_ref(&polled), None)).await?;
        let has_changed = reconciler.has_changed.get();
        // An earlier session may have made the change.
        if has_changed || !self.has_published {
            lack.add(ts, [polled]);
        }
        if has_changed {
            session.isolate_polled().await;
        }
        Ok(self.follower.last_commit.get().max(if has_changed { ts } else { 0 }))
    }

    /// Compares some keys of the first doubt that is ready. Returns its holes if that has ended it.
    async fn compare_doubt(
        &self,
        reconciler: &Reconciler<'_>,
        ts: u64,
        doubts: &mut Vec<MirrorDoubt>,
    ) -> Result<Vec<MirrorHole>> {
        let Some(at) = doubts.iter().position(|doubt| !doubt.is_running) else { return Ok(Vec::new()) };
        let (pending, until) = (keys::all_from_stored(&doubts[at].pending), executor::now() + DOUBT_STEP);
        let obstacle = format!("the mirror compares the keys of {}", doubts[at].cause);
        let left = self.session.doing(&obstacle, reconciler.ranges(&pending, Some(until))).await?;
        doubts[at].pending = keys::all_to_stored(left);
        if !doubts[at].pending.is_empty() {
            return Ok(Vec::new());
        }
        base::rare::reached("mirror settles a doubt");
        let MirrorDoubt { since, ranges, .. } = doubts.remove(at);
        Ok(frontier::holes(
            &keys::all_from_stored(&ranges),
            MirrorHole { after: since, before: ts, ..Default::default() },
        ))
    }

    /// Waits for a timestamp above `after` up to which all rows are written, and then lists the gaps.
    async fn next_checkpoint(&mut self, may_read: bool, after: u64) -> Result<(u64, Vec<MirrorGap>)> {
        let mut least = after + 1;
        if may_read {
            // The standby's clock may have been ahead.
            least = self.session.source.timestamp().await?;
            while least <= after {
                executor::sleep(POLL_INTERVAL).await;
                least = self.session.source.timestamp().await?;
            }
        }
        let mut since = executor::now();
        loop {
            let written = self.follower.wait_for(least, POLL_INTERVAL).await;
            let gaps = self.read_primary().await?;
            if let Some(written) = written {
                return Ok((if may_read { least } else { written }, gaps));
            }
            if self.session.polled().is_some() && executor::now().since(since) > self.session.options.stall_before_split
            {
                self.session.isolate_polled().await;
                since = executor::now();
            }
        }
    }

    async fn read_primary(&mut self) -> Result<Vec<MirrorGap>> {
        let (source, (record, gaps)) = (self.session.source, self.session.read_primary().await?);
        let now = executor::now();
        if record.generation != self.generation.0 {
            self.generation = (record.generation, now);
        }
        // The nodes of a Basalt do this themselves.
        let age_ms = now.since(self.generation.1).as_millis() as u64;
        if source.is_tikv && record.role == MirrorRole::Fenced && (1..age_ms).contains(&record.fence_ms) {
            source.retry("end the switch", async || Ok(source.pd.lift_mirror_fence(&record).await?)).await?;
        }
        let known = std::mem::take(&mut self.gaps);
        self.gaps =
            gaps.iter().map(id_of).map(|id| (id.clone(), known.get(&id).copied().unwrap_or((now, false)))).collect();
        Ok(gaps)
    }

    /// No client was told of the change of an open gap, so no commit depends on it.
    fn is_due(&self, gap: &MirrorGap, ts: u64) -> bool {
        self.gaps.get(&id_of(gap)).is_some_and(|(seen_at, is_reconciled)| {
            let is_over = if gap.closed_at > 0 {
                gap.closed_at <= ts
            } else {
                executor::now().since(*seen_at) > self.session.options.doubt
            };
            is_over && !is_reconciled
        })
    }

    /// Gives each key of the range deletes up to `ts` a version that deletes it. Returns the ranges of those that are
    /// unknown or large, which must be reconciled.
    async fn apply_deletes(&self, ts: u64) -> Result<Vec<KeyRange>> {
        let due = self.follower.deletes.borrow_mut().take_due(ts);
        let apply = async |Delete { range, ts, unknown_until }| {
            let writer = self.session.writer;
            if unknown_until.is_some() || writer.is_large(&range, ts).await? {
                return Ok(Some(range));
            }
            writer.replace(&range, ts, &[]).await.map(|_| None)
        };
        let applied = stream::iter(due).map(|delete| Box::pin(apply(delete))).buffer_unordered(DELETES_AT_ONCE);
        Ok(applied.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    async fn remove_reconciled(&self, gaps: &[MirrorGap]) -> Result<()> {
        let source = self.session.source;
        let reconciled =
            gaps.iter().filter(|gap| self.gaps.get(&id_of(gap)).is_some_and(|(_, is_reconciled)| *is_reconciled));
        // A standby that is restored from a copy without them must be seen to have gone back.
        if reconciled.clone().next().is_some() {
            chores::tell_primary(self.session).await?;
        }
        let remove =
            async |gap| source.retry("remove a gap", async || Ok(source.pd.remove_mirror_gap(gap).await?)).await;
        stream::iter(reconciled.map(Ok)).try_for_each_concurrent(DELETES_AT_ONCE, |gap| Box::pin(remove(gap))).await
    }
}

fn id_of(gap: &MirrorGap) -> (Bytes, i64) {
    (gap.key.clone(), gap.revision)
}
