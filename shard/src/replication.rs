//! Sends and receives the Raft messages of a shard's peers.
//!
//! Votes and acknowledgements are sent after the log write that makes them durable. All other messages are sent before
//! it, so that followers write in parallel with the leader.
//!
//! Messages for uninitialized peers do not reach a shard. Core 0 responds to them.

use std::collections::BTreeMap;
use std::rc::Rc;

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftstore::Input as RaftInput;
use raftstore::eraftpb::{Message, MessageType};

use super::disk::DiskUsage;
use super::lease::no_vote_ticks;
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::shard::{Input, Shard, add};
use super::turn::RaftLoop;
use raftlog::RaftLog;

/// Maximum senders outside the region's configuration that a peer remembers in order to respond to them.
const PEER_CACHE_MAX: usize = 16;

/// A log read for a lagging follower.
pub(crate) struct Fetch {
    pub(crate) region: RegionId,
    pub(crate) low: u64,
    pub(crate) high: u64,
    pub(crate) max_bytes: u64,
}

/// A peer's knowledge of the peers that it exchanges messages with.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// Senders that the region does not list, by id: removed candidates, or peers whose addition is not applied yet.
    peer_cache: BTreeMap<u64, metapb::Peer>,
    /// When each peer's last message arrived.
    last_seen: BTreeMap<u64, base::Instant>,
    /// The `conf_ver` for which store addresses were last prefetched.
    prefetched_conf_ver: u64,
}

impl Contacts {
    fn record(&mut self, region: &metapb::Region, from: metapb::Peer) {
        self.last_seen.insert(from.id, executor::now());
        self.last_seen.retain(|id, _| *id == from.id || region.peers.iter().any(|peer| peer.id == *id));
        if region.peers.iter().any(|peer| peer.id == from.id) {
            self.peer_cache.remove(&from.id);
        } else {
            if self.peer_cache.len() >= PEER_CACHE_MAX {
                self.peer_cache.pop_first();
            }
            self.peer_cache.insert(from.id, from);
        }
    }

    /// Returns when the last message of `peer` arrived. If none has, records and returns `now`.
    pub(crate) fn last_seen_or(&mut self, peer: u64, now: base::Instant) -> base::Instant {
        *self.last_seen.entry(peer).or_insert(now)
    }

    /// Returns whether a message of `peer` arrived within `limit` before `now`.
    pub(crate) fn seen_within(&self, peer: u64, now: base::Instant, limit: std::time::Duration) -> bool {
        self.last_seen.get(&peer).is_some_and(|seen| now.since(*seen) <= limit)
    }

    /// Resets the arrival times after a leader change.
    pub(crate) fn reset(&mut self) {
        self.last_seen.clear();
    }
}

impl PeerState {
    /// Wraps `message` for the transport. Returns `None` if the recipient's store is unknown.
    pub(crate) fn envelope(&self, message: &Message) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        let region = &self.meta.region;
        let listed = region.peers.iter().find(|peer| peer.id == message.to);
        let to = *listed.or_else(|| self.contacts.peer_cache.get(&message.to))?;
        let is_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        // A store without this peer needs the range to tell whether a pending split will create it.
        let range = is_vote.then(|| (region.start_key.clone(), region.end_key.clone()));
        let (start_key, end_key) = range.unwrap_or_default();
        let envelope = raft_serverpb::RaftMessage {
            region_id: region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            message: message.encode_to_vec().into(),
            region_epoch: region.region_epoch,
            start_key,
            end_key,
            extra_ctx: match message.msg_type() {
                MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => self.hash_report(),
                _ => Bytes::new(),
            },
            ..Default::default()
        };
        Some((StoreId(to.store_id), envelope))
    }

    /// Builds a snapshot request to the leader, for a peer that has the log but cannot use it.
    pub(crate) fn snapshot_request(&self) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        let leader = self.leader_peer()?;
        let last = self.raft.last_index();
        self.envelope(&Message {
            msg_type: MessageType::MsgAppendResponse as i32,
            from: self.meta.peer.id,
            to: leader.id,
            term: self.term,
            index: last,
            reject: true,
            reject_hint: last,
            request_snapshot: last,
            ..Message::default()
        })
    }

    /// Builds the message that tells a removed peer to destroy itself.
    pub(crate) fn tombstone_message(&self, to: metapb::Peer) -> raft_serverpb::RaftMessage {
        raft_serverpb::RaftMessage {
            region_id: self.meta.region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: self.meta.region.region_epoch,
            is_tombstone: true,
            ..Default::default()
        }
    }
}

