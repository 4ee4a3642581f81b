//! `Remove`: takes the versions up to a timestamp out of a range, with range deletions.
//!
//! The keys that have later versions must keep those. They get a delete at the timestamp instead, and the deletions cover
//! the stretches between them.

use std::collections::BTreeSet;

use bytes::Bytes;
use cdc::Replacement;
use engine::RegionView;
use mvcc::txn::key;
use mvcc::{Cf, Modify, ReadError};
use proto::basalt::MirrorResponse;
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use proto::rpc::Status;
use shard::import::unlogged;
use shard::{Access, InjectedBug, RegionError, WriteOptions};

use super::call::{Call, CallError, reload};
use super::write::{replace_in, to_changes};
use crate::raw::write::allow_on_full_disk;

/// With more keys that have later versions, the range deletions would slow reads down. Each key is deleted instead.
const LATER_KEYS_MAX: usize = 512;

pub(super) async fn serve(mut call: Call) -> Result<MirrorResponse, CallError> {
    call.context = allow_on_full_disk(Some(call.context));
    let access = listed_access(&call).await?;
    let _turn = call.take_turn(access).await?;
    let snapshot = call.snapshot().await?;
    let (view, range, ts) = (snapshot.view.clone(), (snapshot.start.clone(), snapshot.end.clone()), call.request.ts);
    if !base::keys::contains(&range.0, &range.1, &range.0) {
        return Ok(MirrorResponse::default());
    }
    let (bounds, cf) = (range.clone(), if call.is_raw() { Cf::Default } else { Cf::Write });
    let mut later =
        snapshot.plan.run(move || later_keys(&view, cf, &bounds, ts)).await.map_err(RegionError::from)??;
    if call.shard.ctx.config.is_injected(InjectedBug::RemovalTakesLaterVersions) {
        later.clear();
    }
    let changes = plan(&call, &later, &range)?;
    if later.len() > LATER_KEYS_MAX || !shard::fits_one_entry(&call.shard, &changes) {
        return replace_in((&call, &snapshot), access, Replacement::new(Vec::new(), ts)).await;
    }
    base::rare::reached("mirror removes a range at once");
    let options = WriteOptions { term: Some(snapshot.read.term), range_delete_ts: ts, ..Default::default() };
    unlogged(&call.host, range, Box::pin(call.write_with(access, changes, options)), |_| true).await?;
    call.shard.record_range_deletion(call.region());
    Ok(MirrorResponse::default())
}

/// Returns the cluster's access once the node knows the removal, and so serves no read that it would falsify.
async fn listed_access(call: &Call) -> Result<Access, CallError> {
    let listed = || {
        let view = call.host.node.resources.mirror.view()?;
        let is_listed = !view.removals.is_empty() && view.removals_ts.checked_sub(1) == Some(call.request.ts);
        (is_listed && view.is_standby() && view.generation >= call.request.generation).then_some(view.access)
    };
    if listed().is_none() {
        reload(&call.host).await?;
    }
    Ok(listed().ok_or_else(|| Status::invalid_argument("the mirror's record lists no such removal"))?)
}

/// Returns the encoded keys with a version above `ts`, or more than [`LATER_KEYS_MAX`] of them. Blocks.
fn later_keys(view: &RegionView, cf: Cf, (start, end): &(Bytes, Bytes), ts: u64) -> Result<BTreeSet<Bytes>, ReadError> {
    let mut later = BTreeSet::new();
    for stored_key in view.keys_after(cf, start, end, ts).filter_map(Result::transpose) {
        let stored_key = stored_key?;
        later.insert(stored_key.slice_ref(key::split(&stored_key)?.0));
        if later.len() > LATER_KEYS_MAX {
            break;
        }
    }
    Ok(later)
}

fn plan(call: &Call, later: &BTreeSet<Bytes>, (start, end): &(Bytes, Bytes)) -> Result<Vec<Modify>, ReadError> {
    let (ts, op_type) = (call.request.ts, OpType::Delete.into());
    let delete = |encoded: &Bytes| {
        key::decode(encoded).map(|key| Row { key, op_type, start_ts: ts, commit_ts: ts, ..Row::default() })
    };
    let mut changes = to_changes(call.is_api_v2(), &later.iter().map(delete).collect::<Result<Vec<_>, _>>()?);
    let starts = std::iter::once(start.clone()).chain(later.iter().map(|encoded| key::after(encoded).into()));
    let stretches = starts.zip(later.iter().chain([end]).cloned());
    let cfs: &[Cf] = if call.is_raw() { &[Cf::Default] } else { &[Cf::Default, Cf::Write] };
    for (start, end) in stretches.filter(|(start, end)| base::keys::contains(start, end, start)) {
        changes.extend(cfs.iter().map(|cf| Modify::DeleteRange { cf: *cf, start: start.clone(), end: end.clone() }));
    }
    Ok(changes)
}
