//! The consistency chain: a running hash over all that a region's entries did, the same on every replica.
//!
//! ```text
//!  h' = H(h, index, what the entry did)
//!
//!  leader     … ─ h(64) ─ … ─ h(128) ─ … ─ h(applied)
//!                               └── with its heartbeats ──▶ follower: the same at 128?
//! ```
//!
//! "What the entry did" are the changes as they go into the engine's batch ([`Effects`]), or the regions and members
//! that it made, or that it was refused. It is kept in the apply state, so it is durable with the effects and recovery
//! goes on with it; snapshots and moves carry it.
//!
//! Chains are comparable if they have the same origin: the region's birth, or the place where a leader began one
//! because it knew none (its state was written before there were chains, or damage was accepted). A follower of
//! another origin takes the leader's over as soon as both have applied the same entry.
//!
//! Who is wrong where two differ, the others say: followers answer heartbeats with what they have, and the leader says up to where
//! most voters have the same as it has. A follower that differs there is closed. If most voters have another chain in common, the
//! leader is. Of two voters nobody can say; but the leader's data are those that clients have read.

use std::collections::BTreeMap;

use base::{RegionId, hash};
use bytes::Bytes;
use mvcc::Cf;
use prost::Message as _;
use proto::metapb;
use raftstore::command::{Command, WriteOp, encode_write};
use raftstore::eraftpb::Entry;

use super::apply::Outcome;
use super::error::RegionError;
use super::meta::{INITIAL_INDEX, PeerMeta};
use super::peer::{PeerState, Phase};
use super::planted::PlantedFault;
use super::shard::{Shard, add};
use super::stats::StatsRecord;
use engine::EncodedBatch;

/// Every so many entries a peer remembers its chain: followers and leader rarely stand at the same entry.
const MARK_EVERY: u64 = 64;
/// Marks that it remembers. A claim about an earlier one cannot be looked at any more.
const MARKS: usize = 16;

/// A chain as records and messages carry it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ChainRecord {
    /// See `Chain`.
    #[prost(fixed64, tag = "1")]
    pub origin: u64,
    /// See `Chain`.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

/// What stands in an apply state beside TiKV's fields, which ignore it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ApplyExtra {
    /// The chain at the applied index; unknown if there is none.
    #[prost(message, optional, tag = "1000")]
    pub(crate) chain: Option<ChainRecord>,
    /// The size and the garbage at the applied index; release 0.1.0 wrote none.
    #[prost(message, optional, tag = "1001")]
    pub(crate) stats: Option<StatsRecord>,
}

/// What a leader says with its heartbeats, and a follower with its answers, in `RaftMessage.extra_ctx`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Claim {
    #[prost(fixed64, tag = "1")]
    origin: u64,
    /// The last entry that it applied.
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(fixed64, tag = "3")]
    hash: u64,
    /// Its last mark; 0 if it has none.
    #[prost(uint64, tag = "4")]
    mark: u64,
    #[prost(fixed64, tag = "5")]
    mark_hash: u64,
    /// A leader's: up to this entry most voters have its chain, as far as it knows.
    #[prost(uint64, tag = "6")]
    backed: u64,
}

/// The chain up to a peer's applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    /// Where it began; 0 if it is unknown.
    origin: u64,
    hash: u64,
}

impl Chain {
    pub(crate) const UNKNOWN: Chain = Chain { origin: 0, hash: 0 };

    /// The chain of a region that has applied nothing yet.
    pub(crate) fn born(region: RegionId) -> Chain {
        Chain { origin: 1, hash: hash::fold(0, region.0) }
    }

    /// A chain that a leader begins after the entry `index` of `term`.
    fn begun(index: u64, term: u64) -> Chain {
        // No leader of another term begins the same one.
        let origin = hash::fold(index, term).max(2);
        Chain { origin, hash: origin }
    }

    /// What a record says; without one, only the first state of a region is known.
    pub(crate) fn of_record(record: Option<ChainRecord>, region: RegionId, applied: u64) -> Chain {
        match record {
            Some(ChainRecord { origin, hash }) => Chain { origin, hash },
            None if applied == INITIAL_INDEX => Chain::born(region),
            None => Chain::UNKNOWN,
        }
    }

