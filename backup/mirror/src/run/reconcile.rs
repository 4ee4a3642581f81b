//! Reads a range of the primary at a checkpoint, and gives the standby the same rows.
//!
//! Where the primary has few keys and the standby many, as after a table was dropped, the primary's rows are written
//! again, and all older versions become a *removal*. That is carried out once the frontier has passed the checkpoint.

use std::cell::{Cell, RefCell};

use base::KeyRange;
use base::KeySet;
use base::{Instant, TokenBucket};
use pd_client::{MirrorHole, MirrorRecord};
use proto::cdcpb::event::Row;

use super::frontier;
use super::session::Session;
use crate::rows::{Page, Query};
use crate::side::Lanes;
use crate::{Result, keys};

/// A page that is only hashed is this many times as large as one that is sent.
const HASHED_PAGES: usize = 4;
/// The most keys that a page may keep in a removal. Each divides its range deletion.
const KEPT_KEYS_MAX: u64 = 256;
/// The most removals of a checkpoint, apart from those that lanes add at the same time.
const REMOVALS_MAX: usize = 32;

/// Limits the rate at which the source is read.
pub(crate) struct RateLimit(TokenBucket);

impl RateLimit {
    pub(crate) fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit(TokenBucket::new(bytes_per_second, bytes_per_second / 10))
    }

    /// Waits out the time that `bytes` may take.
    pub(crate) async fn charge(&self, bytes: u64) {
        executor::sleep(self.0.take(executor::now(), bytes)).await;
    }
}

/// The comparisons of one checkpoint. The standby must have no removals left from an earlier one.
pub(super) struct Reconciler<'a> {
    session: &'a Session<'a>,
    ts: u64,
    /// Whether the checkpoint becomes the frontier, and so may have removals.
    may_remove: bool,
    removals: RefCell<Vec<KeyRange>>,
    /// The removals in which the primary has old versions, which the standby loses.
    with_history: RefCell<Vec<KeyRange>>,
    /// Whether a key has differed.
    pub(super) has_changed: Cell<bool>,
}

impl<'a> Reconciler<'a> {
    pub(super) fn new(session: &'a Session<'a>, ts: u64, may_remove: bool) -> Reconciler<'a> {
        let (removals, with_history, has_changed) = Default::default();
        Reconciler { session, ts, may_remove, removals, with_history, has_changed }
    }

    /// Reconciles ordered ranges, or as much of them as it can `until` then. Returns the rest.
    pub(super) async fn ranges(&self, ranges: &[KeyRange], until: Option<Instant>) -> Result<Vec<KeyRange>> {
        let (session, lanes) = (self.session, Lanes { count: self.session.options.concurrency, until });
        let step = async |range: KeyRange| Ok(range.after(&self.page(&range).await?));
        session.source.in_lanes(keys::cut(ranges, &session.parts()), lanes, step, || {}).await
    }

    /// Adds the removals to the record of the checkpoint.
    pub(super) fn record(&self, record: &mut MirrorRecord) {
        let (removals, period) = (self.removals.borrow(), MirrorHole { before: self.ts, ..Default::default() });
        if !removals.is_empty() {
            (record.removals, record.removals_ts) = (keys::all_to_stored(removals.clone()), self.ts);
            record.holes.extend(frontier::holes(&self.with_history.borrow(), period.clone()));
            record.holes.extend(frontier::holes(&removals, MirrorHole { is_removal: true, ..period }));
        }
    }

    /// Reconciles the first keys of a range, and returns them.
    pub(super) async fn page(&self, range: &KeyRange) -> Result<KeyRange> {
        let Session { source, writer, options, rate, .. } = self.session;
        let rows = Query::rows(self.ts, options.page_bytes);
        if source.needs_raw_feed(range) {
            return Box::pin(source.read_raw_region(range, rows, async |page| self.replace(page).await.map(drop)))
                .await;
        } else if source.is_tikv || writer.side.is_tikv {
            let page = source.read(range, rows).await?;
            return if Box::pin(self.try_remove(&page)).await? { Ok(page.range) } else { self.replace(page).await };
        }
        // The hash leaves no value out, since one that is about to expire can still be read.
        let query = Query { bytes: rows.bytes * HASHED_PAGES, hash_expiry: Some(1), ..rows };
        let hashed = source.read(range, query).await?;
        rate.charge(hashed.bytes).await;
        let is_done = Box::pin(self.try_remove(&hashed)).await? || writer.side.has_hash(&hashed, query).await?;
        let mut rest = (!is_done).then(|| hashed.range.clone());
        while let Some(range) = rest {
            rest = range.after(&self.replace(source.read(&range, rows).await?).await?);
        }
        Ok(hashed.range)
    }

    async fn replace(&self, page: Page) -> Result<KeyRange> {
        let Session { source, writer, rate, .. } = self.session;
        rate.charge(page.bytes).await;
        let changed = writer.replace(&page.range, self.ts, &source.decode(&page.encoded)?).await?;
        self.has_changed.update(|has_changed| has_changed || changed > 0);
        Ok(page.range)
    }

    /// Makes a removal of the range of a page of the primary, if that costs less than deleting the standby's keys.
    async fn try_remove(&self, page: &Page) -> Result<bool> {
        let (Session { source, writer, options, .. }, ts) = (self.session, self.ts);
        let is_sparse = page.keys <= KEPT_KEYS_MAX && page.weight() < options.removal_bytes / 2;
        if !(self.may_remove && is_sparse && self.removals.borrow().len() < REMOVALS_MAX)
            || !writer.is_large(&page.range, ts).await?
            || !self.session.can_remove().await?
        {
            return Ok(false);
        }
        let mut rest = (page.keys > 0).then(|| page.range.clone());
        while let Some(range) = rest {
            let (covered, rows) = source.read_values(&range, Query::rows(ts, options.page_bytes)).await?;
            writer
                .write_as_of(rows.into_iter().map(|row| Row { start_ts: ts, commit_ts: ts, ..row }).collect(), ts)
                .await?;
            rest = range.after(&covered);
        }
        let add = |ranges: &RefCell<Vec<KeyRange>>| {
            ranges.replace(KeySet::union(ranges.take().into_iter().chain([page.range.clone()])));
        };
        add(&self.removals);
        if page.versions > page.keys {
            add(&self.with_history);
        }
        self.has_changed.set(true);
        Ok(true)
    }
}
