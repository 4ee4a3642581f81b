//! The regions that have failed to leave their shards. A copy that meets a corrupt block fails again until a repair,
//! and each attempt uses the disk budget, so the pauses between such attempts grow.

use std::collections::BTreeMap;

use base::{RegionId, ShardId};
use shard::{MigrationError, MigrationTicket};

const DOUBLINGS_MAX: u32 = 6;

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
}

/// At most one failure for each local region.
#[derive(Default)]
pub(super) struct Failures(BTreeMap<RegionId, FailedMigration>);

impl Failures {
    /// Records a failure, and returns the factor for the pause before the next attempt.
    pub(super) fn record(&mut self, ticket: &MigrationTicket, error: &MigrationError) -> u32 {
        let (region, shard, is_copy) = (ticket.region.0, ticket.source.0, matches!(error, MigrationError::Failed(_)));
        let earlier =
            self.0.get(&ticket.region).filter(|last| last.shard == shard).map_or(0, |last| last.failed_copies);
        let failed_copies = earlier + u32::from(is_copy);
        self.0.insert(ticket.region, FailedMigration { region, shard, cause: error.to_string(), failed_copies });
        if is_copy { 1 << earlier.min(DOUBLINGS_MAX) } else { 1 }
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
