//! Defers work while SSTs are ingested or dropped in the background.

use base::RegionId;
use raftstore::Committed;

use crate::apply::is_split_or_merge;
use crate::snapshot::install::IngestingSnapshot;
use crate::state::{ImportId, LifecycleInput};
use crate::types::CommittedEntries;

/// An operation on SSTs that runs in the background.
pub(crate) enum SstOp {
    /// A snapshot is being ingested. This defers lifecycle events, splits and merges.
    Ingest(Box<IngestingSnapshot>),
    /// The files of an import are being ingested. This defers lifecycle events.
    Import(ImportId),
    /// The corrupt SSTs with these numbers are being dropped. This defers lifecycle events and all entries.
    Drop(Vec<u64>),
}

/// The running SST operation, and the work that waits for it so that lifecycle events take effect in order.
#[derive(Default)]
pub(crate) struct SstGate {
    running: Option<SstOp>,
    entries: CommittedEntries,
    events: Vec<LifecycleInput>,
}

impl SstGate {
    pub(crate) fn is_closed(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn ingesting(&self) -> Option<&IngestingSnapshot> {
        if let Some(SstOp::Ingest(ingesting)) = &self.running { Some(ingesting) } else { None }
    }

    /// Returns whether the SSTs of a snapshot or an import are being ingested.
    pub(crate) fn is_ingesting(&self) -> bool {
        matches!(self.running, Some(SstOp::Ingest(_) | SstOp::Import(_)))
    }

    pub(crate) fn close(&mut self, operation: SstOp) {
        assert!(self.running.replace(operation).is_none(), "SST operations must not overlap");
    }

    /// Returns the finished operation, and the entries and events that it deferred.
    pub(crate) fn open(&mut self) -> (SstOp, CommittedEntries, Vec<LifecycleInput>) {
        let SstGate { running, entries, events } = std::mem::take(self);
        (running.expect("only a running SST operation finishes"), entries, events)
    }

    /// Returns `event` if it may take effect now, and keeps it otherwise.
    pub(crate) fn admit_event(&mut self, event: LifecycleInput) -> Option<LifecycleInput> {
        if self.is_closed() {
            self.events.push(event);
            return None;
        }
        Some(event)
    }

    /// Returns `entries` if they may be applied now, and keeps them otherwise.
    pub(crate) fn admit_entries(&mut self, region: RegionId, entries: Vec<Committed>) -> Option<Vec<Committed>> {
        let must_wait = match self.running {
            None | Some(SstOp::Import(_)) => false,
            Some(SstOp::Drop(_)) => true,
            Some(SstOp::Ingest(_)) => {
                self.entries.iter().any(|(other, _)| *other == region)
                    || entries.iter().any(|committed| is_split_or_merge(&committed.entry))
            }
        };
        if must_wait {
            self.entries.push((region, entries));
            return None;
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_waits_while_ssts_are_dropped() {
        let (mut gate, region) = (SstGate::default(), RegionId(1));
        assert!(gate.admit_entries(region, Vec::new()).is_some());
        gate.close(SstOp::Drop(vec![7]));
        assert!(gate.admit_entries(region, Vec::new()).is_none());
        assert!(gate.admit_event(LifecycleInput::remove_peer(region, base::PeerId(2))).is_none());
        let (_, entries, events) = gate.open();
        assert_eq!((entries.len(), events.len(), gate.is_closed()), (1, 1, false));
    }
}
