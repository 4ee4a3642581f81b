//! A cluster's regions: a cache of them, requests to their leaders, and work on many at a time.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use base::Instant;
use base::KeyRange;
use base::KeySet;
use base::codec::memcomparable;
use bytes::Bytes;
use client::{Attempt, Extent, Failure, LockPolicy, Region};
use futures_util::{TryStreamExt as _, stream};
use proto::basalt::{MirrorClient, MirrorRequest, MirrorResponse};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::{CallContext, Status};

use super::Side;
use crate::Result;

const REGIONS_PER_LOOKUP: i32 = 64;

/// By start key.
#[derive(Default)]
pub(super) struct RegionCache(RefCell<BTreeMap<Bytes, Rc<Region>>>);

impl RegionCache {
    fn get(&self, stored: &[u8]) -> Option<Rc<Region>> {
        use std::ops::Bound::{Included, Unbounded};
        let regions = self.0.borrow();
        let (_, region) = regions.range::<[u8], _>((Unbounded, Included(stored))).next_back()?;
        base::keys::contains(&region.range.start, &region.range.end, stored).then(|| region.clone())
    }

    fn insert(&self, region: Region) {
        let regions = &mut *self.0.borrow_mut();
        let later = regions.range(region.range.start.clone()..).map(|(start, _)| start.clone());
        let covered: Vec<Bytes> =
            later.take_while(|start| region.range.end.is_empty() || *start < region.range.end).collect();
        covered.iter().for_each(|start| drop(regions.remove(start)));
        regions.insert(region.range.start.clone(), Rc::new(region));
    }
}

/// How [`Side::in_lanes`] works.
pub(crate) struct Lanes {
    /// The regions at a time.
    pub(crate) count: usize,
    /// When to stop. The steps that have begun still finish.
    pub(crate) until: Option<Instant>,
}

impl Side {
    /// Returns the region of a user key, which may be out of date.
    pub(crate) async fn region_of(&self, key: &[u8]) -> Attempt<Rc<Region>> {
        let stored = KeyRange { start: memcomparable(key).into(), end: Bytes::new() };
        if let Some(region) = self.regions.get(&stored.start) {
            return Ok(region);
        }
        self.locate_all(&stored, REGIONS_PER_LOOKUP).await?.into_iter().for_each(|region| self.regions.insert(region));
        let leaderless = || Failure::Transient(format!("the region of key \"{}\" has no leader", key.escape_ascii()));
        self.regions.get(&stored.start).ok_or_else(leaderless)
    }

    /// Drops all cached regions.
    pub(crate) fn forget_regions(&self) {
        self.regions.0.take();
    }

    /// Retries `attempt` with the first region of a range of user keys, and the part of the range in it.
    pub(crate) async fn on_first_region<T>(
        &self,
        action: &'static str,
        range: &KeyRange,
        attempt: impl AsyncFn(&Region, KeyRange) -> Attempt<T>,
    ) -> Result<T> {
        self.retry(action, async || {
            let region = self.region_of(&range.start).await?;
            let part = region.range.user_keys().and_then(|keys| keys.intersect(range));
            let outcome =
                attempt(&region, part.ok_or_else(|| Failure::Permanent(format!("{range} has no keys")))?).await;
            outcome.inspect_err(|_| drop(self.regions.0.borrow_mut().remove(&region.range.start)))
        })
        .await
    }

    /// Returns the part of a range in its first region.
    pub(crate) async fn first_part(&self, range: &KeyRange) -> Result<KeyRange> {
        self.on_first_region("find a region", range, async |_, part| Ok(part)).await
    }

    /// Tries to give the keys that start with `r` regions of their own. On a TiKV under API V1, their writes may end the
    /// subscriptions to the rest of a region.
    pub(crate) async fn isolate_r_keys(&self) -> Result<(), String> {
        let (KeyRange { start, end }, mut bounds) = (crate::keys::r_keys().encode(), Vec::new());
        for stored in [start, end] {
            // The cache may not know yet that PD has merged the regions again.
            let is_missing = self.locate(&stored).await.is_ok_and(|region| region.range.start != stored);
            bounds.extend(is_missing.then_some(stored));
        }
        if bounds.is_empty() {
            return Ok(());
        }
        match self.pd.split_regions(bounds).await.map_err(|error| error.to_string())? {
            100.. => Ok(()),
            _ => Err("PD has not finished the split".into()),
        }
    }