impl Shard {
    /// Sends messages of `peer`, immediately or after the turn's log write.
    pub(crate) fn send_messages(&self, peer: &PeerState, messages: &[Message], after_log: bool, turn: &mut RaftLoop) {
        let envelopes = messages.iter().filter_map(|message| peer.envelope(message));
        let disk_usage = self.wire_disk_usage();
        for (to, envelope) in envelopes {
            let envelope = raft_serverpb::RaftMessage { disk_usage, ..envelope };
            if after_log && !self.is_sent_early(&envelope) {
                turn.after_log.push((to, envelope));
            } else {
                add(&self.metrics.raft_sent_total, 1);
                self.outlet.send_raft(to, envelope);
            }
        }
    }

    /// Returns whether an injected bug sends this message before it is durable.
    fn is_sent_early(&self, envelope: &raft_serverpb::RaftMessage) -> bool {
        let kind = match self.config.injected_bug {
            Some(InjectedBug::AckBeforeSync) => MessageType::MsgAppendResponse,
            Some(InjectedBug::VoteBeforePersist) => MessageType::MsgRequestVoteResponse,
            _ => return false,
        };
        Message::decode(envelope.message.clone()).is_ok_and(|message| message.msg_type() == kind)
    }

    /// Sends the messages and vote replies that waited for the log write.
    pub(crate) fn send_persisted_messages(&self, turn: &mut RaftLoop) {
        for (to, envelope) in turn.after_log.drain(..) {
            add(&self.metrics.raft_sent_total, 1);
            self.outlet.send_raft(to, envelope);
        }
        for vote in turn.votes.drain(..) {
            // The caller may have dropped its receiver.
            let _ = vote.send(true);
        }
    }

