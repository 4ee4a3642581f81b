//! The limits on the timestamps of all callers. Authorization has stricter ones for tenants.

use base::{RegionId, TimeStamp};
use proto::kvrpcpb::{Context, RequestOrigin};
use shard::{InjectedBug, RegionError};

use super::fault::has_bug;
use crate::request::Request;
use crate::state::pd_clock::{StoredTsError, busy};
use crate::types::response::{CommandError, Outcome};

/// Checks the timestamp that a command of lock resolution raises `max_ts` to. As in TiKV, only TiDB may be ahead of
/// PD: some tools derive this timestamp from their own clocks.
pub(super) async fn check_resolver_ts(request: &Request, context: &Context, ts: TimeStamp) -> Outcome<()> {
    let (concurrency, host) = (&request.service.concurrency, &request.service.host);
    let may_drift =
        context.request_origin() == RequestOrigin::TiDb || has_bug(request, context, InjectedBug::ResolverMayDrift);
    if may_drift || ts.is_max() || ts <= concurrency.max_ts() {
        return Ok(());
    }
    let checked = concurrency.clock.check_reached(host, ts).await;
    if let Err(RegionError::ServerIsBusy { .. }) = checked {
        concurrency.clock.report_unconfirmed(host, RegionId(context.region_id), ts);
    }
    Ok(checked?)
}

/// Returns whether `ts` is known to be too far ahead to be stored.
pub(super) async fn is_future(request: &Request, ts: TimeStamp) -> bool {
    matches!(
        request.service.concurrency.clock.check_stored(&request.service.host, ts).await,
        Err(StoredTsError::Future(_))
    )
}

/// Checks the highest timestamp that a command may store.
pub(super) async fn check_stored_ts(request: &Request, ts: TimeStamp) -> Outcome<()> {
    request.service.concurrency.clock.check_stored(&request.service.host, ts).await.map_err(|error| match error {
        StoredTsError::Future(reason) => CommandError::Request(reason),
        StoredTsError::Unchecked(reason) => busy(reason).into(),
    })
}
