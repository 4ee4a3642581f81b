//! One pass over all raw keys of both clusters. Each region in progress has a page of each cluster in memory.

use std::cell::RefCell;
use std::time::Duration;

use backup::{Progress, Unit};
use base::KeyRange;
use bytes::Bytes;
use client::Failure;
use futures_util::future::try_join;
use futures_util::{TryStreamExt as _, stream};
use proto::kvrpcpb::KvPair;

use super::raw::{CFS, Expiry, RawCf, now, size_of_pairs};
use super::{Copied, RawDifference, RawMismatch};
use crate::run::RateLimit;
use crate::{Error, Options, Result, Side};

/// The differences that a comparison names.
const EXAMPLES_MAX: usize = 20;
/// The regions of one step. The target is split for only these, because PD merges empty regions.
const REGIONS_PER_STEP: i32 = 256;
/// How long a step waits for the target's new regions.
const SPLIT_WAIT: Duration = Duration::from_secs(10);
const SCATTER_GROUP: &str = "basalt-mirror-copy";
/// A TTL is copied as the whole seconds that are left, so a copy outlives its original by the time that this takes. Expiry
/// times count as equal within this margin, and a key that expires within it may be absent on one side.
const EXPIRY_MARGIN_S: u64 = 10;

/// What a pass does about a key that differs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// As `Resume`, and it gives the empty target the source's regions.
    Fill,
    /// It writes a missing key, and fails on any other.
    Resume,
    /// It writes or deletes the key.
    Repair,
    /// It counts the key.
    Compare,
}

pub(super) struct Pass<'a> {
    pub(super) source: &'a Side,
    pub(super) target: &'a Side,
    pub(super) options: &'a Options,
    /// A TiKV store of the target that resolves timestamps.
    pub(super) resolving_store: Option<u64>,
    progress: &'a dyn Progress,
    rate: RateLimit,
    result: RefCell<Copied>,
}

/// A pair with its expiry.
type Entry<'a> = (&'a KvPair, Expiry);

