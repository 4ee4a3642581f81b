//! A peer's part in imports: when a leader may propose one, and the pause of the apply while one is ingested.

use bytes::Bytes;
use proto::metapb::RegionEpoch;
use raftstore::Committed;
use raftstore::command::Ingest;
use raftstore::epoch::epoch_of;

use crate::peer::state::PeerState;

/// The entry of an import, with the leader's state from before the replicas confirmed its files.
pub(crate) struct ImportProposal {
    pub(crate) data: Bytes,
    pub(crate) term: u64,
    pub(crate) epoch: RegionEpoch,
    /// The replicas keep the files for an entry that follows this index.
    pub(crate) after: u64,
}

/// A committed import at which a peer has paused.
pub(crate) struct PausedImport {
    /// A unique number for this pause, with which background tasks recognize it. See `ImportId`.
    pub(crate) pause: u64,
    pub(crate) ingest: Ingest,
    pub(crate) committed: Committed,
    /// The committed entries that follow it.
    pub(crate) later: Vec<Committed>,
    /// A file is missing or corrupt. See `import::lost`.
    pub(crate) is_stranded: bool,
    /// How often the peer has tried to recover.
    pub(crate) attempts: usize,
    /// The peer has promised a leader never to ingest the files.
    pub(crate) has_given_up: bool,
    /// This leader is asking the other peers to give up.
    pub(crate) is_asking: bool,
    /// The term in which all peers have given up for this leader.
    pub(crate) skips_in_term: Option<u64>,
    /// The engine has failed to ingest the files once.
    pub(crate) has_failed: bool,
}

impl PausedImport {
    pub(crate) fn new(pause: u64, ingest: Ingest, committed: Committed, later: Vec<Committed>) -> Box<PausedImport> {
        Box::new(PausedImport {
            pause,
            ingest,
            committed,
            later,
            is_stranded: false,
            attempts: 0,
            has_given_up: false,
            is_asking: false,
            skips_in_term: None,
            has_failed: false,
        })
    }
}

/// A peer's import state.
#[derive(Default)]
pub(crate) struct PeerImports {
    pub(crate) paused: Option<Box<PausedImport>>,
    /// Term and index of the last import that this peer proposed.
    pub(crate) last_proposed: (u64, u64),
}

impl PeerImports {
    pub(crate) fn is_stranded(&self) -> bool {
        self.paused.as_ref().is_some_and(|paused| paused.is_stranded)
    }

    fn has_proposed_after(&self, term: u64, index: u64) -> bool {
        self.last_proposed.0 == term && self.last_proposed.1 > index
    }
}

impl PeerState {
    /// Returns whether the peer has paused at an import, or has proposed one in this term and not applied it.
    pub(crate) fn has_unfinished_import(&self) -> bool {
        self.imports.paused.is_some() || self.imports.has_proposed_after(self.raft.term(), self.meta.applied_index)
    }

    /// Returns whether this leader's log has no unfinished import, which may delete the files of a new one, and no
    /// unapplied conf change, which may add a peer that has no files or cannot even decode the entry.
    pub(crate) fn is_ready_for_import(&self) -> bool {
        !self.has_unfinished_import() && !self.raft.has_pending_conf_change()
    }

    /// Returns whether the confirmation of the files of `proposal` still holds.
    pub(crate) fn may_propose_import(&self, proposal: &ImportProposal) -> bool {
        self.is_ready_for_import()
            && self.raft.term() == proposal.term
            && epoch_of(&self.meta.region) == proposal.epoch
            && !self.imports.has_proposed_after(proposal.term, proposal.after)
    }
}

impl PeerImports {
    /// Returns whether the peer has applied or skipped an import, and waits for the flush that makes this durable.
    pub(crate) fn has_unflushed(&self, applied_index: u64) -> bool {
        self.paused.as_ref().is_some_and(|paused| paused.committed.entry.index <= applied_index)
    }
}
