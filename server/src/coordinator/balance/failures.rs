//! The regions that have failed to leave their shards. A copy that meets a corrupt block fails again until a repair,
//! and each attempt uses the disk budget, so the pauses between such attempts grow. They also grow while a region has
//! no quorum without the peer, because each attempt wakes the region and may transfer its leadership twice.

use std::collections::BTreeMap;

use base::{RegionId, ShardId};
use shard::{MigrationError, MigrationTicket, RegionError};

const DOUBLINGS_MAX: u32 = 6;
/// Lower, because nothing tells the balancer when the quorum is back.
const REFUSAL_DOUBLINGS_MAX: u32 = 4;

/// The last failure of a region's migration.
#[derive(Clone, Debug, serde::Serialize)]
pub struct FailedMigration {
    /// The region's id.
    pub region: u64,
    /// The shard that still has it.
    pub shard: u32,
    /// Why it has failed.
    pub cause: String,
    /// The number of attempts that have failed to read or write the data.
    pub failed_copies: u32,
    #[serde(skip)]
    refusals: u32,
}

/// At most one failure for each local region.
#[derive(Default)]
pub(super) struct Failures(BTreeMap<RegionId, FailedMigration>);

impl Failures {
    /// Records a failure, and returns the factor for the pause before the next attempt. A drain's pause is long anyway.
    pub(super) fn record(&mut self, ticket: &MigrationTicket, error: &MigrationError, is_drain: bool) -> u32 {
        let (region, shard, is_copy) = (ticket.region.0, ticket.source.0, matches!(error, MigrationError::Failed(_)));
        let is_refusal = matches!(error, MigrationError::Region(RegionError::ServerIsBusy { .. }));
        let last = self.0.get(&ticket.region).filter(|last| last.shard == shard);
        let (copies_before, refusals_before) = last.map_or((0, 0), |last| (last.failed_copies, last.refusals));
        let (failed_copies, refusals) = (copies_before + u32::from(is_copy), refusals_before + u32::from(is_refusal));
        self.0.insert(
            ticket.region,
            FailedMigration { region, shard, cause: error.to_string(), failed_copies, refusals },
        );
        if is_copy {
            1 << copies_before.min(DOUBLINGS_MAX)
        } else if is_refusal && !is_drain {
            1 << refusals_before.min(REFUSAL_DOUBLINGS_MAX)
        } else {
            1
        }
    }

    /// Forgets the regions that have left their shards, and returns the others.
    pub(super) fn current(
        &mut self,
        shard_of: impl Fn(RegionId) -> Option<ShardId>,
    ) -> impl Iterator<Item = &FailedMigration> {
        self.0.retain(|region, last| shard_of(*region) == Some(ShardId(last.shard)));
        self.0.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pauses_grow_while_a_region_refuses_to_migrate() {
        let ticket =
            MigrationTicket { region: RegionId(7), source: ShardId(0), target: ShardId(1), migration_number: 1 };
        let refusal = RegionError::ServerIsBusy { reason: "no quorum".into(), backoff_ms: 0 }.into();
        let mut failures = Failures::default();
        assert_eq!([(); 6].map(|()| failures.record(&ticket, &refusal, false)), [1, 2, 4, 8, 16, 16]);
        assert_eq!(failures.record(&ticket, &refusal, true), 1);
    }
}
