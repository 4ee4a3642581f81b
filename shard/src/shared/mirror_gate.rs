//! What the cluster's role in a mirror lets clients do. Core 0 publishes it from the record in PD.
//!
//! A cluster that was never mirrored pays one atomic load for each check. See docs/internals/mirror.md.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use base::{Instant, TimeStamp, keys};
use bytes::Bytes;

/// How far a standby's timestamps can trail its frontier. They therefore pass through the end of a skipped interval.
const TAIL_MS: u64 = 200;

/// What a role allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Everything.
    #[default]
    Open,
    /// Reads, and the end of transactions that have their locks.
    Fenced,
    /// Reads up to the frontier, and the mirror's writes.
    Standby,
    /// Reads up to the frontier, and the mirror's removal of what lies above it.
    Rewinding,
}

/// What a client wants to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteIntent {
    /// A commit, rollback or heartbeat of existing locks.
    Finish,
    /// A lock, a raw version, an import or the removal of a range.
    New,
    /// Raw data of API V1, which no mirror can follow.
    Unversioned,
}

/// Why a read is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadRefusal {
    /// It may be served once the node has a newer record.
    NotYet(String),
    /// Its timestamp has turned out to be skipped. A repetition gets another from [`MirrorGate::read_ts`].
    Skipped(String),
    /// The standby had no complete copy when the node last asked PD, at this time.
    Incomplete(String, Instant),
    /// It never will be.
    Never(String),
}

/// Encoded keys whose data is missing at the timestamps between `after` and `before`.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Hole {
    pub start: Bytes,
    pub end: Bytes,
    pub after: u64,
    pub before: u64,
}

/// A node's copy of the mirror record.
#[derive(Clone, Debug, Default)]
pub struct MirrorView {
    /// What the role allows.
    pub access: Access,
    /// The generation, which the mirror's writes must name.
    pub generation: u64,
    /// On a standby, all commits up to this timestamp are here; 0 if there is no such timestamp.
    pub frontier: u64,
    /// The data is incomplete below this timestamp.
    pub readable_from: u64,
    /// The open intervals of timestamps at which some keys are incomplete too, in order.
    pub skipped: Vec<(u64, u64)>,
    /// The incomplete keys of those intervals, and of other periods.
    pub holes: Vec<Hole>,
    /// The encoded ranges whose versions below `removals_ts` have yet to be removed.
    pub removals: Vec<(Bytes, Bytes)>,
    /// The checkpoint of those removals.
    pub removals_ts: u64,
    /// For a former primary: it has kept its own clients' commits up to this timestamp.
    pub closed_at: u64,
    /// The cluster has accepted its clients' writes since this timestamp.
    pub opened_at: u64,
    /// Whether the cluster is a part of a mirror now.
    pub is_mirrored: bool,
    /// The other cluster's PD, for error messages.
    pub peer: String,
    /// When the node asked PD for the record.
    pub read_at: Instant,
}

impl MirrorView {
    /// How long a node that is not open acts on a record. The mirror waits that long for a node that does not respond.
    pub const LEASE: Duration = Duration::from_secs(3);

    /// Returns whether the lease still runs.
    pub fn is_current(&self) -> bool {
        executor::now() < self.read_at + MirrorView::LEASE
    }

    /// Returns whether clients read at the frontier.
    pub fn is_standby(&self) -> bool {
        matches!(self.access, Access::Standby | Access::Rewinding)
    }

    fn check_write(&self, intent: WriteIntent) -> Result<(), String> {
        let peer = &self.peer;
        Err(match (self.access, intent) {
            (Access::Standby | Access::Rewinding, _) => {
                format!("this cluster is a read-only standby; write to the primary, whose PD is at {peer}")
            }
            (_, WriteIntent::Unversioned) if self.is_mirrored => {
                "a mirror cannot follow raw writes under API V1; end it with `basalt mirror stop` first".into()
            }
            (Access::Fenced, WriteIntent::New) => {
                format!("this cluster accepts no writes while its mirror switches to the PD at {peer}")
            }
            _ => return Ok(()),
        })
    }

