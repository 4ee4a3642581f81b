//! The in-memory state of a peer: its Raft node, applied state and pending requests.

use std::cell::Cell;
use std::collections::BTreeMap;

use base::Instant;
use engine::{BatchOp, EncodedBatch, data_range};
use mvcc::txn::TimeStamp;
use proto::metapb;
use raftstore::Committed;

use crate::beacon::Promise;
use crate::peer::apply_hash::{HashCheckpoints, PeerHashes};
use crate::peer::comparison::CompareSession;
use crate::peer::cut_off::FenceRequests;
use crate::peer::force::Force;
use crate::peer::hibernation::Hibernation;
use crate::peer::import::PeerImports;
use crate::peer::lag::Lag;
use crate::peer::lease::Lease;
use crate::peer::low_space::LowSpace;
use crate::peer::messages::Contacts;
use crate::peer::meta::PeerMeta;
use crate::peer::migration_permit::MigrationPermits;
use crate::peer::pessimistic_locks::PessimisticLocks;
use crate::peer::proposal::Waiter;
use crate::peer::repair::PeerRepair;
use crate::peer::report::Traffic;
use crate::peer::sparse::{Sparse, sparse};
use crate::peer::stats::{PeerChecks, PeerGcState};
use crate::peer::undecided::StalledProposals;
use crate::types::{LoadCounter, RegionError};

/// How long requests are held for an election. After that the region has no quorum or this peer is partitioned, and
/// clients should try another peer. A lost leader is detected within 1.2 s, and the first election may fail.
pub(crate) const ELECTION_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(2500);

/// A peer's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Fully operational.
    Serving,
    /// Migrating to another shard: serves reads and rejects writes.
    Frozen,
    /// Has migrated to this shard, and handles nothing until the source shard has removed its copy.
    Inactive,
    /// Being destroyed, or about to be replaced by a snapshot: permanently inactive.
    Stopped,
    /// Its log is corrupt: inactive, but keeps its term and vote.
    Corrupt,
    /// Its data differs from the majority's: inactive until it is replaced.
    Diverged,
}

/// The state of one replica of a region.
pub(crate) struct PeerState {
    pub(crate) meta: PeerMeta,
    pub(crate) raft: raftstore::Peer,
    pub(crate) phase: Phase,
    pub(crate) role: RoleState,
    pub(crate) proposals: Proposals,
    pub(crate) lease: Lease,
    pub(crate) hibernation: Hibernation,
    pub(crate) reads: ReadState,
    pub(crate) replication: Replication,
    pub(crate) removal: Removal,
    pub(crate) migration: Sparse<MigrationState>,
    pub(crate) merging: Sparse<MergeProgress>,
    pub(crate) imports: PeerImports,
    pub(crate) consistency: Sparse<Consistency>,
    pub(crate) activity: Activity,
    pub(crate) repair: Sparse<PeerRepair>,
    pub(crate) force: Force,
    pub(crate) pessimistic_locks: Sparse<PessimisticLocks>,
}

/// The peer's Raft role, as of the last effects that the Raft loop has executed.
#[derive(Default)]
pub(crate) struct RoleState {
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
    /// This leader has applied an entry of its own term, and with it everything committed by earlier leaders.
    pub(crate) readable: bool,
    /// When the peer last received a leader's message, or last reported that it has no leader.
    pub(crate) leader_seen_at: Instant,
    /// Until then the peer votes only in leader transfers, because a lease may rest on its withdrawn promise, or on its
    /// responses before it migrated.
    pub(crate) no_vote_until: Instant,
    /// While it is set, this follower votes only in leader transfers.
    pub(super) promise: Option<Box<Promise>>,
    /// Ticks until the peer requests the leadership, as a former leader does after its migration; 0 for never.
    pub(crate) reclaim_ticks: u32,
    /// The number of pending peers in the last report to PD.
    pub(crate) reported_pending: u16,
    /// A check after the node's start has found the peer up to date.
    pub(crate) has_caught_up: Cell<bool>,
}

/// The proposals that wait for their entries to be applied.
#[derive(Default)]
pub(crate) struct Proposals {
    /// By proposal id.
    pub(crate) waiting: BTreeMap<u64, Waiter>,
    /// When the peer lost its leadership. Set while proposals of that term are pending.
    pub(crate) deposed_at: Option<Instant>,
    /// This peer may be partitioned: a write has timed out since it last knew a leader. Requests then get `NotLeader`
    /// at once, and the node does not hold them until an election ends.
    pub(crate) is_isolated: bool,
    /// The proposals that were pending when the peer resigned outside the Raft loop.
    pub(super) stalled_proposals: Option<Box<StalledProposals>>,
    /// The term and the last log index at the last call of `abandon_waiters`. The failed requests have released their
    /// latches and the concurrency manager's memory locks, although their entries may still be applied. The peer
    /// therefore serves nothing in that term until it has applied up to that index.
    abandoned_up_to: Option<Box<(u64, u64)>>,
    /// The `start_ts` of the last finished flashback. An older PrepareFlashback is not proposed.
    pub(crate) last_flashback_ts: u64,
}

