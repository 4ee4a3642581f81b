//! Ticks the peers that are awake, and wakes the others at a bounded rate when beacons show a change.

use base::RegionId;
use proto::metapb;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use raftstore::Input as RaftInput;

use crate::peer::{PeerState, Phase, Wakefulness};
use crate::state::{Shard, wake};
use crate::types::{ReadyBatch, ShardConfig};

/// Queued peers that a shard wakes per tick. Each stays awake for about 15 ticks, so the loss or restart of a store
/// adds the load of about a thousand active regions to a shard, however many it has.
const WAKEUPS_PER_TICK: usize = 64;

/// Runs a tick: exchanges beacons, calls `tick` for each peer that stays awake, and wakes some queued peers.
pub(crate) fn tick_awake(shard: &Shard, mut tick: impl FnMut(RegionId, &mut PeerState)) {
    exchange_beacons(shard);
    let (wakeups, mut peers) = (&shard.peers.wakeups, shard.peers.borrow_mut());
    let has_backlog = wakeups.counts().1 > 0;
    for region in wakeups.awake() {
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.hibernation.is_awake()) else {
            wakeups.remove_awake(region);
            continue;
        };
        peer.tick_hibernation(&shard.ctx, has_backlog);
        if peer.hibernation.is_awake() {
            tick(region, peer);
        } else {
            wakeups.remove_awake(region);
            wakeups.add(peer);
        }
    }
    drop(peers);
    patrol(shard);
    wake_queued(shard);
    let (awake, queued) = wakeups.counts();
    shard.ctx.metrics.awake_peers.set(awake as u64);
    shard.ctx.metrics.queued_peers.set(queued as u64);
}

/// Sends the node's beacons if they are due. If a link has changed, queues the hibernating peers that it affects.
fn exchange_beacons(shard: &Shard) {
    let ctx = &shard.ctx;
    let tick = ctx.resources.liveness.tick((ctx.store, ctx.id), shard.needs_ticks(), &ctx.config, executor::now());
    for (store, beacon) in tick.beacons {
        ctx.transport.send_raft(store, RaftMessage { disk_usage: ctx.disk().to_wire() as i32, ..beacon });
    }
    let links = tick.links;
    if ctx.links.replace(links.clone()).generation == links.generation && !tick.was_hung {
        return;
    }
    links.disk_usages().for_each(|(store, usage)| shard.full_stores.record(store, usage));
    for peer in shard.peers.borrow_mut().values_mut() {
        // After a hang of this shard, the other peers may have elected a leader or removed this one.
        if peer.hibernation.state == Wakefulness::Hibernating && (tick.was_hung || peer.review_links(ctx, &links)) {
            peer.hibernation.state = Wakefulness::Queued;
            shard.peers.wakeups.add(peer);
        }
    }
}

/// Visits one peer, and wakes it if it is a follower that has long had no message from its leader. This finds what
/// beacons cannot show, such as a peer that was removed while all messages to it were lost.
fn patrol(shard: &Shard) {
    let (from, mut peers) = (&shard.peers.wakeups.patrol_from, shard.peers.borrow_mut());
    let Some((region, peer)) = peers.range_mut(from.take()..).next() else { return };
    from.set(RegionId(region.0.saturating_add(1)));
    if !peer.is_leader() && executor::now().since(peer.role.leader_seen_at) > shard.ctx.config.leader_missing_timeout {
        wake(shard, peer);
    }
}

fn wake_queued(shard: &Shard) {
    let (mut peers, mut woken) = (shard.peers.borrow_mut(), 0);
    while woken < WAKEUPS_PER_TICK
        && let Some(region) = shard.peers.wakeups.pop_queued()
    {
        if let Some(peer) = peers.get_mut(&region).filter(|peer| peer.hibernation.state == Wakefulness::Queued) {
            wake(shard, peer);
            woken += 1;
        }
    }
}

/// Queues the recovered `peers` beyond the first few, so that a large shard does not campaign for all at once.
pub(crate) fn queue_recovered<'a>(config: &ShardConfig, peers: impl Iterator<Item = &'a mut PeerState>) {
    let may_wait = |peer: &&mut PeerState| config.hibernates && peer.phase == Phase::Serving && !peer.is_merging();
    for peer in peers.filter(may_wait).skip(WAKEUPS_PER_TICK) {
        peer.hibernation.state = Wakefulness::Queued;
    }
}

/// Wakes a peer for a client's request. It campaigns at once if its leader is gone.
pub(crate) fn step_wake(shard: &Shard, region: RegionId, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region) else { return };
    peer.hibernation.is_wake_requested.set(false);
    if wake(shard, peer) && peer.phase == Phase::Serving {
        peer.raft.handle(RaftInput::Campaign);
        ready.mark_dirty(region);
    }
}

/// Handles a message that has an `ExtraMessage` instead of a Raft payload.
pub(super) fn step_extra(
    shard: &Shard,
    peer: &mut PeerState,
    from: metapb::Peer,
    message: &RaftMessage,
    ready: &mut ReadyBatch,
) {
    if peer.phase != Phase::Serving || peer.meta.region.peers.iter().all(|other| other.id != from.id) {
        return;
    }
    match message.extra_msg.as_ref().map(ExtraMessage::r#type) {
        Some(ExtraMessageType::MsgRegionWakeUp) => {
            wake(shard, peer);
            peer.hibernation.postpone();
            peer.raft.handle(RaftInput::Ping);
            ready.mark_dirty(peer.meta.region_id());
        }
        Some(ExtraMessageType::MsgHibernateRequest | ExtraMessageType::MsgHibernateResponse)
            if peer.hibernation.is_awake() =>
        {
            peer.step_agreement(&shard.ctx, from, message);
        }
        _ => {}
    }
}
