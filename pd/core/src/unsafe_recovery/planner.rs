//! Derives the next round of an unsafe recovery from the reports of all surviving stores.
//!
//! A round has the first of these stages that has work:
//!
//! 1. In each lost region, the survivor with the best log becomes the force leader, and applies that log.
//! 2. Regions claim their ranges, newest first. A lost region is rebuilt with the keys that no newer one has claimed.
//!    Peers that are left without keys or without a region are destroyed.
//! 3. Empty regions fill the ranges that no region has claimed.
//! 4. Force leaders that were not needed exit.

use base::{KeyRange, KeySet};
use prost::Message as _;
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::pdpb::{DemoteFailedVoters, PeerReport, RecoveryPlan, StoreReport};
use proto::raft_serverpb::PeerState;
use raftstore::epoch::epoch_of;
use raftstore::eraftpb::HardState;
use raftstore::membership::has_quorum;
use raftstore::unsafe_recovery::{JUMP, next_epoch};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The reports of all surviving stores, by store id.
pub(super) type Reports = BTreeMap<u64, StoreReport>;

/// What PD knew about the regions before the recovery.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// The ranges of the regions with a peer on a failed store.
    affected: KeySet,
    version_max: u64,
}

impl Known {
    pub(super) fn new<'a>(regions: impl Iterator<Item = &'a Region>, is_alive: impl Fn(u64) -> bool) -> Known {
        let mut known = Known::default();
        for region in regions {
            known.version_max = known.version_max.max(epoch_of(region).version);
            if !region.peers.iter().all(|peer| is_alive(peer.store_id)) {
                known.affected.insert(keys_of(region));
            }
        }
        known
    }
}

/// The kind of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    ForceLeader,
    Demote,
    /// A lagging peer still claims keys for which a region must be created.
    Wait,
    Create,
    ExitForceLeader,
}

/// The plans of one round.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) stage: Stage,
    /// By store id. A store that is missing has nothing to do.
    pub(super) plans: BTreeMap<u64, RecoveryPlan>,
    /// The regions that the round rebuilds from a survivor.
    pub(super) rebuilt: Vec<Region>,
    /// The regions whose chosen survivor has a corrupt SST in its range.
    pub(super) corrupt: Vec<Region>,
}

impl Round {
    fn new(stage: Stage) -> Round {
        Round { stage, plans: BTreeMap::new(), rebuilt: Vec::new(), corrupt: Vec::new() }
    }

    fn plan(&mut self, store: u64) -> &mut RecoveryPlan {
        self.plans.entry(store).or_default()
    }

    fn if_any(self) -> Option<Round> {
        Some(self).filter(|round| !round.plans.is_empty())
    }
}

/// A surviving peer.
#[derive(Clone, Copy)]
struct Survivor<'a> {
    peer: Peer,
    region: &'a Region,
    report: &'a PeerReport,
    /// The peer can apply entries.
    is_available: bool,
}

impl<'a> Survivor<'a> {
    fn of(store: u64, report: &'a PeerReport) -> Option<Survivor<'a>> {
        let state = report.region_state.as_ref()?;
        let region = state.region.as_ref()?;
        let peer = *region.peers.iter().find(|peer| peer.store_id == store)?;
        Some(Survivor { peer, region, report, is_available: state.state() != PeerState::Unavailable })
    }

    /// Returns whether the peer needs a snapshot to replace a corrupt SST.
    fn is_corrupt(&self) -> bool {
        self.report.region_state.as_ref().is_some_and(|state| state.state() == PeerState::Applying)
    }

    /// Orders the peers of a region by how up to date their logs are, and prefers an intact one among equals.
    fn rank(&self) -> (u64, u64, bool, bool, u64) {
        let log = self.report.raft_state.clone().unwrap_or_default();
        let last_term = HardState::decode(log.hard_state).unwrap_or_default().term;
        (last_term, log.last_index, self.report.is_force_leader, !self.is_corrupt(), self.report.applied_index)
    }

    fn epoch(&self) -> (u64, u64) {
        let epoch = epoch_of(self.region);
        (epoch.version, epoch.conf_ver)
    }
}

/// The survivors of one region.
struct Group<'a> {
    survivors: Vec<Survivor<'a>>,
    /// The survivor that decides the region's range and peers: in a lost region the best, otherwise the newest.
    head: Survivor<'a>,
    /// The failure has left the region without a quorum.
    is_lost: bool,
}

