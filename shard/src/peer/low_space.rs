//! A follower whose disk is about to be exhausted.
//!
//! The other replicas may go on writing, so later deletes lie behind more entries than the disk can take. The follower
//! therefore stops appending while it can still flush and compact, unless the quorum needs it. It asks for snapshots
//! instead, and accepts one that is smaller than its data.

use std::time::Duration;

use base::Instant;
use proto::disk_usage;
use raftstore::eraftpb::Message;

use crate::peer::state::PeerState;
use crate::types::{DiskUsage, ShardContext};

/// The quorum needs the follower if the leader commits none of its entries for this long.
const STALL_MAX: Duration = Duration::from_millis(500);
/// How long the follower then appends before it checks again.
const APPEND_PERIOD: Duration = Duration::from_secs(10);
/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_secs(10);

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

    fn is_needed(&mut self, append: &Message) -> bool {
        let now = executor::now();
        let since = self.stall.filter(|(commit, _)| *commit == append.commit).map_or(now, |(_, since)| since);
        let has_uncommitted = append.index + append.entries.len() as u64 > append.commit;
        self.stall = has_uncommitted.then_some((append.commit, since));
        if has_uncommitted && now.since(since) >= STALL_MAX {
            self.appends_until = now + APPEND_PERIOD;
        }
        now < self.appends_until
    }
}

impl PeerState {
    /// Returns whether the peer drops `append` to save disk space, and requests a snapshot if one is due.
    pub(crate) fn skips_for_space(
        &mut self,
        ctx: &ShardContext,
        append: &Message,
        leader_disk: disk_usage::DiskUsage,
    ) -> bool {
        let bytes = || append.entries.iter().map(|entry| entry.data.len()).sum();
        if append.entries.is_empty() || ctx.resources.disk.admit_append(bytes) {
            return false;
        }
        let (now, lags) = (executor::now(), append.commit > self.raft.last_index());
        let state = &mut *self.replication.low_space;
        // A leader that is full itself proposes little but deletes.
        let frees_space = leader_disk != disk_usage::DiskUsage::Normal;
        if ctx.disk() < DiskUsage::Exhausted && (frees_space || state.is_needed(append)) {
            return false;
        }
        if lags && now >= state.next_snapshot_request {
            state.next_snapshot_request = now + REQUEST_PAUSE;
            self.snapshot_request().into_iter().for_each(|(store, request)| ctx.transport.send_raft(store, request));
        }
        true
    }
}
