//! The apply hash: a running hash of the effects of a region's entries, which must be equal on all replicas.
//!
//! ```text
//!  h' = H(h, index, effects of the entry)
//!
//!  leader     … ─ h(64) ─ … ─ h(128) ─ … ─ h(applied)
//!                               └── in heartbeats ──▶ the follower compares its own h(128)
//! ```
//!
//! The effects are the changes written to the batch, the resulting regions and peers, or a rejection. The hash is
//! stored in the apply state, atomically with the effects. Snapshots and migrations carry it.
//!
//! Two hashes are comparable only if they have the same origin. The origin is the region's creation, or the index at
//! which a leader started a new hash because it had none (its apply state has no hash, or log corruption was accepted).
//! A follower with another origin adopts the leader's hash once both have the same applied index.
//!
//! The majority decides a mismatch. Followers report their hashes in heartbeat responses, and the leader announces the
//! index up to which a majority agrees with it. A follower that differs there stops serving. The leader stops if a
//! majority shares another hash. With two voters the leader wins, because clients have read its data.

use std::collections::BTreeMap;

use base::{RegionId, hash};
use bytes::Bytes;
use prost::Message as _;
use proto::metapb;

use crate::context::ShardContext;
use crate::peer::meta::{INITIAL_INDEX, PeerMeta};
use crate::peer::state::Consistency;
use crate::peer::state::{PeerState, Phase};
use crate::peer::stats::StatsRecord;
use crate::types::{ApplyHashRecord, RegionError, add};

/// Entries between two checkpoints. Checkpoints let peers with different applied indexes compare their hashes.
const CHECKPOINT_INTERVAL: u64 = 64;

/// Checkpoints that a peer keeps. A report about an older one cannot be verified.
const CHECKPOINT_COUNT: usize = 16;

/// Basalt's additions to TiKV's apply state, in fields that TiKV ignores.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ApplyExtra {
    /// The hash at the applied index, if known.
    #[prost(message, optional, tag = "1000")]
    pub(crate) apply_hash: Option<ApplyHashRecord>,
    /// Size and garbage statistics at the applied index. Absent in data written by release 0.1.0.
    #[prost(message, optional, tag = "1001")]
    pub(crate) stats: Option<StatsRecord>,
}

/// A peer's apply hash, sent in `RaftMessage.extra_ctx` of heartbeats and heartbeat responses.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HashReport {
    #[prost(fixed64, tag = "1")]
    origin: u64,
    /// The sender's applied index.
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(fixed64, tag = "3")]
    hash: u64,
    /// The index of the sender's last checkpoint; 0 if it has none.
    #[prost(uint64, tag = "4")]
    checkpoint: u64,
    #[prost(fixed64, tag = "5")]
    checkpoint_hash: u64,
    /// Set by a leader: the index up to which a majority of voters is known to have its hash.
    #[prost(uint64, tag = "6")]
    confirmed_index: u64,
}

/// The running hash up to a peer's applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ApplyHash {
    /// Identifies where the hash started; 0 if the hash is unknown.
    origin: u64,
    hash: u64,
}

impl ApplyHash {
    pub(crate) const UNKNOWN: ApplyHash = ApplyHash { origin: 0, hash: 0 };

    /// Returns the hash of a region that has applied no entry.
    pub(crate) fn initial(region: RegionId) -> ApplyHash {
        ApplyHash { origin: 1, hash: hash::fold(0, region.0) }
    }

    /// Returns the new hash that a leader of `term` starts after entry `index`.
    fn started_at(index: u64, term: u64) -> ApplyHash {
        // The term makes the origin unique to this leader.
        let origin = hash::fold(index, term).max(2);
        ApplyHash { origin, hash: origin }
    }

