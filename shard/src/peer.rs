//! The in-memory state of a peer: its Raft node, applied state and pending requests.

use std::collections::BTreeMap;

use base::{Instant, StoreId};
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use super::ahead::Delta;
use super::apply::epoch_not_match;
use super::away::MigrationPermits;
use super::chain::{HashCheckpoints, PeerHashes};
use super::compare::RegionHash;
use super::error::RegionError;
use super::gc::PeerGcState;
use super::lease::Lease;
use super::mail::{RegionDescription, RegionReport};
use super::maintenance::PeerChecks;
use super::merge::MergeProgress;
use super::meta::PeerMeta;
use super::pessimistic::PessimisticLocks;
use super::proposal::Replies;
use super::repair::PeerRepair;
use super::replication::Contacts;
use super::undecided::StalledProposals;
use super::work::LoadCounter;

/// A follower that is silent for this long is reported as down (`raftstore.max-peer-down-duration`).
const PEER_DOWN_AFTER: std::time::Duration = std::time::Duration::from_secs(600);

/// A follower that responded within this window is alive and not migrating, as it responds to every heartbeat.
pub(crate) const LIVENESS_WINDOW: std::time::Duration = std::time::Duration::from_millis(300);

/// How long requests are held for an election. After that the region has no quorum or this peer is partitioned, and
/// clients should try another peer. A lost leader is detected within 1.2 s, and the first election may fail.
const ELECTION_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(2500);

/// A peer's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Fully operational.
    Serving,
    /// Migrating to another shard: serves reads and rejects writes.
    Frozen,
    /// Migrated in, while the source copy still serves reads: inactive until it is activated.
    Inactive,
    /// Being destroyed, or about to be replaced by a snapshot: permanently inactive.
    Stopped,
    /// Its log is corrupt: inactive, but keeps its term and vote.
    Corrupt,
    /// Its data differs from the majority's: inactive until it is replaced.
    Diverged,
}

/// The response to an applied write or split.
#[derive(Clone, Debug, Default)]
pub struct WriteResponse {
    /// Index of the entry.
    pub index: u64,
    /// When the Raft loop proposed the entry.
    pub proposed: Instant,
    /// When the entry became durable.
    pub persisted: Instant,
    /// When the entry was applied to the engine.
    pub applied: Instant,
    /// The resulting regions in key order, if it was a split.
    pub regions: Vec<metapb::Region>,
}

/// A pending proposal.
pub(crate) struct Waiter {
    pub(crate) proposed: Instant,
    pub(crate) index: u64,
    /// The entry's term; `None` if Raft has refused the proposal.
    pub(crate) term: Option<u64>,
    /// The entry may change the region, in which case later entries for the old epoch fail at apply.
    pub(crate) is_admin: bool,
    pub(crate) replies: Replies,
}

impl Waiter {
    pub(crate) fn respond(self, result: Result<WriteResponse, RegionError>) {
        self.replies.respond(result);
    }
}

/// Traffic since the last report to PD.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    /// Start of the interval, in Unix seconds.
    pub(crate) since: u64,
    pub(crate) bytes_written: u64,
    pub(crate) keys_written: u64,
    pub(crate) bytes_read: u64,
    pub(crate) keys_read: u64,
}

