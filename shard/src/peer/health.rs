//! The health of a region's replicas, which decides which peer may lead and which sends a repair snapshot.
//!
//! A peer reports its health in heartbeats, heartbeat responses and leader transfers. An intact peer sends an empty
//! report, and so does a peer of a release without reports. Leadership moves only to an intact peer or to a healthier
//! one, so corrupt peers cannot pass it back and forth. Reports affect only progress, never Raft's safety.
//!
//! A peer that is outvoted (`peer::verdict`) ranks below a corrupt one: a read that fails is better than a wrong result.

use std::cmp::Reverse;
use std::time::Duration;

use base::PeerId;
use bytes::Bytes;
use prost::Message as _;

use crate::context::ShardContext;
use crate::peer::quorum::is_quorum;
use crate::peer::repair::PeerRepair;
use crate::peer::replicas::Replicas;
use crate::peer::sparse::Sparse;
use crate::types::InjectedBug;

/// A follower that is silent for this long counts neither for a quorum nor as a donor.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How well a peer could serve as the leader, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Health {
    Intact = 0,
    /// It needs no snapshot, but a corrupt SST on its shard may still fail its reads or block its writes.
    Impaired = 1,
    /// It may have live data in a corrupt SST, and needs a snapshot.
    Corrupt = 2,
    /// It cannot apply its log.
    Blocked = 3,
}

/// Follows the apply hash in `RaftMessage.extra_ctx`, with field numbers that the hash does not use.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HealthReport {
    #[prost(enumeration = "Health", tag = "100")]
    health: i32,
    /// The sender waits for a snapshot, and appends nothing.
    #[prost(bool, tag = "101")]
    is_waiting: bool,
    /// A corrupt SST has let the sender's compactions fall behind by the hard limit.
    #[prost(bool, tag = "102")]
    is_backlogged: bool,
    /// From a leader that is not intact: the followers to request snapshots from instead.
    #[prost(uint64, repeated, tag = "103")]
    donors: Vec<u64>,
    /// From a leader: the followers that wait for a snapshot.
    #[prost(uint64, repeated, tag = "104")]
    waiting: Vec<u64>,
    /// From a leader: it has no quorum without its backlogged followers, and refuses client writes.
    #[prost(bool, tag = "105")]
    needs_backlogged: bool,
}

impl PeerRepair {
    /// Returns whether a corrupt SST affects this peer.
    pub(crate) fn is_under_repair(&self) -> bool {
        self.data_health != Health::Intact
    }

    /// Returns the health that another peer has last reported.
    pub(crate) fn health_of(&self, peer: u64) -> Health {
        self.reports.get(&peer).map_or(Health::Intact, HealthReport::health)
    }

    /// Returns whether a follower has reported a backlog. It spares writes the clock of [`Replicas`].
    pub(crate) fn has_backlogged_follower(&self) -> bool {
        self.reports.values().any(|report| report.is_backlogged)
    }

    /// Returns whether this follower takes no entries, in order to bound level 0. A merge source takes them: it is
    /// repaired only after its RollbackMerge, and the backlog lasts until then.
    pub(super) fn skips_for_backlog(&self, leader: Option<u64>, is_merging: bool) -> bool {
        let is_needed = || leader.and_then(|id| self.reports.get(&id)).is_some_and(|report| report.needs_backlogged);
        self.is_backlogged && !is_merging && !is_needed()
    }
}

impl Sparse<PeerRepair> {
    /// Records the report in the `extra_ctx` of a message. Keeps the earlier reports of the peers that pass
    /// `keeps`. Returns whether it may have changed anything.
    pub(super) fn record_report(&mut self, keeps: impl Fn(u64) -> bool, from: u64, context: &Bytes) -> bool {
        let report = HealthReport::decode(&context[..]).ok().filter(|report| *report != HealthReport::default());
        if report.is_none() && self.reports.is_empty() {
            return false;
        }
        self.reports.retain(|id, _| *id != from && keeps(*id));
        self.reports.extend(report.map(|report| (from, report)));
        true
    }
}