impl<'a> Pass<'a> {
    pub(super) fn new([source, target]: [&'a Side; 2], options: &'a Options, progress: &'a dyn Progress) -> Pass<'a> {
        let rate = RateLimit::new(options.bytes_per_second);
        Pass { source, target, options, resolving_store: None, progress, rate, result: RefCell::default() }
    }

    pub(super) async fn run(&self, action: Action) -> Result<Copied> {
        let visit = async |range: KeyRange| {
            for cf in CFS {
                Box::pin(self.visit(cf, range.clone(), action)).await?;
            }
            Ok(())
        };
        let stage = if action == Action::Compare { "comparing" } else { "copying" };
        self.each_region(stage, action == Action::Fill, visit).await?;
        Ok(self.result.take())
    }

    /// Visits ranges that cover all keys, several at a time. They are the source's regions, unless those change meanwhile.
    pub(super) async fn each_region(
        &self,
        stage: &'static str,
        splits_target: bool,
        visit: impl AsyncFn(KeyRange) -> Result<()>,
    ) -> Result<()> {
        let (source, mut rest) = (self.source, Some(KeyRange::default()));
        let regions = source.count_regions(&KeyRange::default()).await.map_err(|error| source.error(error))?;
        self.progress.start(stage, regions, Unit::Regions);
        let visit = async |range| Box::pin(visit(range)).await.map(|()| self.progress.advance(1));
        while let Some(range) = rest {
            let parts = self.next_regions(&range).await?;
            rest = parts.last().and_then(|last| range.after(last));
            // The target splits and balances by itself too, only later.
            if splits_target && executor::timeout(SPLIT_WAIT, Box::pin(self.split_target(&parts))).await != Ok(Ok(())) {
                tracing::debug!("failed to split and scatter the target's regions in time");
            }
            let parts = stream::iter(parts.into_iter().map(Ok));
            parts.try_for_each_concurrent(self.options.concurrency.max(1), &visit).await?;
        }
        Ok(())
    }

    /// Cuts the start of an unbounded range at the ends of the source's regions.
    async fn next_regions(&self, range: &KeyRange) -> Result<Vec<KeyRange>> {
        let attempt = async || {
            let (regions, mut start) = (self.source.locate_all(range, REGIONS_PER_STEP).await?, range.start.clone());
            let ends = regions.into_iter().map(|region| region.range.end);
            let parts: Vec<_> =
                ends.map(|end| KeyRange { start: std::mem::replace(&mut start, end.clone()), end }).collect();
            if parts.is_empty() {
                Err(Failure::Transient(format!("no region of {range} has a leader")))
            } else {
                Ok(parts)
            }
        };
        self.source.retry("list the regions", attempt).await
    }

    async fn split_target(&self, parts: &[KeyRange]) -> client::Attempt<()> {
        let bounds: Vec<Bytes> = parts.iter().map(|part| part.end.clone()).filter(|end| !end.is_empty()).collect();
        let Some(end) = bounds.last().cloned() else { return Ok(()) };
        let (target, span) = (self.target, KeyRange { start: parts[0].start.clone(), end });
        target.pd.split_regions(bounds).await?;
        let ids = target.locate_all(&span, REGIONS_PER_STEP).await?.iter().map(|region| region.meta.id).collect();
        Ok(target.pd.scatter_regions(ids, SCATTER_GROUP).await?)
    }

    /// Waits out the time that reading `pairs` may take.
    pub(super) async fn charge(&self, pairs: &[KvPair]) {
        self.rate.charge(size_of_pairs(pairs) as u64).await;
    }

    async fn visit(&self, cf: &'static str, range: KeyRange, action: Action) -> Result<()> {
        let [source, target] = [self.source, self.target].map(|side| RawCf::new(side, cf, self.options));
        let mut rest = Some(range);
        while let Some(range) = rest {
            let (covered, pairs) = source.scan(&range).await?;
            self.charge(&pairs).await;
            self.count(|result| result.keys += pairs.len() as u64);
            self.count(|result| result.bytes += size_of_pairs(&pairs) as u64);
            let (mut unseen, mut pairs) = (Some(covered.clone()), &pairs[..]);
            while let Some(range) = unseen {
                let (part, present) = target.scan(&range).await?;
                let wanted;
                (wanted, pairs) =
                    pairs.split_at(pairs.partition_point(|pair| part.end.is_empty() || pair.key < part.end));
                let (wanted, present) = try_join(entries(&source, wanted), entries(&target, &present)).await?;
                self.settle((cf, &target), (&wanted, &present), action).await?;
                unseen = range.after(&part);
            }
            rest = range.after(&covered);
        }
        Ok(())
    }

    /// Acts on the differences between the source's and the target's entries of one range.
    async fn settle(
        &self,
        (cf, target): (&'static str, &RawCf<'_>),
        (wanted, present): (&[Entry<'_>], &[Entry<'_>]),
        action: Action,
    ) -> Result<()> {
        let (mut puts, mut deletes, soon) = (Vec::new(), Vec::new(), now() + EXPIRY_MARGIN_S);
        for (key, wanted, present) in join(wanted, present) {
            let Some(kind) = mismatch(wanted, present) else { continue };
            let is_expiring = [wanted, present].into_iter().flatten().all(|(_, expiry)| (1..=soon).contains(&expiry))
                && kind != RawMismatch::Value;
            match (action, wanted, present) {
                (Action::Fill | Action::Resume, Some(entry), None) | (Action::Repair, Some(entry), _) => {
                    puts.push(entry)
                }
                (Action::Repair, None, _) => deletes.push(key.clone()),
                _ if is_expiring => {}
                (Action::Compare, ..) => self.count(|result| {
                    result.differing += 1;
                    if result.examples.len() < EXAMPLES_MAX {
                        // A slice would keep the whole response in memory.
                        result.examples.push(RawDifference { cf, key: Bytes::copy_from_slice(key), kind });
                    }
                }),
                (Action::Fill | Action::Resume, ..) => return Err(self.foreign(cf, key)),
            }
        }
        if !puts.is_empty() || !deletes.is_empty() {
            self.check_writable(cf)?;
        }
        try_join(target.put(&puts), target.delete(&deletes)).await?;
        self.count(|result| result.written += puts.len() as u64);
        self.count(|result| result.deleted += deletes.len() as u64);
        Ok(())
    }

    /// To resolve timestamps, TiKV takes all writes to the write and lock CFs for those of transactions. It exits on a value
    /// that resembles a record, on two keys that differ only in their last 8 bytes, and on the delete of a lock.
    pub(super) fn check_writable(&self, cf: &str) -> Result<()> {
        let Some(store) = self.resolving_store.filter(|_| cf != CFS[0]) else { return Ok(()) };
        Err(Error::Refused(format!(
            "the copy must write raw keys to the CF {cf}, which can end TiKV store {store} of {}; restart its stores with \
             resolved-ts.enable = false",
            self.target
        )))
    }

    fn foreign(&self, cf: &str, key: &[u8]) -> Error {
        let (source, target, key) = (self.source, self.target, key.escape_ascii());
        Error::Refused(format!(
            "the key \"{key}\" in the CF {cf} of {target} is not a copy of what {source} has, so a client has written to \
             one of them; stop it, and add --repair to replace and delete such keys in {target}"
        ))
    }

    fn count(&self, change: impl FnOnce(&mut Copied)) {
        change(&mut self.result.borrow_mut());
    }
}

/// Returns the pairs that have not expired since their scan.
async fn entries<'a>(raw: &RawCf<'_>, pairs: &'a [KvPair]) -> Result<Vec<Entry<'a>>> {
    let expiries = raw.expiries(&pairs.iter().map(|pair| &pair.key).collect::<Vec<_>>()).await?;
    Ok(pairs.iter().zip(expiries).filter_map(|(pair, expiry)| Some((pair, expiry?))).collect())
}

/// Returns each key of two ascending lists, with its entry in each.
fn join<'a>(
    source: &[Entry<'a>],
    target: &[Entry<'a>],
) -> impl Iterator<Item = (&'a Bytes, Option<Entry<'a>>, Option<Entry<'a>>)> {
    let (mut source, mut target) = (source.iter().copied().peekable(), target.iter().copied().peekable());
    std::iter::from_fn(move || {
        let key = [source.peek(), target.peek()].into_iter().flatten().map(|&(pair, _)| &pair.key).min()?;
        Some((key, source.next_if(|(pair, _)| pair.key == key), target.next_if(|(pair, _)| pair.key == key)))
    })
}

fn mismatch(source: Option<Entry<'_>>, target: Option<Entry<'_>>) -> Option<RawMismatch> {
    match (source, target) {
        (_, None) => Some(RawMismatch::Missing),
        (None, _) => Some(RawMismatch::Extra),
        (Some((one, _)), Some((other, _))) if one.value != other.value => Some(RawMismatch::Value),
        (Some((_, one)), Some((_, other))) => (one.abs_diff(other) > EXPIRY_MARGIN_S).then_some(RawMismatch::Ttl),
    }
}
