//! The work of one turn of the Raft loop, gathered from all peers of the shard.

use std::collections::BTreeMap;

use base::{PeerId, RegionId, StoreId};
use futures_channel::oneshot;
use proto::metapb;
use raftlog::Record;
use raftstore::Committed;
use raftstore::command::Command;
use raftstore::eraftpb::Entry;

use super::outgoing::Outgoing;
use super::records::LoggedEntry;

/// Committed entries, by region, in the order in which they are to be applied.
pub(crate) type CommittedEntries = Vec<(RegionId, Vec<Committed>)>;

/// The work that stepping the peers has produced, and that the Raft loop has yet to carry out.
#[derive(Default)]
pub(crate) struct ReadyBatch {
    /// Peers whose Raft node may have effects, with repeats.
    dirty: Vec<RegionId>,
    /// Records for the next log write.
    records: Vec<Unwritten>,
    /// The ready numbers to acknowledge to Raft after that write.
    persisted: Vec<(RegionId, u64)>,
    after_log: AfterLog,
    committed: CommittedEntries,
    /// Committed entries that may wait for later turns. They follow their region's entries in `committed`.
    delayed: BTreeMap<RegionId, Vec<Committed>>,
    delayed_bytes: usize,
    fetches: Vec<Fetch>,
    /// Followers that need a snapshot.
    snapshots: Vec<(RegionId, PeerId)>,
    /// The last id allocated to a proposal or read.
    last_request_id: u64,
}

/// A record for the next log write.
pub(crate) enum Unwritten {
    /// Consecutive entries, at least one. The log encodes them straight into its block.
    Entries {
        region: RegionId,
        peer: PeerId,
        entries: Vec<LoggedEntry>,
    },
    Other(Record),
}

/// The messages and reports that may leave the node only after the next log write.
#[derive(Default)]
pub(crate) struct AfterLog {
    pub(crate) messages: Vec<(StoreId, Outgoing)>,
    /// Replies for the votes of uninitialized peers.
    pub(crate) votes: Vec<oneshot::Sender<bool>>,
    /// Regions with an applied conf change, each with its removed peers.
    pub(crate) conf_changes: Vec<(RegionId, Vec<metapb::Peer>)>,
}

/// Records that have arisen during a log write, and what waits for them.
#[derive(Default)]
pub(crate) struct Unlogged {
    records: Vec<Unwritten>,
    persisted: Vec<(RegionId, u64)>,
    messages: Vec<(StoreId, Outgoing)>,
}

impl ReadyBatch {
    pub(crate) fn new(last_request_id: u64) -> ReadyBatch {
        ReadyBatch { last_request_id, ..ReadyBatch::default() }
    }

    /// Allocates the id of a proposal or a ReadIndex request.
    pub(crate) fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    pub(crate) fn mark_dirty(&mut self, region: RegionId) {
        self.dirty.push(region);
    }

    /// Takes the dirty peers, in the order of their regions.
    pub(crate) fn take_dirty(&mut self) -> Vec<RegionId> {
        self.dirty.sort_unstable();
        self.dirty.dedup();
        // Unlike `mem::take`, this keeps the capacity for the next round.
        self.dirty.split_off(0)
    }

    pub(crate) fn add_record(&mut self, record: Record) {
        self.records.push(Unwritten::Other(record));
    }

    pub(crate) fn add_entries(&mut self, region: RegionId, peer: PeerId, entries: Vec<Entry>) {
        self.records.push(Unwritten::Entries { region, peer, entries: entries.into_iter().map(LoggedEntry).collect() });
    }

    /// Puts drained records back, before those that were added since.
    pub(crate) fn restore_records(&mut self, records: Vec<Unwritten>) {
        self.records.splice(..0, records);
    }

    /// Returns the size of the entries among the records.
    pub(crate) fn entry_bytes(&self) -> usize {
        let bytes = |record: &Unwritten| match record {
            Unwritten::Entries { entries, .. } => entries.iter().map(raftlog::EntryData::encoded_len).sum(),
            Unwritten::Other(_) => 0,
        };
        self.records.iter().map(bytes).sum()
    }

    pub(crate) fn drain_records(&mut self) -> impl Iterator<Item = Unwritten> {
        self.records.drain(..)
    }

    pub(crate) fn add_persisted(&mut self, region: RegionId, number: u64) {
        self.persisted.push((region, number));
    }

    /// Returns the regions that wait for a log write.
    pub(crate) fn persisting(&self) -> impl Iterator<Item = RegionId> {
        self.persisted.iter().map(|(region, _)| *region)
    }

