//! Keeps the commit timestamps of async commit and 1PC within PD's time.
//!
//! They are above `max_ts`, which any read may raise ahead of PD. A commit up there would be acknowledged, and then missed by
//! the next transactions. If `max_ts` is clearly ahead, the prewrite therefore falls back to 2PC, or is refused if its client
//! does not expect that. Otherwise PD confirms it during the write, and the response waits for both.

use std::rc::Rc;

use base::{RegionId, TimeStamp};
use shard::RegionError;

use crate::TikvService;
use crate::state::pd_clock::SHORT_PD_TIMEOUT;

/// Where `max_ts` lies for one prewrite.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lead {
    /// PD has reached it, or the transaction's own timestamps are ahead of PD too.
    Harmless,
    /// PD has reached it, or will within a moment.
    Unconfirmed,
    Ahead,
}

impl Lead {
    /// `own_ts` is the highest timestamp of the prewrite.
    pub(super) fn of(service: &TikvService, own_ts: TimeStamp) -> Lead {
        let (clock, max_ts) = (&service.concurrency.clock, service.concurrency.max_ts());
        if max_ts <= own_ts.max(clock.newest()) || !clock.seems_reached(own_ts) {
            Lead::Harmless
        } else if clock.seems_reached(max_ts) {
            Lead::Unconfirmed
        } else {
            Lead::Ahead
        }
    }
}

/// Returns whether [`Lead::of`] would rest on an estimate of PD's clock that may be outdated.
pub(super) fn needs_estimate(service: &TikvService, own_ts: TimeStamp) -> bool {
    let (clock, max_ts) = (&service.concurrency.clock, service.concurrency.max_ts());
    max_ts > own_ts.max(clock.newest()) && !clock.seems_reached(max_ts)
}

/// Renews the estimate of PD's clock. If PD does not respond, the old one stays.
pub(super) async fn renew_estimate(service: &TikvService) {
    let concurrency = &service.concurrency;
    drop(concurrency.clock.confirm(&service.host, concurrency.max_ts(), SHORT_PD_TIMEOUT).await);
}

/// Waits until PD has reached an [unconfirmed](Lead::Unconfirmed) `max_ts`. If PD does not respond, the wait for it has
/// outlasted the lead. If its clock stays behind, the commit is written but cannot be acknowledged.
pub(super) async fn confirm(service: Rc<TikvService>, region: RegionId, max_ts: TimeStamp) -> Result<(), RegionError> {
    let (clock, host) = (&service.concurrency.clock, &service.host);
    match clock.confirm(host, max_ts, SHORT_PD_TIMEOUT).await {
        Ok(newest) if max_ts <= newest => {}
        Ok(_) if clock.wait_for(host, max_ts).await == Ok(false) => return Err(RegionError::Undetermined),
        Ok(_) => {}
        Err(_) => clock.report_unconfirmed(host, region, max_ts),
    }
    Ok(())
}