/// The state that reads depend on, besides the lease.
#[derive(Default)]
pub(crate) struct ReadState {
    /// The region version, and the timestamp up to which stale reads are safe at that version.
    pub(crate) safe_ts: Option<(u64, TimeStamp)>,
    /// The region version, and the timestamp up to which nothing can commit. Unlike `safe_ts`, it never passes a lock.
    pub(crate) resolved_ts: Option<(u64, TimeStamp)>,
    /// Counts range deletions, which remove locks without waking their waiters.
    pub(crate) range_deletions: u64,
    /// The other regions that the last split produced, for EpochNotMatch responses to the pre-split epoch.
    pub(super) split_off: Box<[metapb::Region]>,
}

/// The peer's knowledge of the other peers, beyond Raft's progress.
#[derive(Default)]
pub(crate) struct Replication {
    pub(crate) contacts: Contacts,
    /// For each follower that is sent a snapshot, the earliest time for the next one.
    pub(crate) snapshots: Sparse<BTreeMap<u64, Instant>>,
    pub(crate) lag: Sparse<Lag>,
    pub(crate) low_space: Sparse<LowSpace>,
    /// The longest round trip to the other peers' stores, as of the last tick.
    pub(crate) round_trip: std::time::Duration,
}

/// The progress of conf changes that remove this peer or others.
#[derive(Default)]
pub(crate) struct Removal {
    /// A committed entry removes this peer, so it applies nothing more and waits to be destroyed.
    pub(crate) pending_remove: bool,
    /// Ticks until a removed peer asks again whether it may destroy itself.
    pub(super) removal_probe_ticks: u32,
    /// The log durably records that the last conf change is committed.
    pub(crate) conf_change_durable: bool,
}

/// The state of this peer's migration, and of those that it permits as leader.
#[derive(Default)]
pub(crate) struct MigrationState {
    pub(super) permits: MigrationPermits,
    pub(crate) delta: Delta,
}

/// The state of the comparisons with the other replicas.
#[derive(Default)]
pub(crate) struct Consistency {
    pub(crate) hash_checkpoints: HashCheckpoints,
    /// The apply hashes that other peers have reported to this leader.
    pub(super) peer_hashes: PeerHashes,
    pub(crate) sessions: Vec<CompareSession>,
    /// The peer waits for a snapshot that replaces data which differs from the other replicas'.
    pub(crate) is_rebuilding: bool,
    /// The peers that an administrator has named as the senders of that snapshot.
    pub(crate) sources: Vec<u64>,
    /// The peers that lack the trusted version of the data.
    pub(super) outvoted: Vec<u64>,
    /// The earliest time for the next leader transfer of an outvoted leader.
    pub(crate) next_transfer: Instant,
}

/// The in-memory statistics that drive balancing, size scans, GC and compactions.
#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) traffic: Traffic,
    pub(crate) load: LoadCounter,
    /// Bytes and keys written since the size was measured.
    pub(crate) unmeasured: (u64, u64),
    pub(crate) garbage: PeerGcState,
    pub(crate) checks: PeerChecks,
}

/// A peer's in-memory merge state.
#[derive(Default)]
pub(crate) struct MergeProgress {
    /// This leader is about to propose PrepareMerge and refuses requests.
    pub(crate) preparing: bool,
    /// This node has a CommitMerge or RollbackMerge for this source in flight.
    pub(crate) proposed: bool,
    /// When this source first checked its prepared merge on this shard.
    pub(crate) prepared_at: Option<Instant>,
    /// Ticks since the last check of the merge.
    pub(crate) ticks: u32,
    /// The number of checks that made no progress.
    pub(crate) checks: u32,
    /// This target's requests to its leader for a fence.
    pub(crate) fence_requests: FenceRequests,
    /// While this target waits for its source: the CommitMerge entry and the committed entries after it.
    pub(crate) parked: Vec<Committed>,
    /// This target's source was destroyed on this node. Only a snapshot can advance it, and its group may be gone.
    pub(crate) is_stranded: bool,
    /// This stranded target has long had no message from a leader.
    pub(crate) has_silent_leader: bool,
    /// The earliest time for the next snapshot request.
    pub(crate) next_snapshot_request: Instant,
    /// The flush that precedes the merge record is pending.
    pub(crate) committing: bool,
}

sparse!(BTreeMap<u64, Instant>);
sparse!(Consistency);
sparse!(Lag);
sparse!(LowSpace);
sparse!(MergeProgress);
sparse!(MigrationState);
sparse!(PeerRepair);
sparse!(PessimisticLocks);