    /// Returns how many acknowledgements and messages wait for the log write that starts now.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        (self.persisted.len(), self.after_log.messages.len())
    }

    /// Takes out what was added since [`waiting`](Self::waiting), unless no record was.
    pub(crate) fn take_unlogged(&mut self, (persisted, messages): (usize, usize)) -> Option<Unlogged> {
        (!self.records.is_empty()).then(|| Unlogged {
            records: std::mem::take(&mut self.records),
            persisted: self.persisted.split_off(persisted),
            messages: self.after_log.messages.split_off(messages),
        })
    }

    /// Returns `unlogged` to the batch, for the next log write.
    pub(crate) fn restore(&mut self, Unlogged { records, persisted, messages }: Unlogged) {
        self.restore_records(records);
        self.persisted.splice(..0, persisted);
        self.after_log.messages.splice(..0, messages);
    }

    pub(crate) fn take_persisted(&mut self) -> Vec<(RegionId, u64)> {
        std::mem::take(&mut self.persisted)
    }

    pub(crate) fn after_log(&mut self) -> &mut AfterLog {
        &mut self.after_log
    }

    /// Returns the messages and reports whose records the log write has made durable, for the caller to drain.
    pub(crate) fn durable(&mut self) -> &mut AfterLog {
        assert!(self.records.is_empty(), "votes and acknowledgements must not be sent before their records are logged");
        &mut self.after_log
    }

    pub(crate) fn add_committed(&mut self, region: RegionId, entries: Vec<Committed>) {
        self.committed.push((region, entries));
    }

    /// Keeps entries until they are released. Returns the size of all delayed entries.
    pub(crate) fn delay(&mut self, region: RegionId, entries: Vec<Committed>) -> usize {
        self.delayed_bytes += data_bytes(&entries);
        self.delayed.entry(region).or_default().extend(entries);
        self.delayed_bytes
    }

    pub(crate) fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    pub(crate) fn is_delayed(&self, region: RegionId) -> bool {
        self.delayed.contains_key(&region)
    }

    pub(crate) fn release_delayed(&mut self) {
        self.committed.extend(std::mem::take(&mut self.delayed));
        self.delayed_bytes = 0;
    }

    pub(crate) fn release_delayed_of(&mut self, region: RegionId) {
        if let Some(entries) = self.delayed.remove(&region) {
            self.delayed_bytes -= data_bytes(&entries);
            self.add_committed(region, entries);
        }
    }

    pub(crate) fn has_committed(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Returns whether there are committed entries, and all are data writes. Applying those neither changes a region
    /// nor adds a record, so it may overlap with a log write.
    pub(crate) fn has_committed_only_writes(&self) -> bool {
        let are_writes = |entries: &[Committed]| {
            !entries.is_empty() && entries.iter().all(|committed| Command::is_write(&committed.entry))
        };
        self.has_committed() && self.committed.iter().all(|(_, entries)| are_writes(entries))
    }

    pub(crate) fn take_committed(&mut self) -> CommittedEntries {
        std::mem::take(&mut self.committed)
    }

    pub(crate) fn add_fetch(&mut self, fetch: Fetch) {
        self.fetches.push(fetch);
    }

    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        std::mem::take(&mut self.fetches)
    }

    pub(crate) fn want_snapshot(&mut self, region: RegionId, to: PeerId) {
        self.snapshots.push((region, to));
    }

    pub(crate) fn wants_snapshots(&self) -> bool {
        !self.snapshots.is_empty()
    }

    pub(crate) fn take_snapshots(&mut self) -> Vec<(RegionId, PeerId)> {
        std::mem::take(&mut self.snapshots)
    }

    /// Returns whether no peer has effects to collect or entries to apply.
    pub(crate) fn is_drained(&self) -> bool {
        self.dirty.is_empty() && self.committed.is_empty()
    }
}

fn data_bytes(entries: &[Committed]) -> usize {
    entries.iter().map(|next| next.entry.data.len()).sum()
}

/// A log read for a lagging follower.
pub(crate) struct Fetch {
    pub(crate) region: RegionId,
    pub(crate) low: u64,
    pub(crate) high: u64,
    pub(crate) max_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_writes_may_be_applied_during_a_log_write() {
        use raftstore::command::{CfName, Header, WriteOp, encode_admin, encode_ingest, encode_write};
        let header = Header::default();
        let delete: WriteOp = WriteOp::Delete { cf: CfName::Lock, key: "k".into() };
        let write = encode_write(&header, &[delete]);
        let (admin, ingest) =
            (encode_admin(&header, Default::default()), encode_ingest(&header, &[Default::default()]));
        for (last, expected) in [(write.clone(), true), (admin, false), (ingest, false), (Default::default(), false)] {
            let mut ready = ReadyBatch::default();
            assert!(!ready.has_committed_only_writes());
            for (region, data) in [(1, write.clone()), (2, last)] {
                let entry = raftstore::eraftpb::Entry { data, ..Default::default() };
                ready.add_committed(RegionId(region), vec![Committed { entry, proposal: None }]);
            }
            assert_eq!(ready.has_committed_only_writes(), expected);
        }
    }

    #[test]
    #[should_panic(expected = "before their records are logged")]
    fn acknowledgements_wait_for_the_log_write() {
        let mut ready = ReadyBatch::default();
        ready.add_record(Record::HardState { region: RegionId(1), peer: PeerId(2), state: Default::default() });
        ready.durable();
    }
}
