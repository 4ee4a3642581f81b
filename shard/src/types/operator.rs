//! PD's scheduling commands.

use base::{PeerId, RegionId};
use bytes::Bytes;
use proto::{metapb, pdpb, raft_cmdpb};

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
