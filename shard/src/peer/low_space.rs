//! A follower whose disk is about to be exhausted.
//!
//! The other replicas may go on writing, so later deletes lie behind more entries than the disk can take. The follower
//! therefore stops appending while it can still flush and compact, unless the quorum needs it. It asks for snapshots
//! instead, and accepts one that is smaller than its data.

use std::time::Duration;

use base::{Instant, PeerId};
use bytes::Bytes;
use proto::disk_usage;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::Message;

use crate::peer::quorum::is_quorum;
use crate::peer::replicas::Replicas;
use crate::shared::DiskUsage;

/// The quorum needs the follower if the leader commits none of its entries for this long.
const STALL_MAX: Duration = Duration::from_millis(500);
/// How long the follower then appends before it checks again.
const APPEND_PERIOD: Duration = Duration::from_secs(10);
/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_secs(10);

/// The `extra_ctx` of an append that has only committed entries, from a leader that also has others.
const HAS_UNCOMMITTED: &[u8] = &[1];
/// The context of a snapshot for a peer that the quorum can spare.
pub(crate) const OPTIONAL_SNAPSHOT: &[u8] = &[1];

fn last_index(append: &Message) -> u64 {
    append.index.saturating_add(append.entries.len() as u64)
}

/// Returns the `extra_ctx` of an append from a leader whose log ends at `leader_index`.
pub(super) fn append_context(append: &Message, leader_index: u64) -> Bytes {
    let is_old = !append.entries.is_empty() && last_index(append) <= append.commit;
    Bytes::from_static(if is_old && append.commit < leader_index { HAS_UNCOMMITTED } else { &[] })
}

#[derive(Default)]
pub(crate) struct LowSpace {
    /// The commit index of a leader that has later entries, and since when it stands.
    stall: Option<(u64, Instant)>,
    appends_until: Instant,
    next_snapshot_request: Instant,
}

impl LowSpace {
    pub(super) fn has_expired(&self) -> bool {
        let stalled_until = self.stall.map_or(Instant::default(), |(_, since)| since + APPEND_PERIOD);
        executor::now() >= stalled_until.max(self.appends_until).max(self.next_snapshot_request)
    }

    fn is_needed(&mut self, append: &Message, context: &[u8], now: Instant) -> bool {
        let since = self.stall.filter(|(commit, _)| *commit == append.commit).map_or(now, |(_, since)| since);
        let has_uncommitted = last_index(append) > append.commit || context == HAS_UNCOMMITTED;
        self.stall = has_uncommitted.then_some((append.commit, since));
        if has_uncommitted && now.since(since) >= STALL_MAX {
            self.appends_until = now + APPEND_PERIOD;
        }
        now < self.appends_until
    }

    /// Returns whether a follower whose disk has refused `append` takes it all the same.
    pub(super) fn takes(&mut self, append: &Message, envelope: &RaftMessage, disk: DiskUsage, now: Instant) -> bool {
        // The newest entries of a leader that is full itself are mostly deletes.
        let frees_space = envelope.disk_usage() != disk_usage::DiskUsage::Normal && last_index(append) >= append.commit;
        disk < DiskUsage::Exhausted && (frees_space || self.is_needed(append, &envelope.extra_ctx, now))
    }

    /// Returns whether a follower that drops appends may request a snapshot now.
    pub(super) fn take_snapshot_request(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_snapshot_request;
        if is_due {
            self.next_snapshot_request = now + REQUEST_PAUSE;
        }
        is_due
    }
}

impl Replicas<'_> {
    /// Returns whether this peer leads, and has a quorum without `follower` and without other snapshots.
    pub(crate) fn has_quorum_without(&self, follower: PeerId) -> bool {
        let has_log = |id| self.raft.matched(PeerId(id)).is_some_and(|matched| matched >= self.raft.truncated());
        let others: Vec<u64> = self.responsive_followers().filter(|id| *id != follower.0 && has_log(*id)).collect();
        self.is_leader() && is_quorum(&self.meta.region, |id| id == self.meta.peer.id || others.contains(&id))
    }
}
