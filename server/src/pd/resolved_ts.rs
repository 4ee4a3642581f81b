//! Advances the resolved timestamps on all cores, and reports the store's minimum to PD. Clients use the minimum to
//! choose stale read timestamps, and TiDB uses it to bound a flashback.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use mvcc::txn::TimeStamp;
use pd_client::{PdClient, PdClientError};
use shard::{CoreHost, ResolvedTimestamps, TxnMessage};

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;

/// The number of idle regions that a core resolves per round, on average. Each takes a few microseconds.
const IDLE_REGIONS_PER_ROUND: usize = 20_000;

/// Runs a round after each `resolved-ts.advance-ts-interval`. Does nothing while that is zero.
pub(crate) async fn advance(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let mut pacer = Pacer::default();
    loop {
        pause(&node, &coordinator, |settings| settings.shard.advance_ts_interval).await;
        let regions = coordinator.regions.map().routes().len();
        let result = if pacer.includes_idle(regions / host.node.mailboxes.len()) {
            resolve_all(&coordinator, &host, &pd).await
        } else {
            resolve_awake(&host, &pd).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to advance the resolved timestamp");
        }
    }
}

/// Spaces the rounds that visit all regions, so that their cost does not grow with the number of regions.
#[derive(Default)]
struct Pacer {
    /// The rounds since the last of them.
    rounds: usize,
}

impl Pacer {
    /// Counts a round, and returns whether it visits all regions.
    fn includes_idle(&mut self, regions_per_core: usize) -> bool {
        let is_due = (self.rounds + 1) * IDLE_REGIONS_PER_ROUND >= regions_per_core;
        self.rounds = if is_due { 0 } else { self.rounds + 1 };
        is_due
    }
}

async fn resolve_awake(host: &CoreHost, pd: &PdClient) -> Result<(), PdClientError> {
    let fresh = TimeStamp(pd.timestamps(1).await?);
    host.request_all(|reply| TxnMessage::ResolveAwake { fresh, reply }).await;
    Ok(())
}

async fn resolve_all(coordinator: &Coordinator, host: &CoreHost, pd: &PdClient) -> Result<(), PdClientError> {
    let fresh = TimeStamp(pd.timestamps(1).await?);
    let Some(per_core) = host.request_all(|reply| TxnMessage::Resolve { fresh, reply }).await else { return Ok(()) };
    let mut resolved: ResolvedTimestamps = per_core.concat();
    // Each shard's regions are in order, so this only merges them.
    resolved.sort();
    let min_ts = min_resolved_ts(coordinator.regions.map().versions(), &resolved, fresh);
    match min_ts {
        Some(min_ts) => pd.report_min_resolved_ts(host.node.store.0, min_ts.0).await,
        None => Ok(()),
    }
}

/// Returns the minimum resolved timestamp of `regions` (id and epoch version), or `None` if one is unknown: a region
/// may have been created, migrated, split or merged during the round. A minimum over the others could be too high, and
/// PD never lowers a reported value. Both lists are in ascending order.
fn min_resolved_ts(
    mut regions: impl Iterator<Item = (RegionId, u64)>,
    resolved: &ResolvedTimestamps,
    fresh: TimeStamp,
) -> Option<TimeStamp> {
    let mut rest = resolved.iter();
    regions.try_fold(fresh, |min_ts, region| Some(min_ts.min(rest.find(|(other, _)| *other == region)?.1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_regions_are_visited_at_a_bounded_rate() {
        for (regions, expected) in [(0, 30), (20_000, 30), (20_001, 15), (100_000, 6)] {
            let mut pacer = Pacer::default();
            assert_eq!((0..30).filter(|_| pacer.includes_idle(regions)).count(), expected, "{regions} regions");
        }
    }

    #[test]
    fn minimum_requires_every_region_at_its_current_version() {
        let (one, two) = ((RegionId(1), 5), (RegionId(2), 5));
        let resolved = ResolvedTimestamps::from([(one, TimeStamp(30)), (two, TimeStamp(20))]);
        let min_of = |regions: &[(RegionId, u64)]| min_resolved_ts(regions.iter().copied(), &resolved, TimeStamp(40));
        assert_eq!(min_of(&[]), Some(TimeStamp(40)));
        assert_eq!(min_of(&[one, two]), Some(TimeStamp(20)));
        assert_eq!(min_of(&[one, (RegionId(2), 6)]), None, "region 2 has merged");
        assert_eq!(min_of(&[one, two, (RegionId(3), 5)]), None, "region 3 was migrating");
    }
}