    /// Decodes a record. Without one, the hash is known only for a region in its initial state.
    pub(crate) fn from_record(record: Option<ApplyHashRecord>, region: RegionId, applied: u64) -> ApplyHash {
        match record {
            Some(ApplyHashRecord { origin, hash }) => ApplyHash { origin, hash },
            None if applied == INITIAL_INDEX => ApplyHash::initial(region),
            None => ApplyHash::UNKNOWN,
        }
    }

    pub(crate) fn record(self) -> Option<ApplyHashRecord> {
        let ApplyHash { origin, hash } = self;
        self.is_known().then_some(ApplyHashRecord { origin, hash })
    }

    fn is_known(self) -> bool {
        self.origin != 0
    }

    /// Adds the CommitMerge entry that produced `region`.
    pub(crate) fn add_merge(&mut self, index: u64, region: &metapb::Region) {
        self.add(index, fold_region(5, region));
    }

    /// Adds the entry at `index`, given the digest of its effects.
    pub(crate) fn add(&mut self, index: u64, digest: u64) {
        if self.is_known() {
            self.hash = hash::fold(hash::fold(self.hash, index), digest);
        }
    }
}

impl std::fmt::Display for ApplyHash {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_known() { write!(out, "{:016x}", self.hash) } else { out.write_str("unknown") }
    }
}

/// Adds a region's id, epoch, range and peers to the hash `sum`.
pub(crate) fn fold_region(sum: u64, region: &metapb::Region) -> u64 {
    let epoch = region.region_epoch.unwrap_or_default();
    let sum = [region.id, epoch.version, epoch.conf_ver].into_iter().fold(sum, hash::fold);
    let sum = hash::fold_bytes(hash::fold_bytes(sum, &region.start_key), &region.end_key);
    region
        .peers
        .iter()
        .fold(sum, |sum, peer| [peer.id, peer.store_id, peer.role as u64].into_iter().fold(sum, hash::fold))
}

/// A peer's recent hash checkpoints, and a leader's checkpoint that it has yet to reach.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashCheckpoints {
    /// Ring buffer of (index, hash); see [`ring_slot`]. A hibernating peer has none.
    ring: Option<Box<[(u64, u64); CHECKPOINT_COUNT]>>,
    /// A checkpoint of the leader above this peer's applied index.
    pending: Option<(u64, u64)>,
    /// A mismatch with the leader was found and logged.
    has_mismatch: bool,
}

fn ring_slot(index: u64) -> usize {
    (index / CHECKPOINT_INTERVAL) as usize % CHECKPOINT_COUNT
}

impl HashCheckpoints {
    /// Records a checkpoint if one is due. Call after each applied entry.
    pub(crate) fn record(&mut self, meta: &PeerMeta) {
        let index = meta.applied_index;
        if index.is_multiple_of(CHECKPOINT_INTERVAL) {
            self.ring.get_or_insert_default()[ring_slot(index)] = (index, meta.apply_hash.hash);
        }
    }

    fn clear_reports(&mut self) {
        (self.pending, self.has_mismatch) = (None, false);
    }

    fn at(&self, index: u64) -> Option<u64> {
        let (stored, hash) = self.ring.as_ref()?[ring_slot(index)];
        (stored == index && index > 0).then_some(hash)
    }
}

/// An index at which two replicas have different hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Divergence {
    index: u64,
    own: u64,
    other: u64,
}

/// Each follower's last reported hash, compared with the leader's.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerHashes(BTreeMap<u64, PeerHash>);

#[derive(Clone, Copy, Debug)]
struct PeerHash {
    index: u64,
    hash: u64,
    agrees: bool,
}

