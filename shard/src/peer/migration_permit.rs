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

use base::{Instant, PeerId, StoreId};
use bytes::Bytes;
use futures_channel::oneshot;
use proto::{metapb, raft_serverpb};

use crate::context::ShardContext;
use crate::peer::meta::PeerMeta;
use crate::peer::state::{PeerState, Phase};
use crate::types::{RegionError, add};

/// Lifetime of an unreleased permit. The last phase of a migration takes seconds on a slow disk.
const PERMIT_TTL: Duration = Duration::from_secs(30);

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
    pub(super) fn is_unused(&self) -> bool {
        self.granted.is_empty() && self.pending.is_none() && !self.needs_release
    }

    /// Returns whether any peer holds an unexpired permit.
    pub(super) fn is_any_granted(&self, now: Instant) -> bool {
        self.granted.values().any(|until| now < *until)
    }

    /// Returns whether `peer` holds an unexpired permit.
    pub(crate) fn is_granted(&self, peer: u64, now: Instant) -> bool {
        self.granted.get(&peer).is_some_and(|until| now < *until)
    }
}

impl PeerState {
    /// Releases the peer's permit after its migration has finished or was cancelled.
    pub(crate) fn release_permit(&mut self, ctx: &ShardContext) {
        self.migration.permits.needs_release = true;
        self.send_permit_release(ctx);
    }

    /// Sends a pending release, if a leader is known.
    pub(crate) fn send_permit_release(&mut self, ctx: &ShardContext) {
        if let Some(leader) = self.leader_peer().filter(|_| self.migration.permits.needs_release) {
            self.migration.permits.needs_release = false;
            if leader.id != self.meta.peer.id {
                let (to, message) = self.meta.permit_message(leader, PermitMessage::Release);
                ctx.transport.send_raft(to, message);
            }
        }
    }

    /// Handles a permit message from another peer.
    pub(crate) fn step_permit(&mut self, ctx: &ShardContext, from: metapb::Peer, payload: &[u8]) {
        let is_peer = self.meta.region.peers.iter().any(|other| other.id == from.id);
        let Some(payload) = PermitMessage::decode(payload).filter(|_| is_peer && self.phase == Phase::Serving) else {
            return;
        };
        let now = executor::now();
        match payload {
            PermitMessage::Request(id) => {
                let granted = self.replicas(now).can_spare(from.id);
                if granted {
                    self.migration.permits.granted.retain(|_, until| now < *until);
                    self.migration.permits.granted.insert(from.id, now + PERMIT_TTL);
                }
                let total = if granted { &ctx.metrics.leave_granted_total } else { &ctx.metrics.leave_refused_total };
                add(total, 1);
                tracing::debug!(region = self.meta.region.id, peer = %PeerId(from.id), granted, "migration permit requested");
                let (to, message) = self.meta.permit_message(from, PermitMessage::Response { id, granted });
                ctx.transport.send_raft(to, message);
            }
            PermitMessage::Response { id, granted } => {
                if let Some((_, sender)) = self.migration.permits.pending.take_if(|(pending_id, _)| *pending_id == id) {
                    let _ = sender.send(granted);
                }
            }
            PermitMessage::Release => drop(self.migration.permits.granted.remove(&from.id)),
        }
    }

    /// Sends a permit request to the leader, and returns the receiver of its decision.
    pub(crate) fn request_permit(&mut self, ctx: &ShardContext) -> Result<oneshot::Receiver<bool>, RegionError> {
        let leader = self.leader_peer().filter(|leader| leader.id != self.meta.peer.id);
        let leader = leader.ok_or(RegionError::NotLeader { region: self.meta.region_id(), leader: None })?;
        let (id, (sender, receiver)) = (executor::with_rng(base::Prng::next_u64), oneshot::channel());
        self.migration.permits.pending = Some((id, sender));
        let (to, message) = self.meta.permit_message(leader, PermitMessage::Request(id));
        ctx.transport.send_raft(to, message);
        Ok(receiver)
    }
}

impl PeerMeta {
    fn permit_message(&self, to: metapb::Peer, payload: PermitMessage) -> (StoreId, raft_serverpb::RaftMessage) {
        let region = &self.region;
        let message = raft_serverpb::RaftMessage {
            region_id: region.id,
            from_peer: Some(self.peer),
            to_peer: Some(to),
            region_epoch: region.region_epoch,
            extra_ctx: payload.encode(),
            ..Default::default()
        };
        (StoreId(to.store_id), message)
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
