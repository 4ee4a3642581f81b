//! Responds to Raft messages on behalf of peers that are uninitialized or destroyed on this node.

use std::collections::BTreeSet;
use std::rc::Rc;

use base::{CoreId, RegionId, StoreId};
use executor::Class;
use proto::{metapb, raft_serverpb};
use shard::{InjectedBug, ShardMessage, UninitializedVote, admit_for_uninitialized, merged_response, reply};

use super::Coordinator;

/// Handles a Raft message for a region that has no initialized peer on this node.
pub(crate) fn step_uninitialized(coordinator: &Rc<Coordinator>, message: &raft_serverpb::RaftMessage) {
    let Ok(host) = coordinator.host() else { return };
    let (region, to) = (RegionId(message.region_id), message.to_peer.map_or(0, |peer| peer.id));
    let tombstone = coordinator.regions.tombstone(region);
    // A later peer of a destroyed one starts afresh, even after a merge: unsafe recovery may have undone that.
    let tombstone = tombstone.filter(|last| last.peer.0 >= to);
    // The region was merged away here. Tell the sender, unless its message is such a notice itself.
    if let Some(merged) = tombstone.as_ref().and_then(|tombstone| tombstone.merged.as_ref())
        && let (None, Some(from), Some(shard)) = (&message.merge_target, message.from_peer, host.shards().first())
    {
        shard.ctx.transport.send_raft(from.store_id.into(), merged_response(message, &merged.target));
        return;
    }
    // The region may have been created or destroyed while the message passed between cores.
    if tombstone.is_some() || coordinator.shard_of(region).is_some() {
        return;
    }
    let Some(shard) = host.shards().into_iter().next() else { return };
    let awaits_split = || {
        let sender_view = metapb::Region {
            id: region.0,
            start_key: message.start_key.clone(),
            end_key: message.end_key.clone(),
            region_epoch: message.region_epoch,
            ..Default::default()
        };
        !shard.ctx.config.is_injected(InjectedBug::PendingSplitIgnored)
            && coordinator.regions.map().may_split_into(region, &sender_view, &BTreeSet::new())
    };
    if !admit_for_uninitialized(&shard.ctx, message, awaits_split) {
        return;
    }
    let (store, timeout) = (host.node.store, shard.ctx.config.election_timeout());
    let response = coordinator.regions.uninitialized.borrow_mut().respond(message, store, timeout, awaits_split);
    let Some((response, vote)) = response else { return };
    let to = StoreId(response.to_peer.map_or(0, |peer| peer.store_id));
    let Some(vote) = vote else { return shard.ctx.transport.send_raft(to, response) };
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Raft, async move {
        let is_persisted = persist_vote(&coordinator, vote).await;
        // If the peer was initialized in the meantime, it casts its own vote. A destroyed peer must not vote.
        let is_initialized = coordinator.shard_of(region).is_some();
        let is_destroyed = coordinator.regions.is_destroyed(region, vote.peer);
        if is_persisted && !is_initialized && !is_destroyed {
            tracing::info!(%region, peer = %vote.peer, term = vote.term, "granted a vote as an uninitialized peer");
            shard.ctx.transport.send_raft(to, response);
        }
    });
}

/// Persists `vote` in every shard of the node, because the peer may later be created on any of them. Returns
/// whether all shards succeeded.
async fn persist_vote(coordinator: &Coordinator, vote: UninitializedVote) -> bool {
    let Ok(host) = coordinator.host() else { return false };
    let request = |core: usize| {
        let (reply, receiver) = reply();
        host.control(CoreId(core as u16), ShardMessage::RecordVote { vote, reply });
        receiver
    };
    let responses: Vec<_> = (0..host.node.mailboxes.len()).map(request).collect();
    for response in responses {
        if response.wait().await != Some(true) {
            return false;
        }
    }
    true
}
