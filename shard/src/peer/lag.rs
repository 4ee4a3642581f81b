//! A leader's lagging followers: which ones PD sees as pending, and which entries the log keeps for them.

use std::time::Duration;

use base::{Instant, PeerId};
use proto::metapb;

use crate::context::ShardContext;
use crate::peer::replicas::Replicas;
use crate::peer::report::PEER_DOWN_AFTER;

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
    /// Starts the next period at the commit index `committed`, if the current one is over. Returns whether it was.
    pub(super) fn advance(&mut self, committed: u64, now: Instant) -> bool {
        let has_ended = now >= self.period_end;
        if has_ended {
            self.due_index = std::mem::replace(&mut self.next_due_index, committed);
            self.period_end = now + LAG_PERIOD;
        }
        has_ended
    }

    /// Counts every follower that lacks an entry up to `committed` as pending, before the leader's ticks stop.
    pub(super) fn settle(&mut self, committed: u64) {
        (self.due_index, self.next_due_index) = (committed, committed);
    }

    /// Records that a snapshot at `index` is on its way to `follower`, which will then need the entries after it.
    pub(crate) fn record_snapshot(&mut self, follower: PeerId, index: u64) {
        self.snapshot_indexes.retain(|(other, _)| *other != follower);
        self.snapshot_indexes.push((follower, index));
    }
}

impl Replicas<'_> {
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

    /// Returns, for each follower that lacks applied entries and is not down, the first entry that it will need.
    pub(crate) fn entries_needed(self) -> impl Iterator<Item = u64> {
        self.meta.region.peers.iter().filter_map(move |peer| {
            let id = PeerId(peer.id);
            let snapshot = self.replication.lag.snapshot_indexes.iter().find(|(follower, _)| *follower == id);
            let reached = self.raft.matched(id)?.max(snapshot.map_or(0, |(_, index)| *index));
            let is_up = self.replication.contacts.seen_within(peer.id, self.now, PEER_DOWN_AFTER);
            (is_up && reached < self.meta.applied_index).then(|| reached + 1)
        })
    }
}
