//! The in-memory state of a peer: its Raft node, applied state and pending requests.

use std::collections::BTreeMap;

use base::{Instant, StoreId};
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use super::ahead::Noted;
use super::apply::epoch_not_match;
use super::away::Away;
use super::chain::{Marks, Opinions};
use super::compare::RegionHash;
use super::error::RegionError;
use super::gc::PeerGarbage;
use super::lease::Lease;
use super::mail::{RegionDescription, RegionReport};
use super::maintenance::PeerChecks;
use super::merge::Merging;
use super::meta::PeerMeta;
use super::pessimistic::HeldLocks;
use super::proposal::Replies;
use super::repair::PeerRepair;
use super::replication::Contacts;
use super::undecided::StalledProposals;
use super::work::Work;

/// A follower that is silent for this long is reported as down (`raftstore.max-peer-down-duration`).
const PEER_DOWN_AFTER: std::time::Duration = std::time::Duration::from_secs(600);

/// A follower that responded within this window is alive and not migrating, as it responds to every heartbeat.
//RENAME HEARD_LATELY LIVENESS_WINDOW
pub(crate) const HEARD_LATELY: std::time::Duration = std::time::Duration::from_millis(300);

/// How long requests are held for an election. After that the region has no quorum or this peer is partitioned, and
/// clients should try another peer. A lost leader is detected within 1.2 s, and the first election may fail.
//RENAME ELECTION_LASTS ELECTION_WAIT_MAX
const ELECTION_LASTS: std::time::Duration = std::time::Duration::from_millis(2500);

/// A peer's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Fully operational.
    Serving,
    /// Migrating to another shard: serves reads and rejects writes.
    Frozen,
    /// Migrated in, while the source copy still serves reads: inactive until it is activated.
    //RENAME Asleep Inactive
    Asleep,
    /// Being destroyed, or about to be replaced by a snapshot: permanently inactive.
    Stopped,
    /// Its log is corrupt: inactive, but keeps its term and vote.
    //RENAME Damaged Corrupt
    Damaged,
    /// Its data differs from the majority's: inactive until it is replaced.
    Diverged,
}