impl Replicas<'_> {
    /// Returns whether this leader is corrupt, and another replica may have the data that it lacks.
    pub(crate) fn depends_on_other_copies(&self) -> bool {
        let mut others = self.meta.region.peers.iter().filter(|other| other.id != self.meta.peer.id);
        self.repair.data_health == Health::Corrupt
            && others.any(|other| self.repair.health_of(other.id) != Health::Corrupt)
    }

    /// Appends this peer's report to the `extra_ctx` of a message.
    pub(super) fn with_health_report(&self, context: Bytes) -> Bytes {
        let health = self.health;
        if health == Health::Intact && self.repair.reports.is_empty() {
            return context;
        }
        let is_waiting = |id: &u64| self.repair.reports.get(id).is_some_and(|report| report.is_waiting);
        let report = HealthReport {
            health: health as i32,
            is_waiting: self.repair.waits_until.is_some(),
            is_backlogged: self.repair.is_backlogged,
            donors: if health == Health::Intact { Vec::new() } else { self.followers_with(Health::Intact) },
            waiting: self.responsive_followers().filter(is_waiting).collect(),
            needs_backlogged: self.needs_backlogged_followers(),
        };
        [&context[..], &report.encode_to_vec()].concat().into()
    }

    /// Returns a leader's initialized followers that have responded recently.
    pub(super) fn responsive_followers(&self) -> impl Iterator<Item = u64> {
        let initialized = self.raft.followers().into_iter().filter(|(_, matched)| *matched > 0).map(|(id, _)| id.0);
        initialized.filter(|id| self.replication.contacts.seen_within(*id, self.now, SILENCE_MAX))
    }

    fn followers_with(&self, health: Health) -> Vec<u64> {
        self.responsive_followers().filter(|id| self.repair.health_of(*id) == health).collect()
    }

    fn leader_report(&self) -> Option<&HealthReport> {
        self.repair.reports.get(&self.role.leader?)
    }

    fn health_by_id(&self, peer: u64) -> Health {
        if peer == self.meta.peer.id { self.health } else { self.repair.health_of(peer) }
    }

    /// Orders the peers as leaders, from best to worst.
    pub(super) fn leader_rank(&self, peer: u64) -> (bool, bool, Health) {
        let health = self.health_by_id(peer);
        (health == Health::Blocked, self.consistency.is_outvoted(peer), health)
    }

    /// Returns whether the leadership may pass between these peers. A merge source serves no requests, and its merge may
    /// depend on a particular leader.
    pub(super) fn is_sound_transfer(&self, from: u64, to: u64) -> bool {
        (self.health_by_id(to) == Health::Intact
            && (self.consistency.is_outvoted(from) || !self.consistency.is_outvoted(to)))
            || self.leader_rank(to) < self.leader_rank(from)
            || self.meta.merge.is_some()
    }

    /// Like `is_sound_transfer`, for the checks at both ends of every transfer.
    pub(crate) fn allows_transfer(&self, ctx: &ShardContext, from: u64, to: u64) -> bool {
        self.is_sound_transfer(from, to)
            || ctx.config.is_injected(InjectedBug::CorruptPeerLeads)
            || (self.health_by_id(from) != Health::Intact
                && ctx.config.is_injected(InjectedBug::RepairIgnoresCorruptFollowers))
    }

    /// Returns whether this leader can transfer its leadership to `to` now.
    pub(crate) fn can_transfer_to(&self, ctx: &ShardContext, to: PeerId) -> bool {
        // Retries at a multiple of the election timeout could otherwise all follow a quorum check.
        let has_just_responded = self.replication.contacts.seen_within(to.0, self.now, 2 * ctx.config.tick)
            && !ctx.config.is_injected(InjectedBug::QuorumCheckDropsTransfer);
        let can_take_over =
            if has_just_responded { self.raft.can_transfer_if_active(to) } else { self.raft.can_transfer_to(to) };
        can_take_over && self.allows_transfer(ctx, self.meta.peer.id, to.0)
    }

    /// Returns the healthiest follower that can take over from this leader, and of those the one with the longest log.
    pub(crate) fn healthiest_transferee(&self, ctx: &ShardContext) -> Option<PeerId> {
        if ctx.config.is_injected(InjectedBug::RepairIgnoresCorruptFollowers) {
            return self.raft.best_transferee();
        }
        let candidates = self.raft.followers().into_iter().filter(|(id, _)| self.can_transfer_to(ctx, *id));
        candidates.min_by_key(|(id, matched)| (self.leader_rank(id.0), Reverse(*matched))).map(|(id, _)| id)
    }

    /// Returns the peers that can be expected to send a whole snapshot: an intact leader, or else its intact followers.
    pub(crate) fn donors(&self, ctx: &ShardContext) -> Vec<u64> {
        let mut donors = match self.leader_report() {
            _ if ctx.config.is_injected(InjectedBug::RepairIgnoresCorruptFollowers) => Vec::from_iter(self.role.leader),
            _ if self.is_leader() => self.followers_with(Health::Intact),
            Some(report) if report.health() != Health::Intact => report.donors.clone(),
            _ => Vec::from_iter(self.role.leader),
        };
        donors.retain(|id| *id != self.meta.peer.id && self.allows_snapshot(ctx, *id, self.meta.peer.id));
        donors
    }

    /// Returns whether the region has no quorum if this follower waits for a snapshot while others do. Of two that have
    /// started to wait at the same time, the one with the higher id yields.
    pub(crate) fn must_yield_to_other_repairs(&self) -> bool {
        let (own, Some(report)) = (self.meta.peer.id, self.leader_report()) else { return false };
        let goes_first =
            |id: u64| id != own && report.waiting.contains(&id) && (id < own || self.repair.waits_until.is_none());
        report.waiting.iter().any(|id| goes_first(*id))
            && !is_quorum(&self.meta.region, |id| id != own && !goes_first(id))
    }

    /// Returns whether this leader has no quorum without its backlogged followers.
    pub(crate) fn needs_backlogged_followers(&self) -> bool {
        let is_backlogged = |id| self.repair.reports.get(&id).is_some_and(|report| report.is_backlogged);
        let keeps_up = |id| !is_backlogged(id) && self.responsive_followers().any(|other| other == id);
        self.repair.has_backlogged_follower()
            && self.is_leader()
            && !is_quorum(&self.meta.region, |id| id == self.meta.peer.id || keeps_up(id))
    }

    /// Returns whether PD is to see `follower` as pending, and so give it no leadership. PD replaces a lost peer only
    /// if a quorum is not pending, so an impaired follower does not count while another is silent.
    pub(super) fn is_pending_repair(&self, ctx: &ShardContext, follower: u64) -> bool {
        let is_pending = match self.repair.health_of(follower) {
            Health::Intact | Health::Blocked => false,
            Health::Impaired => !self.replication.contacts.is_any_silent(self.now, SILENCE_MAX),
            Health::Corrupt => true,
        };
        is_pending && !ctx.config.is_injected(InjectedBug::CorruptPeerLeads)
    }
}

