//! Migration permits. A peer handles no Raft messages while it migrates, so the leader grants a permit only if the
//! other voters form a quorum.
//!
//! ```text
//!  follower                     leader
//!  ── request ───────────────▶  grants if the active peers without a permit form an up-to-date quorum
//!  ◀── granted or denied ─────
//!  freeze, migrate, activate
//!  ── release ───────────────▶  removes the permit
//! ```
//!
//! A [`PermitMessage`] travels in `extra_ctx` of a `RaftMessage` without a Raft payload, and may be lost. The follower
//! repeats an unanswered request, and an unreleased permit expires. A new leader knows of no permits, but a migrating
//! peer does not respond to it and so counts as inactive.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, StoreId};
use bytes::Bytes;
use futures_channel::oneshot;
use proto::{metapb, raft_serverpb};

use super::error::RegionError;
use super::membership::keeps_quorum;
use super::peer::{PeerState, Phase};
use super::shard::{Shard, add};

/// Lifetime of an unreleased permit. The last phase of a migration takes seconds on a slow disk.
const PERMIT_TTL: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A message between a follower and its leader. Encoded as a tag byte and the request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PermitMessage {
    Request(u64),
    Response {
        id: u64,
        granted: bool,
    },
    /// The migration has finished or was cancelled.
    Release,
}

impl PermitMessage {
    fn encode(self) -> Bytes {
        let (kind, id) = match self {
            PermitMessage::Request(id) => (b'a', id),
            PermitMessage::Response { id, granted: true } => (b'y', id),
            PermitMessage::Response { id, granted: false } => (b'n', id),
            PermitMessage::Release => (b'b', 0),
        };
        [&[kind][..], &id.to_be_bytes()].concat().into()
    }

    fn decode(bytes: &[u8]) -> Option<PermitMessage> {
        let (kind, id) = bytes.split_first()?;
        let id = u64::from_be_bytes(id.try_into().ok()?);
        match kind {
            b'a' => Some(PermitMessage::Request(id)),
            b'y' => Some(PermitMessage::Response { id, granted: true }),
            b'n' => Some(PermitMessage::Response { id, granted: false }),
            b'b' => Some(PermitMessage::Release),
            _ => None,
        }
    }
}

/// A peer's permit state: the permits that it has granted as leader, and its own pending request.
#[derive(Default)]
pub(crate) struct MigrationPermits {
    granted: BTreeMap<u64, Instant>,
    pending: Option<(u64, oneshot::Sender<bool>)>,
    /// The leader has yet to be sent a release.
    needs_release: bool,
}

impl MigrationPermits {
    /// Returns whether `peer` holds an unexpired permit.
    pub(crate) fn is_granted(&self, peer: u64, now: Instant) -> bool {
        self.granted.get(&peer).is_some_and(|until| now < *until)
    }
}

impl PeerState {
    /// Returns whether this leader keeps a quorum while `peer_id` migrates. With two voters neither can be spared, so
    /// one may migrate if both are available, and writes wait meanwhile.
    fn can_spare(&self, peer_id: u64, now: Instant) -> bool {
        let is_available = |id: u64| !self.permits.is_granted(id, now);
        let has_two_voters = raftstore::conf_state(&self.meta.region).voters.len() == 2;
        self.is_leader()
            && keeps_quorum(self, &self.meta.region, |id| is_available(id) && (has_two_voters || id != peer_id))
    }

    /// Returns whether this leader could migrate after transferring its leadership.
    pub(crate) fn can_spare_itself(&self) -> bool {
        self.can_spare(self.meta.peer.id, executor::now())
    }

    fn permit_message(&self, to: metapb::Peer, payload: PermitMessage) -> (StoreId, raft_serverpb::RaftMessage) {
        let region = &self.meta.region;
        let message = raft_serverpb::RaftMessage {
            region_id: region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: region.region_epoch,
            extra_ctx: payload.encode(),
            ..Default::default()
        };
        (StoreId(to.store_id), message)
    }
}

impl Shard {
    /// Requests a migration permit from the leader of `region`. Returns `false` if it is denied or times out.
    ///
    /// # Errors
    /// [`RegionError::NotLeader`] if no leader is known, or this peer is the leader.
    pub(crate) async fn request_permit(&self, region: RegionId) -> Result<bool, RegionError> {
        let receiver = {
            let mut peers = self.peers.borrow_mut();
            let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
            let leader = peer.leader_peer().filter(|leader| leader.id != peer.meta.peer.id);
            let leader = leader.ok_or(RegionError::NotLeader { region, leader: None })?;
            let id = executor::with_rng(base::Prng::next_u64);
            let (sender, receiver) = oneshot::channel();
            peer.permits.pending = Some((id, sender));
            let (to, message) = peer.permit_message(leader, PermitMessage::Request(id));
            self.outlet.send_raft(to, message);
            receiver
        };
        Ok(matches!(executor::timeout(RESPONSE_TIMEOUT, receiver).await, Ok(Ok(true))))
    }

    /// Releases the peer's permit after its migration has finished or was cancelled.
    pub(crate) fn release_permit(&self, peer: &mut PeerState) {
        peer.permits.needs_release = true;
        self.send_permit_release(peer);
    }

    /// Sends a pending release, if a leader is known.
    pub(crate) fn send_permit_release(&self, peer: &mut PeerState) {
        if let Some(leader) = peer.leader_peer().filter(|_| peer.permits.needs_release) {
            peer.permits.needs_release = false;
            if leader.id != peer.meta.peer.id {
                let (to, message) = peer.permit_message(leader, PermitMessage::Release);
                self.outlet.send_raft(to, message);
            }
        }
    }

    /// Handles a permit message from another peer.
    pub(crate) fn step_permit(&self, peer: &mut PeerState, from: metapb::Peer, payload: &[u8]) {
        let is_peer = peer.meta.region.peers.iter().any(|other| other.id == from.id);
        let Some(payload) = PermitMessage::decode(payload).filter(|_| is_peer && peer.phase == Phase::Serving) else {
            return;
        };
        let now = executor::now();
        match payload {
            PermitMessage::Request(id) => {
                let granted = peer.can_spare(from.id, now);
                if granted {
                    peer.permits.granted.retain(|_, until| now < *until);
                    peer.permits.granted.insert(from.id, now + PERMIT_TTL);
                }
                let total = if granted { &self.metrics.leave_granted_total } else { &self.metrics.leave_refused_total };
                add(total, 1);
                tracing::debug!(region = peer.meta.region.id, peer = %PeerId(from.id), granted, "migration permit requested");
                let (to, message) = peer.permit_message(from, PermitMessage::Response { id, granted });
                self.outlet.send_raft(to, message);
            }
            PermitMessage::Response { id, granted } => {
                if let Some((_, sender)) = peer.permits.pending.take_if(|(pending_id, _)| *pending_id == id) {
                    let _ = sender.send(granted);
                }
            }
            PermitMessage::Release => drop(peer.permits.granted.remove(&from.id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_messages_round_trip() {
        let responses = [true, false].map(|granted| PermitMessage::Response { id: 7, granted });
        for message in [PermitMessage::Request(u64::MAX), PermitMessage::Release].into_iter().chain(responses) {
            assert_eq!(PermitMessage::decode(&message.encode()), Some(message));
        }
        for malformed in [&b""[..], b"a", b"z12345678", b"a123456789"] {
            assert_eq!(PermitMessage::decode(malformed), None);
        }
    }
}