/// The response to an applied write or split.
#[derive(Clone, Debug, Default)]
//RENAME Done WriteResponse
pub struct Done {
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
    //RENAME answer respond
    pub(crate) fn answer(self, result: Result<Done, RegionError>) {
        self.replies.answer(result);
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
    //RENAME deposed deposed_at
    pub(crate) deposed: Option<Instant>,
    /// A write has timed out since this peer last knew a leader, so requests are not held for an election.
    //RENAME is_cut_off is_isolated
    pub(crate) is_cut_off: bool,
    /// The proposals that were pending when the peer resigned outside the Raft loop.
    pub(crate) stalled_proposals: Option<Box<StalledProposals>>,
    /// Term and last log index at the time when pending requests were abandoned. Those released their latches and
    /// in-memory locks, so the peer serves nothing in that term until it has applied up to that index.
    //RENAME unsettled abandoned_up_to
    unsettled: Option<(u64, u64)>,
    pub(crate) traffic: Traffic,
    //RENAME work load
    pub(crate) work: Work,
    /// Bytes and keys written since the size was measured.
    pub(crate) unmeasured: (u64, u64),
    pub(crate) measuring: bool,
    pub(crate) garbage: PeerGarbage,
    pub(crate) checks: PeerChecks,
    pub(crate) repair: PeerRepair,
    pub(crate) contacts: Contacts,
    /// When the peer last heard from a leader, or last reported that it has none.
    //RENAME led_at leader_seen_at
    pub(crate) led_at: Instant,
    /// Until then the peer votes only in leader transfers, because it may have confirmed a lease before it migrated.
    //RENAME quiet_until no_vote_until
    pub(crate) quiet_until: Instant,
    //RENAME marks hash_checkpoints
    pub(crate) marks: Marks,
    /// The apply hashes that other peers have reported to this leader.
    //RENAME opinions peer_hashes
    pub(crate) opinions: Opinions,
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
    //RENAME leaving pending_remove
    pub(crate) leaving: bool,
    /// Ticks until a removed peer asks again whether it may destroy itself.
    //RENAME asks_in removal_probe_ticks
    pub(crate) asks_in: u32,
    /// The log durably records that the last conf change is committed.
    //RENAME members_durable conf_change_durable
    pub(crate) members_durable: bool,
    /// Ticks until a peer that was the leader before its migration requests the leadership back; 0 for never.
    //RENAME reclaims_in reclaim_ticks
    pub(crate) reclaims_in: u32,
    pub(crate) merging: Merging,
    /// The `start_ts` of the last finished flashback.
    //RENAME flashed_back last_flashback_ts
    pub(crate) flashed_back: u64,
    //RENAME held pessimistic_locks
    pub(crate) held: HeldLocks,
    /// Counts range deletions, which remove locks without waking their waiters.
    //RENAME erasures range_deletions
    pub(crate) erasures: u64,
    //RENAME away permits
    pub(crate) away: Away,
    /// The region version, and the timestamp up to which stale reads are safe at that version.
    pub(crate) safe_ts: Option<(u64, TimeStamp)>,
    /// The region version, and the timestamp up to which nothing can commit. Unlike `safe_ts`, it never passes a lock.
    pub(crate) resolved_ts: Option<(u64, TimeStamp)>,
    /// The writes since the pre-copy started.
    //RENAME noted delta
    pub(crate) noted: Noted,
    /// The other regions that the last split produced, for EpochNotMatch responses to the pre-split epoch.
    split_off: Vec<metapb::Region>,
}

impl Traffic {
    //RENAME begin start
    fn begin() -> Traffic {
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
            traffic: Traffic::begin(),
            work: Work::default(),
            unmeasured: (0, 0),
            measuring: false,
            garbage: PeerGarbage::default(),
            checks: PeerChecks::default(),
            repair: PeerRepair::default(),
            contacts: Contacts::default(),
            led_at: executor::now(),
            quiet_until: Instant::default(),
            marks: Marks::default(),
            opinions: Opinions::default(),
            hashed: None,
            hashing: None,
            deposed: None,
            is_cut_off: false,
            stalled_proposals: None,
            unsettled: None,
            lease: Lease::default(),
            snapshots: BTreeMap::new(),
            reported_pending: 0,
            leaving: false,
            asks_in: 0,
            members_durable: true,
            reclaims_in: 0,
            merging: Merging::default(),
            flashed_back: 0,
            held: HeldLocks::default(),
            erasures: 0,
            away: Away::default(),
            safe_ts: None,
            resolved_ts: None,
            noted: None,
            split_off: Vec::new(),
        }
    }

    /// Records the regions of an applied split. Cancels a running pre-copy, whose range is out of date.
    //RENAME note_split record_split
    pub(crate) fn note_split(&mut self, regions: &[metapb::Region]) {
        self.noted = None;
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

    //RENAME leads is_leader
    pub(crate) fn leads(&self) -> bool {
        self.leader == Some(self.meta.peer.id)
    }

    /// Returns whether this peer is the leader and has applied every write that a client may have seen succeed.
    //RENAME serves can_serve
    pub(crate) fn serves(&self) -> bool {
        let is_settled = |(term, index): (u64, u64)| term != self.term || self.raft.applied() >= index;
        self.leads() && self.readable && self.unsettled.is_none_or(is_settled)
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
            let is_member = self.phase == Phase::Serving && !self.leaving && !self.is_cut_off;
            self.leader.is_none() && is_member && executor::now().since(self.led_at) < ELECTION_LASTS
        };
        // A leader that was just elected, or is applying abandoned proposals, serves shortly.
        if self.leads() || is_electing() {
            return RegionError::Moving(region);
        }
        RegionError::NotLeader { region, leader: self.leader_peer() }
    }