    fn check_read(&self, ts: u64) -> Result<(), ReadRefusal> {
        let frontier = self.frontier;
        if self.is_standby() && frontier == 0 {
            let text = "this cluster is a standby without a complete copy; see `basalt mirror status`";
            return Err(ReadRefusal::Incomplete(text.into(), self.read_at));
        } else if self.is_standby() && ts == u64::MAX {
            return Err(ReadRefusal::NotYet(
                "the node has lost PD, and does not know this standby's latest data".into(),
            ));
        } else if self.is_standby() && ts > frontier {
            return Err(ReadRefusal::NotYet(format!(
                "this standby has the data up to {frontier}, and not yet at {ts}"
            )));
        } else if self.access == Access::Fenced && !self.is_current() {
            return Err(ReadRefusal::NotYet("the node has lost PD during a switch of its mirror".into()));
        }
        let lacks = |from| lacks(ts, from);
        match self.tail_around(ts) {
            // No timestamp would help yet, and raw reads name none.
            _ if self.is_standby() && frontier < self.readable_from => Err(ReadRefusal::Never(
                "this cluster is a standby that has not caught up since its rewind; see `basalt mirror status`".into(),
            )),
            _ if ts < self.readable_from => Err(ReadRefusal::Never(lacks(self.readable_from))),
            Some((_, end)) if self.is_standby() => Err(ReadRefusal::Skipped(lacks(end))),
            // A transaction that has begun on the standby has read older data at this timestamp.
            Some((_, end)) => Err(ReadRefusal::Never(lacks(end))),
            None => Ok(()),
        }
    }

    fn skipped_around(&self, ts: u64) -> Option<(u64, u64)> {
        self.skipped.get(self.skipped.partition_point(|(_, end)| *end <= ts)).copied().filter(|(start, _)| *start < ts)
    }

    /// Returns the skipped interval near whose end `ts` lies.
    fn tail_around(&self, ts: u64) -> Option<(u64, u64)> {
        self.skipped_around(ts).filter(|(_, end)| TimeStamp(*end).millis() - TimeStamp(ts).millis() <= TAIL_MS)
    }
}

fn lacks(ts: u64, from: u64) -> String {
    format!("the mirror has not copied the data as of timestamp {ts}; read at {from} or later")
}

/// The view that all cores share.
#[derive(Default)]
pub struct MirrorGate {
    has_record: AtomicBool,
    view: ArcSwap<MirrorView>,
}

impl MirrorGate {
    /// Replaces the view.
    pub fn publish(&self, view: MirrorView) {
        self.view.store(Arc::new(view));
        self.has_record.store(true, Ordering::Release);
    }

    /// Returns the view, unless the cluster was never mirrored. Do not hold it across an await.
    #[inline]
    pub fn view(&self) -> Option<Guard<Arc<MirrorView>>> {
        self.has_record.load(Ordering::Acquire).then(|| self.view.load())
    }

    /// Returns the frontier if the cluster is a standby.
    #[inline]
    pub fn frontier(&self) -> Option<TimeStamp> {
        self.view().filter(|view| view.is_standby()).map(|view| TimeStamp(view.frontier))
    }