impl PeerHashes {
    /// Records the report of peer `from`.
    fn record(&mut self, meta: &PeerMeta, checkpoints: &HashCheckpoints, from: u64, report: &HashReport) {
        if report.origin == 0 || report.origin != meta.apply_hash.origin {
            return;
        }
        let own_at =
            |index| if index == meta.applied_index { Some(meta.apply_hash.hash) } else { checkpoints.at(index) };
        let points = [(report.checkpoint, report.checkpoint_hash), (report.index, report.hash)];
        let compared: Vec<PeerHash> = points
            .into_iter()
            .filter_map(|(index, hash)| own_at(index).map(|own| PeerHash { index, hash, agrees: own == hash }))
            .collect();
        let differs = compared.iter().find(|peer_hash| !peer_hash.agrees);
        if let Some(peer_hash) = differs.or(compared.last()) {
            self.0.insert(from, *peer_hash);
        }
    }

    /// Returns the index up to which a majority has the hash of `leader`; `u64::MAX` with one or two voters.
    fn confirmed_index(&self, region: &metapb::Region, leader: u64) -> u64 {
        let voters = voters(region).count();
        if voters <= 2 {
            return u64::MAX;
        }
        let others = other_voters(region, leader).filter_map(|id| self.0.get(&id)).filter(|peer_hash| peer_hash.agrees);
        let mut reached: Vec<u64> = others.map(|peer_hash| peer_hash.index).collect();
        reached.sort_unstable_by(|a, b| b.cmp(a));
        reached.get(voters / 2 - 1).copied().unwrap_or(0)
    }

    /// Returns an index at which a majority shares a hash that differs from that of `leader`.
    fn outvoted_at(&self, region: &metapb::Region, leader: u64) -> Option<u64> {
        let mut others: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        for peer_hash in
            other_voters(region, leader).filter_map(|id| self.0.get(&id)).filter(|peer_hash| !peer_hash.agrees)
        {
            *others.entry((peer_hash.index, peer_hash.hash)).or_default() += 1;
        }
        let half = voters(region).count() / 2;
        others.into_iter().find(|(_, count)| *count > half).map(|((index, _), _)| index)
    }
}

fn voters(region: &metapb::Region) -> impl Iterator<Item = u64> {
    region.peers.iter().filter(|peer| peer.role() != metapb::PeerRole::Learner).map(|peer| peer.id)
}

fn other_voters(region: &metapb::Region, leader: u64) -> impl Iterator<Item = u64> {
    voters(region).filter(move |id| *id != leader)
}

/// Compares a leader's report with the local hash. Adopts the leader's hash if the origins differ.
fn check_report(meta: &mut PeerMeta, checkpoints: &mut HashCheckpoints, report: &HashReport) -> Result<(), Divergence> {
    if report.origin != meta.apply_hash.origin {
        if report.origin != 0 && report.index == meta.applied_index {
            meta.apply_hash = ApplyHash { origin: report.origin, hash: report.hash };
            *checkpoints = HashCheckpoints::default();
        }
        return Ok(());
    }
    if report.origin == 0 {
        return Ok(());
    }
    let compare = |index, own, other| if own == other { Ok(()) } else { Err(Divergence { index, own, other }) };
    if report.index == meta.applied_index {
        compare(report.index, meta.apply_hash.hash, report.hash)?;
    }
    for (index, other) in [(report.index, report.hash), (report.checkpoint, report.checkpoint_hash)]
        .into_iter()
        .chain(checkpoints.pending)
    {
        if let Some(own) = checkpoints.at(index) {
            compare(index, own, other)?;
        }
    }
    if checkpoints.pending.is_none_or(|(index, _)| index <= meta.applied_index) {
        checkpoints.pending =
            (report.checkpoint > meta.applied_index).then_some((report.checkpoint, report.checkpoint_hash));
    }
    Ok(())
}

impl PeerState {
    /// Starts a new apply hash if this peer is the leader and has none.
    pub(crate) fn start_apply_hash(&mut self) {
        if !self.meta.apply_hash.is_known() && self.is_leader() {
            self.meta.apply_hash = ApplyHash::started_at(self.meta.applied_index, self.role.term);
            self.consistency.hash_checkpoints = HashCheckpoints::default();
        }
    }

