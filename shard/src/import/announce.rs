//! Leaves the record of an import, from which incremental backups and watches learn of versions below their timestamps.
//!
//! The record is a Raft write of its own before the import, so no failure leaves an import without one. Backups wait from
//! before its timestamp until the import has ended. One that lacks the import therefore has a lower timestamp.
//! Only the shard that wrote the record holds backups off, so the import fails if the region has left it meanwhile.

use std::rc::Rc;
use std::sync::Arc;

use base::{RegionId, keys};
use bytes::Bytes;
use mvcc::{Cf, Modify};
use proto::kvrpcpb::Context;

use crate::WriteOptions;
use crate::import::on_shard;
use crate::router::core::CoreHost;
use crate::state::{Purpose, RangeChange, RangePlan, RunningChange, Shard};
use crate::types::{ApiMode, InjectedBug, RegionError, busy};

/// Keeps backups out of a range.
#[derive(Clone)]
pub struct Announced {
    _change: Arc<RunningChange>,
    plan: RangePlan,
    term: u64,
}

impl Announced {
    /// Fails if the region has left the shard that holds backups off. Returns the context for the import's proposal,
    /// which is refused if another peer has led the region meanwhile.
    pub(super) fn confine(announced: Option<&Announced>, context: Context) -> Result<Context, RegionError> {
        let Some(Announced { plan, term, .. }) = announced else { return Ok(context) };
        plan.check()?;
        Ok(Context { term: *term, ..context })
    }
}

/// Returns whether an import into these CFs has keys with versions.
pub(super) fn has_versions(host: &CoreHost, mut cfs: impl Iterator<Item = Cf>) -> bool {
    cfs.any(|cf| cf == Cf::Write || host.node.api == ApiMode::V2)
}

/// Records an import of the stored keys `[first, end)`. `now` allocates a timestamp. Keep the result until the import ends.
///
/// # Errors
/// Those of a write, but never [`RegionError::Undetermined`].
pub async fn announce(
    host: &CoreHost,
    context: &Context,
    (first, end): (Bytes, Bytes),
    now: impl Future<Output = u64>,
) -> Result<Announced, RegionError> {
    let (region, checked) = (RegionId(context.region_id), context.clone());
    let length = base::codec::decode_memcomparable(&first).map_or(first.len(), |(_, used)| used);
    let hold_backups = async move |shard: Rc<Shard>| {
        shard.check_accepts_write(&checked)?;
        let bounds = shard.region(&checked)?;
        let start = first.slice(..length).max(bounds.start_key.clone());
        let end = if keys::ends_before(&end, &bounds.end_key) { end } else { bounds.end_key.clone() };
        let term = shard.peers.find(region)?.role.term;
        let plan = RangePlan::begin_at(&shard, region, Purpose::Import)?;
        let _change = shard.peers.plans.start_change(RangeChange::AnnouncedImport, &start, &end);
        Ok((Announced { _change, plan, term }, start, end))
    };
    let (announced, start, end) = on_shard(host, region, RegionError::Closing, hold_backups).await?;
    let (context, range_delete_ts) = (context.clone(), now.await);
    let write = async move |shard: Rc<Shard>| {
        // Keys outside the region fail the import itself.
        if !keys::contains(&start, &end, &start) || shard.ctx.config.is_injected(InjectedBug::ImportLeavesNoRecord) {
            return Ok(());
        }
        let options = WriteOptions { range_delete_ts, announces_import: true, ..Default::default() };
        shard.write_with(&context, vec![Modify::DeleteRange { cf: Cf::Write, start, end }], options).await.map(drop)
    };
    match on_shard(host, region, RegionError::Closing, write).await {
        Err(error) if error.is_undetermined() => Err(busy("the region has not confirmed the record of the import")),
        outcome => outcome.map(|()| announced),
    }
}
