//! The Raft messages that a peer sends, and its records of the peers that it receives messages from.
//!
//! Votes and acknowledgements are sent after the log write that makes them durable. All other messages are sent before
//! it, so that followers write in parallel with the leader.

use std::collections::BTreeMap;

use base::StoreId;
use bytes::Bytes;
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftstore::eraftpb::{Message, MessageType};

use crate::context::ShardContext;
use crate::peer::lost_log::is_vote_or_request;
use crate::peer::low_space::append_context;
use crate::peer::meta::PeerMeta;
use crate::peer::state::PeerState;
use crate::types::{InjectedBug, Outgoing, ReadyBatch, ShardConfig, add};

/// Maximum senders outside the region's configuration that a peer remembers in order to respond to them.
const PEER_CACHE_MAX: usize = 16;

/// A peer's knowledge of the peers that it exchanges messages with.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// Senders that the region does not list, by id: removed candidates, or peers whose addition is not applied yet.
    pub(crate) peer_cache: BTreeMap<u64, metapb::Peer>,
    /// When each peer's last message arrived. A map would take several times the memory.
    last_seen: Vec<(u64, base::Instant)>,
    /// The `conf_ver` for which store addresses were last prefetched.
    prefetched_conf_ver: u64,
}

impl Contacts {
    /// Records that a message from `from` has arrived. Caches the sender if `region` does not list it.
    pub(crate) fn record(&mut self, region: &metapb::Region, from: metapb::Peer) {
        self.last_seen.retain(|(id, _)| *id != from.id && region.peers.iter().any(|peer| peer.id == *id));
        self.last_seen.push((from.id, executor::now()));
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
        self.seen_at(peer).unwrap_or_else(|| {
            self.last_seen.push((peer, now));
            now
        })
    }

    fn seen_at(&self, peer: u64) -> Option<base::Instant> {
        self.last_seen.iter().find(|(id, _)| *id == peer).map(|(_, seen)| *seen)
    }

    /// Counts `peer` as seen at `seen`, or forgets its last message for `None`.
    pub(super) fn credit(&mut self, peer: u64, seen: Option<base::Instant>) {
        let before = self.seen_at(peer);
        self.last_seen.retain(|(id, _)| *id != peer);
        self.last_seen.extend(seen.map(|seen| (peer, before.map_or(seen, |before| before.max(seen)))));
    }

    /// Returns whether a message of `peer` arrived within `limit` before `now`.
    pub(crate) fn seen_within(&self, peer: u64, now: base::Instant, limit: std::time::Duration) -> bool {
        self.seen_at(peer).is_some_and(|seen| now.since(seen) <= limit)
    }

    /// Returns whether the last message of some peer is older than `limit`.
    pub(super) fn is_any_silent(&self, now: base::Instant, limit: std::time::Duration) -> bool {
        self.last_seen.iter().any(|(_, seen)| now.since(*seen) > limit)
    }

    /// Prefetches the store addresses of new peers, and starts sending beacons to their stores.
    pub(crate) fn prefetch_addresses(&mut self, ctx: &ShardContext, meta: &PeerMeta) {
        let conf_ver = meta.conf_ver();
        if std::mem::replace(&mut self.prefetched_conf_ver, conf_ver) != conf_ver {
            for other in meta.region.peers.iter().filter(|other| other.store_id != ctx.store.0) {
                ctx.transport.prefetch_address(StoreId(other.store_id));
                ctx.resources.liveness.add_store(StoreId(other.store_id));
            }
        }
    }

    /// Resets the arrival times after a leader change.
    pub(crate) fn reset(&mut self) {
        self.last_seen.clear();
    }
}