impl<'a> Group<'a> {
    fn new(survivors: Vec<Survivor<'a>>, reports: &Reports, known: &Known) -> Option<Group<'a>> {
        let newest = *survivors.iter().max_by_key(|survivor| survivor.epoch())?;
        let best = *survivors.iter().max_by_key(|survivor| survivor.rank())?;
        let region = newest.region;
        let is_affected = region.peers.iter().any(|peer| !reports.contains_key(&peer.store_id))
            || known.affected.overlaps(&region.start_key, &region.end_key);
        // A peer that its live store does not report may have been destroyed. If it is merely uninitialized, the region
        // has a leader, and its stores refuse to force one.
        let is_lost = is_affected && !has_quorum(region, |peer| is_available(&survivors, peer));
        Some(Group { survivors, head: if is_lost { best } else { newest }, is_lost })
    }

    /// Returns the survivors that were removed from the region.
    fn removed(&self) -> impl Iterator<Item = &Survivor<'a>> {
        let is_member = |survivor: &Survivor<'_>| self.head.region.peers.iter().any(|peer| peer.id == survivor.peer.id);
        self.survivors.iter().filter(move |survivor| !self.is_lost && !is_member(survivor))
    }
}

fn is_available(survivors: &[Survivor<'_>], peer: &Peer) -> bool {
    survivors.iter().any(|survivor| survivor.peer.id == peer.id && survivor.is_available)
}

/// Returns the regions of `reports`, newest first.
fn groups<'a>(reports: &'a Reports, known: &Known) -> Vec<Group<'a>> {
    let mut by_region: BTreeMap<u64, Vec<Survivor<'a>>> = BTreeMap::new();
    for (store, report) in reports {
        for survivor in report.peer_reports.iter().filter_map(|peer| Survivor::of(*store, peer)) {
            by_region.entry(survivor.region.id).or_default().push(survivor);
        }
    }
    let mut groups: Vec<_> = by_region.into_values().filter_map(|all| Group::new(all, reports, known)).collect();
    groups.sort_by_key(|group| (Reverse(epoch_of(group.head.region).version), group.is_lost));
    groups
}

/// Returns the next round, or `None` if the recovery is complete. `alloc_id` supplies the ids of new regions and peers.
pub(super) fn next_round(reports: &Reports, known: &Known, alloc_id: &mut dyn FnMut() -> u64) -> Option<Round> {
    let groups = groups(reports, known);
    if let Some(round) = force_leaders(&groups) {
        return Some(round);
    }
    let (mut claimed, mut round) = (KeySet::default(), Round::new(Stage::Demote));
    for group in &groups {
        let parts = claimed.missing(&keys_of(group.head.region));
        claimed.insert(keys_of(group.head.region));
        if group.is_lost {
            rebuild(group, parts, alloc_id, &mut round);
        }
    }
    let holes = claimed.missing(&KeyRange::default());
    let hole_set = KeySet::from_iter(holes.clone());
    let is_in_hole = |survivor: &Survivor<'_>| hole_set.overlaps(&survivor.region.start_key, &survivor.region.end_key);
    for group in &groups {
        // Other voters may need the vote of a removed peer until they have applied its removal.
        let has_sole_voter = has_quorum(group.head.region, |peer| peer.id == group.head.peer.id);
        for removed in group.removed().filter(|removed| has_sole_voter || is_in_hole(removed)) {
            round.plan(removed.peer.store_id).tombstones.push(removed.region.id);
        }
    }
    let survivors = || groups.iter().flat_map(|group| &group.survivors);
    let version_max = survivors().map(|survivor| survivor.epoch().0).fold(known.version_max, u64::max);
    let has_force_leader = || survivors().any(|survivor| survivor.report.is_force_leader);
    round
        .if_any()
        .or_else(|| survivors().any(is_in_hole).then(|| Round::new(Stage::Wait)))
        .or_else(|| create_regions(reports, holes, version_max, alloc_id))
        .or_else(|| has_force_leader().then(|| Round::new(Stage::ExitForceLeader)))
}