impl MergeProgress {
    fn is_unused(&self) -> bool {
        let MergeProgress {
            preparing,
            proposed,
            prepared_at,
            ticks,
            checks,
            fence_requests: _,
            parked,
            is_stranded,
            has_silent_leader: _,
            next_snapshot_request,
            committing,
        } = self;
        let is_flagged = *preparing || *proposed || *is_stranded || *committing || prepared_at.is_some();
        !is_flagged && (*ticks, *checks) == (0, 0) && parked.is_empty() && *next_snapshot_request <= executor::now()
    }
}

/// The writes applied to a region since the start of its pre-copy, which is the copy that a migration makes while the
/// peer still serves. `None` without a pre-copy, or if the delta was discarded.
pub(crate) type Delta = Option<EncodedBatch>;

/// Maximum size of a delta. A region that is written faster than it is copied does not migrate.
const DELTA_BYTES_MAX: usize = 64 << 20;

impl Activity {
    /// Counts an applied entry.
    pub(crate) fn record_write(&mut self, keys: u64, bytes: u64) {
        self.unmeasured = (self.unmeasured.0 + bytes, self.unmeasured.1 + keys);
        self.traffic.bytes_written += bytes;
        self.traffic.keys_written += keys;
        self.load.count_entry(keys, bytes);
    }
}

/// Returns the timestamp if it was stored at this version of the region.
fn at_version(stored: Option<(u64, TimeStamp)>, version: u64) -> Option<TimeStamp> {
    stored.filter(|(stored, _)| *stored == version).map(|(_, ts)| ts)
}

impl Sparse<Consistency> {
    /// Frees a hibernating peer's comparison state, unless it is in use.
    pub(crate) fn release_if_unused(&mut self) {
        self.release_if(|state| state.sessions.is_empty() && !state.is_rebuilding && state.outvoted.is_empty());
    }
}

impl Sparse<MigrationState> {
    /// Adds the operations on `region` in `batch` to the delta, if a pre-copy is running.
    pub(crate) fn record_delta(&mut self, region: &metapb::Region, batch: &EncodedBatch) {
        // Mutable access would allocate the migration state of every peer that applies.
        if self.delta.is_none() {
            return;
        }
        let Some(delta) = &mut self.delta else { return };
        let (lower, upper) = data_range(&region.start_key, &region.end_key);
        let is_own = |key: &[u8]| (&lower[..]..&upper[..]).contains(&key);
        for op in batch.ops() {
            let (BatchOp::Put(_, first, _) | BatchOp::Delete(_, first) | BatchOp::DeleteRange(_, first, _)) = op;
            if is_own(first) {
                delta.add(op);
            }
        }
        if delta.data_bytes() > DELTA_BYTES_MAX {
            self.delta = None;
        }
    }
}

impl PeerState {
    pub(crate) fn new(meta: PeerMeta, mut raft: raftstore::Peer, phase: Phase) -> PeerState {
        raft.share_region(&meta.region);
        PeerState {
            meta,
            raft,
            phase,
            role: RoleState { leader_seen_at: executor::now(), ..RoleState::default() },
            proposals: Proposals::default(),
            lease: Lease::default(),
            hibernation: Hibernation::default(),
            reads: ReadState::default(),
            replication: Replication::default(),
            removal: Removal { conf_change_durable: true, ..Removal::default() },
            migration: Sparse::default(),
            merging: Sparse::default(),
            imports: PeerImports::default(),
            consistency: Sparse::default(),
            activity: Activity { traffic: Traffic::start(), ..Activity::default() },
            repair: Sparse::default(),
            force: Force::Off,
            pessimistic_locks: Sparse::default(),
        }
    }

    /// Frees the state that has no content, and the apply hashes that a hibernating peer does not need.
    pub(super) fn release_unused_state(&mut self) {
        self.consistency.release_if_unused();
        self.replication.low_space.release_if(LowSpace::has_expired);
        self.replication.lag.release_if(|lag| *lag == Lag::default());
        self.merging.release_if(MergeProgress::is_unused);
        self.migration.release_if(|migration| migration.delta.is_none() && migration.permits.is_unused());
        self.repair.release_if(|repair| *repair == PeerRepair::default());
        self.pessimistic_locks.release_if(PessimisticLocks::is_unused);
        self.lease.release_memory();
    }

    /// Records the regions of an applied split. Cancels a running pre-copy, whose range is out of date.
    pub(crate) fn record_split(&mut self, regions: &[metapb::Region]) {
        self.migration.delta = None;
        let own = self.meta.region.id;
        self.reads.split_off = regions.iter().filter(|region| region.id != own).cloned().collect();
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.role.leader == Some(self.meta.peer.id)
    }

