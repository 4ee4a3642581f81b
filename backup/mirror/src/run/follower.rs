//! Follows the primary's feeds, and writes their rows.
//!
//! Versions are idempotent and commute, so a Basalt gets each row at once. A TiKV cannot be rewound. It gets rows in commit
//! order, and only up to a limit that the publisher sets.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base::Instant;
use base::KeyRange;
use client::{Change, ChangeFeed, Extras, FeedOptions, LockPolicy};
use executor::Notify;
use futures_util::future::select_all;
use pd_client::MirrorRole;

use super::deletes::{Delete, Deletes};
use super::session::Session;
use crate::Result;
use crate::rows::row_of;

/// How long a transaction may hold a fenced primary up before it is rolled back. One that has all its locks needs a
/// timestamp and one request to commit.
const FENCED_LOCK_WAIT: Duration = Duration::from_millis(200);
/// How long a feed stands still before the record says so.
const STALL_TIME: Duration = Duration::from_secs(5);

pub(super) struct Follower<'a> {
    session: &'a Session<'a>,
    /// The keys of each feed, and the timestamp up to which its rows are written.
    feeds: Vec<(KeyRange, Cell<u64>)>,
    limit: Cell<u64>,
    changed: Notify,
    pub(super) deletes: RefCell<Deletes>,
    pub(super) last_commit: Cell<u64>,
    obstacle: &'a RefCell<Option<String>>,
}

impl<'a> Follower<'a> {
    /// The feeds start after `checkpoint`.
    pub(super) fn new(
        session: &'a Session<'a>,
        checkpoint: u64,
        obstacle: &'a RefCell<Option<String>>,
    ) -> Follower<'a> {
        let followed = session.parts().into_iter().filter(|part| Some(part) != session.polled().as_ref());
        Follower {
            session,
            feeds: followed.map(|part| (part, Cell::new(checkpoint))).collect(),
            limit: Cell::new(if session.writer.side.is_tikv { checkpoint } else { u64::MAX }),
            changed: Notify::new(),
            deletes: RefCell::new(Deletes::new(session.options.deletes_max)),
            last_commit: Cell::new(0),
            obstacle,
        }
    }

    /// Waits until all rows up to `ts` are written, and returns how far they are. Returns `None` after `timeout`.
    pub(super) async fn wait_for(&self, ts: u64, timeout: Duration) -> Option<u64> {
        if ts > self.limit.get() {
            self.limit.set(ts);
            self.changed.notify();
        }
        let wait = async {
            loop {
                match self.feeds.iter().map(|(_, written)| written.get()).min() {
                    Some(written) if written >= ts => return written,
                    _ => self.changed.notified().await,
                }
            }
        };
        executor::timeout(timeout, wait).await.ok()
    }

    pub(super) async fn run(&self) -> Result<!> {
        select_all(self.feeds.iter().map(|(range, written)| Box::pin(self.follow(range, written)))).await.0
    }

    async fn follow(&self, range: &KeyRange, written: &Cell<u64>) -> Result<!> {
        let (source, is_sorted) = (self.session.source, self.session.writer.side.is_tikv);
        let options = FeedOptions {
            range: range.clone(),
            is_raw: source.is_raw(&range.start),
            checkpoint: written.get(),
            sort_bytes: self.session.options.feed_bytes,
            extras: Extras { range_deletes: !source.is_tikv, imports: false, commits_only: !source.is_tikv },
        };
        let mut feed = if is_sorted { ChangeFeed::new(source, options) } else { ChangeFeed::unsorted(source, options) };
        let (mut changes, mut advanced_at) = (Vec::new(), executor::now());
        loop {
            // A TiKV cannot be fenced, so its transactions may belong to clients that are still running.
            let is_fenced = self.session.primary.borrow().role == MirrorRole::Fenced && !source.is_tikv;
            (feed.lock_policy, feed.lock_wait) = if is_fenced {
                (LockPolicy::Force, FENCED_LOCK_WAIT)
            } else {
                (LockPolicy::Wait, ChangeFeed::LOCK_WAIT)
            };
            if changes.is_empty() {
                changes = feed.next().await.map_err(|error| source.error(error))?;
            } else if written.get() >= self.limit.get() {
                self.changed.notified().await;
            }
            let limit = self.limit.get();
            let later = changes.split_off(changes.partition_point(|change| !is_sorted || change.commit_ts <= limit));
            let apply = self.apply(std::mem::replace(&mut changes, later));
            self.session.doing("the standby has not finished a write", apply).await?;
            let reached = feed.resolved().min(limit);
            if written.replace(reached) < reached {
                advanced_at = executor::now();
                self.obstacle.take();
                self.changed.notify();
            } else if reached < limit {
                self.report_stall(&feed, advanced_at);
            }
        }
    }

    fn report_stall(&self, feed: &ChangeFeed<'_>, advanced_at: Instant) {
        if executor::now().since(advanced_at) > STALL_TIME {
            let waits = || {
                match feed.has_scanned() {
                true => {
                    "a long transaction, a flashback or a region without a quorum holds the primary's feed up; see `basalt ctl locks`".into()
                }
                false => "the primary is still sending earlier changes".into(),
            }
            };
            self.obstacle
                .replace(Some(feed.last_failure().map_or_else(waits, |cause| format!("on the primary, {cause}"))));
        }
    }

    async fn apply(&self, changes: Vec<Change>) -> Result<()> {
        let (writer, mut rows) = (self.session.writer, Vec::with_capacity(changes.len()));
        for mut change in changes {
            self.last_commit.set(self.last_commit.get().max(change.commit_ts));
            let Some(deleted) = change.range.take() else {
                self.session.note_keyspace(&change.key);
                if let Some(range) = self.session.ddl.observe(&change).await? {
                    let ts = change.commit_ts;
                    self.deletes.borrow_mut().push(Delete { range, ts, unknown_until: Some(ts) });
                }
                rows.push(row_of(change));
                continue;
            };
            let range = KeyRange { start: change.key, end: deleted.end };
            if deleted.is_incomplete || deleted.is_unknown {
                self.deletes.borrow_mut().lack.add(change.commit_ts, [range.clone()]);
            }
            if writer.side.is_tikv && !deleted.is_unknown {
                writer.write(std::mem::take(&mut rows)).await?;
                writer.replace(&range, change.commit_ts, &[]).await?;
            } else {
                let ts = change.commit_ts;
                self.deletes.borrow_mut().push(Delete { range, ts, unknown_until: deleted.is_unknown.then_some(ts) });
            }
        }
        writer.write(rows).await
    }
}
