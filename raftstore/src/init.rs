//! The initial state of a peer, as recovered by its shard, and its validation.

use crate::eraftpb::{ConfState, Entry, HardState};
use crate::log_view::{LogPosition, LogView};
use proto::metapb::{self, PeerRole};

/// The initial truncated index of a new region's log, as in TiKV.
pub const RAFT_INIT_LOG_INDEX: u64 = 5;
/// The initial truncated term of a new region's log, as in TiKV.
pub const RAFT_INIT_LOG_TERM: u64 = 5;

/// The initial state of a peer.
#[derive(Clone, Debug)]
pub struct PeerInit {
    /// The region as of the applied index.
    pub region: metapb::Region,
    /// This peer.
    pub peer: metapb::Peer,
    /// The latest durable hard state.
    pub hard_state: HardState,
    /// The last entry removed by a CompactLog command.
    pub truncated: LogPosition,
    /// The last entry whose effects are durable in the engine.
    pub applied: LogPosition,
    /// The durable entries, contiguous up to the end of the log. They must start at or before `applied.index + 1`.
    /// Entries up to `truncated` are ignored. If they start after `truncated.index + 1`, the log was purged and counts
    /// as truncated at `applied`.
    pub entries: Vec<Entry>,
    /// Ticks during which the peer ignores vote requests and [`Input::Campaign`](crate::Input::Campaign). The leader
    /// may still hold a lease that relies on this peer's acknowledgement from before the restart, so set this to the
    /// longest lease duration. Sole voters and leader transfers are exempt.
    pub no_vote_ticks: u32,
    /// Election timeouts are derived from this seed, the peer id and the term.
    pub seed: u64,
}

impl PeerInit {
    /// Returns the initial state of a peer of a region created by bootstrap or split.
    pub fn for_new_region(region: metapb::Region, peer: metapb::Peer) -> PeerInit {
        let start = LogPosition { index: RAFT_INIT_LOG_INDEX, term: RAFT_INIT_LOG_TERM };
        PeerInit {
            region,
            peer,
            hard_state: initial_hard_state(),
            truncated: start,
            applied: start,
            entries: Vec::new(),
            no_vote_ticks: 0,
            seed: 0,
        }
    }
}

/// Returns the hard state of every peer of a new region.
pub fn initial_hard_state() -> HardState {
    HardState { term: RAFT_INIT_LOG_TERM, vote: 0, commit: RAFT_INIT_LOG_INDEX }
}

/// An inconsistency in the recovered state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum InitError {
    /// The peer does not belong to its region, or its id is 0.
    #[error("peer {peer} is not a member of region {region}")]
    NotAMember { peer: u64, region: u64 },
    /// The applied index is below the truncated index.
    #[error("applied index {applied} is before truncated index {truncated}")]
    AppliedBehindTruncated { applied: u64, truncated: u64 },
    /// Entries are missing.
    #[error("gap in the Raft log: expected entry {expected}, found {found}")]
    Gap { expected: u64, found: u64 },
    /// An entry's term is below its predecessor's, or above the hard state's.
    #[error("entry {index} has term {term}, which is below the previous entry's or above the hard state's")]
    Term { index: u64, term: u64 },
    /// The log ends before an index that is known to be committed.
    #[error("commit index {commit} is beyond the last log index {last}")]
    CommitBeyondLog { commit: u64, last: u64 },
}

/// Returns the Raft configuration of `region`.
///
/// A region with an incoming or demoting voter is in a joint configuration.
pub fn conf_state(region: &metapb::Region) -> ConfState {
    let ids_with = |roles: &[PeerRole]| -> Vec<u64> {
        let peers = region.peers.iter();
        peers.filter(|peer| roles.contains(&peer.role())).map(|peer| peer.id).collect()
    };
    let joint =
        region.peers.iter().any(|peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter));
    ConfState {
        voters: ids_with(&[PeerRole::Voter, PeerRole::IncomingVoter]),
        learners: ids_with(&[PeerRole::Learner]),
        voters_outgoing: if joint { ids_with(&[PeerRole::Voter, PeerRole::DemotingVoter]) } else { Vec::new() },
        learners_next: ids_with(&[PeerRole::DemotingVoter]),
        auto_leave: false,
    }
}

