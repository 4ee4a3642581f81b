//! Proposes region splits.

use std::rc::Rc;

use base::{CoreId, RegionId, ShardId};
use proto::{metapb, pdpb, raft_cmdpb};
use raftstore::command;

use crate::import::wait_for_import;
use crate::locks::persist::persist_locks;
use crate::peer::{Proposal, header};
use crate::router::control::CoordinatorMessage;
use crate::router::core::CoreHost;
use crate::router::message::reply;
use crate::state::Shard;
use crate::types::{RegionError, busy};

/// The most bytes of keys in one split, which is one Raft entry. BR sends up to 6 MiB.
const KEYS_BYTES_MAX: usize = 8 << 20;

/// Why a split failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SplitError {
    /// PD did not allocate the ids.
    #[error("failed to allocate split ids from PD: {0}")]
    Pd(String),
    /// A key is too long for a region bound, or all keys together are for one split.
    #[error("{0}")]
    LongKey(String),
    /// The region refused the split.
    #[error(transparent)]
    Region(#[from] RegionError),
}

/// Splits `region`, which is on `shard` of this core, at `keys`. Gets ids from PD through core 0, then proposes one
/// entry. Returns all resulting regions in key order.
pub async fn split_at(
    host: &Rc<CoreHost>,
    shard: ShardId,
    region: metapb::Region,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<metapb::Region>, SplitError> {
    base::keys::check_bounds(&keys).map_err(SplitError::LongKey)?;
    let bytes: usize = keys.iter().map(Vec::len).sum();
    if bytes > KEYS_BYTES_MAX {
        return Err(SplitError::LongKey(format!(
            "raft entry is too large: the split keys have {bytes} bytes, and the limit is {KEYS_BYTES_MAX}; send fewer"
        )));
    }
    let (reply, receiver) = reply();
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    host.control(CoreId(0), CoordinatorMessage::AskSplit { region: region.clone(), count, reply });
    let ids: Vec<pdpb::SplitId> = receiver
        .wait()
        .await
        .ok_or_else(|| SplitError::Pd("core 0 is closing".into()))?
        .map_err(|error| SplitError::Pd(error.to_string()))?;
    if ids.len() != keys.len() {
        return Err(SplitError::Pd(format!("got {} ids for {} keys", ids.len(), keys.len())));
    }
    let requests = keys
        .into_iter()
        .zip(ids)
        .map(|(key, id)| proto::raft_cmdpb::SplitRequest {
            split_key: key.into(),
            new_region_id: id.new_region_id,
            new_peer_ids: id.new_peer_ids,
            ..Default::default()
        })
        .collect();
    let shard = host.shard(shard).ok_or(RegionError::RegionNotFound(RegionId(region.id)))?;
    Ok(propose_split(&shard, &region, requests).await?)
}

/// Splits `region` at the keys of `requests`. Returns all resulting regions in key order.
pub async fn propose_split(
    shard: &Shard,
    region: &metapb::Region,
    requests: Vec<raft_cmdpb::SplitRequest>,
) -> Result<Vec<metapb::Region>, RegionError> {
    let id = RegionId(region.id);
    wait_for_import(shard, id).await;
    persist_locks(shard, id).await?;
    let admin = raft_cmdpb::AdminRequest {
        cmd_type: raft_cmdpb::AdminCmdType::BatchSplit as i32,
        splits: Some(raft_cmdpb::BatchSplitRequest { requests, right_derive: true, ..Default::default() }),
        ..Default::default()
    };
    let data = {
        let peer = &*shard.peers.find(id)?;
        if !peer.is_leader() || !peer.role.readable {
            return Err(RegionError::NotLeader { region: id, leader: None });
        }
        shard.check_writable(peer)?;
        // A lagging replica could get a snapshot of the readable part, which would erase its copy of the other part.
        if peer.replicas(executor::now()).depends_on_other_copies() {
            return Err(busy("the leader awaits a repair"));
        }
        let epoch = region.region_epoch.unwrap_or_default();
        command::encode_admin(&command::Header { epoch, ..header(peer) }, admin)
    };
    let done = shard.propose(id, Proposal::Admin(data)).await?;
    Ok(done.regions)
}
