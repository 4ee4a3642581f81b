//! A leader's checks of its followers: which are live, which can take over, and whether they form a quorum.

use base::{Instant, PeerId};
use proto::metapb;

use crate::peer::replicas::Replicas;

/// A follower that responded within this window is alive and not migrating, as it responds to every heartbeat.
const LIVENESS_WINDOW: std::time::Duration = std::time::Duration::from_millis(300);

impl Replicas<'_> {
    fn liveness_window(&self) -> std::time::Duration {
        LIVENESS_WINDOW + self.replication.round_trip
    }

    /// Returns the best target for a leader transfer: the healthiest live voter with the longest log.
    pub(crate) fn transferee(&self) -> Option<PeerId> {
        self.transferee_at(self.now)
    }

    /// Like [`transferee`](Self::transferee), among the followers that were live at `seen`, as before a stall of the loop.
    pub(crate) fn transferee_at(&self, seen: Instant) -> Option<PeerId> {
        let is_voter =
            |id: u64| self.meta.region.peers.iter().any(|peer| peer.id == id && peer.role() == metapb::PeerRole::Voter);
        let followers = self.raft.followers().into_iter();
        let is_live = |id: u64| {
            self.replication.contacts.seen_within(id, seen, self.liveness_window())
                && !self.permits.is_granted(id, self.now)
        };
        let may_lead = |id: u64| self.is_sound_transfer(self.meta.peer.id, id);
        let candidates = followers.filter(|(id, _)| is_voter(id.0) && is_live(id.0) && may_lead(id.0));
        candidates.max_by_key(|(id, matched)| (std::cmp::Reverse(self.leader_rank(id.0)), *matched)).map(|(id, _)| id)
    }

    /// Returns whether each voter set of `next` has a majority of peers that pass `counts`, have the log according to
    /// this leader, and were active recently. A silent peer may come back without its log.
    pub(crate) fn keeps_quorum(&self, next: &metapb::Region, counts: impl Fn(u64) -> bool) -> bool {
        let (raft, followers) = (self.raft, self.raft.followers());
        let has_log = |id: &u64| {
            let keeps_up =
                |(peer, matched): &(PeerId, u64)| peer.0 == *id && *matched > 0 && *matched >= raft.truncated();
            *id == raft.id().0
                || (followers.iter().any(keeps_up)
                    && self.replication.contacts.seen_within(*id, self.now, self.liveness_window()))
        };
        is_quorum(next, |id| has_log(&id) && counts(id))
    }

    /// Returns whether this leader keeps a quorum while `peer_id` migrates. With two voters neither can be spared, so
    /// one may migrate if both are available, and writes wait meanwhile.
    pub(crate) fn can_spare(&self, peer_id: u64) -> bool {
        let is_available = |id: u64| !self.permits.is_granted(id, self.now);
        let has_two_voters = raftstore::conf_state(&self.meta.region).voters.len() == 2;
        self.is_leader()
            && self.keeps_quorum(&self.meta.region, |id| is_available(id) && (has_two_voters || id != peer_id))
    }

    /// Returns whether every follower has the log up to `index` and was active recently. A follower that has lost its
    /// log stays silent, and Raft's progress does not show the loss.
    pub(crate) fn followers_have(&self, index: u64) -> bool {
        let keeps_up = |(id, matched): &(PeerId, u64)| {
            *matched >= index && self.replication.contacts.seen_within(id.0, self.now, self.liveness_window())
        };
        self.raft.followers().iter().all(keeps_up)
    }
}

/// Returns whether the peers that pass `counts` are a majority of each voter set of `region`.
pub(crate) fn is_quorum(region: &metapb::Region, counts: impl Fn(u64) -> bool) -> bool {
    raftstore::membership::has_quorum(region, |peer| counts(peer.id))
}
