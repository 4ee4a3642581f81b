//! Flashback restores a region to its state at an earlier timestamp (`mvcc::txn::command::Flashback`).
//!
//! ```text
//!  prepare      close the region ─▶ resolve its locks ─▶ respond
//!  flash back   rewrite the old values ─▶ open the region ─▶ respond
//! ```
//!
//! A region may have millions of keys, so each step plans a batch on a new snapshot and writes it. All progress is
//! stored in the region and its data. A retry, at another leader or after a restart, resumes where the last call
//! stopped, and returns at once if no work is left.
//!
//! No latches are needed. A closed region rejects other writes, and two calls for one flashback write the same data.
//!
//! No replica starts to collect a closed region, but GC may have passed the version before a replica learned of the
//! flashback. A removed version looks like a key that did not exist, so each batch is checked against the GC horizon.
//! A flashback that fails this check can never finish, and opens the region again.

use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use mvcc::txn::command::Flashback;
use mvcc::txn::{Lock, LockFilter, LockScan, TimeStamp};
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb::Region;
use shard::import::{OpenGap, checkpoint_log, unmirrored};
use shard::{InjectedBug, RegionRead, WriteIntent};

use super::check_txn_range;
use super::commands::LOCKS_PER_BATCH;
use super::fault::has_bug;
use super::outcomes::{lock_resolver, undecided};
use super::scheduler::allow_on_almost_full_disk;
use super::timestamps::check_stored_ts;
use crate::request::Request;
use crate::state::pd_clock::SHORT_PD_TIMEOUT;
use crate::types::response::{CommandError, Outcome};

/// Bounds the records of regions that left this core while they were closed.
const CLOSURES_MAX: usize = 1 << 16;

/// The data that a flashback needs: an encoded range at a timestamp.
struct Source {
    version: TimeStamp,
    lower: Vec<u8>,
    upper: Vec<u8>,
}

impl Source {
    fn of(work: &Flashback, version: u64) -> Source {
        let (lower, upper) = work.remaining_range();
        Source { version: TimeStamp(version), lower: lower.to_vec(), upper: upper.to_vec() }
    }

    fn within<'a>(&'a self, region: &'a Region) -> (&'a [u8], &'a [u8]) {
        let ends = [&self.upper[..], &region.end_key[..]].into_iter().filter(|end| !end.is_empty());
        (self.lower.as_slice().max(&region.start_key[..]), ends.min().unwrap_or_default())
    }

    /// Checks that GC has removed nothing of it in the region of `read`.
    fn check(&self, read: &RegionRead) -> Outcome<()> {
        super::gc_horizon::check_read(read, self.version, [self.within(&read.region)]).map_err(|_| {
            CommandError::Request(format!(
                "GC life time is shorter than transaction duration: GC has removed versions that a flashback to {} \
                 needs in region {}; the flashback has ended there, and any keys that it has restored stay so; hold GC \
                 back and flash back to a later timestamp, or restore a backup",
                self.version.0, read.region.id
            ))
        })
    }
}

pub(crate) async fn kv_prepare_flashback(
    request: &mut Request,
    message: kv::PrepareFlashbackToVersionRequest,
) -> Outcome<kv::PrepareFlashbackToVersionResponse> {
    let (context, start_ts) = (allow_on_almost_full_disk(message.context.clone()), TimeStamp(message.start_ts));
    check_txn_range(request, &context, &message.start_key, &message.end_key)?;
    super::check_is_set("version", message.version)?;
    let _permit = request.admit_write(WriteIntent::New)?;
    let work = Flashback::prepare(&message)?;
    let source = Source::of(&work, message.version);
    request.check_flashback_version(source.version, (&source.lower, &source.upper))?;
    check_stored_ts(request, start_ts).await?;
    // Spare the region from being closed in vain. This read fails if it is closed already.
    if let Ok((_, read)) = request.leader_snapshot(&context).await {
        source.check(&read)?;
    }
    let closure = (start_ts, RegionId(context.region_id));
    if closed_region(request, &context, start_ts)?.is_none() {
        request.service.flashback_closures.borrow_mut().remove(&closure);
    }
    shard::admin::prepare_flashback(&*request.shard(&context)?, &context, start_ts).await?;
    record_closure(request, closure).await;
    if !has_bug(request, &context, InjectedBug::FlashbackRollsBackAll) {
        Box::pin(resolve_prewrites(request, &context, &message)).await?;
    }
    run_flashback(request, &context, start_ts, &source, work).await?;
    Ok(kv::PrepareFlashbackToVersionResponse::default())
}

