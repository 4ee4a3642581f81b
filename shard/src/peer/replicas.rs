//! A peer's view of its region's replicas: which are live, healthy and trusted.
//!
//! [`Replicas`] borrows only the parts of a peer that these questions need, reads no clock, and changes nothing. Its
//! methods are in `health`, `verdict`, `quorum`, `lag` and `low_space`. The steps here update those parts, and tell PD
//! when the pending peers change.

use base::{Instant, PeerId};
use bytes::Bytes;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::Message;

use crate::context::ShardContext;
use crate::peer::health::Health;
use crate::peer::meta::PeerMeta;
use crate::peer::migration_permit::MigrationPermits;
use crate::peer::repair::PeerRepair;
use crate::peer::state::{Consistency, PeerState, Replication, RoleState};
use crate::shared::DiskUsage;

/// What a peer knows of the replicas at `now`.
#[derive(Clone, Copy)]
pub(crate) struct Replicas<'a> {
    pub(super) meta: &'a PeerMeta,
    pub(super) raft: &'a raftstore::Peer,
    pub(super) role: &'a RoleState,
    pub(super) replication: &'a Replication,
    pub(super) repair: &'a PeerRepair,
    pub(super) consistency: &'a Consistency,
    pub(super) permits: &'a MigrationPermits,
    /// This peer's own health.
    pub(super) health: Health,
    pub(super) now: Instant,
}

impl Replicas<'_> {
    pub(super) fn is_leader(&self) -> bool {
        self.role.leader == Some(self.meta.peer.id)
    }
}

impl PeerState {
    pub(crate) fn replicas(&self, now: Instant) -> Replicas<'_> {
        let PeerState { meta, raft, role, replication, repair, consistency, migration, .. } = self;
        let (permits, health) = (&migration.permits, self.health());
        Replicas { meta, raft, role, replication, repair, consistency, permits, health, now }
    }

    pub(crate) fn health(&self) -> Health {
        if self.is_blocked() { Health::Blocked } else { self.repair.data_health }
    }

    /// Records the report in the `extra_ctx` of a message. A follower keeps only its leader's.
    pub(crate) fn record_health(&mut self, ctx: &ShardContext, from: u64, context: &Bytes) {
        let (is_leader, peers) = (self.is_leader(), &self.meta.region.peers);
        let keeps = |id| is_leader && peers.iter().any(|peer| peer.id == id);
        if self.repair.record_report(keeps, from, context) && is_leader {
            self.report_if_pending_changed(ctx);
        }
    }

    /// Looks up which peers are outvoted. A leader tells PD of a change at once.
    pub(crate) fn apply_verdicts(&mut self, ctx: &ShardContext) {
        let (verdicts, region) = (ctx.verdicts.borrow(), &self.meta.region);
        if self.consistency.outvoted.is_empty() && !verdicts.covers(region) {
            return;
        }
        let outvoted = region.peers.iter().filter(|peer| verdicts.is_outvoted(region, peer.store_id));
        let outvoted: Vec<u64> = outvoted.map(|peer| peer.id).collect();
        if outvoted != self.consistency.outvoted {
            self.consistency.outvoted = outvoted;
            if self.can_serve() {
                self.report(ctx);
            }
        }
    }

    /// Runs on a leader's ticks. Reports to PD at once when a follower falls behind or catches up.
    pub(crate) fn tick_lag(&mut self, ctx: &ShardContext) {
        let has_period_ended = self.replication.lag.advance(self.raft.committed(), executor::now());
        if has_period_ended {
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

    pub(super) fn report_if_pending_changed(&mut self, ctx: &ShardContext) {
        if self.role.readable
            && self.replicas(executor::now()).pending_peers(ctx).len() != usize::from(self.role.reported_pending)
        {
            self.report(ctx);
        }
    }

    /// Returns whether the peer drops `append` to save disk space, and requests a snapshot if one is due.
    pub(crate) fn skips_for_space(&mut self, ctx: &ShardContext, append: &Message, envelope: &RaftMessage) -> bool {
        let bytes = || append.entries.iter().map(|entry| entry.data.len()).sum();
        if append.entries.is_empty() || ctx.resources.disk.admit_append(bytes) {
            return false;
        }
        let (now, low_space) = (executor::now(), &mut *self.replication.low_space);
        if low_space.takes(append, envelope, ctx.disk(), now) {
            return false;
        }
        let lags = append.commit > self.raft.last_index();
        if lags && ctx.disk() > DiskUsage::Normal && low_space.take_snapshot_request(now) {
            self.snapshot_request().into_iter().for_each(|(store, request)| ctx.transport.send_raft(store, request));
        }
        true
    }
}