    pub(crate) fn record(self) -> Option<ChainRecord> {
        let Chain { origin, hash } = self;
        self.is_known().then_some(ChainRecord { origin, hash })
    }

    fn is_known(self) -> bool {
        self.origin != 0
    }

    /// Adds an entry: what it came to, and the hash of what it wrote.
    pub(crate) fn link(&mut self, index: u64, outcome: &Outcome, effects: u64) {
        let did = match outcome {
            Outcome::Done => effects,
            Outcome::Refused(_) => 1,
            Outcome::Hash { .. } => 4,
            Outcome::Split(regions) => regions.iter().fold(2, fold_region),
            Outcome::Members { region, .. } => fold_region(3, region),
            Outcome::Merging { region, .. } => fold_region(4, region),
            Outcome::Flashback(region) => fold_region(hash::fold(6, region.flashback_start_ts), region),
        };
        self.add(index, did);
    }

    /// Adds the entry by which the region took over a neighbour's range.
    pub(crate) fn link_merge(&mut self, index: u64, region: &metapb::Region) {
        self.add(index, fold_region(5, region));
    }

    fn add(&mut self, index: u64, did: u64) {
        if self.is_known() {
            self.hash = hash::fold(hash::fold(self.hash, index), did);
        }
    }
}

impl std::fmt::Display for Chain {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_known() { write!(out, "{:016x}", self.hash) } else { out.write_str("unknown") }
    }
}

fn fold_region(sum: u64, region: &metapb::Region) -> u64 {
    let epoch = region.region_epoch.unwrap_or_default();
    let sum = [region.id, epoch.version, epoch.conf_ver].into_iter().fold(sum, hash::fold);
    let sum = hash::fold_bytes(hash::fold_bytes(sum, &region.start_key), &region.end_key);
    region
        .peers
        .iter()
        .fold(sum, |sum, peer| [peer.id, peer.store_id, peer.role as u64].into_iter().fold(sum, hash::fold))
}

/// An engine batch that entries are applied to: what goes into it goes into the chain.
pub(crate) struct Effects<'a> {
    batch: &'a mut EncodedBatch,
    pub(crate) sum: u64,
}

impl<'a> Effects<'a> {
    pub(crate) fn new(batch: &'a mut EncodedBatch) -> Self {
        Effects { batch, sum: 0 }
    }

    fn note(&mut self, kind: u64, cf: Cf, key: &[u8], other: &[u8]) {
        let sum = hash::fold(self.sum, (kind << 8) | cf.index() as u64);
        self.sum = hash::fold_bytes(hash::fold_bytes(sum, key), other);
    }

    pub(crate) fn put_data(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.note(1, cf, key, value);
        self.batch.put_data(cf, key, value);
    }

    pub(crate) fn delete_data(&mut self, cf: Cf, key: &[u8]) {
        self.note(2, cf, key, &[]);
        self.batch.delete_data(cf, key);
    }

    /// With engine keys (`z`).
    pub(crate) fn delete_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        self.note(3, cf, start, end);
        self.batch.delete_range(cf, start, end);
    }
}

/// What a peer remembers of its chain's past, and a claim that it could not look at yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    /// Index and hash, at the place of `index / MARK_EVERY` modulo their number.
    marks: [(u64, u64); MARKS],
    /// A mark that the leader had when this peer was not as far.
    ahead: Option<(u64, u64)>,
    /// This peer and its leader differ, and that was logged.
    is_told: bool,
}

fn place(index: u64) -> usize {
    (index / MARK_EVERY) as usize % MARKS
}

impl Marks {
    /// To be called after each entry.
    pub(crate) fn note(&mut self, meta: &PeerMeta) {
        let index = meta.applied_index;
        if index.is_multiple_of(MARK_EVERY) {
            self.marks[place(index)] = (index, meta.chain.hash);
        }
    }

    fn forget_claims(&mut self) {
        (self.ahead, self.is_told) = (None, false);
    }

    fn at(&self, index: u64) -> Option<u64> {
        let (held, hash) = self.marks[place(index)];
        (held == index && index > 0).then_some(hash)
    }
}

/// Where two replicas differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Divergence {
    index: u64,
    own: u64,
    other: u64,
}

