//! An administrator who holds the version gate at an older level, and may finalize the upgrade later.

use pd_client::{PdClient, UpgradeDecision};
use proto::Level;

use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::{Cluster, Feature};

impl Cluster {
    /// Returns the level at which the run begins.
    pub(super) fn first_level(&self) -> Level {
        match (self.plan.has(Feature::ClosedGate), self.seed.is_multiple_of(4)) {
            (false, _) => Level::NEWEST,
            (true, true) => Level::V0_3,
            (true, false) => Level::V0_2,
        }
    }

    /// Call it before the first node starts.
    pub(in crate::sim) fn hold_upgrade(&self, level: Level) {
        if level < Level::NEWEST {
            self.decide(UpgradeDecision { level, is_held: true });
        }
    }

    /// Checks that no directory is above `level`, and sometimes raises that.
    pub(super) fn advance_upgrade(&mut self, level: &mut Level) {
        for ident in (0..self.nodes.len()).filter_map(|index| self.ident(index)) {
            assert!(ident.level() <= *level, "store {} has left the held level {level}", ident.store_id);
        }
        if *level < Level::NEWEST && self.prng.one_in(4) {
            base::rare::reached("upgrade finalized between faults");
            *level = Level::NEWEST;
            self.decide(UpgradeDecision { level: *level, is_held: false });
        }
    }

    /// A mirror needs the newest level. A cluster whose first start was interrupted may be below it too.
    pub(super) fn finalize_upgrade(&self) {
        self.decide(UpgradeDecision { level: Level::NEWEST, is_held: false });
    }

    fn decide(&self, decision: UpgradeDecision) {
        self.retry_until_some("decide the upgrade", async move |_| {
            let endpoints: Vec<String> = PD_ENDPOINTS.split(',').map(str::to_owned).collect();
            PdClient::connect(&endpoints, Default::default()).await.ok()?.decide_upgrade(decision).await.ok()
        });
    }
}
