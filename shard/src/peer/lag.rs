//! A leader's lagging followers: which ones PD sees as pending, and which entries the log keeps for them.

use std::time::Duration;

use base::{Instant, PeerId};
use proto::metapb;

use crate::context::ShardContext;
use crate::peer::report::PEER_DOWN_AFTER;
use crate::peer::state::PeerState;

/// A follower is pending once it lacks an entry that was committed between one and two such periods ago.
const LAG_PERIOD: Duration = Duration::from_secs(3);

/// A leader's view of its followers' lag in one term.
#[derive(Default, PartialEq)]
pub(crate) struct Lag {
    /// Followers below this index are pending.
    due_index: u64,
    /// The commit index at the start of the current period.
    next_due_index: u64,
    period_end: Instant,
    /// For each follower that was sent a snapshot, the index of the last one.
    snapshot_indexes: Vec<(PeerId, u64)>,
}

impl Lag {
    /// Records that a snapshot at `index` is on its way to `follower`, which will then need the entries after it.
    pub(crate) fn record_snapshot(&mut self, follower: PeerId, index: u64) {
        self.snapshot_indexes.retain(|(other, _)| *other != follower);
        self.snapshot_indexes.push((follower, index));
    }
}

impl PeerState {
    /// Returns the followers that have not acknowledged any entry, lag behind, await a repair or are outvoted.
    pub(crate) fn pending_peers(&self, ctx: &ShardContext) -> Vec<metapb::Peer> {
        let due_index = self.replication.lag.due_index.max(1);
        let lags = |peer: &&metapb::Peer| self.raft.matched(PeerId(peer.id)).is_some_and(|matched| matched < due_index);
        self.meta
            .region
            .peers
            .iter()
            .filter(|peer| lags(peer) || self.is_pending_repair(ctx, peer.id) || self.is_pending_verdict(peer))
            .copied()
            .collect()
    }

    /// Runs on a leader's ticks. Reports to PD at once when a follower falls behind or catches up.
    pub(crate) fn tick_lag(&mut self, ctx: &ShardContext) {
        let (now, lag) = (executor::now(), &mut *self.replication.lag);
        let has_period_ended = now >= lag.period_end;
        if has_period_ended {
            lag.due_index = std::mem::replace(&mut lag.next_due_index, self.raft.committed());
            lag.period_end = now + LAG_PERIOD;
            // The matched index is 0 until a follower has responded to this leader.
            let matched = self.meta.region.peers.iter().filter_map(|peer| self.raft.matched(PeerId(peer.id)));
            if let Some(slowest) = matched.filter(|index| *index > 0).min() {
                ctx.metrics.raft().log_lag.observe(self.raft.last_index().saturating_sub(slowest));
            }
        }
        if has_period_ended || self.role.reported_pending > 0 {
            self.report_if_pending_changed(ctx);
        }
    }

    /// Counts every follower that lacks an entry as pending, before the leader's ticks stop.
    pub(super) fn settle_lag(&mut self, ctx: &ShardContext) {
        let committed = self.raft.committed();
        (self.replication.lag.due_index, self.replication.lag.next_due_index) = (committed, committed);
        self.report_if_pending_changed(ctx);
    }

    pub(super) fn report_if_pending_changed(&mut self, ctx: &ShardContext) {
        if self.role.readable && self.pending_peers(ctx).len() != usize::from(self.role.reported_pending) {
            self.report(ctx);
        }
    }

    /// Returns, for each follower that lacks applied entries and is not down, the first entry that it will need.
    pub(crate) fn entries_needed(&self) -> impl Iterator<Item = u64> {
        let now = executor::now();
        self.meta.region.peers.iter().filter_map(move |peer| {
            let id = PeerId(peer.id);
            let snapshot = self.replication.lag.snapshot_indexes.iter().find(|(follower, _)| *follower == id);
            let reached = self.raft.matched(id)?.max(snapshot.map_or(0, |(_, index)| *index));
            let is_up = self.replication.contacts.seen_within(peer.id, now, PEER_DOWN_AFTER);
            (is_up && reached < self.meta.applied_index).then(|| reached + 1)
        })
    }
}