/// What voters have said of their chains last, as their leader compares it with its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Opinions(BTreeMap<u64, Opinion>);

#[derive(Clone, Copy, Debug)]
struct Opinion {
    index: u64,
    hash: u64,
    agrees: bool,
}

impl Opinions {
    /// Takes what the peer `from` says.
    fn take(&mut self, meta: &PeerMeta, marks: &Marks, from: u64, claim: &Claim) {
        if claim.origin == 0 || claim.origin != meta.chain.origin {
            return;
        }
        let own_at = |index| if index == meta.applied_index { Some(meta.chain.hash) } else { marks.at(index) };
        let points = [(claim.mark, claim.mark_hash), (claim.index, claim.hash)];
        let compared: Vec<Opinion> = points
            .into_iter()
            .filter_map(|(index, hash)| own_at(index).map(|own| Opinion { index, hash, agrees: own == hash }))
            .collect();
        let differs = compared.iter().find(|opinion| !opinion.agrees);
        if let Some(opinion) = differs.or(compared.last()) {
            self.0.insert(from, *opinion);
        }
    }

    /// Up to where most voters have the chain of `leader`; as far as it likes if they are two, or it is alone.
    fn backed(&self, region: &metapb::Region, leader: u64) -> u64 {
        let voters = voters(region).count();
        if voters <= 2 {
            return u64::MAX;
        }
        let others = voters_but(region, leader).filter_map(|id| self.0.get(&id)).filter(|opinion| opinion.agrees);
        let mut reached: Vec<u64> = others.map(|opinion| opinion.index).collect();
        reached.sort_unstable_by(|a, b| b.cmp(a));
        reached.get(voters / 2 - 1).copied().unwrap_or(0)
    }

    /// Where most voters have another chain than `leader` in common.
    fn against(&self, region: &metapb::Region, leader: u64) -> Option<u64> {
        let mut others: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        for opinion in voters_but(region, leader).filter_map(|id| self.0.get(&id)).filter(|opinion| !opinion.agrees) {
            *others.entry((opinion.index, opinion.hash)).or_default() += 1;
        }
        let most = voters(region).count() / 2;
        others.into_iter().find(|(_, count)| *count > most).map(|((index, _), _)| index)
    }
}

fn voters(region: &metapb::Region) -> impl Iterator<Item = u64> {
    region.peers.iter().filter(|peer| peer.role() != metapb::PeerRole::Learner).map(|peer| peer.id)
}

fn voters_but(region: &metapb::Region, leader: u64) -> impl Iterator<Item = u64> {
    voters(region).filter(move |id| *id != leader)
}

/// What a claim comes to for the peer that hears it.
fn look(meta: &mut PeerMeta, marks: &mut Marks, claim: &Claim) -> Result<(), Divergence> {
    if claim.origin != meta.chain.origin {
        if claim.origin != 0 && claim.index == meta.applied_index {
            meta.chain = Chain { origin: claim.origin, hash: claim.hash };
            *marks = Marks::default();
        }
        return Ok(());
    }
    if claim.origin == 0 {
        return Ok(());
    }
    let compare = |index, own, other| if own == other { Ok(()) } else { Err(Divergence { index, own, other }) };
    if claim.index == meta.applied_index {
        compare(claim.index, meta.chain.hash, claim.hash)?;
    }
    for (index, other) in [(claim.index, claim.hash), (claim.mark, claim.mark_hash)].into_iter().chain(marks.ahead) {
        if let Some(own) = marks.at(index) {
            compare(index, own, other)?;
        }
    }
    if marks.ahead.is_none_or(|(index, _)| index <= meta.applied_index) {
        marks.ahead = (claim.mark > meta.applied_index).then_some((claim.mark, claim.mark_hash));
    }
    Ok(())
}

impl PeerState {
    /// Another one leads, or in another term: what the last one said of its chain counts no more.
    pub(crate) fn forget_claims(&mut self) {
        self.opinions = Opinions::default();
        self.marks.forget_claims();
    }

    /// Whether it differs from its leader, and nobody knows yet which of both is wrong.
    pub(crate) fn is_doubted(&self) -> bool {
        self.marks.is_told
    }

