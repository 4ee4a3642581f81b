//! `Rewind`: removes a region's locks, and its versions above a timestamp.

use base::{TimeStamp, keys};
use bytes::Bytes;
use cdc::Rewind;
use engine::{EngineSnapshot, RegionView};
use mvcc::txn::key;
use mvcc::{Cf, ReadError};
use proto::basalt::MirrorResponse;
use proto::kvrpcpb::KeyRange;
use shard::import::unlogged;
use shard::locks::{remove_memory_locks, with_pessimistic_locks};
use shard::{Access, InjectedBug, RegionError};

use super::call::{Call, CallError, Snapshot};
use crate::raw::write::allow_on_full_disk;

/// More deleted ranges of one call are reported as its whole range.
const DELETED_RANGES_MAX: usize = 16;

pub(super) async fn serve(mut call: Call) -> Result<MirrorResponse, CallError> {
    call.context = allow_on_full_disk(Some(call.context));
    let _turn = call.take_turn(Access::Rewinding).await?;
    end_flashback(&call).await?;
    let Snapshot { plan, read, view, start, end } = call.snapshot().await?;
    let keeps_versions = call.shard.ctx.config.is_injected(InjectedBug::RewindKeepsVersions);
    let (ts, is_raw, range) =
        (if keeps_versions { TimeStamp::MAX } else { call.ts() }, call.is_raw(), (start.clone(), end.clone()));
    let bytes_max = call.shard.ctx.config.entry_cut_bytes;
    let work = move || {
        let mut rewind = Rewind::new(bytes_max);
        let rest = plan_range(&mut rewind, &view, (&start, &end), (is_raw, ts))?;
        Ok::<_, ReadError>((rewind, rest, deleted_after(view.snapshot(), (&start, &end), ts)?))
    };
    let (Rewind { changes, removed, max_ts, removes_data, .. }, next_key, deleted) =
        plan.run(work).await.map_err(RegionError::from)??;
    let write = Box::pin(call.write(Access::Rewinding, read.term, changes));
    // A log backup may have the removed versions.
    if removes_data {
        unlogged(&call.host, range, write, |_| true).await?
    } else {
        write.await?
    }
    let in_memory = with_pessimistic_locks(&call.shard, call.region(), |locks| locks.first_keys(usize::MAX));
    remove_memory_locks(&call.shard, call.region(), &in_memory);
    Ok(MirrorResponse { next_key, keys: removed, max_ts, deleted, ..Default::default() })
}

pub(super) async fn serve_end_flashback(call: Call) -> Result<MirrorResponse, CallError> {
    let _turn = call.take_turn(Access::Fenced).await?;
    end_flashback(&call).await.map(|()| MirrorResponse::default())
}

async fn end_flashback(call: &Call) -> Result<(), CallError> {
    // A new leader may have yet to apply the start of a flashback.
    shard::read::wait_for_lease(&call.shard, call.region()).await?;
    match call.shard.region(&call.context) {
        Err(RegionError::FlashbackInProgress { start_ts, .. }) => {
            base::rare::reached("mirror ends a flashback");
            Ok(shard::admin::finish_flashback(&call.shard, &call.context, TimeStamp(start_ts)).await?)
        }
        open => Ok(open.map(drop)?),
    }
}

/// Returns the user key at which the next plan must start, if there is more to remove.
fn plan_range(
    rewind: &mut Rewind,
    view: &RegionView,
    (start, end): (&[u8], &[u8]),
    (is_raw, ts): (bool, TimeStamp),
) -> Result<Option<Bytes>, ReadError> {
    if !is_raw && !rewind.remove_locks(view, start, end)? {
        return Ok(Some(base::first_key_from(start).into()));
    }
    let cf = if is_raw { Cf::Default } else { Cf::Write };
    let rest = rewind.remove_versions(view, (cf, ts), view.keys_after(cf, start, end, ts.0))?;
    rest.map(|stored_key| key::decode(key::split(&stored_key)?.0)).transpose()
}

fn deleted_after(
    snapshot: &EngineSnapshot,
    (start, end): (&Bytes, &Bytes),
    TimeStamp(mut position): TimeStamp,
) -> Result<Vec<KeyRange>, ReadError> {
    let mut deleted = Vec::new();
    while keys::contains(start, end, start) && deleted.len() <= DELETED_RANGES_MAX {
        let page = shard::range_deletes_after(snapshot, position)?;
        let Some(last) = page.last() else { return Ok(deleted) };
        position = last.ts;
        let parts = page.iter().filter(|delete| !delete.is_import).filter_map(|delete| delete.within(start, end));
        deleted.extend(parts.map(|part| KeyRange { start_key: part.start, end_key: part.end }));
    }
    Ok(deleted.first().map(|_| KeyRange { start_key: start.clone(), end_key: end.clone() }).into_iter().collect())
}
