//! A session: one generation of the standby, in which one process writes to it.
//!
//! ```text
//!  follower:  feeds ─▶ rows ─▶ standby                       "all rows up to R are written"
//!  publisher: range deletes, gaps, a step of the copy ─▶ record: checkpoint, frontier
//!  chores:    heartbeat, GC holds, the primary's copy of the frontier, PD's state
//! ```
//!
//! Any failure ends the session, and the next starts from the record.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use backup::Progress;
use client::KeyRange;
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use futures_util::lock::Mutex;
use pd_client::{MirrorRecord, MirrorRole};
use proto::kvrpcpb::ApiVersion;

use super::follower::Follower;
use super::{RateLimit, chores, publisher};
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
    /// The regions that the copy has finished, also since the last checkpoint.
    pub(super) copied_regions: Cell<u64>,
    /// Whether the last split of the polled keys has failed. Only the first failure in a row is reported.
    pub(super) has_split_failed: Cell<bool>,
    /// The ids of the keyspaces that were copied, or that a row has had.
    keyspaces: RefCell<BTreeSet<u32>>,
    has_new_keyspace: Cell<bool>,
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
            has_split_failed: Cell::new(false),
            keyspaces: RefCell::default(),
            has_new_keyspace: Cell::new(false),
        }
    }

    pub(super) fn record(&self) -> MirrorRecord {
        self.record.borrow().clone()
    }

    /// Changes the standby's record.
    pub(super) async fn update(&self, change: impl Fn(MirrorRecord) -> MirrorRecord) -> Result<()> {
        let _turn = self.turn.lock().await;
        self.record.replace(self.writer.side.update(&self.record(), change).await?);
        Ok(())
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

    pub(super) async fn run(&self) -> Result<!> {
        let obstacle = RefCell::default();
        let work = async {
            Box::pin(self.prepare()).await?;
            self.progress.note(&format!("mirroring {} to {}", self.source, self.writer.side));
            let follower = Follower::new(self, &obstacle);
            let tasks = [
                follower.run().boxed_local(),
                publisher::run(self, &follower).boxed_local(),
                chores::hold_gc(self).boxed_local(),
                chores::copy_pd_state(self).boxed_local(),
            ];
            select_all(tasks).await.0
        };
        select_all([work.boxed_local(), chores::beat(self, &obstacle).boxed_local()]).await.0
    }

    async fn prepare(&self) -> Result<()> {
        let (source, target, primary) = (self.source, self.writer.side, self.primary.borrow().clone());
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
        self.check_gc().await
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