    /// Handles an incoming Raft message. One for another peer id is dropped, or shows that the local peer is stale.
    pub(crate) fn step_raft(&self, envelope: &raft_serverpb::RaftMessage, turn: &mut RaftLoop) {
        let region = RegionId(envelope.region_id);
        let (Some(from), Some(to)) = (envelope.from_peer, envelope.to_peer) else { return };
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region) else { return };
        let own = peer.meta.peer;
        let conf_ver = envelope.region_epoch.as_ref().map_or(0, |epoch| epoch.conf_ver);
        // A shard with a corrupt log cannot log a peer's destruction until the corruption is accepted.
        if to.store_id != self.store.0 || (peer.phase == Phase::Corrupt && self.is_log_corrupt) {
            return;
        }
        if let Some(target) = &envelope.merge_target {
            if to.id == own.id {
                self.outlet.merged_remotely(self.id, region, PeerId(own.id), target.clone());
            }
            return;
        }
        // The sender knows a newer peer on this store, or that this one was removed. Both need a conf change, which a
        // sole voter would have committed itself. It ignores the claim unless it is broken and may have lost it.
        let is_superseded = to.id > own.id || (envelope.is_tombstone && to.id == own.id);
        if is_superseded && self.config.is_injected(InjectedBug::StalePeerStays) {
            return;
        }
        if is_superseded && conf_ver > peer.meta.conf_ver() && (peer.is_broken() || !peer.raft.is_sole_voter()) {
            tracing::info!(%region, peer = own.id, "peer was removed from its region, destroying it");
            self.push(Input::RemovePeer { region, peer: PeerId(own.id) });
            return;
        }
        if to.id != own.id || envelope.is_tombstone {
            return;
        }
        if envelope.message.is_empty() {
            return self.step_permit(peer, from, &envelope.extra_ctx);
        }
        let Ok(message) = Message::decode(envelope.message.clone()) else {
            tracing::warn!(%region, "failed to decode a Raft message");
            return;
        };
        let is_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_listed = peer.meta.region.peers.iter().any(|other| other.id == from.id);
        if is_vote && !is_listed && conf_ver < peer.meta.conf_ver() {
            if peer.conf_change_durable && peer.meta.peer.role() != metapb::PeerRole::Learner {
                self.outlet.send_raft(StoreId(from.store_id), peer.tombstone_message(from));
            }
            return;
        }
        // A frozen peer's log is migrating, and a stopped peer has none. A region's only peer ignores all messages: it
        // gets no ticks, so it would never campaign again after a stray message with a higher term.
        if peer.phase != Phase::Serving || message.from != from.id || peer.meta.region.peers.len() == 1 {
            return;
        }
        let is_from_leader = matches!(message.msg_type(), MessageType::MsgHeartbeat | MessageType::MsgAppend);
        if is_from_leader && message.term >= peer.term {
            peer.leader_seen_at = executor::now();
        }
        add(&self.metrics.raft_received_total, 1);
        self.record_disk_usage(StoreId(from.store_id), envelope.disk_usage());
        if message.msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && self.outlet.disk() == DiskUsage::Exhausted
        {
            // Drop the append. The leader retransmits it, and proceeds with the peers that have space.
            add(&self.metrics.disk_refused_total, 1);
            return;
        }
        peer.contacts.record(&peer.meta.region, from);
        self.prefetch_addresses(peer);
        if message.msg_type() == MessageType::MsgAppend
            && message.term == peer.term
            && (peer.skips_for_repair(&message) || (!message.entries.is_empty() && self.is_flush_behind()))
        {
            // The leader retransmits it.
            return;
        }
        if message.request_snapshot > 0 {
            turn.snapshots.push((region, PeerId(from.id)));
            return;
        }
        if message.msg_type() == MessageType::MsgTransferLeader {
            // The transfer must revoke the lease first.
            self.push(Input::TransferLeader { region, to: PeerId(from.id) });
            return;
        }
        // A message of an earlier term carries an outdated apply hash, so it goes straight to Raft.
        let should_step = match message.msg_type() {
            _ if message.term < peer.term => true,
            MessageType::MsgHeartbeat => self.check_leader_hash(peer, from.id, &envelope.extra_ctx),
            MessageType::MsgHeartbeatResponse => self.check_follower_hash(peer, from.id, &envelope.extra_ctx),
            _ if is_vote => executor::now() >= peer.no_vote_until || raftstore::is_transfer(&message),
            _ => true,
        };
        if !should_step {
            return;
        }
        peer.raft.handle(RaftInput::Step(message));
        turn.dirty.insert(region);
    }

    /// Prefetches the store addresses of new peers. A follower contacts other followers only when it campaigns.
    fn prefetch_addresses(&self, peer: &mut PeerState) {
        let conf_ver = peer.meta.conf_ver();
        if std::mem::replace(&mut peer.contacts.prefetched_conf_ver, conf_ver) != conf_ver {
            for other in peer.meta.region.peers.iter().filter(|other| other.store_id != self.store.0) {
                self.outlet.prefetch_address(StoreId(other.store_id));
            }
        }
    }

    /// Schedules a migrated former leader to request its leadership back once it may vote again.
    pub(crate) fn step_reclaim(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region).filter(|peer| !peer.raft.is_sole_voter()) {
            peer.reclaim_ticks = no_vote_ticks(&self.config) + 2;
        }
    }

    /// Counts down `reclaim_ticks`, and requests a leader transfer at zero.
    pub(crate) fn tick_reclaim(&self, peer: &mut PeerState) {
        peer.reclaim_ticks -= 1;
        let leader = peer.leader_peer().filter(|leader| leader.id != peer.meta.peer.id);
        let (Some(leader), 0) = (leader, peer.reclaim_ticks) else { return };
        let message = Message {
            msg_type: MessageType::MsgTransferLeader as i32,
            from: peer.meta.peer.id,
            to: leader.id,
            term: peer.term,
            ..Message::default()
        };
        if let Some((to, envelope)) = peer.envelope(&message) {
            self.outlet.send_raft(to, envelope);
        }
    }

    /// Starts the log reads for lagging followers. They run concurrently with the Raft loop.
    pub(crate) fn fetch(self: &Rc<Self>, turn: &mut RaftLoop, log: &Rc<RaftLog>) {
        for fetch in turn.fetches.drain(..) {
            let (shard, log) = (self.clone(), log.clone());
            executor::spawn_local(executor::Class::Raft, async move {
                let Fetch { region, low, high, max_bytes } = fetch;
                let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
                let found = log.entries(region, low, high, max_bytes).await;
                shard.push(Input::Fetched { region, low, entries: found.ok() });
            });
        }
    }

    /// Passes fetched entries to Raft. If the log no longer has them, Raft falls back to a snapshot.
    pub(crate) fn step_fetched(
        &self,
        region: RegionId,
        low: u64,
        entries: Option<Vec<raftlog::LogEntry>>,
        turn: &mut RaftLoop,
    ) {
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
        let entries = match entries {
            Some(entries) => super::recovery::decode_entries(entries).collect(),
            None => {
                peer.raft.handle(RaftInput::Compacted { index: peer.raft.applied() });
                Vec::new()
            }
        };
        peer.raft.handle(RaftInput::Fetched { low, entries });
        turn.dirty.insert(region);
    }
}

/// Builds the response that tells a peer that its region has merged into `target`, given in its pre-merge state.
pub fn merged_response(envelope: &raft_serverpb::RaftMessage, target: &metapb::Region) -> raft_serverpb::RaftMessage {
    raft_serverpb::RaftMessage {
        region_id: envelope.region_id,
        from_peer: envelope.to_peer,
        to_peer: envelope.from_peer,
        region_epoch: envelope.region_epoch,
        merge_target: Some(target.clone()),
        ..Default::default()
    }
}