#[cfg(test)]
mod tests {
    use executor::sim::{Sim, SimConfig};
    use proto::metapb;

    use super::*;
    use crate::peer::{PeerMeta, PeerState, Phase};
    use crate::types::ShardConfig;

    #[test]
    fn a_sleeping_leader_wakes_for_a_report_that_an_agreement_has_outdated() {
        use crate::peer::hibernation::{Wakefulness, Watch};
        let scenario = async {
            let peers = (1..=3).map(|id| metapb::Peer { id, store_id: id, ..Default::default() }).collect();
            let region = metapb::Region { id: 7, peers, ..Default::default() };
            let meta = PeerMeta::initial(region.clone(), base::StoreId(1)).expect("a local peer");
            let init = raftstore::PeerInit::for_new_region(region, meta.peer);
            let raft = raftstore::Peer::new(init, &ShardConfig::default().raft).expect("a valid peer");
            let mut peer = PeerState::new(meta, raft, Phase::Serving);
            (peer.role.leader, peer.hibernation.state) = (Some(1), Wakefulness::Hibernating);
            peer.repair.reports.insert(2, HealthReport { health: Health::Corrupt as i32, ..Default::default() });
            // A follower that is down has not agreed.
            [None, Some(Default::default())].map(|agreed| {
                peer.hibernation.watches = vec![Watch { peer: 2, store: base::StoreId(2), agreed }];
                peer.hibernates_with_work()
            })
        };
        let sim = Sim::new(0, SimConfig::default());
        let node = sim.add_node("node", [10, 0, 0, 1].into());
        assert_eq!(sim.block_on(node, scenario, Duration::from_secs(1)), Some([false, true]));
    }

    #[test]
    fn a_backlogged_follower_takes_entries_only_until_its_merge_ends() {
        let scenario = async {
            let peers = (1..=3).map(|id| metapb::Peer { id, store_id: id, ..Default::default() }).collect();
            let region = metapb::Region { id: 7, peers, ..Default::default() };
            let meta = PeerMeta::initial(region.clone(), base::StoreId(1)).expect("a local peer");
            let init = raftstore::PeerInit::for_new_region(region, meta.peer);
            let raft = raftstore::Peer::new(init, &ShardConfig::default().raft).expect("a valid peer");
            let mut peer = PeerState::new(meta, raft, Phase::Serving);
            peer.repair.is_backlogged = true;
            peer.meta.merge = Some(Box::default());
            assert!(!peer.repair.skips_for_backlog(None, peer.is_merging()));
            peer.meta.merge = None;
            assert!(peer.repair.skips_for_backlog(None, peer.is_merging()));
        };
        let sim = Sim::new(0, SimConfig::default());
        sim.block_on(sim.add_node("node", [10, 0, 0, 1].into()), scenario, Duration::from_secs(1)).expect("no timeout");
    }
}
