//! The limits on the timestamps of all callers. Authorization has stricter ones for tenants.

use base::{RegionId, TimeStamp};
use proto::kvrpcpb::{Context, RequestOrigin};
use shard::{InjectedBug, RegionError};

use crate::request::Request;
use crate::state::pd_clock::{StoredTsError, busy};
use crate::types::response::{CommandError, Outcome};

impl Request {
    /// Checks the timestamp that a command of lock resolution raises `max_ts` to. As in TiKV, only TiDB may be ahead of
    /// PD: some tools derive this timestamp from their own clocks.
    pub(super) async fn check_resolver_ts(&self, context: &Context, ts: TimeStamp) -> Outcome<()> {
        let (concurrency, host) = (&self.service.concurrency, &self.service.host);
        let may_drift =
            context.request_origin() == RequestOrigin::TiDb || self.has_bug(context, InjectedBug::ResolverMayDrift);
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
    pub(super) async fn is_future(&self, ts: TimeStamp) -> bool {
        matches!(
            self.service.concurrency.clock.check_stored(&self.service.host, ts).await,
            Err(StoredTsError::Future(_))
        )
    }

    /// Checks the highest timestamp that a command may store.
    pub(super) async fn check_stored_ts(&self, ts: TimeStamp) -> Outcome<()> {
        self.service.concurrency.clock.check_stored(&self.service.host, ts).await.map_err(|error| match error {
            StoredTsError::Future(reason) => CommandError::Request(reason),
            StoredTsError::Unchecked(reason) => busy(reason).into(),
        })
    }
}
