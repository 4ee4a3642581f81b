//! Executes PD's operators on the regions whose leader is on this core.
//!
//! An operator may arrive late, twice, or after its region has left. It then has no effect, and PD sends it again after
//! the next region heartbeat if it still applies.

use std::rc::Rc;
use std::sync::Arc;

use base::{PeerId, RegionId};
use executor::Class;
use proto::{metapb, pdpb};

use crate::admin::conf_change::change_peers;
use crate::admin::merge::prepare_merge;
use crate::admin::split::{SplitError, split_at};
use crate::admin::split_check::{middle_key, split_keys_inside};
use crate::admin::split_keys::safe_bounds;
use crate::peer::epoch_not_match;
use crate::raft::transfer_leader;
use crate::router::core::CoreHost;
use crate::state::{Purpose, RangePlan, Shard};
use crate::types::{Operator, RegionError, SplitOperator, TaskError};

/// Why an operator failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum OperatorError {
    /// The region rejected the operator.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The split failed.
    #[error(transparent)]
    Split(#[from] SplitError),
    /// No split key is inside the region, or the region has too few keys.
    #[error("region {0} has no key to split at")]
    NoKey(RegionId),
    /// A size scan of the region is already running.
    #[error("region {0} is being measured")]
    Measuring(RegionId),
    /// The engine could not be read.
    #[error("failed to scan region {0}: {1}")]
    Engine(RegionId, TaskError),
}

/// Executes an operator in the background.
pub fn spawn_operator(host: &Rc<CoreHost>, operator: Operator) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        match operator {
            Operator::Split(operator) => {
                let region = operator.region;
                match run_split(&host, operator).await {
                    Ok(regions) => tracing::debug!(%region, into = regions.len(), "split operator finished"),
                    Err(OperatorError::Split(error @ SplitError::LongKey(_))) => {
                        tracing::warn!(%region, %error, "refused a split operator");
                    }
                    Err(error) => tracing::debug!(%region, %error, "split operator failed"),
                }
            }
            Operator::ChangePeers { region, epoch, changes } => {
                let result = match host.local(region) {
                    Ok(shard) => change_peers(&shard, region, &epoch, changes).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    tracing::debug!(%region, %error, "conf change operator failed");
                }
            }
            Operator::Merge { region, epoch, target } => {
                let result = match host.local(region) {
                    Ok(shard) => prepare_merge(&shard, region, &epoch, *target).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    tracing::debug!(%region, %error, "merge operator failed");
                }
            }
            Operator::TransferLeader { region, to } => {
                if let Ok(shard) = host.local(region)
                    && let Some(to) = best_transferee(&shard, region, &to)
                {
                    transfer_leader(&shard, region, to);
                }
            }
        }
    });
}

/// Executes a split operator, by the same path as a client's split request.
///
/// # Errors
/// See [`OperatorError`]. The region is unchanged, except that [`RegionError::Undetermined`] leaves the outcome open.
async fn run_split(host: &Rc<CoreHost>, operator: SplitOperator) -> Result<Vec<metapb::Region>, OperatorError> {
    let shard = host.local(operator.region)?;
    let region = leader_region(&shard, operator.region, &operator.epoch)?;
    let keys = match operator.policy {
        pdpb::CheckPolicy::Usekey => {
            let keys = operator.keys.iter().map(|key| key.to_vec()).collect();
            let bounds = safe_bounds(&shard, host.node.api, &region, keys).await;
            split_keys_inside(&region, bounds.map_err(|why| OperatorError::Engine(operator.region, why))?)
        }
        pdpb::CheckPolicy::Scan | pdpb::CheckPolicy::Approximate => {
            measure_middle(&shard, &region).await?.into_iter().collect()
        }
    };
    if keys.is_empty() {
        return Err(OperatorError::NoKey(operator.region));
    }
    Ok(split_at(host, shard.ctx.id, (*region).clone(), keys).await?)
}

/// Returns `region` if the local peer is its leader and its version matches `epoch`.
fn leader_region(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
) -> Result<Arc<metapb::Region>, RegionError> {
    let peer = &*shard.peers.find(region)?;
    if !peer.is_leader() {
        return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
    }
    if peer.meta.version() != epoch.version {
        return Err(epoch_not_match(&peer.meta, Vec::new()));
    }
    Ok(peer.meta.region.clone())
}

/// Returns the candidate with the longest log among those that can take over at once. Ties go to the first.
fn best_transferee(shard: &Shard, region: RegionId, candidates: &[PeerId]) -> Option<PeerId> {
    let peers = shard.peers.borrow();
    let peer = peers.get(&region)?;
    let followers = peer.raft.followers();
    let matched = |to: &PeerId| followers.iter().find(|(id, _)| id == to).map(|(_, matched)| *matched);
    let links = shard.ctx.links();
    let lacks_pd = |to: PeerId| {
        peer.meta
            .region
            .peers
            .iter()
            .any(|other| other.id == to.0 && links.lacks_pd(other.store_id.into()) == Some(true))
    };
    // `max_by_key` returns the last of equal maxima.
    candidates
        .iter()
        .rev()
        .filter(|to| peer.replicas(executor::now()).can_transfer_to(&shard.ctx, **to) && !lacks_pd(**to))
        .max_by_key(|to| matched(to))
        .copied()
}

/// Finds a region's middle key on the blocking pool. At most one size scan runs per region.
async fn measure_middle(shard: &Shard, region: &Arc<metapb::Region>) -> Result<Option<Vec<u8>>, OperatorError> {
    let id = RegionId(region.id);
    if shard.peers.plans.is_measuring(id) {
        return Err(OperatorError::Measuring(id));
    }
    let plan = RangePlan::begin_at(shard, id, Purpose::SizeScan).map_err(RegionError::from)?;
    let (snapshot, config, region) = (plan.snapshot(shard), (*shard.ctx.settings()).clone(), region.clone());
    let found =
        snapshot.read(move |snapshot| middle_key(snapshot, &region, &config)).await.map_err(RegionError::from)?;
    found.map_err(|why| OperatorError::Engine(id, why))
}
