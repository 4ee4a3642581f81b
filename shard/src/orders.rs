//! Executes PD's operators on the regions whose leader is on this core.
//!
//! An operator may arrive late, twice, or after its region has left. It then has no effect, and PD sends it again after
//! the next region heartbeat if it still applies.

use std::rc::Rc;
use std::sync::Arc;

use base::{PeerId, RegionId};
use bytes::Bytes;
use executor::Class;
use proto::{metapb, pdpb, raft_cmdpb};

use super::apply::epoch_not_match;
use super::error::RegionError;
use super::host::{CoreHost, SplitError, split_at};
use super::shard::Shard;
use super::split::{middle_key, split_keys_inside};

/// A scheduling command from PD.
#[derive(Clone, Debug)]
pub enum Operator {
    /// Splits the region.
    Split(SplitOperator),
    /// Changes the region's peers.
    ChangePeers {
        /// The region.
        region: RegionId,
        /// The epoch known to PD. The operator is ignored if `conf_ver` differs.
        epoch: metapb::RegionEpoch,
        /// One change is a simple conf change, several enter a joint configuration, and none leaves it.
        changes: Vec<raft_cmdpb::ChangePeerRequest>,
    },
    /// Merges the region into a neighbour.
    Merge {
        /// The source region.
        region: RegionId,
        /// The epoch known to PD. The operator is ignored if it differs.
        epoch: metapb::RegionEpoch,
        /// The target region as known to PD.
        target: Box<metapb::Region>,
    },
    /// Transfers the region's leadership.
    TransferLeader {
        /// The region.
        region: RegionId,
        /// The candidates. The most up-to-date one is chosen.
        to: Vec<PeerId>,
    },
}

/// An operator that splits a region.
#[derive(Clone, Debug)]
pub struct SplitOperator {
    /// The region.
    pub region: RegionId,
    /// The epoch known to PD. The operator is ignored if the version differs.
    pub epoch: metapb::RegionEpoch,
    /// Split at `keys`, or in the middle. `Approximate` scans like `Scan`, because an estimate would cost as much.
    pub policy: pdpb::CheckPolicy,
    /// The split keys, encoded like the region's bounds.
    pub keys: Vec<Bytes>,
}

/// Why an operator failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum OperatorError {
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
    Engine(RegionId, String),
}

/// Executes an operator in the background.
pub fn spawn(host: &Rc<CoreHost>, operator: Operator) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        match operator {
            Operator::Split(operator) => {
                let region = operator.region;
                match split(&host, operator).await {
                    Ok(regions) => tracing::debug!(%region, into = regions.len(), "split operator finished"),
                    Err(error) => tracing::debug!(%region, %error, "split operator failed"),
                }
            }
            Operator::ChangePeers { region, epoch, changes } => {
                let result = match host.local(region) {
                    Ok(shard) => shard.change_peers(region, &epoch, changes).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    tracing::debug!(%region, %error, "conf change operator failed");
                }
            }
            Operator::Merge { region, epoch, target } => {
                let result = match host.local(region) {
                    Ok(shard) => shard.prepare_merge(region, &epoch, *target).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    tracing::debug!(%region, %error, "merge operator failed");
                }
            }
            Operator::TransferLeader { region, to } => {
                if let Ok(shard) = host.local(region)
                    && let Some(to) = shard.best_transferee(region, &to)
                {
                    shard.transfer_leader(region, to);
                }
            }
        }
    });
}

/// Executes a split operator, by the same path as a client's split request.
///
/// # Errors
/// See [`OperatorError`]. The region is unchanged, except that [`RegionError::Undetermined`] leaves the outcome open.
pub async fn split(host: &Rc<CoreHost>, operator: SplitOperator) -> Result<Vec<metapb::Region>, OperatorError> {
    let shard = host.local(operator.region)?;
    let region = shard.leader_region(operator.region, &operator.epoch)?;
    let keys = match operator.policy {
        pdpb::CheckPolicy::Usekey => {
            let keys = operator.keys.iter().map(|key| key.to_vec()).collect();
            let bounds = shard.safe_bounds(host.node.api, &region, keys).await;
            split_keys_inside(&region, bounds.map_err(|why| OperatorError::Engine(operator.region, why))?)
        }
        pdpb::CheckPolicy::Scan | pdpb::CheckPolicy::Approximate => {
            shard.measure_middle(&region).await?.into_iter().collect()
        }
    };
    if keys.is_empty() {
        return Err(OperatorError::NoKey(operator.region));
    }
    Ok(split_at(host, shard.id, (*region).clone(), keys).await?)
}

impl Shard {
    /// Returns `region` if the local peer is its leader and its version matches `epoch`.
    fn leader_region(&self, region: RegionId, epoch: &metapb::RegionEpoch) -> Result<Arc<metapb::Region>, RegionError> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        if !peer.is_leader() {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
        }
        if peer.meta.version() != epoch.version {
            return Err(epoch_not_match(&peer.meta, Vec::new()));
        }
        Ok(peer.meta.region.clone())
    }

    /// Returns the candidate with the longest log among those that can take over at once. Ties go to the first.
    fn best_transferee(&self, region: RegionId, candidates: &[PeerId]) -> Option<PeerId> {
        let peers = self.peers.borrow();
        let raft = &peers.get(&region)?.raft;
        let followers = raft.followers();
        let matched = |to: &PeerId| followers.iter().find(|(id, _)| id == to).map(|(_, matched)| *matched);
        // `max_by_key` returns the last of equal maxima.
        candidates.iter().rev().filter(|to| raft.can_take_over(**to)).max_by_key(|to| matched(to)).copied()
    }

    /// Finds a region's middle key on the blocking pool. At most one size scan runs per region.
    async fn measure_middle(&self, region: &Arc<metapb::Region>) -> Result<Option<Vec<u8>>, OperatorError> {
        let id = RegionId(region.id);
        match self.peers.borrow_mut().get_mut(&id) {
            None => return Err(RegionError::RegionNotFound(id).into()),
            Some(peer) if peer.measuring => return Err(OperatorError::Measuring(id)),
            Some(peer) => peer.measuring = true,
        }
        let (snapshot, config, region) = (self.engine.snapshot(), self.config.clone(), region.clone());
        let found = executor::blocking(Class::Background, move || middle_key(&snapshot, &region, &config)).await;
        if let Some(peer) = self.peers.borrow_mut().get_mut(&id) {
            peer.measuring = false;
        }
        found.map_err(|why| OperatorError::Engine(id, why))
    }
}