    /// Checks a leader-only request in TiKV's order: store, peer, leadership, term, epoch.
    pub(crate) fn check(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        self.check_here(store, context)?;
        if !self.serves() {
            return Err(self.not_leader());
        }
        self.check_age(context)
    }

    /// Runs the checks that precede the leadership check.
    //RENAME check_here check_peer
    pub(crate) fn check_here(&self, store: StoreId, context: &kvrpcpb::Context) -> Result<(), RegionError> {
        let region = self.meta.region_id();
        let requested = context.peer.as_ref();
        check_store(store, context)?;
        if let Some(peer) = requested.filter(|peer| peer.id != self.meta.peer.id) {
            let (request, actual) = (peer.id.into(), self.meta.peer_id());
            return Err(RegionError::MismatchPeerId { region, request, actual });
        }
        match self.phase {
            Phase::Damaged => return Err(RegionError::Damaged(region)),
            Phase::Diverged => return Err(RegionError::Diverged(region)),
            Phase::Asleep => return Err(RegionError::Moving(region)),
            Phase::Stopped => return Err(RegionError::StaleCommand),
            Phase::Serving | Phase::Frozen => {}
        }
        if self.raft.is_sole_voter() && !(self.leads() && self.readable) {
            // A sole voter that was just created or migrated is about to become the leader.
            return Err(RegionError::Moving(region));
        }
        Ok(())
    }

    /// Runs the checks that follow the leadership check.
    //RENAME check_age check_term_and_epoch
    pub(crate) fn check_age(&self, context: &kvrpcpb::Context) -> Result<(), RegionError> {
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
        let traffic = std::mem::replace(&mut self.traffic, Traffic::begin());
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
    //RENAME heir transferee
    pub(crate) fn heir(&self) -> Option<base::PeerId> {
        self.heir_of(executor::now())
    }

    /// Like [`transferee`](Self::transferee), but as of `now`, which is in the past if the loop is stalled.
    //RENAME heir_of transferee_at
    pub(crate) fn heir_of(&self, now: base::Instant) -> Option<base::PeerId> {
        let is_voter =
            |id: u64| self.meta.region.peers.iter().any(|peer| peer.id == id && peer.role() == metapb::PeerRole::Voter);
        let followers = self.raft.followers().into_iter();
        let is_live = |id: u64| self.contacts.heard_within(id, now, HEARD_LATELY) && !self.away.is(id, executor::now());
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
        let silent = others.map(|peer| (*peer, now.since(self.contacts.heard_or(peer.id, now))));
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
            leader: self.leads(),
            term: self.term,
            applied_index: self.meta.applied_index,
            chain: self.meta.chain.to_string(),
            diverged: self.phase == Phase::Diverged,
            hashed: self.hashed.as_deref().cloned(),
            hashing: self.hashing,
            approximate_bytes: self.meta.approximate_bytes,
            approximate_keys: self.meta.approximate_keys,
            moves: self.meta.move_number,
        }
    }

    /// Fails pending reads and retryable requests, although this peer may still apply their entries.
    //RENAME give_waiters_up abandon_waiters
    pub(crate) fn give_waiters_up(&mut self) {
        self.unsettled = Some((self.term, self.raft.last_index()));
        self.lease.end(&RegionError::NotLeader { region: self.meta.region_id(), leader: None });
        self.abandon_writes(executor::now(), true);
    }

    /// Fails all pending requests with `error`.
    pub(crate) fn fail_waiters(&mut self, error: &RegionError) {
        // A read has no effect, so it is never undetermined.
        let is_undetermined = *error == RegionError::Undetermined;
        let refused = RegionError::NotLeader { region: self.meta.region_id(), leader: None };
        self.lease.end(if is_undetermined { &refused } else { error });
        for waiter in std::mem::take(&mut self.waiting).into_values() {
            waiter.answer(Err(error.clone()));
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
