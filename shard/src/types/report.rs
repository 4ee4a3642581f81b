//! The descriptions of shards and regions for PD, for core 0 and for the status page.

use base::{PeerId, RegionId, ShardId};
use mvcc::txn::TimeStamp;
use proto::metapb;

/// Resolved timestamps, each with its region's id and version.
pub type ResolvedTimestamps = Vec<((RegionId, u64), TimeStamp)>;

/// A peer's view of its region.
#[derive(Clone, Debug)]
pub struct PeerView {
    /// The region.
    pub region: metapb::Region,
    /// The peer's id.
    pub peer: PeerId,
    /// The region's version when this peer started to apply its log.
    pub initial_version: u64,
    /// The leader, if known.
    pub leader: Option<metapb::Peer>,
    /// The target of a prepared merge, as it was at PrepareMerge.
    pub merge_target: Option<metapb::Region>,
    /// The peer's log or data is corrupt, or it has diverged. It cannot be the source of a merge.
    pub is_broken: bool,
}

impl PeerView {
    /// Returns whether `known`, a newer state of the region, shows that the peer was removed. Conf changes are
    /// sequential and peer ids are never reused, so the removal is final.
    pub fn is_removed_in(&self, known: &metapb::Region) -> bool {
        let conf_ver = |region: &metapb::Region| region.region_epoch.map_or(0, |epoch| epoch.conf_ver);
        let is_same = RegionId(known.id) == RegionId(self.region.id);
        is_same
            && conf_ver(known) > conf_ver(&self.region)
            && known.peers.iter().all(|peer| PeerId(peer.id) != self.peer)
    }
}

/// A leader's region heartbeat for PD.
#[derive(Clone, Debug, Default)]
pub struct RegionReport {
    /// The region's shard.
    pub shard: ShardId,
    /// The region.
    pub region: metapb::Region,
    /// The local peer, which is the leader.
    pub leader: metapb::Peer,
    /// The Raft term.
    pub term: u64,
    /// Followers that have no log entry yet, or lag behind.
    pub pending: Vec<metapb::Peer>,
    /// Followers that have been silent for a long time, with the duration in seconds.
    pub down: Vec<(metapb::Peer, u64)>,
    /// Estimated size; 0 means unknown, and 1 means empty.
    pub approximate_bytes: u64,
    /// Estimated keys.
    pub approximate_keys: u64,
    /// Bytes of keys and values written since the last report.
    pub bytes_written: u64,
    /// Keys written since the last report.
    pub keys_written: u64,
    /// Bytes read since the last report.
    pub bytes_read: u64,
    /// Keys read since the last report.
    pub keys_read: u64,
    /// Requests since the last report.
    pub queries: proto::pdpb::QueryStats,
    /// The start of the reporting interval, in Unix seconds.
    pub counted_since: u64,
}

/// A shard as shown on the status page.
#[derive(Clone, Debug, Default, serde::Serialize)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct ShardDescription {
    pub shard: u32,
    /// The core that hosts it.
    pub core: u16,
    pub regions: Vec<RegionDescription>,
    /// Bytes of Raft log on disk.
    pub log_bytes: u64,
    /// Bytes of Raft log that a restart would replay.
    pub log_bytes_unflushed: u64,
    pub memtable_bytes: u64,
    /// Corrupt SSTs that are not repaired yet.
    pub corrupt_files: usize,
}

/// A region as shown on the status page.
#[derive(Clone, Debug, Default, serde::Serialize)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct RegionDescription {
    pub id: u64,
    /// First key in hexadecimal.
    pub start_key: String,
    /// End key in hexadecimal; empty means unbounded.
    pub end_key: String,
    /// Epoch as `conf_ver:version`.
    pub epoch: String,
    pub peer: u64,
    /// Whether the local peer is the leader.
    pub leader: bool,
    /// The Raft term.
    pub term: u64,
    pub applied_index: u64,
    /// The apply hash at that index, which is equal on all replicas.
    pub chain: String,
    /// Whether the replica has diverged and stopped serving.
    pub diverged: bool,
    /// Estimated size.
    pub approximate_bytes: u64,
    /// Estimated keys.
    pub approximate_keys: u64,
    /// The number of migrations between shards.
    pub moves: u64,
    /// The region itself.
    #[serde(skip)]
    pub region: metapb::Region,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, conf_ver: u64, peers: &[u64]) -> metapb::Region {
        metapb::Region {
            id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver, version: 1 }),
            peers: peers.iter().map(|id| metapb::Peer { id: *id, store_id: *id, ..Default::default() }).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_newer_conf_without_the_peer_shows_its_removal() {
        let view = PeerView {
            region: region(1, 5, &[1, 2, 3]),
            peer: PeerId(3),
            initial_version: 1,
            leader: None,
            merge_target: None,
            is_broken: false,
        };
        assert!(view.is_removed_in(&region(1, 6, &[1, 2])));
        assert!(!view.is_removed_in(&region(1, 6, &[1, 2, 3])), "the peer is listed");
        assert!(!view.is_removed_in(&region(1, 5, &[1, 2])), "the same conf_ver proves nothing");
        assert!(!view.is_removed_in(&region(1, 4, &[1, 2])), "before it was added");
        assert!(!view.is_removed_in(&region(2, 6, &[1, 2])), "another region");
    }
}
