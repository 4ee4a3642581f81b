//! Holds operators to the verdicts on replicas that differ. The nodes enforce the same rules, so this saves the work of
//! an operator that could not finish, and gives an administrator the reason.

use super::operator::{Kind, Plan};
use super::step::Step;
use super::view::Cluster;
use crate::region_tree::Region;
use proto::metapb::PeerRole;
use raftstore::verdict::Verdicts;

/// Returns the region whose verdict forbids `plan`, if any. A repair still replaces a voter that must stay, and leaves
/// it as a learner.
pub(super) fn restrict(
    verdicts: &Verdicts,
    cluster: &Cluster<'_>,
    region: &Region,
    plan: &mut Plan,
) -> Result<(), u64> {
    let meta = &region.meta;
    if let Some(target) = plan.merge_target().or(plan.colocate_with).and_then(|id| cluster.region(id))
        && let Some(covered) = [region, target].into_iter().find(|region| verdicts.covers(&region.meta))
    {
        return Err(covered.meta.id);
    }
    let is_replacement = plan.kind == Kind::Replica
        && !plan.is_admin
        && plan.steps.iter().any(|step| matches!(step, Step::Promote(_) | Step::EnterJoint { .. }));
    let mut removed = Vec::new();
    for step in &mut plan.steps {
        match *step {
            Step::TransferLeader { to, .. } if to.id != 0 && verdicts.is_outvoted(meta, to.store_id) => {
                return Err(meta.id);
            }
            Step::RemovePeer(peer) => {
                removed.push(peer.store_id);
                if verdicts.allows_removal(meta, &removed) {
                    continue;
                }
                if !is_replacement || peer.role() == PeerRole::Learner {
                    return Err(meta.id);
                }
                *step = Step::Demote(peer);
            }
            _ => {}
        }
    }
    Ok(())
}
