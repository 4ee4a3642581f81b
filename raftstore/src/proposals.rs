//! Matches pending proposals with applied entries.

use crate::eraftpb::Entry;
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug)]
struct Proposal {
    id: u64,
    index: u64,
    term: u64,
}

/// This peer's unapplied proposals, in the order in which they were proposed.
///
/// A proposal succeeds if the entry applied at its index has its term. It is stale if an entry with a higher term is
/// applied at or before its index: no log can hold both (log matching, Raft dissertation 3.5).
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    pending: VecDeque<Proposal>,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }

    /// Records that `id` was appended at `index` in `term`. `(term, index)` must increase from call to call.
    pub(crate) fn push(&mut self, id: u64, index: u64, term: u64) {
        self.pending.push_back(Proposal { id, index, term });
    }

    /// Returns the id of the proposal that became `entry`, and calls `stale` for each proposal that `entry` rules out.
    ///
    /// Takes constant time per proposal: terms never decrease along the queue, so stale proposals are at its front.
    pub(crate) fn on_apply(&mut self, entry: &Entry, mut stale: impl FnMut(u64)) -> Option<u64> {
        while self.pending.front().is_some_and(|first| first.term < entry.term) {
            stale(self.pending.pop_front().expect("checked above").id);
        }
        let first = self.pending.front()?;
        assert!(
            first.term > entry.term || first.index >= entry.index,
            "proposal {} at {} was skipped",
            first.id,
            first.index
        );
        if (first.index, first.term) != (entry.index, entry.term) {
            return None;
        }
        self.pending.pop_front().map(|proposal| proposal.id)
    }

    /// Removes all proposals and returns their ids. Their outcome is unknown.
    pub(crate) fn drain(&mut self) -> Vec<u64> {
        self.pending.drain(..).map(|proposal| proposal.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(proposals: &mut Proposals, index: u64, term: u64) -> (Option<u64>, Vec<u64>) {
        let mut stale = Vec::new();
        let entry = Entry { index, term, ..Default::default() };
        let done = proposals.on_apply(&entry, |id| stale.push(id));
        (done, stale)
    }

    #[test]
    fn entry_with_the_same_index_and_term_matches() {
        let mut proposals = Proposals::default();
        proposals.push(1, 7, 6);
        proposals.push(2, 8, 6);
        assert_eq!(apply(&mut proposals, 6, 6), (None, vec![]));
        assert_eq!(apply(&mut proposals, 7, 6), (Some(1), vec![]));
        assert_eq!(apply(&mut proposals, 8, 6), (Some(2), vec![]));
        assert_eq!(proposals.len(), 0);
    }

    #[test]
    fn entry_with_a_higher_term_makes_proposals_stale() {
        let mut proposals = Proposals::default();
        proposals.push(1, 7, 6);
        proposals.push(2, 8, 6);
        proposals.push(3, 9, 8);
        assert_eq!(apply(&mut proposals, 7, 7), (None, vec![1, 2]));
        assert_eq!(apply(&mut proposals, 8, 8), (None, vec![]));
        assert_eq!(apply(&mut proposals, 9, 8), (Some(3), vec![]));
    }
}
