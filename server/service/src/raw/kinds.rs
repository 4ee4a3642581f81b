//! Keeps raw and transactional requests away from each other's keys under API V1 (`mvcc::kinds`).
//!
//! A range delete first searches its range for the other kind. A fence keeps that kind's writes out from before the search
//! until the delete is applied. Without such keys, it stays one range deletion in one Raft entry.

use base::RegionId;
use bytes::Bytes;
use mvcc::kinds::{Kind, KindSearch, is_transactional, may_be_transactional, with_whole_keys};
use mvcc::raw::{RawRange, RawReader, ScanOptions, ScanState};
use mvcc::{Cf, Modify};
use proto::kvrpcpb::Context;

use super::check_keys;
use super::order::Stamp;
use super::write::write_with;
use crate::request::Request;
use crate::state::fences::{Fence, Fences};
use crate::types::response::{CommandError, Outcome};
use engine::RegionView;
use shard::{InjectedBug, RegionError, WriteOptions, hex};

/// Keys per write of a range delete that has to spare transactional keys.
const KEYS_PER_DELETE: usize = 256;
/// The prefix of TiDB's schema. `br restore point` writes its versions with raw puts.
const SCHEMA_PREFIX: &[u8] = b"mDB";

/// A range that the other kind cannot write to while this exists.
pub(crate) struct Searched<'a> {
    _fence: Fence<'a>,
    /// The term in which the fence holds.
    pub(crate) term: u64,
    /// A stored key of that kind.
    pub(crate) found: Option<Bytes>,
}

/// Returns the key of a put or a delete.
fn point_key(change: &Modify) -> Option<(Cf, &Bytes)> {
    match change {
        Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => Some((*cf, key)),
        Modify::DeleteRange { .. } => None,
    }
}

/// Returns whether raw `changes` need [`check_beside_transactions`].
#[inline]
pub(super) fn may_meet_transactions(request: &Request, changes: &[Modify]) -> bool {
    request.service.raw_fences.has_closed()
        || changes.iter().filter_map(point_key).any(|(_, key)| may_be_transactional(key))
}

/// Waits for the transactional range deletes around raw `changes`, and refuses those that hit a transactional key.
pub(super) async fn check_beside_transactions(
    request: &mut Request,
    context: &Context,
    changes: &[Modify],
) -> Outcome<()> {
    let keys = || changes.iter().filter_map(point_key);
    request
        .service
        .raw_fences
        .wait_for(|start, end| keys().any(|(_, key)| base::keys::contains(start, end, key)))
        .await?;
    let is_restore = |change: &Modify| matches!(change, Modify::Put { key, .. } if key.starts_with(SCHEMA_PREFIX));
    let others = changes.iter().filter(|change| !is_restore(change)).filter_map(point_key);
    let suspects: Vec<_> =
        others.filter(|(_, key)| may_be_transactional(key)).map(|(cf, key)| (cf, key.clone())).collect();
    if suspects.is_empty() {
        return Ok(());
    }
    let (_, read) = request.leader_snapshot(context).await?;
    check_keys(request, &read, suspects.iter().map(|(_, key)| key))?;
    let count = suspects.len();
    let find = move |view: &RegionView| {
        for (cf, key) in &suspects {
            if is_transactional(view, *cf, key)? {
                return Ok(Some(hex(key)));
            }
        }
        Ok(None)
    };
    match request.point_read(&read, count, |_| 0, find).await? {
        Some(key) => Err(CommandError::Request(format!(
            "the raw key {key} is part of a transactional key's records; change that key in a transaction"
        ))),
        None => Ok(()),
    }
}

/// Runs `work` in a task of its own, so that a client's disconnect cannot open its fence early.
pub(crate) async fn detached<T: 'static>(
    request: &mut Request,
    work: impl AsyncFnOnce(&mut Request) -> T + 'static,
) -> T {
    let mut inner = request.fork();
    let task = async move { (Box::pin(work(&mut inner)).await, inner.tracker, inner.region.get()) };
    let (result, tracker, region) = executor::spawn_local(executor::Class::Foreground, task).await;
    request.tracker = tracker;
    request.region.set(region);
    result
}

/// Closes a range of stored keys in `fences`, which are those of `kind`, and searches it for that kind.
pub(crate) async fn search_fenced<'a>(
    request: &mut Request,
    context: &Context,
    kind: Kind,
    fences: &'a Fences,
    (start, end): (Bytes, Bytes),
) -> Outcome<Searched<'a>> {
    let (search, shard) = (KindSearch::new(kind, &start, end.clone()), request.shard(context)?);
    // The fence binds only the writes that this leader takes.
    let term = shard.check_accepts_write(context)?;
    let _fence = fences.close((start, end), request.service.concurrency.max_ts());
    fences.drain(RegionId(context.region_id)).await?;
    let (_, read) = request.leader_snapshot(context).await?;
    let found = request.run_scan(&read, search, 0).await?.into_found();
    let found = found.filter(|_| !shard.ctx.config.is_injected(InjectedBug::RangeDeleteIgnoresKind));
    Ok(Searched { _fence, term, found })
}

/// Deletes the raw keys of a range. The caller must not cancel it, which would open the fence early.
pub(super) async fn delete_raw_range(
    request: &mut Request,
    context: &Context,
    reader: RawReader,
    range: RawRange,
) -> Outcome<()> {
    let (service, covered) = (request.service.clone(), with_whole_keys(&range.start, &range.end));
    let searched = search_fenced(request, context, Kind::Transactional, &service.fences, covered).await?;
    if searched.found.is_some() {
        drop(searched);
        return delete_each(request, context, reader, range).await;
    }
    let changes = vec![Modify::DeleteRange { cf: reader.cf, start: range.start, end: range.end }];
    let options = WriteOptions { term: Some(searched.term), ..Default::default() };
    write_with(request, context, changes, options, Stamp::default()).await
}

async fn delete_each(request: &mut Request, context: &Context, reader: RawReader, mut range: RawRange) -> Outcome<()> {
    let options = ScanOptions { reverse: false, key_only: true, limit: KEYS_PER_DELETE };
    let (_, read) = request.leader_snapshot(context).await?;
    let (start, end) = (&read.region.start_key, &read.region.end_key);
    check_keys(request, &read, [&range.start])?;
    if !end.is_empty() && range.end > *end {
        let region = Box::new((*read.region).clone());
        return Err(RegionError::KeyNotInRegion { key: range.end.to_vec(), region }.into());
    }
    loop {
        let scan = ScanState::new(reader, options, &range, start, end).without_transactions();
        let pairs = request.run_scan(&read, scan, 0).await?.into_pairs().decode();
        let Some(last) = pairs.last() else { return Ok(()) };
        range.start = [&last.key[..], &[0]].concat().into();
        let changes = pairs.into_iter().map(|pair| Modify::Delete { cf: reader.cf, key: pair.key }).collect();
        write_with(request, context, changes, WriteOptions::default(), Stamp::default()).await?;
    }
}