    /// A leader that knows no chain begins one.
    pub(crate) fn begin_chain(&mut self) {
        if !self.meta.chain.is_known() && self.leads() {
            self.meta.chain = Chain::begun(self.meta.applied_index, self.term);
            self.marks = Marks::default();
        }
    }

    /// What this peer says of its chain; nothing if it is unknown.
    pub(crate) fn claim(&self) -> Bytes {
        let Chain { origin, hash } = self.meta.chain;
        if origin == 0 {
            return Bytes::new();
        }
        let index = self.meta.applied_index;
        let mark = index - index % MARK_EVERY;
        let mark_hash = self.marks.at(mark);
        let mark = mark_hash.map_or(0, |_| mark);
        let backed = if self.leads() { self.opinions.backed(&self.meta.region, self.meta.peer.id) } else { 0 };
        Claim { origin, index, hash, mark, mark_hash: mark_hash.unwrap_or(0), backed }.encode_to_vec().into()
    }
}

/// The chain at `index` as a snapshot's message says it (see [`snapshot_claim`]).
pub(crate) fn claimed_at(claim: &Bytes, index: u64) -> Option<ChainRecord> {
    let claim = Claim::decode(claim.clone()).ok()?;
    (claim.origin != 0 && claim.index == index).then_some(ChainRecord { origin: claim.origin, hash: claim.hash })
}

/// What the message of a snapshot of `meta`'s data says of its chain.
pub(crate) fn snapshot_claim(meta: &PeerMeta) -> Bytes {
    let Some(ChainRecord { origin, hash }) = meta.chain.record() else { return Bytes::new() };
    Claim { origin, index: meta.applied_index, hash, ..Claim::default() }.encode_to_vec().into()
}

impl Shard {
    /// Compares `peer` with what its leader says; false if they differ, and most voters have what the leader has. Then the peer is
    /// closed: it reads, votes and applies nothing more, and stays for whoever wants to know why, until it is removed or replaced
    /// by a snapshot.
    ///
    /// # Panics
    /// On a difference, if [`ShardConfig::halts_on_divergence`](super::ShardConfig) is set.
    pub(crate) fn agrees(&self, peer: &mut PeerState, leader: u64, claim: &Bytes) -> bool {
        // What others put into this field is none of our business.
        let Ok(claim) = Claim::decode(claim.clone()) else { return true };
        let Err(Divergence { index, own, other }) = look(&mut peer.meta, &mut peer.marks, &claim) else { return true };
        let (region, id) = (peer.meta.region_id(), peer.meta.peer_id());
        if !std::mem::replace(&mut peer.marks.is_told, true) {
            tracing::error!(
                %region, peer = id.0, leader, index,
                own = format!("{own:016x}"), other = format!("{other:016x}"),
                "this replica differs from its leader's"
            );
        }
        assert!(!self.config.halts_on_divergence, "region {region}: peer {id} differs from peer {leader} at {index}");
        if claim.backed < index {
            return true;
        }
        self.close_diverged(peer);
        false
    }

    /// Takes what a follower of `peer` says; false if most voters have another chain than `peer` in common. Then another one is to
    /// lead, and `peer` is closed.
    pub(crate) fn is_backed(&self, peer: &mut PeerState, from: u64, claim: &Bytes) -> bool {
        let Ok(claim) = Claim::decode(claim.clone()) else { return true };
        if !peer.leads() {
            return true;
        }
        peer.opinions.take(&peer.meta, &peer.marks, from, &claim);
        let (region, id) = (peer.meta.region_id(), peer.meta.peer_id());
        let Some(index) = peer.opinions.against(&peer.meta.region, id.0) else { return true };
        tracing::error!(%region, peer = id.0, index, "this leader's replica differs from what most others have");
        self.give_up(peer, executor::now());
        self.close_diverged(peer);
        false
    }

    fn close_diverged(&self, peer: &mut PeerState) {
        tracing::error!(region = %peer.meta.region_id(), peer = peer.meta.peer_id().0, "this replica is closed");
        add(&self.metrics.divergence_total, 1);
        peer.phase = Phase::Diverged;
        (peer.leader, peer.readable) = (None, false);
        peer.fail_waiters(&RegionError::Undetermined);
    }

