//! The corrupt SSTs of a shard that are not repaired yet. They are numbered in the order of their discovery.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::Instant;
use engine::{CorruptionReports, SstFile};

use crate::peer::{Health, PeerState};
use crate::types::add;

/// Interval between checks whether a compaction has already replaced a corrupt SST.
const RELIST_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct CorruptFile {
    pub(crate) file: SstFile,
    /// Its position in the order of discovery, from 1.
    pub(crate) ordinal: u64,
}

/// A shard's corrupt SSTs.
pub(crate) struct Repairs {
    reports: Arc<CorruptionReports>,
    files: RefCell<BTreeMap<u64, CorruptFile>>,
    corruptions_found: Cell<u64>,
    /// `None` while the SSTs are being listed.
    next_listing: Cell<Option<Instant>>,
    /// The earliest time for the next attempt to drop corrupt SSTs.
    next_drop: Cell<Instant>,
    /// Some peer has been assessed as not intact.
    has_affected_peers: Cell<bool>,
}

impl Repairs {
    pub(crate) fn new(reports: Arc<CorruptionReports>) -> Repairs {
        let next_listing = Cell::new(Some(Instant::default()));
        Repairs {
            reports,
            files: RefCell::default(),
            corruptions_found: Cell::new(0),
            next_listing,
            next_drop: Cell::default(),
            has_affected_peers: Cell::default(),
        }
    }

    pub(crate) fn has_corrupt_files(&self) -> bool {
        !self.files.borrow().is_empty()
    }

    /// Returns the number of corrupt SSTs found so far. A range erased after this call has no live data in them.
    pub(crate) fn corruptions_found(&self) -> u64 {
        self.corruptions_found.get()
    }

    pub(crate) fn overlaps(&self, (start, end): &EngineRange) -> bool {
        self.files.borrow().values().any(|corrupt| corrupt.file.first < *end && *start <= corrupt.file.last)
    }

    /// Returns the ordinal of the newest corrupt SST in the peer's range.
    pub(crate) fn newest_in(&self, peer: &PeerState) -> Option<u64> {
        let (files, region) = (self.files.borrow(), &peer.meta.region);
        let overlapping = files.values().filter(|corrupt| corrupt.file.overlaps(&region.start_key, &region.end_key));
        overlapping.map(|corrupt| corrupt.ordinal).max()
    }

    /// Returns whether the peer may have live data in a corrupt SST.
    pub(crate) fn needs_snapshot(&self, peer: &PeerState) -> bool {
        self.newest_in(peer).is_some_and(|ordinal| ordinal > peer.repair.corruptions_repaired)
    }

    /// Updates the health of the peer's data. A shard that `is_backlogged` impairs all its peers.
    pub(crate) fn assess(&self, peer: &mut PeerState, is_backlogged: bool) {
        let health = if self.needs_snapshot(peer) {
            Health::Corrupt
        } else if is_backlogged || self.newest_in(peer).is_some() || executor::now() < peer.repair.suspect_until {
            Health::Impaired
        } else {
            Health::Intact
        };
        if health != Health::Intact {
            (peer.repair.data_health, peer.repair.is_backlogged) = (health, is_backlogged);
            self.has_affected_peers.set(true);
        } else if peer.repair.is_under_repair() {
            peer.repair.finish();
        }
    }

    /// Returns whether any peer's health may have changed. If so, the caller must assess all peers.
    pub(crate) fn start_assessment(&self) -> bool {
        self.has_affected_peers.take() || self.has_corrupt_files()
    }

    pub(crate) fn files(&self) -> Ref<'_, BTreeMap<u64, CorruptFile>> {
        self.files.borrow()
    }

    /// Starts a listing of the SSTs if one is due and none is running. Returns the newly reported file numbers.
    pub(crate) fn start_listing(&self) -> Option<BTreeSet<u64>> {
        let next_listing = self.next_listing.get()?;
        let mut reported = if self.reports.has_reports() { self.reports.take() } else { Default::default() };
        reported.retain(|number| !self.files.borrow().contains_key(number));
        if reported.is_empty() && (!self.has_corrupt_files() || executor::now() < next_listing) {
            return None;
        }
        self.next_listing.set(None);
        Some(reported)
    }

    /// Forgets the corrupt SSTs that are no longer `live`. After a failed listing, keeps `reported` for the next one.
    pub(crate) fn finish_listing(&self, reported: &BTreeSet<u64>, live: Option<&[SstFile]>) {
        let running = self.next_listing.replace(Some(executor::now() + RELIST_INTERVAL));
        assert!(running.is_none(), "only a running listing finishes");
        match live {
            Some(live) => self.files.borrow_mut().retain(|number, _| live.iter().any(|file| file.number == *number)),
            None => reported.iter().for_each(|number| self.reports.report(*number)),
        }
    }

    /// Adds a corrupt SST, with the next ordinal.
    pub(crate) fn add(&self, file: SstFile) {
        add(&self.corruptions_found, 1);
        self.files.borrow_mut().insert(file.number, CorruptFile { file, ordinal: self.corruptions_found() });
    }

    pub(crate) fn remove(&self, numbers: &[u64]) {
        self.files.borrow_mut().retain(|number, _| !numbers.contains(number));
    }

    pub(crate) fn may_drop(&self) -> bool {
        executor::now() >= self.next_drop.get()
    }

    pub(crate) fn postpone_drop(&self) {
        self.next_drop.set(executor::now() + RELIST_INTERVAL);
    }
}

/// A range of engine keys.
pub(crate) type EngineRange = (Vec<u8>, Vec<u8>);