pub(crate) async fn kv_flashback(
    request: &mut Request,
    message: kv::FlashbackToVersionRequest,
) -> Outcome<kv::FlashbackToVersionResponse> {
    let (context, start_ts) = (allow_on_almost_full_disk(message.context.clone()), TimeStamp(message.start_ts));
    check_txn_range(request, &context, &message.start_key, &message.end_key)?;
    super::check_is_set("version", message.version)?;
    let _permit = request.admit_write(WriteIntent::New)?;
    let work = Flashback::to_version(&message)?;
    if !message.end_key.is_empty() && message.start_key == message.end_key {
        // An empty range only opens the region.
        shard::admin::finish_flashback(&*request.shard(&context)?, &context, start_ts).await?;
        request.service.flashback_closures.borrow_mut().remove(&(start_ts, RegionId(context.region_id)));
        return Ok(kv::FlashbackToVersionResponse::default());
    }
    let source = Source::of(&work, message.version);
    // Later async commits and 1PCs must get a commit timestamp above the flashback's.
    let (service, commit_ts) = (request.service.clone(), TimeStamp(message.commit_ts));
    service.concurrency.validate_ts(&service.host, commit_ts).await?;
    check_stored_ts(request, commit_ts.max(start_ts)).await?;
    service.concurrency.update_max_ts(commit_ts);
    let region = RegionId(context.region_id);
    let position = || service.log_follower().map(|log| log.position(region));
    let Some(((subscriptions, resolved), closed)) = position().zip(closed_region(request, &context, start_ts)?) else {
        return commit_flashback(request, &context, start_ts, &source, work).await;
    };
    // If the timestamp was fetched before the preparation, a backup that was read in between has a gap.
    let range = <[_; 2]>::from(source.within(&closed)).map(Bytes::copy_from_slice);
    if resolved < commit_ts.0 {
        // A core that has not prepared the region cannot rule that out.
        if service.flashback_closures.borrow().get(&(start_ts, region)).is_none_or(|closed| *closed >= commit_ts) {
            let gap = Box::pin(OpenGap::new(&service.host, range.into())).await?;
            Box::pin(gap.close_as_logged_at(commit_ts.0)).await;
        }
        return commit_flashback(request, &context, start_ts, &source, work).await;
    }
    // Only the present subscriptions can log versions below their checkpoint, so all backups have a gap until then.
    let gap = Box::pin(OpenGap::new(&service.host, range.clone().into())).await?;
    let result = Box::pin(commit_flashback(request, &context, start_ts, &source, work)).await;
    let is_logged = result.is_ok()
        && Box::pin(checkpoint_log(&service.host, range.into())).await
        && position().is_some_and(|(now, _)| !now.is_empty() && now == subscriptions);
    match is_logged {
        true => Box::pin(gap.close_as_logged_at(commit_ts.0)).await,
        false => Box::pin(gap.close(true)).await,
    }
    result
}