    /// Encodes this peer's hash report. Empty if the hash is unknown.
    pub(crate) fn hash_report(&self) -> Bytes {
        let ApplyHash { origin, hash } = self.meta.apply_hash;
        if origin == 0 {
            return Bytes::new();
        }
        let index = self.meta.applied_index;
        let checkpoint = index - index % CHECKPOINT_INTERVAL;
        let checkpoint_hash = self.consistency.hash_checkpoints.at(checkpoint);
        let checkpoint = checkpoint_hash.map_or(0, |_| checkpoint);
        let confirmed_index = if self.is_leader() {
            self.consistency.peer_hashes.confirmed_index(&self.meta.region, self.meta.peer.id)
        } else {
            0
        };
        HashReport { origin, index, hash, checkpoint, checkpoint_hash: checkpoint_hash.unwrap_or(0), confirmed_index }
            .encode_to_vec()
            .into()
    }
}

/// Decodes the hash at `index` from a snapshot message (see [`snapshot_hash_report`]).
pub(crate) fn reported_hash_at(report: &Bytes, index: u64) -> Option<ApplyHashRecord> {
    let report = HashReport::decode(report.clone()).ok()?;
    (report.origin != 0 && report.index == index)
        .then_some(ApplyHashRecord { origin: report.origin, hash: report.hash })
}

/// Encodes the hash report for a snapshot of `meta`'s region.
pub(crate) fn snapshot_hash_report(meta: &PeerMeta) -> Bytes {
    let Some(ApplyHashRecord { origin, hash }) = meta.apply_hash.record() else { return Bytes::new() };
    HashReport { origin, index: meta.applied_index, hash, ..HashReport::default() }.encode_to_vec().into()
}

impl PeerState {
    /// Checks this peer against its leader's report. Returns `false` if they differ and a majority backs the leader.
    /// The peer then stops reading, voting and applying. Its data stays for diagnosis until it is replaced or removed.
    ///
    /// # Panics
    /// On a mismatch, if `TestConfig::halts_on_divergence` is set.
    pub(crate) fn check_leader_hash(&mut self, ctx: &ShardContext, leader: u64, report: &Bytes) -> bool {
        // Other implementations may use this field for other data.
        let Ok(report) = HashReport::decode(report.clone()) else { return true };
        let Err(Divergence { index, own, other }) =
            check_report(&mut self.meta, &mut self.consistency.hash_checkpoints, &report)
        else {
            return true;
        };
        let (region, id) = (self.meta.region_id(), self.meta.peer_id());
        if !std::mem::replace(&mut self.consistency.hash_checkpoints.has_mismatch, true) {
            tracing::error!(
                %region, peer = id.0, leader, index,
                own = format!("{own:016x}"), other = format!("{other:016x}"),
                "apply hash differs from the leader's"
            );
        }
        assert!(
            !ctx.config.testing.halts_on_divergence,
            "region {region}: peer {id} differs from peer {leader} at {index}"
        );
        if report.confirmed_index < index {
            return true;
        }
        self.stop_diverged(ctx);
        false
    }

    /// Records a follower's report. Returns `false` if a majority shares a hash that differs from this leader's. The
    /// leader then transfers its leadership and stops serving.
    pub(crate) fn check_follower_hash(&mut self, ctx: &ShardContext, from: u64, report: &Bytes) -> bool {
        let Ok(report) = HashReport::decode(report.clone()) else { return true };
        if !self.is_leader() {
            return true;
        }
        let consistency = &mut *self.consistency;
        consistency.peer_hashes.record(&self.meta, &consistency.hash_checkpoints, from, &report);
        let (region, id) = (self.meta.region_id(), self.meta.peer_id());
        let Some(index) = self.consistency.peer_hashes.outvoted_at(&self.meta.region, id.0) else { return true };
        tracing::error!(%region, peer = id.0, index, "leader's apply hash differs from the majority's");
        self.resign(ctx, executor::now());
        self.stop_diverged(ctx);
        false
    }

