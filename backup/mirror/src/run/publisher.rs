//! Turns "all rows up to a timestamp are written" into a checkpoint, by adding what the rows do not say.
//!
//! Whatever reads the source does so at a timestamp that was allocated for the purpose. No transaction has it, and all gaps
//! that were closed before it are in the list that is read after it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use client::KeyRange;
use futures_util::{TryStreamExt as _, stream};
use pd_client::{MirrorGap, MirrorRecord, MirrorRole};

use super::copy::Copy;
use super::deletes::Delete;
use super::follower::Follower;
use super::session::Session;
use super::{frontier, reconcile};
use crate::{Result, keys};

/// How often the primary's record is read while the feeds stand still. A fence waits for that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two checkpoints. Each is a write in the standby's PD.
const INTERVAL_MIN: Duration = Duration::from_millis(25);
const DELETES_AT_ONCE: usize = 64;

struct Publisher<'a> {
    session: &'a Session<'a>,
    follower: &'a Follower<'a>,
    copy: Copy<'a>,
    /// By key and revision: when each gap was first seen, and whether it is reconciled.
    gaps: BTreeMap<(Bytes, i64), (Instant, bool)>,
    /// The generation of the primary's record, and when it was first seen.
    generation: (u64, Instant),
    has_published: bool,
}

pub(super) async fn run(session: &Session<'_>, follower: &Follower<'_>) -> Result<!> {
    let (copy, generation) = (Copy::new(session), (0, executor::now()));
    let mut publisher = Publisher { session, follower, copy, gaps: BTreeMap::new(), generation, has_published: false };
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
        let may_read = must_read || !record.pending.is_empty() || session.polled().is_some() || target.is_tikv;
        let (ts, gaps) = self.next_checkpoint(may_read, record.checkpoint).await?;
        let due: Vec<&MirrorGap> = gaps.iter().filter(|gap| self.is_due(gap, ts)).collect();
        if !may_read && (!due.is_empty() || self.follower.deletes.borrow().has_unknown(ts)) {
            return Ok(false);
        }
        let mut stale = self.apply_deletes(ts).await?;
        stale.extend(due.iter().copied().filter_map(keys::of_gap));
        let mut is_skipped = !stale.is_empty();
        reconcile::ranges(session, keys::union(stale), ts).await?;
        let mut last_commit = self.follower.last_commit.get();
        if let Some(polled) = session.polled() {
            let has_changed = reconcile::polled(session, polled, ts).await?;
            // An earlier session may have made the change.
            is_skipped |= has_changed || !self.has_published;
            last_commit = last_commit.max(if has_changed { ts } else { 0 });
        }
        let mut complete_from = self.follower.deletes.borrow().complete_from.max(if is_skipped { ts } else { 0 });
        let mut pending = record.pending;
        session.copy_keyspaces(is_skipped || !pending.is_empty()).await?;
        if !pending.is_empty() {
            pending = Box::pin(self.copy.step(&pending, record.is_first_copy, ts)).await?;
            // The pages lack what range deletes have removed meanwhile, and TiKV's raw ones are later than `ts`.
            complete_from = source.timestamp().await?;
        }
        // TiKV's feed and scans do not check that, and its clients' GC ignores the hold.
        if source.is_tikv && source.safe_points().await?.highest() > record.checkpoint {
            return Err(source.error("GC has passed the mirror's checkpoint"));
        }
        let own_ts = if target.is_tikv { target.timestamp().await? } else { 0 };
        let change = |record: MirrorRecord| {
            let record =
                MirrorRecord { pending: pending.clone(), last_commit: record.last_commit.max(last_commit), ..record };
            let record =
                MirrorRecord { copied_regions: (session.copied_regions.get(), record.copied_regions.1), ..record };
            let advanced = frontier::advance(record, ts, complete_from);
            MirrorRecord { own_ts: if advanced.position() == ts { own_ts } else { advanced.own_ts }, ..advanced }
        };
        session.update(change).await?;
        self.has_published = true;
        due.iter().for_each(|gap| self.gaps.entry(id_of(gap)).or_insert((executor::now(), true)).1 = true);
        // A rewind to the frontier would undo the later ones.
        if session.record().position() == ts {
            self.remove_reconciled(&gaps).await?;
        }
        Ok(true)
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
            if let Some(polled) = self.session.polled()
                && executor::now().since(since) > self.session.options.stall_before_split
            {
                Box::pin(reconcile::isolate(self.session, polled)).await;
                since = executor::now();
            }
        }
    }

    async fn read_primary(&mut self) -> Result<Vec<MirrorGap>> {
        let source = self.session.source;
        let (record, gaps) =
            source.retry("read the gaps", async || Ok(source.pd.mirror_record_and_gaps().await?)).await?;
        let (record, now) = (record.unwrap_or_default(), executor::now());
        if record.generation != self.generation.0 {
            self.generation = (record.generation, now);
        }
        // The nodes of a Basalt do this themselves.
        let age_ms = now.since(self.generation.1).as_millis() as u64;
        if source.is_tikv && record.role == MirrorRole::Fenced && (1..age_ms).contains(&record.fence_ms) {
            source.retry("end the switch", async || Ok(source.pd.lift_mirror_fence(&record).await?)).await?;
        }
        self.session.observe(record)?;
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

    /// Gives each key of the range deletes up to `ts` a version that deletes it. Returns the ranges of unknown ones.
    async fn apply_deletes(&self, ts: u64) -> Result<Vec<KeyRange>> {
        let due = self.follower.deletes.borrow_mut().take_due(ts);
        let (unknown, known): (Vec<_>, Vec<_>) = due.into_iter().partition(|delete| delete.unknown_until.is_some());
        let apply = async |delete: Delete| self.session.writer.replace(&delete.range, delete.ts, &[]).await.map(drop);
        stream::iter(known.into_iter().map(Ok))
            .try_for_each_concurrent(DELETES_AT_ONCE, |delete| Box::pin(apply(delete)))
            .await?;
        Ok(unknown.into_iter().map(|delete| delete.range).collect())
    }

    async fn remove_reconciled(&self, gaps: &[MirrorGap]) -> Result<()> {
        let source = self.session.source;
        let reconciled =
            gaps.iter().filter(|gap| self.gaps.get(&id_of(gap)).is_some_and(|(_, is_reconciled)| *is_reconciled));
        let remove =
            async |gap| source.retry("remove a gap", async || Ok(source.pd.remove_mirror_gap(gap).await?)).await;
        stream::iter(reconciled.map(Ok)).try_for_each_concurrent(DELETES_AT_ONCE, |gap| Box::pin(remove(gap))).await
    }
}

fn id_of(gap: &MirrorGap) -> (Bytes, i64) {
    (gap.key.clone(), gap.revision)
}