pub(crate) struct PeerState {
    pub(crate) meta: PeerMeta,
    pub(crate) raft: raftstore::Peer,
    pub(crate) phase: Phase,
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
    /// This leader has applied an entry of its own term, and with it everything committed by earlier leaders.
    pub(crate) readable: bool,
    /// Pending proposals by id.
    pub(crate) waiting: BTreeMap<u64, Waiter>,
    /// When the peer lost its leadership. Set while proposals of that term are pending.
    pub(crate) deposed_at: Option<Instant>,
    /// A write has timed out since this peer last knew a leader, so requests are not held for an election.
    pub(crate) is_isolated: bool,
    /// The proposals that were pending when the peer resigned outside the Raft loop.
    pub(crate) stalled_proposals: Option<Box<StalledProposals>>,
    /// Term and last log index at the time when pending requests were abandoned. Those released their latches and
    /// in-memory locks, so the peer serves nothing in that term until it has applied up to that index.
    abandoned_up_to: Option<(u64, u64)>,
    pub(crate) traffic: Traffic,
    pub(crate) load: LoadCounter,
    /// Bytes and keys written since the size was measured.
    pub(crate) unmeasured: (u64, u64),
    pub(crate) measuring: bool,
    pub(crate) garbage: PeerGcState,
    pub(crate) checks: PeerChecks,
    pub(crate) repair: PeerRepair,
    pub(crate) contacts: Contacts,
    /// When the peer last heard from a leader, or last reported that it has none.
    pub(crate) leader_seen_at: Instant,
    /// Until then the peer votes only in leader transfers, because it may have confirmed a lease before it migrated.
    pub(crate) no_vote_until: Instant,
    pub(crate) hash_checkpoints: HashCheckpoints,
    /// The apply hashes that other peers have reported to this leader.
    pub(crate) peer_hashes: PeerHashes,
    /// The result of the last consistency check.
    pub(crate) hashed: Option<Box<RegionHash>>,
    /// The index of the running consistency check.
    pub(crate) hashing: Option<u64>,
    pub(crate) lease: Lease,
    /// For each follower that is sent a snapshot, the earliest time for the next one.
    pub(crate) snapshots: BTreeMap<u64, Instant>,
    /// The number of pending peers in the last report to PD.
    pub(crate) reported_pending: usize,
    /// A committed entry removes this peer, so it applies nothing more and waits to be destroyed.
    pub(crate) pending_remove: bool,
    /// Ticks until a removed peer asks again whether it may destroy itself.
    pub(crate) removal_probe_ticks: u32,
    /// The log durably records that the last conf change is committed.
    pub(crate) conf_change_durable: bool,
    /// Ticks until a peer that was the leader before its migration requests the leadership back; 0 for never.
    pub(crate) reclaim_ticks: u32,
    pub(crate) merging: MergeProgress,
    /// The `start_ts` of the last finished flashback.
    pub(crate) last_flashback_ts: u64,
    pub(crate) pessimistic_locks: PessimisticLocks,
    /// Counts range deletions, which remove locks without waking their waiters.
    pub(crate) range_deletions: u64,
    pub(crate) permits: MigrationPermits,
    /// The region version, and the timestamp up to which stale reads are safe at that version.
    pub(crate) safe_ts: Option<(u64, TimeStamp)>,
    /// The region version, and the timestamp up to which nothing can commit. Unlike `safe_ts`, it never passes a lock.
    pub(crate) resolved_ts: Option<(u64, TimeStamp)>,
    /// The writes since the pre-copy started.
    pub(crate) delta: Delta,
    /// The other regions that the last split produced, for EpochNotMatch responses to the pre-split epoch.
    split_off: Vec<metapb::Region>,
}

impl Traffic {
    fn start() -> Traffic {
        Traffic { since: executor::unix_time().seconds(), ..Traffic::default() }
    }
}

impl PeerState {
    pub(crate) fn new(meta: PeerMeta, raft: raftstore::Peer, phase: Phase) -> PeerState {
        PeerState {
            meta,
            raft,
            phase,
            term: 0,
            leader: None,
            readable: false,
            waiting: BTreeMap::new(),
            traffic: Traffic::start(),
            load: LoadCounter::default(),
            unmeasured: (0, 0),
            measuring: false,
            garbage: PeerGcState::default(),
            checks: PeerChecks::default(),
            repair: PeerRepair::default(),
            contacts: Contacts::default(),
            leader_seen_at: executor::now(),
            no_vote_until: Instant::default(),
            hash_checkpoints: HashCheckpoints::default(),
            peer_hashes: PeerHashes::default(),
            hashed: None,
            hashing: None,
            deposed_at: None,
            is_isolated: false,
            stalled_proposals: None,
            abandoned_up_to: None,
            lease: Lease::default(),
            snapshots: BTreeMap::new(),
            reported_pending: 0,
            pending_remove: false,
            removal_probe_ticks: 0,
            conf_change_durable: true,
            reclaim_ticks: 0,
            merging: MergeProgress::default(),
            last_flashback_ts: 0,
            pessimistic_locks: PessimisticLocks::default(),
            range_deletions: 0,
            permits: MigrationPermits::default(),
            safe_ts: None,
            resolved_ts: None,
            delta: None,
            split_off: Vec::new(),
        }
    }

    /// Records the regions of an applied split. Cancels a running pre-copy, whose range is out of date.
    pub(crate) fn record_split(&mut self, regions: &[metapb::Region]) {
        self.delta = None;
        let own = self.meta.region.id;
        self.split_off = regions.iter().filter(|region| region.id != own).cloned().collect();
    }

