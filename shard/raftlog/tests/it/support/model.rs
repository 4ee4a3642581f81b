//! A naive model of the log, which applies records to maps and has no blocks, segments or purging.

use std::collections::BTreeMap;

use base::{PeerId, RegionId};
use raftlog::{Disk, EngineState, HardState, Lifecycle, LogEffect, LogEntry, Position, RaftLog, Record, Recovered};

use super::block_on;

/// The state of one peer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ModelPeer {
    pub peer: PeerId,
    pub hard_state: Option<HardState>,
    pub truncated: Position,
    pub entries: BTreeMap<u64, LogEntry>,
    pub is_corrupt: bool,
}

impl ModelPeer {
    pub(crate) fn last(&self) -> Position {
        let last = self.entries.last_key_value();
        last.map_or(self.truncated, |(&index, entry)| Position { index, term: entry.term })
    }
}

/// The state of all peers, and all lifecycle events.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Model {
    pub peers: BTreeMap<RegionId, ModelPeer>,
    pub lifecycle: BTreeMap<u64, Lifecycle>,
}

impl Model {
    fn peer(&mut self, region: RegionId, peer: PeerId) -> &mut ModelPeer {
        let slot = self.peers.entry(region).or_default();
        if slot.peer < peer {
            *slot = ModelPeer { peer, ..ModelPeer::default() };
        }
        assert_eq!(slot.peer, peer, "the tests append no stale records");
        slot
    }

    pub(crate) fn apply(&mut self, record: &Record) {
        match record {
            Record::HardState { region, peer, state } => {
                self.peer(*region, *peer).hard_state = Some(*state);
            }
            Record::Entries { region, peer, first_index, entries } => {
                let slot = self.peer(*region, *peer);
                slot.entries.split_off(first_index);
                slot.entries.extend((*first_index..).zip(entries.iter().cloned()));
            }
            Record::Truncated { region, peer, at } => {
                let slot = self.peer(*region, *peer);
                if at.index >= slot.truncated.index {
                    slot.truncated = *at;
                    slot.entries = slot.entries.split_off(&(at.index + 1));
                }
            }
            Record::CorruptionMark { region, peer, is_corrupt } => {
                self.peer(*region, *peer).is_corrupt = *is_corrupt;
            }
            Record::Lifecycle(lifecycle) => {
                self.lifecycle.insert(lifecycle.event, lifecycle.clone());
                lifecycle.effects.iter().for_each(|effect| self.apply_effect(effect));
            }
        }
    }

    fn apply_effect(&mut self, effect: &LogEffect) {
        match effect {
            LogEffect::Start { region, peer, hard_state, truncated, entries } => {
                let slot = self.peer(*region, *peer);
                // The tests never restart an existing peer with an older hard state.
                slot.hard_state = Some(*hard_state);
                slot.truncated = *truncated;
                slot.entries = (truncated.index + 1..).zip(entries.iter().cloned()).collect();
            }
            LogEffect::End { region, peer } => {
                if self.peers.get(region).is_some_and(|slot| slot.peer <= *peer) {
                    self.peers.remove(region);
                }
            }
        }
    }

    /// Describes how the recovered state differs from the model, if it does.
    pub(crate) fn difference(&self, recovered: &Recovered, engine: &EngineState) -> Option<String> {
        if !self.peers.keys().eq(recovered.peers.keys()) {
            return Some(format!("regions {:?}, recovered {:?}", self.peers.keys(), recovered.peers.keys()));
        }
        for (region, expected_peer) in &self.peers {
            let found = &recovered.peers[region];
            let engine = engine.peers.get(region);
            let applied = engine.filter(|(peer, _)| *peer == expected_peer.peer).map_or(0, |e| e.1);
            let last = expected_peer.last().index.max(applied);
            let hard_state = expected_peer
                .hard_state
                .map(|state| HardState { commit: state.commit.max(applied).min(last), ..state });
            let first = expected_peer.truncated.index.max(applied) + 1;
            let entries: Vec<LogEntry> = expected_peer.entries.range(first..).map(|(_, e)| e.clone()).collect();
            let same = found.peer == expected_peer.peer
                && found.hard_state == hard_state
                && found.first_index == first
                && found.entries == entries
                && found.is_corrupt == expected_peer.is_corrupt
                && found.truncated.index >= expected_peer.truncated.index
                && found.truncated.index < first;
            if !same {
                return Some(format!("{region:?}: {expected_peer:?}, applied {applied}, recovered {found:?}"));
            }
        }
        let events: Vec<&Lifecycle> = self.lifecycle.range(engine.last_event + 1..).map(|(_, l)| l).collect();
        if !events.iter().copied().eq(&recovered.lifecycle) {
            return Some(format!("events {events:?}, recovered {:?}", recovered.lifecycle));
        }
        None
    }

    /// Reads all entries that the log still holds, and compares them with the model.
    pub(crate) fn check_reads<D: Disk>(&self, log: &RaftLog<D>) {
        for (&region, expected_peer) in &self.peers {
            let summary = log.peer(region).expect("the region is in the log");
            assert_eq!(summary.last, expected_peer.last(), "{region:?}");
            assert_eq!(log.term(region, summary.last.index), Some(summary.last.term));
            assert_eq!(log.term(region, summary.truncated.index), Some(summary.truncated.term));
            let (low, high) = (summary.truncated.index + 1, summary.last.index + 1);
            for max_bytes in [usize::MAX, 1] {
                let read = block_on(log.entries(region, low, high, max_bytes)).expect("readable");
                let range = expected_peer.entries.range(low..);
                let expected: Vec<LogEntry> = range.map(|(_, entry)| entry.clone()).collect();
                if max_bytes == usize::MAX {
                    assert_eq!(read, expected, "{region:?} from {low}");
                } else {
                    assert!(expected.starts_with(&read));
                    assert_eq!(read.is_empty(), expected.is_empty());
                }
            }
        }
    }
}
