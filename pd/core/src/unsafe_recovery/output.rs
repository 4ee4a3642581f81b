//! The progress of a recovery as `remove-failed-stores/show` lists it. The `info` texts are those of the stock PD.

use super::planner::{Round, Stage};
use base::UnixTime;
use proto::metapb::Region;
use proto::pdpb::RecoveryPlan;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The start of the last `info` of a recovery that has succeeded.
pub const FINISHED: &str = "Unsafe recovery Finished";
/// The start of the last `info` of a recovery that has failed.
pub const FAILED: &str = "Unsafe recovery Failed";

/// Lines per list. The nodes' logs name every region.
const LINES_MAX: usize = 1000;

/// One entry of the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageOutput {
    /// What has happened.
    pub info: String,
    /// When, in UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub time: String,
    /// The steps of each store's plan.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub actions: BTreeMap<String, Vec<String>>,
    /// Further lines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
}

impl StageOutput {
    pub(super) fn new(info: impl Into<String>, details: Vec<String>, time: UnixTime) -> StageOutput {
        let time = jiff::Timestamp::from_nanosecond(time.0.into()).unwrap_or_default();
        let time = time.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string();
        StageOutput { info: info.into(), time, actions: BTreeMap::new(), details }
    }

    pub(super) fn of_round(round: &Round, time: UnixTime) -> StageOutput {
        let info = match round.stage {
            Stage::ForceLeader => "Unsafe recovery enters force leader stage",
            Stage::Demote => "Unsafe recovery enters demote Failed voter stage",
            Stage::Wait => "Unsafe recovery waits for lagging peers",
            Stage::Create => "Unsafe recovery enters create empty region stage",
            Stage::ExitForceLeader => "Unsafe recovery enters exit force leader stage",
        };
        let actions = round.plans.iter().map(|(store, plan)| (format!("store {store}"), actions(plan))).collect();
        StageOutput { actions, ..StageOutput::new(info, Vec::new(), time) }
    }
}

fn actions(plan: &RecoveryPlan) -> Vec<String> {
    let forced = plan.force_leader.iter().map(|force| list(force.enter_force_leaders.iter().copied()));
    let forced = forced.map(|regions| format!("force leader on regions: {regions}"));
    let demotes = plan.demotes.iter().map(|demote| {
        format!("region {} demotes peers {}", demote.region_id, list(demote.failed_voters.iter().map(|peer| peer.id)))
    });
    #[allow(deprecated, reason = "the planner sends updates")]
    let updates = plan.updates.iter().map(|region| format!("keep only {}", describe(region)));
    let tombstones = plan.tombstones.iter().map(|region| format!("tombstone the peer of region {region}"));
    let creates = plan.creates.iter().map(|region| format!("create {}", describe(region)));
    capped(forced.chain(demotes).chain(updates).chain(tombstones).chain(creates))
}

/// Formats a region's id and range.
pub(super) fn describe(region: &Region) -> String {
    let (start, end) = (hex::encode_upper(&region.start_key), hex::encode_upper(&region.end_key));
    format!("region {}: [\"{start}\", \"{end}\")", region.id)
}

/// Joins ids with commas.
pub(super) fn list(ids: impl Iterator<Item = u64>) -> String {
    capped(ids.map(|id| id.to_string())).join(", ")
}

/// Returns the first lines, and the number of the others.
pub(super) fn capped(mut lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut first: Vec<String> = lines.by_ref().take(LINES_MAX).collect();
    first.extend(Some(lines.count()).filter(|more| *more > 0).map(|more| format!("and {more} more")));
    first
}
