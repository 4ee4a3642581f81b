//! A peer's part in the repair of a corrupt SST: its wait for a Raft snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use proto::metapb;
use raftstore::eraftpb::Message;

use crate::peer::health::{Health, HealthReport};
use crate::peer::state::PeerState;

/// A peer that waits for a snapshot ignores appends. It gives up the wait once the leader has been unable to commit new
/// entries without it for this long. The time doubles whenever that interrupts a snapshot from an intact peer, or a
/// region that always needs this peer would never be repaired under load.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// The backoff after the first failed attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// The maximum backoff while an intact replica is known.
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// The maximum backoff otherwise. Every replica may be corrupt.
const BACKOFF_WITHOUT_DONOR_MAX: Duration = Duration::from_secs(60);

/// A peer's repair state.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PeerRepair {
    /// The number of corrupt SSTs that the shard had found when a snapshot last rewrote the peer's range. The peer has
    /// no live data in those SSTs.
    pub(crate) corruptions_repaired: u64,
    /// How the shard's corrupt SSTs affect the peer, as of the last tick.
    pub(crate) data_health: Health,
    /// A corrupt SST has let the shard's compactions fall behind by the hard limit.
    pub(crate) is_backlogged: bool,
    /// Until then the peer is impaired, because a read has hit corruption. The error may not have named the SST.
    pub(crate) suspect_until: Instant,
    /// The reports that are not empty, by sender. A follower keeps only its leader's.
    pub(super) reports: BTreeMap<u64, HealthReport>,
    /// The deadline of its snapshot request, which an arriving snapshot postpones.
    pub(crate) waits_until: Option<Instant>,
    /// The node has lost entries, and started with this peer as the sole voter.
    pub(crate) was_alone_at_loss: bool,
    /// The last request went to an intact peer.
    pub(crate) has_donor: bool,
    /// Since when the leader has had entries that it cannot commit without this peer.
    needed_since: Option<Instant>,
    /// The earliest time for the next snapshot request.
    pub(crate) next_snapshot_request: Instant,
    /// The earliest time for the next leader transfer.
    pub(crate) next_leader_transfer: Instant,
    /// The earliest time for the next attempt to migrate this peer as a merge source.
    pub(crate) next_migration: Instant,
    /// The number of abandoned snapshot requests, which sets the backoff and selects the peer to ask.
    pub(crate) failed_requests: u32,
    /// When the last request was abandoned.
    failed_at: Option<Instant>,
    /// The region's version when the peer last refused a snapshot from after a split.
    refused_at_version: Option<u64>,
    /// How many requests to an intact peer were abandoned for the quorum's sake.
    interruptions: u32,
    /// The number of leader transfers started for repairs, which sets their backoff.
    pub(crate) leader_transfers: u32,
}

impl PeerRepair {
    /// Abandons the wait for a snapshot, and backs off before the next request.
    pub(crate) fn stop_waiting(&mut self) {
        self.cancel_wait();
        self.failed_at = Some(executor::now());
        self.failed_requests += 1;
    }

    /// Ends the wait for a snapshot without a backoff.
    pub(crate) fn cancel_wait(&mut self) {
        (self.waits_until, self.needed_since) = (None, None);
    }

    /// Returns whether the backoff allows a request. It shortens as soon as the peer `has_donor`.
    pub(crate) fn is_request_due(&self, has_donor: bool) -> bool {
        let (now, pause) = (executor::now(), self.quorum_wait() + backoff(self.failed_requests, has_donor));
        now >= self.next_snapshot_request && self.failed_at.is_none_or(|at| now.since(at) >= pause)
    }

    fn quorum_wait(&self) -> Duration {
        QUORUM_WAIT * if self.has_donor { 1 << self.interruptions.min(6) } else { 1 }
    }

    /// Forgets the attempts of a repair that has ended.
    pub(crate) fn finish(&mut self) {
        let (corruptions_repaired, reports) = (self.corruptions_repaired, std::mem::take(&mut self.reports));
        let was_alone_at_loss = self.was_alone_at_loss;
        *self = PeerRepair { corruptions_repaired, reports, was_alone_at_loss, ..PeerRepair::default() };
    }
}

/// Returns the exponential backoff after a number of `attempts`.
pub(crate) fn backoff(attempts: u32, has_donor: bool) -> Duration {
    let max = if has_donor { BACKOFF_MAX } else { BACKOFF_WITHOUT_DONOR_MAX };
    BACKOFF_MIN.saturating_mul(1 << attempts.saturating_sub(1).min(16)).min(max)
}

impl PeerState {
    /// Returns whether the peer refuses a snapshot of `next`, which it has requested, and catches up from the log first.
    /// After a split, the snapshot would erase the other part of its range without a replacement, and no intact replica
    /// of that part may exist. It refuses only once, because the log may be gone.
    pub(crate) fn refuses_partial_repair(&mut self, next: &metapb::Region) -> bool {
        let own = &self.meta.region;
        // The snapshot may arrive after the peer has stopped waiting for it.
        let refuses = (self.repair.data_health == Health::Corrupt || self.consistency.is_rebuilding)
            && (next.start_key > own.start_key || base::keys::ends_before(&next.end_key, &own.end_key))
            && self.repair.refused_at_version != Some(self.meta.version());
        if refuses {
            self.repair.refused_at_version = Some(self.meta.version());
            self.repair.stop_waiting();
        }
        refuses
    }

    /// Returns whether the peer ignores `append`. A peer cannot install a snapshot that is older than its applied
    /// index, so it stops appending while it waits for one. It resumes if the quorum needs its acknowledgements.
    pub(crate) fn skips_for_repair(&mut self, append: &Message) -> bool {
        if self.repair.waits_until.is_none() {
            return !append.entries.is_empty() && self.repair.skips_for_backlog(self.role.leader, self.is_merging());
        }
        let (now, last) = (executor::now(), self.raft.last_index());
        let is_needed = append.index + append.entries.len() as u64 > last && append.commit <= last;
        let repair = &mut *self.repair;
        repair.needed_since = is_needed.then(|| repair.needed_since.unwrap_or(now));
        if repair.needed_since.is_some_and(|since| now.since(since) > repair.quorum_wait()) {
            repair.interruptions += u32::from(repair.has_donor);
            repair.stop_waiting();
            return false;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use executor::sim::{Sim, SimConfig};

    use super::*;
    use crate::peer::{PeerMeta, Phase};

    #[test]
    fn a_corrupt_peer_refuses_a_partial_snapshot_once_even_if_it_no_longer_waits() {
        let refusals = async {
            let peers = vec![metapb::Peer { id: 1, store_id: 1, ..Default::default() }];
            let whole = metapb::Region { id: 7, peers, ..Default::default() };
            let half = metapb::Region { end_key: "m".into(), ..whole.clone() };
            let meta = PeerMeta::initial(whole.clone(), base::StoreId(1)).expect("a local peer");
            let init = raftstore::PeerInit::for_new_region(whole.clone(), meta.peer);
            let raft = raftstore::Peer::new(init, &Default::default()).expect("a valid peer");
            let mut peer = PeerState::new(meta, raft, Phase::Serving);
            assert!(!peer.refuses_partial_repair(&half), "an intact peer needs its snapshot to catch up");
            peer.repair.data_health = Health::Corrupt;
            [&whole, &half, &half].map(|region| peer.refuses_partial_repair(region))
        };
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", [10, 0, 0, 1].into());
        assert_eq!(sim.block_on(node, refusals, BACKOFF_MAX).expect("no timeout"), [false, true, false]);
    }
}
