//! Reads a range of the primary at a checkpoint, and gives the standby the same rows.

use std::cell::Cell;

use base::TokenBucket;
use bytes::Bytes;
use client::KeyRange;

use super::session::Session;
use crate::rows::Query;
use crate::side::Lanes;
use crate::{Result, keys};

/// A page that is only hashed is this many times as large as one that is sent.
const HASHED_PAGES: usize = 4;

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

/// Reconciles ordered ranges. Returns the number of keys that it has changed.
pub(super) async fn ranges(session: &Session<'_>, ranges: Vec<KeyRange>, ts: u64) -> Result<u64> {
    let (lanes, changed) = (Lanes { count: session.options.concurrency, until: None }, Cell::new(0));
    let step = async |range: KeyRange| {
        let (covered, keys) = page(session, &range, ts).await?;
        changed.update(|changed| changed + keys);
        Ok(range.after(&covered))
    };
    session.source.in_lanes(keys::cut(&ranges, &session.parts()), lanes, step, || {}).await?;
    Ok(changed.get())
}

/// Reconciles the keys that TiKV's feed would drop, and returns whether any have changed.
pub(super) async fn polled(session: &Session<'_>, range: KeyRange, ts: u64) -> Result<bool> {
    let has_changed = ranges(session, vec![range.clone()], ts).await? > 0;
    if has_changed {
        isolate(session, range).await;
    }
    Ok(has_changed)
}

/// Tries to give those keys regions of their own, because their writes may end the subscriptions to the rest of a region.
pub(super) async fn isolate(session: &Session<'_>, range: KeyRange) {
    let (source, mut bounds) = (session.source, Vec::<Bytes>::new());
    for key in [range.start, range.end] {
        let stored = Bytes::from(base::codec::memcomparable(&key));
        // The cache may not know yet that PD has merged the regions again.
        let is_missing = source.locate(&stored).await.is_ok_and(|region| region.range.start != stored);
        bounds.extend(is_missing.then_some(stored));
    }
    if bounds.is_empty() {
        return;
    }
    let failure = match source.pd.split_regions(bounds).await {
        Ok(100..) => None,
        Ok(_) => Some("PD has not finished the split".to_owned()),
        Err(error) => Some(error.to_string()),
    };
    if !session.has_split_failed.replace(failure.is_some())
        && let Some(failure) = failure
    {
        session.progress.note(&format!(
            "warning: cannot split {source} at the keys `r` and `s`: {failure}; retrying. Until then, writes of keys \
             that start with `r` can stall the mirror"
        ));
    }
}

/// Reconciles the first keys of a range. Returns them, and how many it has changed.
pub(super) async fn page(session: &Session<'_>, range: &KeyRange, ts: u64) -> Result<(KeyRange, u64)> {
    let (source, target, bytes) = (session.source, session.writer.side, session.options.page_bytes);
    if source.is_tikv || target.is_tikv {
        return replace_page(session, range, ts).await;
    }
    // The hash leaves no value out, since one that is about to expire can still be read.
    let query = Query { ts, bytes: bytes * HASHED_PAGES, hash_expiry: Some(1) };
    let hashed = source.read(range, query).await?;
    session.rate.charge(hashed.bytes).await;
    let (mut rest, mut changed) = (Some(hashed.range.clone()), 0);
    if target.has_hash(&hashed, query).await? {
        rest = None;
    }
    while let Some(range) = rest {
        let (covered, keys) = replace_page(session, &range, ts).await?;
        (rest, changed) = (range.after(&covered), changed + keys);
    }
    Ok((hashed.range, changed))
}

async fn replace_page(session: &Session<'_>, range: &KeyRange, ts: u64) -> Result<(KeyRange, u64)> {
    let page = session.source.read(range, Query::rows(ts, session.options.page_bytes)).await?;
    session.rate.charge(page.bytes).await;
    let changed = session.writer.replace(&page.range, ts, &session.source.decode(&page.encoded)?).await?;
    Ok((page.range, changed))
}