    /// Returns whether this peer is the leader and has applied every write that a client may have seen succeed.
    pub(crate) fn can_serve(&self) -> bool {
        let is_settled = |(term, index): (u64, u64)| term != self.role.term || self.raft.applied() >= index;
        self.is_leader()
            && self.role.readable
            && self.proposals.abandoned_up_to.as_deref().copied().is_none_or(is_settled)
    }

    /// Returns the leader hint for clients.
    pub(crate) fn leader_peer(&self) -> Option<metapb::Peer> {
        let leader = self.role.leader?;
        self.meta.region.peers.iter().find(|peer| peer.id == leader).cloned()
    }

    /// Returns whether this peer is the source of a merge and refuses requests.
    pub(crate) fn is_merging(&self) -> bool {
        self.merging.preparing || self.meta.merge.is_some()
    }

    /// Returns whether the peer can only be replaced: its log is corrupt, it has diverged, it has lost the files of an
    /// import, or it is a merge target with neither a source nor a leader that could send it a snapshot.
    pub(crate) fn is_broken(&self) -> bool {
        // Only a campaign forgets a leader that is gone. A learner starts none, nor a voter with a parked conf change.
        let is_learner = self.meta.peer.role() == metapb::PeerRole::Learner;
        let may_lack_leader =
            self.role.leader.is_none() || self.is_leader() || is_learner || self.merging.has_silent_leader;
        let is_stranded = self.merging.is_stranded && !self.merging.parked.is_empty() && may_lack_leader;
        matches!(self.phase, Phase::Corrupt | Phase::Diverged) || is_stranded || self.imports.is_stranded()
    }

    pub(crate) fn safe_ts(&self) -> Option<TimeStamp> {
        at_version(self.reads.safe_ts, self.meta.version())
    }

    pub(crate) fn resolved_ts(&self) -> Option<TimeStamp> {
        at_version(self.reads.resolved_ts, self.meta.version())
    }

    /// Sets the resolved timestamp after a split. The parent's resolved timestamp is valid for every resulting region.
    pub(crate) fn inherit_resolved_ts(&mut self, resolved_ts: Option<TimeStamp>) {
        self.reads.resolved_ts = resolved_ts.map(|ts| (self.meta.version(), ts));
    }

    /// Fails the pending reads, the requests that are safe to retry, and the other writes whose deadline has passed.
    /// This peer may still apply the entries of those requests; see `abandoned_up_to`.
    pub(crate) fn abandon_waiters(&mut self) {
        self.proposals.abandoned_up_to = Some(Box::new((self.role.term, self.raft.last_index())));
        self.lease.fail_reads(&RegionError::NotLeader { region: self.meta.region_id(), leader: None });
        self.proposals.abandon_writes(executor::now(), true);
    }

    /// Fails all pending requests with `error`.
    pub(crate) fn fail_waiters(&mut self, error: &RegionError) {
        // A read has no effect, so it is never undetermined.
        let is_undetermined = *error == RegionError::Undetermined;
        let refused = RegionError::NotLeader { region: self.meta.region_id(), leader: None };
        self.lease.fail_reads(if is_undetermined { &refused } else { error });
        for waiter in std::mem::take(&mut self.proposals.waiting).into_values() {
            waiter.respond(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_without_its_source_is_broken_unless_it_can_trust_its_leader() {
        use metapb::PeerRole::{Learner, Voter};
        for (role, leader, is_broken) in [(Voter, Some(2), false), (Voter, None, true), (Learner, Some(2), true)] {
            let peers = [(1, role), (2, Voter)].map(|(id, role)| metapb::Peer {
                id,
                store_id: id,
                role: role.into(),
                ..Default::default()
            });
            let region = metapb::Region { id: 7, peers: peers.into(), ..Default::default() };
            let meta = PeerMeta::initial(region.clone(), base::StoreId(1)).expect("a local peer");
            let init = raftstore::PeerInit::for_new_region(region, meta.peer);
            let raft = raftstore::Peer::new(init, &crate::types::ShardConfig::default().raft).expect("a valid peer");
            let mut peer = PeerState::new(meta, raft, Phase::Serving);
            peer.role.leader = leader;
            peer.merging.parked.push(raftstore::Committed { entry: Default::default(), proposal: None });
            assert!(!peer.view().is_broken, "the source may still come");
            peer.merging.is_stranded = true;
            assert_eq!(peer.view().is_broken, is_broken, "{role:?} of {leader:?}");
            peer.merging.has_silent_leader = true;
            assert!(peer.view().is_broken, "{role:?} of the silent {leader:?}");
        }
    }

    /// The allocator rounds anything larger up to 3 KiB, which is half of an idle replica's budget.
    #[test]
    fn peer_fits_its_size_class() {
        assert!(size_of::<PeerState>() <= 2560, "{} bytes", size_of::<PeerState>());
    }
}