    /// Builds the error for a request with epoch `version`, listing the known regions that may contain its keys.
    fn epoch_not_match(&self, version: u64) -> RegionError {
        let mut current = vec![(*self.meta.region).clone()];
        // For any other version, the client would get neighbours that it did not ask for.
        let before = self.meta.version().saturating_sub(self.split_off.len() as u64);
        if version == before {
            current.extend(self.split_off.iter().cloned());
        }
        epoch_not_match(&self.meta, current)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader == Some(self.meta.peer.id)
    }

    /// Returns whether this peer is the leader and has applied every write that a client may have seen succeed.
    pub(crate) fn can_serve(&self) -> bool {
        let is_settled = |(term, index): (u64, u64)| term != self.term || self.raft.applied() >= index;
        self.is_leader() && self.readable && self.abandoned_up_to.is_none_or(is_settled)
    }

    /// Returns the leader hint for clients.
    pub(crate) fn leader_peer(&self) -> Option<metapb::Peer> {
        let leader = self.leader?;
        self.meta.region.peers.iter().find(|peer| peer.id == leader).cloned()
    }

    /// Returns the error for a leader-only request that this peer cannot serve. During an election the error makes the
    /// node hold the request; otherwise the client would back off between peers that know no leader either.
    pub(crate) fn not_leader(&self) -> RegionError {
        let region = self.meta.region_id();
        let is_electing = || {
            let is_member = self.phase == Phase::Serving && !self.pending_remove && !self.is_isolated;
            self.leader.is_none() && is_member && executor::now().since(self.leader_seen_at) < ELECTION_WAIT_MAX
        };
        // A leader that was just elected, or is applying abandoned proposals, serves shortly.
        if self.is_leader() || is_electing() {
            return RegionError::InTransition(region);
        }
        RegionError::NotLeader { region, leader: self.leader_peer() }
    }

    /// Checks a leader-only request in TiKV's order: store, peer, leadership, term, epoch.
    pub(crate) fn check(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        self.check_peer(store, context)?;
        if !self.can_serve() {
            return Err(self.not_leader());
        }
        self.check_term_and_epoch(context)
    }

    /// Runs the checks that precede the leadership check.
    pub(crate) fn check_peer(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        let region = self.meta.region_id();
        let requested = context.peer.as_ref();
        check_store(store, context)?;
        if let Some(peer) = requested.filter(|peer| peer.id != self.meta.peer.id) {
            let (request, actual) = (peer.id.into(), self.meta.peer_id());
            return Err(RegionError::MismatchPeerId { region, request, actual });
        }
        match self.phase {
            Phase::Corrupt => return Err(RegionError::LogCorrupt(region)),
            Phase::Diverged => return Err(RegionError::Diverged(region)),
            Phase::Inactive => return Err(RegionError::InTransition(region)),
            Phase::Stopped => return Err(RegionError::StaleCommand),
            Phase::Serving | Phase::Frozen => {}
        }
        if self.raft.is_sole_voter() && !(self.is_leader() && self.readable) {
            // A sole voter that was just created or migrated is about to become the leader.
            return Err(RegionError::InTransition(region));
        }
        Ok(())
    }

    /// Runs the checks that follow the leadership check.
    pub(crate) fn check_term_and_epoch(&self, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        if context.term != 0 && self.term > context.term.saturating_add(1) {
            return Err(RegionError::StaleCommand);
        }
        if self.is_merging() {
            return Err(RegionError::Merging(self.meta.region_id()));
        }
        let version = context.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
        if version != self.meta.version() {
            return Err(self.epoch_not_match(version));
        }
        Ok(())
    }

    /// Builds the region's report to PD, and resets the traffic counters.
    pub(crate) fn report(&mut self, shard: base::ShardId, approximate_bytes: u64) -> RegionReport {
        let pending = self.pending_peers();
        self.reported_pending = pending.len();
        let traffic = std::mem::replace(&mut self.traffic, Traffic::start());
        RegionReport {
            shard,
            region: (*self.meta.region).clone(),
            leader: self.meta.peer,
            term: self.term,
            pending,
            down: self.down_peers(),
            approximate_bytes,
            // PD treats 0 as unknown for keys too.
            approximate_keys: if approximate_bytes == 0 { 0 } else { self.meta.approximate_keys.max(1) },
            bytes_written: traffic.bytes_written,
            keys_written: traffic.keys_written,
            bytes_read: traffic.bytes_read,
            keys_read: traffic.keys_read,
            counted_since: traffic.since,
        }
    }