/// Finishes the range's prewritten locks as their transactions end, and aborts those that are running. The locks that
/// stay can be rolled back: they have no data, or are the primaries of transactions that cannot commit in a closed region.
async fn resolve_prewrites(
    request: &mut Request,
    context: &Context,
    message: &kv::PrepareFlashbackToVersionRequest,
) -> Outcome<()> {
    let mut from = message.start_key.clone();
    loop {
        let (_, read) = request.leader_snapshot_at(context, TimeStamp(message.start_ts).prev()).await?;
        let (all, start, end) = (LockFilter::UpTo(TimeStamp::MAX), &read.region.start_key, &read.region.end_key);
        let scan = LockScan::new(all, &from, &message.end_key, start, end, LOCKS_PER_BATCH);
        let found = request.run_scan(&read, scan, 0).await?.into_locks();
        let Some((last, _)) = found.last().filter(|_| read.region.is_in_flashback) else { return Ok(()) };
        drop(read);
        from = [&last[..], &[0]].concat().into();
        let may_commit = |(key, lock): &&(Bytes, Lock)| {
            !lock.is_pessimistic() && !lock.is_shared && (lock.use_async_commit || lock.primary != *key)
        };
        let locks: Vec<_> = found.iter().filter(may_commit).map(|(key, lock)| lock.info(key)).collect();
        if !locks.is_empty() {
            lock_resolver(request)?.force(locks).await.map_err(|reason| undecided(request, context, &reason))?;
        }
    }
}

/// Records a timestamp above those of all backups that have read the closed region, if a log backup runs.
async fn record_closure(request: &Request, closure: (TimeStamp, RegionId)) {
    let service = &request.service;
    if service.log_follower().is_some()
        && let Ok(now) = service.concurrency.clock.fetch(&service.host, SHORT_PD_TIMEOUT).await
    {
        let known = &mut *service.flashback_closures.borrow_mut();
        if known.len() >= CLOSURES_MAX {
            known.pop_first();
        }
        known.entry(closure).or_insert(now);
    }
}

/// Returns the region if this flashback has closed it.
fn closed_region(request: &Request, context: &Context, start_ts: TimeStamp) -> Outcome<Option<Arc<Region>>> {
    let region = request.shard(context)?.region_by_id(RegionId(context.region_id));
    Ok(region.filter(|region| region.is_in_flashback && region.flashback_start_ts == start_ts.0))
}

async fn commit_flashback(
    request: &mut Request,
    context: &Context,
    start_ts: TimeStamp,
    source: &Source,
    work: Flashback,
) -> Outcome<kv::FlashbackToVersionResponse> {
    // A mirror's feed may have passed the commit timestamp before the region was closed.
    let (host, region) =
        (request.service.host.clone(), request.shard(context)?.region_by_id(RegionId(context.region_id)));
    let range = <[_; 2]>::from(source.within(&region.unwrap_or_default())).map(Bytes::copy_from_slice).into();
    unmirrored(&host, range, Box::pin(run_flashback(request, context, start_ts, source, work)), |_| true).await?;
    shard::admin::finish_flashback(&*request.shard(context)?, context, start_ts).await?;
    request.service.flashback_closures.borrow_mut().remove(&(start_ts, RegionId(context.region_id)));
    Ok(kv::FlashbackToVersionResponse::default())
}

/// Completes `work`. Fails if work is left and the region is not in this flashback.
async fn run_flashback(
    request: &mut Request,
    context: &Context,
    start_ts: TimeStamp,
    source: &Source,
    mut work: Flashback,
) -> Outcome<()> {
    loop {
        let (shard, read) = request.leader_snapshot_at(context, start_ts.prev()).await?;
        work = request.run_scan(&read, work.with_slice_bytes(request.service.config.flashback_batch_bytes), 0).await?;
        let checked = source
            .check(&read)
            .and_then(|()| request.check_flashback_version(source.version, (&source.lower, &source.upper)));
        drop(read);
        if checked.is_err() && !shard.ctx.config.is_injected(InjectedBug::GcOvertakesFlashback) {
            base::rare::reached("GC overtakes a flashback");
            shard::admin::finish_flashback(&shard, context, start_ts).await?;
            return checked;
        }
        let changes = work.drain();
        if changes.is_empty() {
            return Ok(());
        }
        let done = shard::admin::write_flashback(&shard, context, start_ts, changes, request.deadline).await?;
        request.tracker.record_write(&done);
    }
}
