//! Ticks the peers that are awake, and wakes the others at a bounded rate when beacons show a change.
//!
//! A burst of splits or requests can wake more peers than a core can tick. Their heartbeats would then crowd out each
//! other, and the elections that follow would keep all of them awake for good. Beyond a limit, peers therefore take
//! turns. Beacons tell the other stores how many ticks a peer skips, and their followers wait longer for its heartbeats.

use std::sync::atomic::Ordering;

use base::RegionId;
use proto::metapb;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use raftstore::Input as RaftInput;

use crate::peer::{PeerState, Phase, Wakefulness};
use crate::state::{MergeInput, PeerTable, Shard, wake};
use crate::types::{ReadyBatch, ShardConfig};

/// Runs a tick: exchanges beacons, calls `tick` for the awake peers whose turn it is, and wakes some queued peers.
pub(crate) fn tick_awake(shard: &Shard, mut tick: impl FnMut(RegionId, &mut PeerState)) {
    let (wakeups, limit) = (&shard.peers.wakeups, shard.ctx.config.peers_per_tick);
    if shard.ctx.config.testing.halts_on_missed_wakeup {
        for (region, peer) in shard.peers.borrow().iter() {
            assert!(wakeups.serves(peer), "the peer of region {region} has work, but gets no ticks");
        }
    }
    let skipped_ticks = wakeups.counts().0.saturating_sub(1) / limit;
    exchange_beacons(shard, skipped_ticks as u32);
    let (mut peers, has_backlog) = (shard.peers.borrow_mut(), wakeups.counts().1 > 0);
    for region in wakeups.next_to_tick(limit) {
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.hibernation.is_awake()) else {
            shard.peers.stop_ticks(region);
            continue;
        };
        peer.tick_hibernation(&shard.ctx, has_backlog);
        if peer.hibernation.is_awake() {
            tick(region, peer);
        } else {
            shard.peers.stop_ticks(region);
            wakeups.add(peer);
        }
    }
    drop(peers);
    patrol(shard);
    wake_queued(shard, shard.ctx.config.wakeups_per_tick.div_ceil(skipped_ticks + 1));
    let (awake, queued) = wakeups.counts();
    shard.ctx.metrics.awake_peers.set(awake as u64);
    shard.ctx.metrics.queued_peers.set(queued as u64);
}

/// Sends the node's beacons if they are due. If a link has changed, updates the queue of wake-ups.
fn exchange_beacons(shard: &Shard, skipped_ticks: u32) {
    let ctx = &shard.ctx;
    let is_slow = ctx.resources.liveness.record_log_writes(shard.stall.writes.take(), &ctx.config, executor::now());
    ctx.resources.is_log_slow.store(is_slow, Ordering::Relaxed);
    let pace = shard.needs_ticks().then_some(skipped_ticks);
    let clocks = executor::clocks();
    let tick = ctx.resources.liveness.tick((ctx.store, ctx.id), pace, &ctx.config, (executor::now(), clocks));
    for (store, beacon) in tick.beacons {
        ctx.transport.send_raft(store, RaftMessage { disk_usage: ctx.disk().to_wire() as i32, ..beacon });
    }
    let links = tick.links;
    let earlier = ctx.links.replace(links.clone());
    // A peer that was removed during a hang of this shard may get no further message.
    let may_be_removed = tick.was_hung && links.has_membership_changed(&earlier);
    if earlier.generation == links.generation && !may_be_removed {
        return;
    }
    if may_be_removed {
        shard.peers.borrow_mut().values_mut().for_each(|peer| peer.hibernation.offer = None);
    }
    links.disk_usages().for_each(|(store, usage)| shard.full_stores.record(store, usage));
    let now = executor::now();
    let (_, queued_before) = shard.peers.wakeups.counts();
    for peer in shard.peers.borrow_mut().values_mut().filter(|peer| !peer.hibernation.is_awake()) {
        let before = peer.hibernation.state;
        if may_be_removed {
            peer.hibernation.queue();
        } else {
            peer.hibernator(ctx, now).review_links(&links);
        }
        if peer.hibernation.state != before {
            shard.peers.wakeups.add(peer);
        }
    }
    let (_, queued) = shard.peers.wakeups.counts();
    if queued != queued_before {
        let unhealthy_stores = links.unhealthy_stores();
        tracing::info!(shard = %ctx.id, ?unhealthy_stores, queued_before, queued, "a link changed, updated the wake-up queue");
    }
}

/// Visits one peer, and wakes it if it is a follower that has long had neither a message nor a resolved timestamp from
/// its leader. This finds what beacons cannot show, such as a peer that was removed while all messages to it were lost.
fn patrol(shard: &Shard) {
    let (from, mut peers) = (&shard.peers.wakeups.patrol_from, shard.peers.borrow_mut());
    let Some(region) = peers.range(from.take()..).next().map(|(region, _)| *region) else { return };
    let Some(peer) = peers.get_mut(&region) else { return };
    from.set(RegionId(region.0.saturating_add(1)));
    let last_contact = peer.role.leader_seen_at.max(peer.hibernation.resolved_at);
    if !peer.is_leader() && executor::now().since(last_contact) > shard.ctx.config.leader_missing_timeout {
        wake(shard, peer);
    }
}

fn wake_queued(shard: &Shard, limit: usize) {
    let mut peers = shard.peers.borrow_mut();
    for region in shard.peers.wakeups.next_to_wake(limit) {
        if let Some(peer) = peers.get_mut(&region).filter(|peer| peer.hibernation.state == Wakefulness::Queued) {
            wake(shard, peer);
        }
    }
}

/// Queues the recovered `peers` beyond the first few, so that a large shard does not campaign for all at once.
pub(crate) fn queue_recovered(config: &ShardConfig, peers: &PeerTable) {
    let may_wait = |peer: &&mut PeerState| config.hibernates && peer.phase == Phase::Serving && !peer.is_merging();
    for peer in peers.borrow_mut().values_mut().filter(may_wait).skip(config.wakeups_per_tick) {
        peer.hibernation.queue();
        peers.stop_ticks(peer.meta.region_id());
        peers.wakeups.add(peer);
    }
}

/// Wakes a peer for a client's request. It campaigns at once if its leader is gone.
pub(crate) fn step_wake(shard: &Shard, region: RegionId, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region) else { return };
    peer.hibernation.is_wake_requested.set(false);
    if wake(shard, peer)
        && peer.phase == Phase::Serving
        && !peer.consistency.must_not_lead(&peer.meta)
        && !peer.is_doubtful_sole_voter()
    {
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
            // The caller takes this peer for its leader, so it knows no later term.
            let term = peer.raft.term();
            if peer.hibernator(&shard.ctx, executor::now()).sleeps_through(from.id, term) {
                return;
            }
            wake(shard, peer);
            peer.hibernation.postpone();
            peer.raft.handle(RaftInput::Ping);
            ready.mark_dirty(peer.meta.region_id());
        }
        Some(ExtraMessageType::MsgWantRollbackMerge) => {
            let epoch = message.region_epoch.unwrap_or_default();
            shard.inbox.push(MergeInput::Fence { target: peer.meta.region_id(), epoch });
        }
        Some(ExtraMessageType::MsgHibernateRequest | ExtraMessageType::MsgHibernateResponse)
            if peer.hibernation.is_awake() =>
        {
            peer.step_agreement(&shard.ctx, from, message);
        }
        _ => {}
    }
}