impl PeerInit {
    /// Validates the state and builds the storage for raft-rs.
    pub(crate) fn check(&mut self) -> Result<LogView, InitError> {
        if self.peer.id == 0 || !self.region.peers.iter().any(|peer| peer.id == self.peer.id) {
            return Err(InitError::NotAMember { peer: self.peer.id, region: self.region.id });
        }
        if self.applied.index < self.truncated.index {
            let (applied, truncated) = (self.applied.index, self.truncated.index);
            return Err(InitError::AppliedBehindTruncated { applied, truncated });
        }
        let mut entries = std::mem::take(&mut self.entries);
        let first = entries.first().map(|entry| entry.index);
        let start = match first {
            Some(first) if first <= self.truncated.index + 1 => self.truncated,
            _ => self.applied,
        };
        entries.retain(|entry| entry.index > start.index);
        self.check_contiguous(start, &entries)?;

        let last = entries.last().map_or(start.index, |entry| entry.index);
        let commit = self.hard_state.commit.max(self.applied.index);
        if commit > last {
            return Err(InitError::CommitBeyondLog { commit, last });
        }
        // raft-rs panics if the applied index is above the committed one.
        self.hard_state.commit = commit;
        Ok(LogView::new(self.hard_state, conf_state(&self.region), start, entries))
    }

    fn check_contiguous(&self, start: LogPosition, entries: &[Entry]) -> Result<(), InitError> {
        let mut previous = start;
        for entry in entries {
            if entry.index != previous.index + 1 {
                return Err(InitError::Gap { expected: previous.index + 1, found: entry.index });
            }
            if entry.term < previous.term || entry.term > self.hard_state.term {
                return Err(InitError::Term { index: entry.index, term: entry.term });
            }
            previous = LogPosition { index: entry.index, term: entry.term };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::Storage;

    fn init() -> PeerInit {
        let peer = metapb::Peer { id: 2, store_id: 1, ..Default::default() };
        let region = metapb::Region { id: 1, peers: vec![peer], ..Default::default() };
        PeerInit::for_new_region(region, peer)
    }

    fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
        range.map(|index| Entry { index, term, ..Default::default() }).collect()
    }

    #[test]
    fn commit_is_raised_to_applied() {
        let mut init = init();
        init.hard_state = HardState { term: 6, vote: 2, commit: 5 };
        init.applied = LogPosition { index: 8, term: 6 };
        init.entries = entries(6..=9, 6);
        let view = init.check().expect("valid");
        assert_eq!(init.hard_state.commit, 8);
        assert_eq!((view.first_index(), view.last_index()), (Ok(6), Ok(9)));
    }

    #[test]
    fn purged_log_starts_after_applied() {
        let mut init = init();
        init.hard_state = HardState { term: 6, vote: 2, commit: 5 };
        init.applied = LogPosition { index: 8, term: 6 };
        let view = init.clone().check().expect("a fully purged log is valid");
        assert_eq!((view.first_index(), view.last_index(), view.term(8)), (Ok(9), Ok(8), Ok(6)));
        init.entries = entries(7..=9, 6);
        let view = init.check().expect("a partly purged log is valid");
        assert_eq!((view.first_index(), view.last_index(), view.term(8)), (Ok(9), Ok(9), Ok(6)));
    }

    #[test]
    fn inconsistent_state_returns_a_specific_error() {
        let valid = || PeerInit {
            hard_state: HardState { term: 7, vote: 2, commit: 7 },
            applied: LogPosition { index: 6, term: 6 },
            entries: [entries(6..=7, 6), entries(8..=9, 7)].concat(),
            ..init()
        };
        valid().check().expect("valid");
        let broken = |change: fn(&mut PeerInit)| {
            let mut init = valid();
            change(&mut init);
            init.check().expect_err("invalid")
        };
        assert_eq!(broken(|init| init.peer.id = 3), InitError::NotAMember { peer: 3, region: 1 });
        assert_eq!(
            broken(|init| init.truncated.index = 7),
            InitError::AppliedBehindTruncated { applied: 6, truncated: 7 }
        );
        assert_eq!(broken(|init| drop(init.entries.remove(1))), InitError::Gap { expected: 7, found: 8 });
        assert_eq!(broken(|init| drop(init.entries.drain(..2))), InitError::Gap { expected: 7, found: 8 });
        assert_eq!(broken(|init| init.hard_state.term = 6), InitError::Term { index: 8, term: 7 });
        assert_eq!(broken(|init| init.entries[3].term = 6), InitError::Term { index: 9, term: 6 });
        assert_eq!(broken(|init| init.hard_state.commit = 10), InitError::CommitBeyondLog { commit: 10, last: 9 });
    }
}