fn force_leaders(groups: &[Group<'_>]) -> Option<Round> {
    let mut round = Round::new(Stage::ForceLeader);
    for Group { head, .. } in groups.iter().filter(|group| group.is_lost && !group.head.report.is_force_leader) {
        round.plan(head.peer.store_id).force_leader.get_or_insert_default().enter_force_leaders.push(head.region.id);
    }
    round.if_any()
}

fn keys_of(region: &Region) -> KeyRange {
    KeyRange { start: region.start_key.clone(), end: region.end_key.clone() }
}

/// Plans what becomes of a lost region, of whose range newer regions have left only `parts`.
fn rebuild(group: &Group<'_>, parts: Vec<KeyRange>, alloc_id: &mut dyn FnMut() -> u64, round: &mut Round) {
    let Survivor { peer, region, .. } = group.head;
    if group.head.is_corrupt() && !parts.is_empty() {
        round.corrupt.push(region.clone());
    }
    match &parts[..] {
        [] => group.survivors.iter().for_each(|other| round.plan(other.peer.store_id).tombstones.push(region.id)),
        [part] if *part == keys_of(region) => {
            let has_failed = |other: &&Peer| other.id != peer.id && !is_available(&group.survivors, other);
            let failed_voters = region.peers.iter().filter(has_failed).copied().collect();
            round.plan(peer.store_id).demotes.push(DemoteFailedVoters { region_id: region.id, failed_voters });
            round.rebuilt.push(region.clone());
        }
        _ => {
            for (index, range) in parts.into_iter().enumerate() {
                let ids = if index == 0 { (region.id, peer.id) } else { (alloc_id(), alloc_id()) };
                let part = with_sole_voter(region, ids, peer.store_id, range, next_epoch(region));
                round.rebuilt.push(part.clone());
                #[allow(deprecated, reason = "the protocol has no other way to narrow a region")]
                round.plan(peer.store_id).updates.push(part);
            }
        }
    }
}

/// Spreads the new regions over the stores, starting with the one that has the fewest peers.
fn create_regions(
    reports: &Reports,
    holes: Vec<KeyRange>,
    version_max: u64,
    alloc_id: &mut dyn FnMut() -> u64,
) -> Option<Round> {
    let mut stores: Vec<_> = reports.iter().map(|(store, report)| (report.peer_reports.len(), *store)).collect();
    stores.sort_unstable();
    let epoch = RegionEpoch { conf_ver: 1, version: version_max.saturating_add(JUMP) };
    let mut round = Round::new(Stage::Create);
    for (hole, (_, store)) in holes.into_iter().zip(stores.iter().cycle()) {
        let region = with_sole_voter(&Region::default(), (alloc_id(), alloc_id()), *store, hole, epoch);
        round.plan(*store).creates.push(region);
    }
    round.if_any()
}

/// Returns `base` with these region and peer ids, range and epoch.
fn with_sole_voter(base: &Region, ids: (u64, u64), store_id: u64, range: KeyRange, epoch: RegionEpoch) -> Region {
    let peers = vec![Peer { id: ids.1, store_id, ..Peer::default() }];
    Region { id: ids.0, start_key: range.start, end_key: range.end, region_epoch: Some(epoch), peers, ..base.clone() }
}
