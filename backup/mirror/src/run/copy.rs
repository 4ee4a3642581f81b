//! Works through the pending ranges, a step at each checkpoint. Each step reads at that checkpoint, so GC is never held
//! back for the whole copy.

use std::time::Duration;

use backup::Unit;
use base::KeyRange;
use base::KeySet;
use bytes::Bytes;
use client::Backoff;
use pd_client::{MirrorRecord, StoredRange};

use super::reconcile::Reconciler;
use super::session::Session;
use crate::rows::{Page, Query};
use crate::side::Lanes;
use crate::{Result, keys};

/// The most regions of one step of a first copy. The standby is split for only these, because PD merges empty regions.
const REGIONS_PER_STEP: i32 = 256;
/// How long a step waits for the new regions to be scattered. A copy follows a region that is still moving.
const SCATTER_WAIT: Duration = Duration::from_secs(10);
const SCATTER_GROUP: &str = "basalt-mirror";

pub(super) struct Copy<'a> {
    session: &'a Session<'a>,
    has_begun: bool,
}

impl<'a> Copy<'a> {
    pub(super) fn new(session: &'a Session<'a>) -> Copy<'a> {
        Copy { session, has_begun: false }
    }

    /// Copies some of `pending` as of `ts`, and returns the rest.
    pub(super) async fn step(&mut self, pending: &[StoredRange], is_first: bool, ts: u64) -> Result<Vec<StoredRange>> {
        let session = self.session;
        let mut ranges = keys::cut(&keys::all_from_stored(pending), &session.parts());
        if !std::mem::replace(&mut self.has_begun, true) {
            self.begin(&ranges, is_first).await?;
        }
        let mut later = Vec::new();
        if let Some(first) = ranges.first().filter(|_| is_first) {
            let prepared = self.split_ahead(&first.start).await?;
            later = ranges.iter().filter_map(|range| range.after(&prepared)).collect();
            ranges = keys::cut(&ranges, &[prepared]);
        }
        let lanes =
            Lanes { count: session.options.concurrency, until: Some(executor::now() + session.options.copy_step) };
        let reconciler = Reconciler::new(session, ts, false);
        let step = async |range: KeyRange| {
            let covered = if is_first { self.add_file(&range, ts).await? } else { reconciler.page(&range).await? };
            Ok(range.after(&covered))
        };
        let count = || {
            session.copied_regions.update(|done| done + 1);
            session.progress.advance(1);
        };
        let left = KeySet::union(session.source.in_lanes(ranges, lanes, step, count).await?.into_iter().chain(later));
        if left.is_empty() {
            session.progress.note("the standby has all data, and is catching up");
        }
        Ok(keys::all_to_stored(left))
    }

    async fn begin(&self, ranges: &[KeyRange], is_first: bool) -> Result<()> {
        let (Session { source, progress, .. }, done) = (self.session, self.session.copied_regions.get());
        let mut total = done;
        for range in ranges {
            total += source.count_regions(&range.encode()).await.map_err(|error| source.error(error))?;
        }
        let total = total.max(1);
        progress.start(if is_first { "copying" } else { "comparing" }, total, Unit::Regions);
        progress.advance(done);
        self.session.update(|record| MirrorRecord { copied_regions: (done, total), ..record }).await
    }

    /// Gives the standby the bounds of the source's next regions. Returns the keys up to their end.
    async fn split_ahead(&self, start: &Bytes) -> Result<KeyRange> {
        let (source, target) = (self.session.source, self.session.writer.side);
        let rest = KeyRange { start: start.clone(), end: Bytes::new() }.encode();
        let regions =
            source.retry("list the regions", async || source.locate_all(&rest, REGIONS_PER_STEP).await).await?;
        let ends: Vec<Bytes> =
            regions.iter().filter_map(|region| region.range.user_keys()).map(|keys| keys.end).collect();
        let mut missing = Vec::new();
        for key in ends.iter().filter(|key| !key.is_empty()) {
            let stored = Bytes::from(base::codec::memcomparable(key));
            missing
                .extend(target.region_of(key).await.is_ok_and(|region| region.range.start != stored).then_some(stored));
        }
        // The standby splits and balances by itself too, only later.
        if !missing.is_empty()
            && executor::timeout(SCATTER_WAIT, Box::pin(self.split_and_scatter(missing))).await != Ok(Ok(()))
        {
            tracing::debug!("failed to split and scatter the standby's regions in time");
        }
        target.forget_regions();
        Ok(KeyRange { start: Bytes::new(), end: ends.last().cloned().unwrap_or_default() })
    }

    async fn split_and_scatter(&self, bounds: Vec<Bytes>) -> client::Attempt<()> {
        let target = self.session.writer.side;
        target.pd.split_regions(bounds.clone()).await?;
        let span = KeyRange { start: bounds[0].clone(), end: [&bounds[bounds.len() - 1][..], &[0]].concat().into() };
        let ids: Vec<u64> =
            target.locate_all(&span, REGIONS_PER_STEP).await?.iter().map(|region| region.meta.id).collect();
        target.pd.scatter_regions(ids.clone(), SCATTER_GROUP).await?;
        let wait = async |id| {
            let mut backoff = Backoff::default();
            while target.pd.has_operator(id).await? {
                backoff.wait().await;
            }
            Ok(())
        };
        futures_util::future::try_join_all(ids.into_iter().map(wait)).await.map(drop)
    }

    /// Adds the first keys of a range to the standby, and returns them.
    async fn add_file(&self, range: &KeyRange, ts: u64) -> Result<KeyRange> {
        let Session { source, writer, options, rate, .. } = self.session;
        if source.needs_raw_feed(range) {
            let add = async |page: Page| {
                rate.charge(page.bytes).await;
                writer.add(&[page], ts).await
            };
            // TiKV ends a subscription that is not read for long, as during a rate limit's pause for a whole file.
            let second = usize::try_from(options.bytes_per_second).ok().filter(|bytes| *bytes > 0);
            let query = Query::rows(ts, options.file_bytes.min(second.unwrap_or(usize::MAX)));
            return Box::pin(source.read_raw_region(range, query, add)).await;
        }
        // Under a low rate limit, a whole file would keep the checkpoint waiting.
        let deadline = executor::now() + options.copy_step;
        let (part, mut pages, mut bytes) = (writer.side.first_part(range).await?, Vec::new(), 0);
        let (mut rest, mut covered) = (Some(part.clone()), part);
        while let Some(range) =
            rest.take_if(|_| pages.is_empty() || (bytes < options.file_bytes && executor::now() < deadline))
        {
            let page = source.read(&range, Query::rows(ts, options.page_bytes)).await?;
            rate.charge(page.bytes).await;
            (rest, covered.end) = (range.after(&page.range), page.range.end.clone());
            bytes += page.encoded.iter().map(|row| size_of::<Bytes>() + row.len()).sum::<usize>();
            pages.push(page);
        }
        Box::pin(writer.add(&pages, ts)).await.map(|()| covered)
    }
}