    fn stop_diverged(&mut self, ctx: &ShardContext) {
        tracing::error!(region = %self.meta.region_id(), peer = self.meta.peer_id().0, "stopped a diverged replica");
        add(&ctx.metrics.divergence_total, 1);
        self.phase = Phase::Diverged;
        (self.role.leader, self.role.readable) = (None, false);
        self.fail_waiters(&RegionError::Undetermined);
    }
}

impl Consistency {
    /// Discards all hash reports, after a change of leader or term.
    pub(crate) fn clear_hash_reports(&mut self) {
        self.peer_hashes = PeerHashes::default();
        self.hash_checkpoints.clear_reports();
    }

    /// Returns whether this peer's hash differs from its leader's, with no majority for either yet.
    pub(crate) fn has_hash_mismatch(&self) -> bool {
        self.hash_checkpoints.has_mismatch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta() -> PeerMeta {
        let peer = metapb::Peer { id: 2, store_id: 1, ..Default::default() };
        let region = metapb::Region { id: 7, peers: vec![peer], ..Default::default() };
        PeerMeta::initial(region, base::StoreId(1)).expect("the region has a peer on this store")
    }

    struct Replica {
        meta: PeerMeta,
        checkpoints: HashCheckpoints,
    }

    impl Replica {
        fn new() -> Replica {
            Replica { meta: meta(), checkpoints: HashCheckpoints::default() }
        }

        fn apply(&mut self, effects: u64) {
            self.meta.applied_index += 1;
            let index = self.meta.applied_index;
            self.meta.apply_hash.add(index, effects);
            self.checkpoints.record(&self.meta);
        }

        fn apply_to(&mut self, index: u64) {
            while self.meta.applied_index < index {
                self.apply(self.meta.applied_index);
            }
        }

        fn report(&self) -> HashReport {
            let index = self.meta.applied_index;
            let checkpoint = index - index % CHECKPOINT_INTERVAL;
            let ApplyHash { origin, hash } = self.meta.apply_hash;
            HashReport {
                origin,
                index,
                hash,
                checkpoint,
                checkpoint_hash: self.checkpoints.at(checkpoint).unwrap_or(0),
                confirmed_index: 0,
            }
        }

        fn check(&mut self, report: &HashReport) -> Result<(), Divergence> {
            check_report(&mut self.meta, &mut self.checkpoints, report)
        }
    }

    #[test]
    fn identical_replicas_agree_at_any_applied_index() {
        let (mut leader, mut follower) = (Replica::new(), Replica::new());
        leader.apply_to(500);
        for at in [6, 64, 65, 130, 447, 448, 500, 501, 600, 2000] {
            follower.apply_to(at);
            assert_eq!(follower.check(&leader.report()), Ok(()), "at {at}");
        }
    }

    #[test]
    fn a_mismatch_is_found_whether_the_follower_is_behind_level_or_ahead() {
        for (leader_index, follower_index) in [(300, 300), (300, 260), (260, 300)] {
            let (mut leader, mut follower) = (Replica::new(), Replica::new());
            leader.apply_to(leader_index);
            follower.apply_to(99);
            follower.apply(12345);
            follower.apply_to(follower_index);
            let found = follower.check(&leader.report()).expect_err("entry 100 differs");
            assert_eq!(found.index, if leader_index == follower_index { 300 } else { 256 });
        }
        // If the leader is always ahead, the follower checks its checkpoint on reaching that index.
        let (mut leader, mut follower) = (Replica::new(), Replica::new());
        leader.apply_to(200);
        follower.apply_to(99);
        assert_eq!(follower.check(&leader.report()), Ok(()));
        follower.apply(12345);
        follower.apply_to(195);
        leader.apply_to(400);
        assert_eq!(follower.check(&leader.report()).expect_err("entry 100 differs").index, 192);
    }

    #[test]
    fn reports_of_a_diverged_leader_are_dropped_on_leader_change() {
        let (mut wrong, mut right, mut follower) = (Replica::new(), Replica::new(), Replica::new());
        wrong.apply(12345);
        wrong.apply_to(128);
        follower.apply_to(127);
        assert_eq!(follower.check(&wrong.report()), Ok(()), "the follower has not reached the checkpoint");
        follower.checkpoints.clear_reports();
        right.apply_to(200);
        follower.apply_to(200);
        assert_eq!(follower.check(&right.report()), Ok(()));
    }

    #[test]
    fn the_majority_decides_which_replica_diverged() {
        let peer = |id| metapb::Peer { id, ..Default::default() };
        let region = |voters: u64| metapb::Region { peers: (1..=voters).map(peer).collect(), ..Default::default() };
        // Replicas at index 300. The diverged ones have applied a different entry 100.
        let replica = |is_diverged: bool| {
            let mut replica = Replica::new();
            replica.apply_to(99);
            replica.apply(if is_diverged { 12345 } else { 99 });
            replica.apply_to(300);
            replica
        };
        // Voter count, diverged peers (peer 1 is the leader), whether the leader is confirmed, whether it is outvoted.
        let cases: [(u64, &[u64], bool, bool); 7] = [
            (3, &[3], true, false),
            (3, &[1], false, true),
            (2, &[2], true, false),
            (2, &[1], true, false),
            (5, &[4, 5], true, false),
            (5, &[1, 2], false, true),
            (4, &[3, 4], false, false),
        ];
        for (voters, diverged, is_confirmed, is_outvoted) in cases {
            let leader = replica(diverged.contains(&1));
            let mut hashes = PeerHashes::default();
            for id in 2..=voters {
                hashes.record(&leader.meta, &leader.checkpoints, id, &replica(diverged.contains(&id)).report());
            }
            let region = region(voters);
            let found = (hashes.confirmed_index(&region, 1) >= 300, hashes.outvoted_at(&region, 1).is_some());
            assert_eq!(found, (is_confirmed, is_outvoted), "{diverged:?} of {voters}");
        }
    }

    #[test]
    fn a_follower_with_another_origin_adopts_the_leaders_hash() {
        for apply_hash in [ApplyHash::UNKNOWN, Replica::new().meta.apply_hash] {
            let (mut leader, mut follower) = (Replica::new(), Replica::new());
            leader.apply_to(100);
            leader.meta.apply_hash = ApplyHash::started_at(100, 8);
            follower.meta.apply_hash = apply_hash;
            follower.apply_to(99);
            assert_eq!(follower.check(&leader.report()), Ok(()));
            assert_ne!(follower.meta.apply_hash, leader.meta.apply_hash, "the applied indexes differ");
            follower.apply_to(leader.meta.applied_index);
            assert_eq!(follower.check(&leader.report()), Ok(()));
            assert_eq!(follower.meta.apply_hash, leader.meta.apply_hash);
            leader.apply(5);
            follower.apply(6);
            assert!(follower.check(&leader.report()).is_err(), "adopted hashes are compared");
            let unknown = HashReport { origin: 0, ..leader.report() };
            assert_eq!(follower.check(&unknown), Ok(()), "an unknown hash is ignored");
        }
    }

    #[test]
    fn a_missing_hash_is_unknown_except_in_the_initial_state() {
        let region = RegionId(7);
        assert_eq!(ApplyHash::from_record(None, region, INITIAL_INDEX), ApplyHash::initial(region));
        assert_eq!(ApplyHash::from_record(None, region, 20), ApplyHash::UNKNOWN);
        let apply_hash = ApplyHash::started_at(20, 6);
        assert_eq!(ApplyHash::from_record(apply_hash.record(), region, 20), apply_hash);
        assert_eq!(ApplyHash::UNKNOWN.record(), None);
    }
}