impl PeerState {
    /// Wraps `message` for the transport. Returns `None` if the recipient's store is unknown.
    pub(crate) fn envelope(&self, message: &Message) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        let (to, envelope) = self.empty_envelope(message)?;
        Some((to, raft_serverpb::RaftMessage { message: message.encode_to_vec().into(), ..envelope }))
    }

    #[inline]
    fn empty_envelope(&self, message: &Message) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        let region = &self.meta.region;
        let listed = region.peers.iter().find(|peer| peer.id == message.to);
        let to = *listed.or_else(|| self.replication.contacts.peer_cache.get(&message.to))?;
        let is_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_first_append =
            message.msg_type() == MessageType::MsgAppend && self.raft.matched(message.to.into()) == Some(0);
        // A store without this peer needs the range to tell whether a pending split will create it.
        let range = (is_vote || is_first_append).then(|| (region.start_key.clone(), region.end_key.clone()));
        let (start_key, end_key) = range.unwrap_or_default();
        let envelope = raft_serverpb::RaftMessage {
            region_id: region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: region.region_epoch,
            start_key,
            end_key,
            extra_ctx: match message.msg_type() {
                MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => {
                    self.replicas(executor::now()).with_health_report(self.hash_report())
                }
                MessageType::MsgAppend => append_context(message, self.raft.last_index()),
                MessageType::MsgTimeoutNow => self.replicas(executor::now()).with_health_report(Bytes::new()),
                _ => Bytes::new(),
            },
            ..Default::default()
        };
        Some((StoreId(to.store_id), envelope))
    }

    /// Builds a snapshot request to the leader, for a peer that has the log but cannot use it.
    pub(crate) fn snapshot_request(&self) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        // The leader may have been added by an entry that this peer cannot apply.
        self.snapshot_request_to(self.role.leader?)
    }

    /// Builds a snapshot request to the peer `to`.
    pub(crate) fn snapshot_request_to(&self, to: u64) -> Option<(StoreId, raft_serverpb::RaftMessage)> {
        let last = self.raft.last_index();
        self.envelope(&Message {
            msg_type: MessageType::MsgAppendResponse as i32,
            from: self.meta.peer.id,
            to,
            term: self.role.term,
            index: last,
            reject: true,
            reject_hint: last,
            request_snapshot: last,
            ..Message::default()
        })
    }

    /// Sends messages of this peer, immediately or after the turn's log write.
    pub(crate) fn send_messages(
        &self,
        ctx: &ShardContext,
        messages: Vec<Message>,
        after_log: bool,
        ready: &mut ReadyBatch,
    ) {
        let disk_usage = ctx.disk().to_wire() as i32;
        for message in messages {
            let kind = message.msg_type();
            let Some((to, envelope)) = &mut self.empty_envelope(&message) else { continue };
            envelope.disk_usage = disk_usage;
            envelope.extra_ctx = self.with_heartbeat_context(ctx, kind, std::mem::take(&mut envelope.extra_ctx));
            if is_vote_or_request(kind) {
                envelope.extra_ctx = self.vote_context(ctx);
            }
            let outgoing = Outgoing::new(envelope, message);
            if after_log && !is_sent_early(&ctx.config, kind) {
                ready.after_log().messages.push((*to, outgoing));
            } else {
                add(&ctx.metrics.raft_sent_total, 1);
                ctx.transport.send(*to, outgoing);
            }
        }
    }

    /// Counts down `reclaim_ticks`. At zero, asks the leader to transfer the leadership to this peer.
    pub(crate) fn tick_reclaim(&mut self, ctx: &ShardContext) {
        self.role.reclaim_ticks -= 1;
        let leader = self.leader_peer().filter(|leader| leader.id != self.meta.peer.id);
        let (Some(leader), 0) = (leader, self.role.reclaim_ticks) else { return };
        let message = Message {
            msg_type: MessageType::MsgTransferLeader as i32,
            from: self.meta.peer.id,
            to: leader.id,
            term: self.role.term,
            ..Message::default()
        };
        if let Some((to, envelope)) = self.envelope(&message) {
            ctx.transport.send_raft(to, envelope);
        }
    }

    /// Ticks a peer that is or may be removed, which probes the others once per election timeout and backoff.
    pub(crate) fn tick_removal(&mut self, ctx: &ShardContext) {
        let pause = ctx.config.raft.election_ticks + self.hibernation.backoff_ticks(ctx);
        self.removal.removal_probe_ticks = self.removal.removal_probe_ticks.saturating_sub(1).min(pause);
        if self.removal.removal_probe_ticks > 0 {
            return;
        }
        self.removal.removal_probe_ticks = pause;
        self.probe_peers(ctx);
    }

    /// Asks the other peers whether this peer and its region still exist. The probe is a pre-vote with an empty log,
    /// which no peer grants. A peer with a newer configuration responds with a tombstone message.
    pub(crate) fn probe_peers(&self, ctx: &ShardContext) {
        let own = self.meta.peer.id;
        for other in self.meta.region.peers.iter().filter(|other| other.id != own) {
            let probe = Message {
                msg_type: MessageType::MsgRequestPreVote as i32,
                from: own,
                to: other.id,
                term: self.role.term + 1,
                ..Message::default()
            };
            if let Some((to, message)) = self.envelope(&probe) {
                add(&ctx.metrics.raft_sent_total, 1);
                ctx.transport.send_raft(to, message);
            }
        }
    }
}

/// Returns whether an injected bug sends this message before it is durable.
fn is_sent_early(config: &ShardConfig, kind: MessageType) -> bool {
    match config.testing.injected_bug {
        Some(InjectedBug::AckBeforeSync) => kind == MessageType::MsgAppendResponse,
        Some(InjectedBug::VoteBeforePersist) => kind == MessageType::MsgRequestVoteResponse,
        _ => false,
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

impl PeerMeta {
    /// Builds the message that tells a removed peer to destroy itself.
    pub(crate) fn tombstone_message(&self, to: metapb::Peer) -> raft_serverpb::RaftMessage {
        raft_serverpb::RaftMessage {
            region_id: self.region.id,
            from_peer: Some(self.peer),
            to_peer: Some(to),
            region_epoch: self.region.region_epoch,
            is_tombstone: true,
            ..Default::default()
        }
    }
}