    /// For [`PlantedFault::ApplyOtherwise`] and [`PlantedFault::LeadOtherwise`]: some entries with a value of one byte more.
    pub(crate) fn maybe_tampered(&self, peer: &PeerState, entry: Entry) -> Entry {
        let fault = if peer.leads() { PlantedFault::LeadOtherwise } else { PlantedFault::ApplyOtherwise };
        let is_picked = self.config.is_planted(fault);
        if is_picked && entry.index.is_multiple_of(40) { tampered(entry) } else { entry }
    }
}

fn tampered(entry: Entry) -> Entry {
    let Ok(Command::Write(mut write)) = Command::decode(&entry) else { return entry };
    let Some(WriteOp::Put { value, .. }) = write.ops.first_mut() else { return entry };
    let longer = [value, &b"!"[..]].concat();
    *value = &longer;
    Entry { data: encode_write(&write.header, &write.ops), ..entry }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta() -> PeerMeta {
        let peer = metapb::Peer { id: 2, store_id: 1, ..Default::default() };
        let region = metapb::Region { id: 7, peers: vec![peer], ..Default::default() };
        PeerMeta::first(region, base::StoreId(1)).expect("a peer of this store")
    }

    /// A replica: its chain and what it remembers.
    struct Replica {
        meta: PeerMeta,
        marks: Marks,
    }

    impl Replica {
        fn new() -> Replica {
            Replica { meta: meta(), marks: Marks::default() }
        }

        fn apply(&mut self, effects: u64) {
            self.meta.applied_index += 1;
            let index = self.meta.applied_index;
            self.meta.chain.link(index, &Outcome::Done, effects);
            self.marks.note(&self.meta);
        }

        fn apply_to(&mut self, index: u64) {
            while self.meta.applied_index < index {
                self.apply(self.meta.applied_index);
            }
        }

        fn claim(&self) -> Claim {
            let index = self.meta.applied_index;
            let mark = index - index % MARK_EVERY;
            let Chain { origin, hash } = self.meta.chain;
            Claim { origin, index, hash, mark, mark_hash: self.marks.at(mark).unwrap_or(0), backed: 0 }
        }

        fn hear(&mut self, claim: &Claim) -> Result<(), Divergence> {
            look(&mut self.meta, &mut self.marks, claim)
        }
    }

    #[test]
    fn replicas_that_did_the_same_agree_wherever_they_stand() {
        let (mut leader, mut follower) = (Replica::new(), Replica::new());
        leader.apply_to(500);
        for at in [6, 64, 65, 130, 447, 448, 500, 501, 600, 2000] {
            follower.apply_to(at);
            assert_eq!(follower.hear(&leader.claim()), Ok(()), "at {at}");
        }
    }

    #[test]
    fn one_different_entry_is_found_ahead_behind_and_at_the_same_place() {
        for (leads_at, follows_at) in [(300, 300), (300, 260), (260, 300)] {
            let (mut leader, mut follower) = (Replica::new(), Replica::new());
            leader.apply_to(leads_at);
            follower.apply_to(99);
            follower.apply(12345);
            follower.apply_to(follows_at);
            let found = follower.hear(&leader.claim()).expect_err("entry 100 differs");
            assert_eq!(found.index, if leads_at == follows_at { 300 } else { 256 });
        }
        // A leader that is always ahead: its mark is looked at once the follower is there.
        let (mut leader, mut follower) = (Replica::new(), Replica::new());
        leader.apply_to(200);
        follower.apply_to(99);
        assert_eq!(follower.hear(&leader.claim()), Ok(()));
        follower.apply(12345);
        follower.apply_to(195);
        leader.apply_to(400);
        assert_eq!(follower.hear(&leader.claim()).expect_err("entry 100 differs").index, 192);
    }

    #[test]
    fn what_a_wrong_leader_has_said_does_not_outlive_it() {
        let (mut wrong, mut right, mut follower) = (Replica::new(), Replica::new(), Replica::new());
        wrong.apply(12345);
        wrong.apply_to(128);
        follower.apply_to(127);
        assert_eq!(follower.hear(&wrong.claim()), Ok(()), "it is not as far");
        follower.marks.forget_claims();
        right.apply_to(200);
        follower.apply_to(200);
        assert_eq!(follower.hear(&right.claim()), Ok(()));
    }

    #[test]
    fn most_voters_say_who_is_wrong() {
        let member = |id| metapb::Peer { id, ..Default::default() };
        let region = |voters: u64| metapb::Region { peers: (1..=voters).map(member).collect(), ..Default::default() };
        // Replicas that stand at 300, some of them with another entry 100.
        let replica = |is_odd: bool| {
            let mut replica = Replica::new();
            replica.apply_to(99);
            replica.apply(if is_odd { 12345 } else { 99 });
            replica.apply_to(300);
            replica
        };
        // Voters, those that are odd with peer 1 leading, and then: is the leader backed, and is it outvoted?
        let cases: [(u64, &[u64], bool, bool); 7] = [
            (3, &[3], true, false),
            (3, &[1], false, true),
            (2, &[2], true, false),
            (2, &[1], true, false),
            (5, &[4, 5], true, false),
            (5, &[1, 2], false, true),
            (4, &[3, 4], false, false),
        ];
        for (voters, odd, is_backed, is_outvoted) in cases {
            let leader = replica(odd.contains(&1));
            let mut opinions = Opinions::default();
            for id in 2..=voters {
                opinions.take(&leader.meta, &leader.marks, id, &replica(odd.contains(&id)).claim());
            }
            let region = region(voters);
            let found = (opinions.backed(&region, 1) >= 300, opinions.against(&region, 1).is_some());
            assert_eq!(found, (is_backed, is_outvoted), "{odd:?} of {voters}");
        }
    }

    #[test]
    fn a_follower_of_another_origin_takes_the_leaders_over() {
        for chain in [Chain::UNKNOWN, Replica::new().meta.chain] {
            let (mut leader, mut follower) = (Replica::new(), Replica::new());
            leader.apply_to(100);
            leader.meta.chain = Chain::begun(100, 8);
            follower.meta.chain = chain;
            follower.apply_to(99);
            assert_eq!(follower.hear(&leader.claim()), Ok(()));
            assert_ne!(follower.meta.chain, leader.meta.chain, "it does not stand where the leader stands");
            follower.apply_to(leader.meta.applied_index);
            assert_eq!(follower.hear(&leader.claim()), Ok(()));
            assert_eq!(follower.meta.chain, leader.meta.chain);
            leader.apply(5);
            follower.apply(6);
            assert!(follower.hear(&leader.claim()).is_err(), "from here on they are compared");
            let unknown = Claim { origin: 0, ..leader.claim() };
            assert_eq!(follower.hear(&unknown), Ok(()), "who knows nothing says nothing");
        }
    }

    #[test]
    fn outcomes_differ() {
        let mut region = (*meta().region).clone();
        let split = |region: &metapb::Region| Outcome::Split(vec![region.clone()]);
        let mut chains = std::collections::BTreeSet::new();
        let mut see = |outcome: &Outcome, effects| {
            let mut chain = Chain::born(RegionId(7));
            chain.link(6, outcome, effects);
            assert!(chains.insert(chain.hash), "{outcome:?}");
        };
        see(&Outcome::Done, 0);
        see(&Outcome::Done, 1 << 40);
        see(&Outcome::Refused(RegionError::StaleCommand), 0);
        see(&split(&region), 0);
        see(&Outcome::Members { change: Default::default(), region: region.clone() }, 0);
        see(&Outcome::Flashback(raftstore::flashback::prepare(&region, 90)), 0);
        see(&Outcome::Flashback(region.clone()), 0);
        region.end_key = "m".into();
        see(&split(&region), 0);
        region.peers[0].role = 1;
        see(&split(&region), 0);
    }

    #[test]
    fn records_without_a_chain_are_unknown_but_for_the_first_state() {
        let region = RegionId(7);
        assert_eq!(Chain::of_record(None, region, INITIAL_INDEX), Chain::born(region));
        assert_eq!(Chain::of_record(None, region, 20), Chain::UNKNOWN);
        let chain = Chain::begun(20, 6);
        assert_eq!(Chain::of_record(chain.record(), region, 20), chain);
        assert_eq!(Chain::UNKNOWN.record(), None);
    }
}