    /// Returns whether the role restricts nothing.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.view().is_none_or(|view| view.access == Access::Open)
    }

    /// Returns whether imports must be recorded as gaps of the mirror.
    pub fn records_gaps(&self) -> bool {
        self.view().is_some_and(|view| view.is_mirrored && !view.is_standby())
    }

    /// Returns whether no commit arrives at or below a peer's `safe_ts`. On a standby, the mirror's may.
    pub fn is_final(&self, safe_ts: TimeStamp) -> bool {
        self.view().is_none_or(|view| !view.is_standby() && safe_ts.0 > view.opened_at)
    }

    /// Returns the timestamp of the data that a read at `ts` gets. On a standby, the latest data is that of the frontier.
    /// A timestamp of its PD in a skipped interval gets the interval's start, so that ordinary reads do not fail.
    /// After its lease, the node cannot tell whether the cluster has opened and has later data, so such a read is refused.
    #[inline]
    pub fn read_ts(&self, ts: TimeStamp) -> TimeStamp {
        match self.view() {
            Some(view) if ts.is_max() && view.is_standby() && view.is_current() => TimeStamp(view.frontier),
            Some(view) if view.is_standby() => view.tail_around(ts.0).map_or(ts, |(start, _)| TimeStamp(start)),
            _ => ts,
        }
    }

    /// Returns whether the data as of `ts` is here, unless GC has removed it.
    #[inline]
    pub fn has_snapshot(&self, ts: TimeStamp) -> bool {
        self.view().is_none_or(|view| ts.0 >= view.readable_from && view.skipped_around(ts.0).is_none())
    }

    /// Checks that the changes after `ts` are here. A copy has only the newest version of each key, and no deletes.
    pub fn check_changes_after(&self, ts: TimeStamp) -> Result<(), String> {
        match self.view().map(|view| view.readable_from) {
            Some(from) if ts.0 < from => Err(format!(
                "the mirror has not copied the changes after timestamp {ts}; this cluster has those after {from}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a client may read at `ts`.
    #[inline]
    pub fn check_read(&self, ts: TimeStamp) -> Result<(), ReadRefusal> {
        self.view().map_or(Ok(()), |view| view.check_read(ts.0))
    }

    /// Checks that the data of the encoded `ranges` as of `ts` is here.
    #[inline]
    pub fn check_history<K: AsRef<[u8]>>(
        &self,
        ts: TimeStamp,
        ranges: impl IntoIterator<Item = (K, K)>,
    ) -> Result<(), String> {
        let is_due = |hole: &&Hole| hole.after < ts.0 && ts.0 < hole.before;
        let Some(view) = self.view().filter(|view| view.holes.iter().any(|hole| is_due(&hole))) else { return Ok(()) };
        for (start, end) in ranges {
            let overlaps = |hole: &&Hole| keys::overlaps(&hole.start, &hole.end, start.as_ref(), end.as_ref());
            if let Some(from) = view.holes.iter().filter(is_due).filter(overlaps).map(|hole| hole.before).max() {
                return Err(lacks(ts.0, from));
            }
        }
        Ok(())
    }

    /// Checks that a read at `ts` would find no versions that have yet to be removed. `bounds` returns those of its region.
    #[inline]
    pub fn check_removals(
        &self,
        ts: TimeStamp,
        bounds: impl FnOnce() -> Option<(Bytes, Bytes)>,
    ) -> Result<(), ReadRefusal> {
        let Some(view) = self.view().filter(|view| !view.removals.is_empty() && ts.0 >= view.removals_ts) else {
            return Ok(());
        };
        let (start, end) = bounds().unwrap_or_default();
        match view.removals.iter().any(|(lower, upper)| keys::overlaps(lower, upper, &start, &end)) {
            true => Err(ReadRefusal::NotYet("this standby is removing a range of the region".into())),
            false => Ok(()),
        }
    }

    /// Returns whether `ts` is of a transaction from the time in which this closed cluster was the primary. A standby's
    /// other timestamps can equal those of transactions that it has copied.
    pub fn has_served(&self, ts: TimeStamp) -> bool {
        self.view()
            .is_some_and(|view| view.opened_at < ts.0 && (view.access == Access::Fenced || ts.0 <= view.closed_at))
    }

    #[inline]
    pub(crate) fn check_write(&self, intent: WriteIntent) -> Result<(), String> {
        self.view().map_or(Ok(()), |view| view.check_write(intent))
    }
}

#[cfg(test)]
mod tests;
