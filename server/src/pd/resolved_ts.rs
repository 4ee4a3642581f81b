//! Core 0 has all cores resolve their regions (`service/txn/resolved.rs`), and tells the placement driver how far the store is.
//! Clients ask there how old a stale read must be, and TiDB up to when it may flash back.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use mvcc::txn::TimeStamp;
use pd_client::{PdClient, PdClientError};
use shard::{Control, CoreHost, Resolved};

use crate::coordinator::Coordinator;

/// One round after each `pause`; none if that is zero.
pub(crate) async fn advance(coordinator: Rc<Coordinator>, pause: Duration) {
    let (Ok(host), Ok(pd), false) = (coordinator.host(), coordinator.pd(), pause.is_zero()) else { return };
    loop {
        executor::sleep(pause).await;
        if let Err(error) = round(&coordinator, &host, &pd).await {
            tracing::debug!(%error, "the resolved timestamp stays");
        }
    }
}

async fn round(coordinator: &Coordinator, host: &CoreHost, pd: &PdClient) -> Result<(), PdClientError> {
    let fresh = TimeStamp(pd.timestamps(1).await?);
    let Some(of_cores) = host.ask_all(|reply| Control::Resolve { fresh, reply }).await else { return Ok(()) };
    let known: Resolved = of_cores.into_iter().flatten().collect();
    let least = least(coordinator.directory.borrow().versions(), &known, fresh);
    match least {
        Some(least) => pd.report_min_resolved_ts(host.node.store.0, least.0).await,
        None => Ok(()),
    }
}

/// Up to when all of these regions are resolved; `None` if that is not known of one. It may be new here, or have changed its core
/// or its range during the round; and the placement driver takes nothing back that it was told.
fn least(mut regions: impl Iterator<Item = (RegionId, u64)>, known: &Resolved, fresh: TimeStamp) -> Option<TimeStamp> {
    regions.try_fold(fresh, |least, region| Some(least.min(*known.get(&region)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_says_nothing_unless_it_knows_of_each_region_as_that_is_now() {
        let (one, two) = ((RegionId(1), 5), (RegionId(2), 5));
        let known = Resolved::from([(one, TimeStamp(30)), (two, TimeStamp(20))]);
        let of = |regions: &[(RegionId, u64)]| least(regions.iter().copied(), &known, TimeStamp(40));
        assert_eq!(of(&[]), Some(TimeStamp(40)));
        assert_eq!(of(&[one, two]), Some(TimeStamp(20)));
        assert_eq!(of(&[one, (RegionId(2), 6)]), None, "it has merged");
        assert_eq!(of(&[one, two, (RegionId(3), 5)]), None, "it was on its way between two cores");
    }
}
