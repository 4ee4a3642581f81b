//! A leader's checks of its followers: which are live, which can take over, and whether they form a quorum.

use base::PeerId;
use proto::metapb;

use crate::peer::state::PeerState;

/// A follower that responded within this window is alive and not migrating, as it responds to every heartbeat.
const LIVENESS_WINDOW: std::time::Duration = std::time::Duration::from_millis(300);

impl PeerState {
    fn liveness_window(&self) -> std::time::Duration {
        LIVENESS_WINDOW + self.replication.round_trip
    }

    /// Returns the best target for a leader transfer: the healthiest live voter with the longest log.
    pub(crate) fn transferee(&self) -> Option<base::PeerId> {
        self.transferee_at(executor::now())
    }

    /// Like [`transferee`](Self::transferee), but as of `now`, which is in the past if the loop is stalled.
    pub(crate) fn transferee_at(&self, now: base::Instant) -> Option<base::PeerId> {
        let is_voter =
            |id: u64| self.meta.region.peers.iter().any(|peer| peer.id == id && peer.role() == metapb::PeerRole::Voter);
        let followers = self.raft.followers().into_iter();
        let is_live = |id: u64| {
            self.replication.contacts.seen_within(id, now, self.liveness_window())
                && !self.migration.permits.is_granted(id, executor::now())
        };
        let may_lead = |id: u64| self.is_sound_transfer(self.meta.peer.id, id);
        let candidates = followers.filter(|(id, _)| is_voter(id.0) && is_live(id.0) && may_lead(id.0));
        candidates.max_by_key(|(id, matched)| (std::cmp::Reverse(self.leader_rank(id.0)), *matched)).map(|(id, _)| id)
    }

    /// Returns whether every follower has the log up to `index` and was active recently. A follower that has lost its
    /// log stays silent, and Raft's progress does not show the loss.
    pub(crate) fn followers_have(&self, index: u64) -> bool {
        let now = executor::now();
        let keeps_up = |(id, matched): &(PeerId, u64)| {
            *matched >= index && self.replication.contacts.seen_within(id.0, now, self.liveness_window())
        };
        self.raft.followers().iter().all(keeps_up)
    }
}

/// Returns whether each voter set of `next` has a majority of peers that pass `counts`, have the log according to the
/// leader `peer`, and were active recently. A silent peer may come back without its log.
pub(crate) fn keeps_quorum(peer: &PeerState, next: &metapb::Region, counts: impl Fn(u64) -> bool) -> bool {
    let (raft, now) = (&peer.raft, executor::now());
    let followers = raft.followers();
    let has_log = |id: &u64| {
        let keeps_up = |(peer, matched): &(PeerId, u64)| peer.0 == *id && *matched > 0 && *matched >= raft.truncated();
        *id == raft.id().0
            || (followers.iter().any(keeps_up)
                && peer.replication.contacts.seen_within(*id, now, peer.liveness_window()))
    };
    is_quorum(next, |id| has_log(&id) && counts(id))
}

/// Returns whether the peers that pass `counts` are a majority of each voter set of `region`.
pub(crate) fn is_quorum(region: &metapb::Region, counts: impl Fn(u64) -> bool) -> bool {
    raftstore::membership::has_quorum(region, |peer| counts(peer.id))
}