    /// Returns the best target for a leader transfer: the live voter with the longest log.
    pub(crate) fn transferee(&self) -> Option<base::PeerId> {
        self.transferee_at(executor::now())
    }

    /// Like [`transferee`](Self::transferee), but as of `now`, which is in the past if the loop is stalled.
    pub(crate) fn transferee_at(&self, now: base::Instant) -> Option<base::PeerId> {
        let is_voter =
            |id: u64| self.meta.region.peers.iter().any(|peer| peer.id == id && peer.role() == metapb::PeerRole::Voter);
        let followers = self.raft.followers().into_iter();
        let is_live = |id: u64| {
            self.contacts.seen_within(id, now, LIVENESS_WINDOW) && !self.permits.is_granted(id, executor::now())
        };
        let candidates = followers.filter(|(id, _)| is_voter(id.0) && is_live(id.0));
        candidates.max_by_key(|(_, matched)| *matched).map(|(id, _)| id)
    }

    /// Returns the followers that have not acknowledged any entry.
    pub(crate) fn pending_peers(&self) -> Vec<metapb::Peer> {
        let behind: Vec<u64> =
            self.raft.followers().into_iter().filter(|(_, matched)| *matched == 0).map(|(peer, _)| peer.0).collect();
        self.meta.region.peers.iter().filter(|peer| behind.contains(&peer.id)).copied().collect()
    }

    /// Returns the followers that are down, each with the seconds since its last message.
    fn down_peers(&mut self) -> Vec<(metapb::Peer, u64)> {
        let now = executor::now();
        let others = self.meta.region.peers.iter().filter(|peer| peer.id != self.meta.peer.id);
        let silent = others.map(|peer| (*peer, now.since(self.contacts.last_seen_or(peer.id, now))));
        silent
            .filter(|(_, silence)| *silence > PEER_DOWN_AFTER)
            .map(|(peer, silence)| (peer, silence.as_secs()))
            .collect()
    }

    pub(crate) fn describe(&self) -> RegionDescription {
        RegionDescription {
            id: self.meta.region.id,
            start_key: hex(&self.meta.region.start_key),
            end_key: hex(&self.meta.region.end_key),
            epoch: format!("{}:{}", self.meta.conf_ver(), self.meta.version()),
            peer: self.meta.peer.id,
            leader: self.is_leader(),
            term: self.term,
            applied_index: self.meta.applied_index,
            chain: self.meta.apply_hash.to_string(),
            diverged: self.phase == Phase::Diverged,
            hashed: self.hashed.as_deref().cloned(),
            hashing: self.hashing,
            approximate_bytes: self.meta.approximate_bytes,
            approximate_keys: self.meta.approximate_keys,
            moves: self.meta.migration_number,
        }
    }

    /// Fails pending reads and retryable requests, although this peer may still apply their entries.
    pub(crate) fn abandon_waiters(&mut self) {
        self.abandoned_up_to = Some((self.term, self.raft.last_index()));
        self.lease.fail_reads(&RegionError::NotLeader { region: self.meta.region_id(), leader: None });
        self.abandon_writes(executor::now(), true);
    }

    /// Fails all pending requests with `error`.
    pub(crate) fn fail_waiters(&mut self, error: &RegionError) {
        // A read has no effect, so it is never undetermined.
        let is_undetermined = *error == RegionError::Undetermined;
        let refused = RegionError::NotLeader { region: self.meta.region_id(), leader: None };
        self.lease.fail_reads(if is_undetermined { &refused } else { error });
        for waiter in std::mem::take(&mut self.waiting).into_values() {
            waiter.respond(Err(error.clone()));
        }
    }
}

/// Checks that the request is addressed to this store.
pub fn check_store(store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
    match &context.peer {
        Some(peer) if peer.store_id != store.0 => {
            Err(RegionError::StoreNotMatch { request: peer.store_id.into(), actual: store })
        }
        _ => Ok(()),
    }
}

/// Upper-case hexadecimal, as PD and TiKV print keys.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode_upper(bytes)
}