    /// Sends a call of `basalt.Mirror` about `part` to the region's leader, once. Returns the keys that it has covered too.
    pub(crate) async fn call_leader(
        &self,
        (region, part): (&Region, KeyRange),
        request: MirrorRequest,
        call: impl AsyncFn(&MirrorClient<net::Channel>, CallContext, &MirrorRequest) -> Result<MirrorResponse, Status>,
    ) -> Attempt<(MirrorResponse, KeyRange)> {
        let context = Some(Context { cluster_id: self.pd.cluster_id(), ..self.context(region, &part.start) });
        let range = Some(kv::KeyRange { start_key: part.start.clone(), end_key: part.end.clone() });
        let node = MirrorClient::new(self.channel(region.leader.store_id).await?);
        let mut response = call(&node, self.call_context(), &MirrorRequest { context, range, ..request }).await?;
        client::check(response.region_error.take())?;
        // A slice would keep the whole response in memory.
        let end = response.next_key.as_ref().map_or(part.end, |key| Bytes::copy_from_slice(key));
        Ok((response, KeyRange { start: part.start, end }))
    }

    /// Resolves the locks among the errors of a response. Returns `None` if it has no errors, and otherwise the pushed
    /// transactions.
    pub(crate) async fn clear_obstacles(
        &self,
        errors: impl Iterator<Item = &kv::KeyError>,
        policy: LockPolicy,
    ) -> Attempt<Option<Vec<u64>>> {
        let lock_of = |error: &kv::KeyError| match &error.locked {
            Some(lock) => Ok(kv::LockInfo::clone(lock)),
            None if error.conflict.is_some() => Err(Failure::Transient("another writer has changed a key".into())),
            None => Err(Failure::Unknown(client::describe_key_error(error))),
        };
        let locks = errors.map(lock_of).collect::<Attempt<Vec<_>>>()?;
        if locks.is_empty() {
            return Ok(None);
        }
        let resolution = Box::pin(self.resolve_locks(&locks, policy, Extent::Keys)).await;
        Ok(Some(resolution.map_err(|error| Failure::Unknown(error.to_string()))?.pushed))
    }

    /// Runs `step` until it has covered the ordered `ranges`, for several regions at a time. It takes what is left of a
    /// region, and returns what it leaves. `on_region` counts the finished ones. Returns the ranges that are left in the end.
    pub(crate) async fn in_lanes(
        &self,
        ranges: Vec<KeyRange>,
        lanes: Lanes,
        step: impl AsyncFn(KeyRange) -> Result<Option<KeyRange>>,
        on_region: impl Fn(),
    ) -> Result<Vec<KeyRange>> {
        let (queue, left) = (RefCell::new(VecDeque::from(ranges)), RefCell::new(Vec::new()));
        let is_over = || lanes.until.is_some_and(|until| executor::now() >= until);
        let next_part = async |is_first: bool| {
            let Some(range) = queue.borrow_mut().pop_front_if(|_| is_first || !is_over()) else { return Ok(None) };
            let part = self.first_part(&range).await?;
            range.after(&part).into_iter().for_each(|rest| queue.borrow_mut().push_front(rest));
            Ok(Some((part, false)))
        };
        let finish = async |mut part: KeyRange| {
            while let Some(rest) = Box::pin(step(part)).await? {
                if is_over() {
                    left.borrow_mut().push(rest);
                    return Ok(());
                }
                part = rest;
            }
            on_region();
            Ok(())
        };
        stream::try_unfold(true, &next_part).try_for_each_concurrent(lanes.count.max(1), &finish).await?;
        Ok(KeySet::union(left.take().into_iter().chain(queue.take())))
    }
}
