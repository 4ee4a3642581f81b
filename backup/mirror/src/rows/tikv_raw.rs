//! Reads the raw keys of a TiKV with their timestamps and expiry times, which only the scan of a feed has.
//!
//! TiKV scans the whole region for each subscription, so one subscription serves all pages of a region.

use std::collections::BTreeMap;

use base::KeyRange;
use bytes::Bytes;
use client::{Change, ChangeFeed, FeedOptions};

use super::{Page, Query, row_of};
use crate::{Result, Side};

impl Side {
    /// Returns whether a range must be read with [`read_raw_region`](Self::read_raw_region).
    pub(crate) fn needs_raw_feed(&self, range: &KeyRange) -> bool {
        self.is_tikv && self.is_raw(&range.start)
    }

    /// Passes the pages of the first keys of a range to `take`, and returns those keys. The rows are the newest, and so
    /// may be later than the query's timestamp, or deletes. Deletes up to that timestamp are left out.
    pub(crate) async fn read_raw_region(
        &self,
        range: &KeyRange,
        query: Query,
        take: impl AsyncFn(Page) -> Result<()>,
    ) -> Result<KeyRange> {
        let whole = self.first_part(range).await?;
        let (range, extras) = (whole.clone(), Default::default());
        let options = FeedOptions { range, is_raw: true, checkpoint: 0, sort_bytes: query.bytes, extras };
        let (mut feed, mut rest) = (ChangeFeed::unsorted(self, options), whole.clone());
        let (mut newest, mut bytes, mut scanned) = (BTreeMap::<Bytes, Change>::new(), 0, Bytes::new());
        let page = |range, newest: BTreeMap<Bytes, Change>| {
            let kept = newest.into_values().filter(|change| change.value.is_some() || change.commit_ts > query.ts);
            Page::of(range, &kept.map(row_of).collect::<Vec<_>>())
        };
        let mut progressed_at = executor::now();
        while !feed.has_scanned() {
            if feed.was_interrupted() && rest.start > whole.start {
                return Ok(KeyRange { end: rest.start, ..whole });
            } else if executor::now().since(progressed_at) > self.timeouts.call + self.timeouts.retry {
                let cause = feed.last_failure().unwrap_or("it takes too long");
                return Err(self.error(format!("failed to read {rest}: {cause}")));
            }
            let changes = feed.next().await.map_err(|error| self.error(error))?;
            for change in changes.into_iter().filter(|change| change.range.is_none() && change.key >= rest.start) {
                // The query's timestamp is resolved, so such a row comes from the scan and not from a later write.
                if change.commit_ts <= query.ts {
                    scanned = change.key.clone();
                }
                if newest.get(&change.key).is_none_or(|known| known.commit_ts < change.commit_ts) {
                    bytes += size_of::<Change>() + change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
                    progressed_at = executor::now();
                    newest.insert(change.key.clone(), change);
                }
            }
            if bytes >= query.bytes && scanned > rest.start && feed.is_one_scan() {
                let (later, start) = (newest.split_off(&scanned), std::mem::replace(&mut rest.start, scanned.clone()));
                take(page(KeyRange { start, end: scanned.clone() }, std::mem::replace(&mut newest, later))).await?;
                (bytes, progressed_at) = (0, executor::now());
            }
        }
        take(page(rest, newest)).await.map(|()| whole)
    }
}
