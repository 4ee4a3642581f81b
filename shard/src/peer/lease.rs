//! Leader leases and ReadIndex.
//!
//! A region with one voter needs no lease. Any other leader confirms its leadership with ReadIndex, and may then read
//! locally while no peer of that quorum can vote for another candidate. That is the minimum election timeout, counted
//! from *sending* the request, less a margin for clock drift. Concurrent reads share one request. While a leader is
//! being read, it sends such requests ahead of time, so that its lease does not lapse.
//!
//! Usually the [promises](super::promise) of a quorum extend the lease instead. Reads then send nothing, and leave the
//! region asleep.
//!
//! The lease is checked before a read and not again after it. The reader takes its engine snapshot without an await in
//! between, so the snapshot is at least as new as the region was at the check, even if the process is paused. The check
//! lies between the client's request and the response, which makes the read linearizable. A read without a lease gets
//! the same guarantee from a ReadIndex round that starts after the read arrives.
//!
//! Three clocks of the machine measure the lease, because each of them can miss a pause. It is valid only if all show
//! that it has time left, and they agree on the elapsed time. PD's timestamps are a fourth clock ([`LeaseTime`]): a
//! lease serves no read whose timestamp PD may have issued after the lease's end.
//!
//! Peers do not vote while they have a live leader (pre-vote and check-quorum), for [`no_vote_ticks`] after they start,
//! or for [`no_vote_period`] after their last leader contact before a migration. A leader transfer bypasses these
//! rules, so the leader has no lease for the rest of the term once it starts one.

use std::cell::Cell;
use std::time::Duration;

use base::{Instant, TimeStamp};
use futures_channel::oneshot;
use raftstore::Input as RaftInput;

use crate::beacon::cluster_time::LeaseTime;
use crate::context::ShardContext;
use crate::peer::sparse::{Sparse, sparse};
use crate::peer::state::PeerState;
use crate::types::{InjectedBug, ReadyBatch, RegionError, ShardConfig, add};

/// How long a read waits for its read index. Clients give up after a few such timeouts.
pub(crate) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Ticks after which a follower resends its request. Two round trips are added, for the request and the heartbeats.
const RESEND_TICKS: u32 = 2;

/// Ticks after a client's read for which a leader keeps renewing its lease.
const RENEW_TICKS: u32 = 10;

/// Ticks after a replica read for which its peer applies entries without delay.
const REPLICA_READ_TICKS: u8 = 20;

/// A peer's lease, and the reads that wait for one.
#[derive(Default)]
pub(crate) struct Lease {
    /// When the last confirmed ReadIndex request, or renewal of promises, was sent. The default means no lease, and is
    /// smaller than an `Option`.
    start: Cell<LeaseTime>,
    /// Promises extend the lease in time, so it need not be renewed ahead.
    is_promised: Cell<bool>,
    /// The term and index of the last proposal that is not a data write.
    pub(crate) last_admin: Option<Box<(u64, u64)>>,
    /// A leader transfer was started in this term. `MsgTimeoutNow` may arrive at any time, so no lease starts.
    transfer_started: bool,
    /// Remaining ticks for which the lease is renewed ahead.
    renew_ticks: Cell<u32>,
    /// Remaining ticks for which further replica reads are likely.
    replica_read_ticks: Cell<u8>,
    reads: Sparse<WaitingReads>,
}

#[derive(Default)]
struct WaitingReads {
    pending: Option<ReadIndexRequest>,
    /// Reads that arrived after the pending request was sent.
    queued: Vec<ReadReply>,
    /// Reads that wait for an index to be applied.
    awaiting_apply: Vec<(u64, ReadReply)>,
}

sparse!(WaitingReads);

impl Lease {
    fn start(&self) -> Option<LeaseTime> {
        Some(self.start.get()).filter(|start| start.clocks.wall.0 != 0)
    }

    /// Returns whether the lease is valid now.
    pub(crate) fn is_valid(&self, ctx: &ShardContext) -> bool {
        let Some(start) = self.start() else { return false };
        assert!(!self.transfer_started, "a leader has no lease after it has started a transfer");
        let (now, limit) = (lease_time(ctx), lease_duration(&ctx.config));
        if ctx.config.is_injected(InjectedBug::LeaseIgnoresSuspend) {
            return now.clocks.monotonic_raw.since(start.clocks.monotonic_raw) < limit;
        }
        is_within(&ctx.config, now, limit, start)
    }

    /// Records a client's read, after which the lease is renewed ahead for a while, unless promises extend it.
    pub(crate) fn record_read(&self) {
        if !self.is_promised.get() {
            self.renew_ticks.set(RENEW_TICKS);
        }
    }

    fn extend(&self, start: LeaseTime) {
        if self.start().is_none_or(|current| current.clocks.boottime < start.clocks.boottime) {
            self.start.set(start);
        }
    }

    /// Returns whether clients have read recently.
    pub(super) fn is_in_use(&self) -> bool {
        self.renew_ticks.get() > 0
    }

    /// Counts a tick without a read.
    pub(super) fn age(&self) {
        self.replica_read_ticks.update(|ticks| ticks.saturating_sub(1));
        self.renew_ticks.set(self.renew_ticks.get().saturating_sub(1));
    }

    /// Returns whether no read is waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.reads.pending.is_none() && self.reads.queued.is_empty() && self.reads.awaiting_apply.is_empty()
    }

    pub(crate) fn awaits_apply(&self) -> bool {
        !self.reads.awaiting_apply.is_empty()
    }

    /// Frees the queues if no read is waiting.
    pub(super) fn release_memory(&mut self) {
        let is_idle = self.is_idle();
        self.reads.release_if(|_| is_idle);
    }

    /// Ends the lease and fails all waiting reads.
    pub(crate) fn fail_reads(&mut self, error: &RegionError) {
        self.revoke();
        let reads = &mut *self.reads;
        let pending = reads.pending.take().into_iter().flat_map(|request| request.readers);
        let awaiting_apply = reads.awaiting_apply.drain(..).map(|(_, reader)| reader);
        for reader in pending.chain(reads.queued.drain(..)).chain(awaiting_apply) {
            let _ = reader.send(Err(error.clone()));
        }
    }

    /// Releases the reads that wait for an index up to `applied`.
    fn on_applied(&mut self, applied: u64) {
        let ready = self.reads.awaiting_apply.extract_if(.., |(index, _)| *index <= applied);
        for (_, reader) in ready {
            let _ = reader.send(Ok(applied));
        }
    }

    /// Ends the lease, for example after a conf change, which may change the quorum.
    pub(crate) fn revoke(&mut self) {
        self.start.take();
        self.is_promised.set(false);
    }

    /// Ends the lease for the rest of the term. The transferee does not wait for it to expire, and may campaign late.
    /// If the transfer fails, every read in this term needs a ReadIndex round.
    pub(crate) fn start_transfer(&mut self) {
        self.revoke();
        self.transfer_started = true;
    }

    /// Returns whether a leader transfer was started in this term. It may complete at any time.
    pub(crate) fn is_transfer_started(&self) -> bool {
        self.transfer_started
    }

    /// Resets the lease after a change of term or leader.
    pub(crate) fn reset(&mut self, error: &RegionError) {
        self.fail_reads(error);
        self.transfer_started = false;
    }

    /// Queues a read for the next ReadIndex request.
    pub(crate) fn queue(&mut self, reply: ReadReply) {
        self.reads.queued.push(reply);
    }

    /// Queues a read that waits for `index` to be applied, and drops the cancelled ones.
    pub(crate) fn await_apply(&mut self, index: u64, reply: ReadReply) {
        self.reads.awaiting_apply.retain(|(_, reader)| !reader.is_canceled());
        self.reads.awaiting_apply.push((index, reply));
    }
}

/// Releases a waiting read, with the applied index that it must observe.
pub(crate) type ReadReply = oneshot::Sender<Result<u64, RegionError>>;

struct ReadIndexRequest {
    id: u64,
    sent: Instant,
    sent_by_clocks: LeaseTime,
    /// When a follower last sent the request, which may be lost.
    resent: Instant,
    /// The confirmed commit index, which must be applied before the reads proceed.
    index: Option<u64>,
    readers: Vec<ReadReply>,
}

fn lease_time(ctx: &ShardContext) -> LeaseTime {
    ctx.resources.liveness.time.lease_time(executor::clocks())
}

/// Returns whether a lease that began at `start` and lasts for `limit` is valid at `now`.
fn is_within(config: &ShardConfig, mut now: LeaseTime, limit: Duration, start: LeaseTime) -> bool {
    if config.is_injected(InjectedBug::LeaseIgnoresWallClock) {
        now.clocks.wall.0 = start.clocks.wall.0 + now.clocks.boottime.since(start.clocks.boottime).as_nanos() as u64;
    }
    if config.is_injected(InjectedBug::LeaseIgnoresTimestamps) {
        now.pd_ms = start.pd_ms;
    }
    now.within(limit, start)
}

/// Returns the lease's length: the election timeout less one tick, because a follower's first tick may come
/// immediately, and less a tenth for clock drift.
fn lease_duration(config: &ShardConfig) -> Duration {
    if config.is_injected(InjectedBug::LeaseTooLong) {
        return config.tick * config.raft.election_ticks * 2;
    }
    config.tick * config.raft.election_ticks.saturating_sub(1) * 9 / 10
}

/// Returns the ticks for which a restarted peer neither votes nor campaigns. It may have confirmed a lease before.
pub(crate) fn no_vote_ticks(config: &ShardConfig) -> u32 {
    if config.is_injected(InjectedBug::NoVoteDelayAfterRestart) { 0 } else { config.raft.election_ticks }
}

/// Returns how long a migrated peer does not vote, counted from its last leader contact. Longer than any lease.
///
/// The migration does not restart this period. Any lease that the peer has confirmed started before that contact, and
/// the time of the contact migrates with the peer, since all cores read the same clock.
pub(crate) fn no_vote_period(config: &ShardConfig) -> Duration {
    config.tick * no_vote_ticks(config).saturating_sub(1)
}

impl PeerState {
    /// Returns whether this leader may serve a local read now.
    pub(crate) fn may_read(&self, ctx: &ShardContext) -> bool {
        (self.raft.is_sole_voter() || self.lease.is_valid(ctx) || self.extend_by_promises(ctx))
            && self.raft.has_caught_up_with_follower_reads()
    }

    /// Returns the timestamp from which reads cannot use this leader's lease.
    pub(crate) fn lease_end(&self, ctx: &ShardContext) -> TimeStamp {
        if self.raft.is_sole_voter() || ctx.config.is_injected(InjectedBug::LeaseIgnoresTimestamps) {
            return TimeStamp::MAX;
        }
        ctx.resources.liveness.time.use_estimate();
        let start = self.lease.start.get();
        TimeStamp::from_millis(start.pd_ms_after(lease_duration(&ctx.config)))
    }

    /// Returns whether a leader that [may read](Self::may_read) may do so at `ts`. The maximum stands for no timestamp.
    pub(crate) fn lease_covers(&self, ctx: &ShardContext, ts: TimeStamp) -> bool {
        if ts.is_max() {
            return !ctx.config.reads_ask_quorum || self.raft.is_sole_voter();
        }
        ts < self.lease_end(ctx) || self.extend_by_promises(ctx) && ts < self.lease_end(ctx)
    }

    /// Returns whether this leader is not merging, and has applied all of its proposals other than data writes.
    pub(crate) fn is_settled(&self) -> bool {
        self.lease.last_admin.as_deref() <= Some(&(self.role.term, self.meta.applied_index)) && !self.is_merging()
    }

    /// Records a replica read or a stale read.
    pub(crate) fn record_replica_read(&self) {
        self.lease.replica_read_ticks.set(REPLICA_READ_TICKS);
    }

    /// Returns whether a read waits for this follower, or another one is likely.
    pub(crate) fn has_replica_reads(&self) -> bool {
        !self.lease.is_idle() || self.lease.replica_read_ticks.get() > 0
    }

    /// Extends the lease as far as promises support it. Returns whether they support it now.
    fn extend_by_promises(&self, ctx: &ShardContext) -> bool {
        let (lease, length) = (&self.lease, lease_duration(&ctx.config));
        let leads = self.can_serve() && self.raft.is_leader() && self.raft.term() == self.role.term;
        // Followers may apply a split or a merge first. Their promises do not cover the region that gets the keys.
        let is_settled = self.is_settled() || ctx.config.is_injected(InjectedBug::PromisesOutliveSplit);
        let may_extend = leads && is_settled && !lease.transfer_started && self.may_promise();
        let start = may_extend.then(|| self.promised_since(ctx)).flatten();
        let start = start.filter(|start| is_within(&ctx.config, lease_time(ctx), length, *start));
        // A renewal waits up to a tick for the beacon that confirms it, and must last until the next one.
        let round_trip = ctx.links.borrow().quorum_round_trip(&self.meta.region);
        lease.is_promised.set(start.is_some() && round_trip + ctx.config.tick * 9 / 4 < length);
        start.inspect(|start| lease.extend(*start)).is_some()
    }

    /// Returns whether a lease in use has run for a third of its length. The rest covers a tick and a round trip.
    fn is_renewal_due(&self, ctx: &ShardContext) -> bool {
        let is_fresh = |start: LeaseTime| executor::clocks().within(lease_duration(&ctx.config) / 3, start.clocks);
        self.lease.is_in_use()
            && self.can_serve()
            && !self.lease.transfer_started
            && !self.raft.is_sole_voter()
            && !self.lease.is_promised.get()
            && !self.lease.start().is_some_and(is_fresh)
    }

    /// Sends one ReadIndex request for all queued reads or to renew the lease, unless an earlier request is pending and
    /// has not timed out.
    pub(crate) fn send_read_index(&mut self, ctx: &ShardContext, ready: &mut ReadyBatch) {
        let now = executor::now();
        // A lost request gets no response, so replace it after the timeout.
        let is_lost = |request: &ReadIndexRequest| now.since(request.sent) > READ_INDEX_TIMEOUT;
        if self.lease.reads.pending.as_ref().is_some_and(|request| !is_lost(request)) {
            return;
        }
        let is_renewal = self.lease.reads.queued.is_empty();
        if is_renewal && !self.is_renewal_due(ctx) {
            // The reads of a lost request have timed out as well.
            self.lease.reads.pending.take_if(|request| request.readers.iter().all(ReadReply::is_canceled));
            return;
        }
        let id = ready.next_request_id();
        let lost = self.lease.reads.pending.take().into_iter().flat_map(|request| request.readers);
        let readers = lost.chain(std::mem::take(&mut self.lease.reads.queued)).collect();
        self.lease.reads.pending = Some(ReadIndexRequest {
            id,
            sent: now,
            sent_by_clocks: lease_time(ctx),
            resent: now,
            index: None,
            readers,
        });
        self.raft.handle(RaftInput::ReadIndex { id });
        add(if is_renewal { &ctx.metrics.lease_renewals_total } else { &ctx.metrics.read_index_total }, 1);
        ready.mark_dirty(self.meta.region_id());
    }

    /// Runs on each tick. Renews a leader's lease, resends a follower's pending request under its id, which the leader
    /// deduplicates, and replaces a timed-out request.
    pub(crate) fn tick_lease(&mut self, ctx: &ShardContext, ready: &mut ReadyBatch) {
        self.lease.reads.awaiting_apply.retain(|(_, reader)| !reader.is_canceled());
        if self.lease.is_idle() && !self.lease.is_in_use() {
            return;
        }
        self.extend_by_promises(ctx);
        if ctx.config.is_injected(InjectedBug::LeaseRenewedWithoutQuorum) && self.is_renewal_due(ctx) {
            self.lease.start.set(lease_time(ctx));
        }
        let now = executor::now();
        let interval =
            (RESEND_TICKS + self.hibernation.backoff_ticks(ctx)) * ctx.config.tick + 2 * self.replication.round_trip;
        let is_follower = !self.is_leader();
        if let Some(request) = self.lease.reads.pending.as_mut()
            && is_follower
            && request.index.is_none()
            && now.since(request.resent) >= interval
        {
            request.resent = now;
            self.raft.handle(RaftInput::ReadIndex { id: request.id });
        }
        self.send_read_index(ctx, ready);
    }

    /// Handles a confirmed read index.
    pub(crate) fn read_ready(&mut self, ctx: &ShardContext, id: u64, index: u64, ready: &mut ReadyBatch) {
        if let Some(request) = self.lease.reads.pending.as_mut().filter(|request| request.id == id) {
            assert!(!self.raft.is_leader() || index <= self.raft.last_index(), "a leader's read index is in its log");
            request.index = Some(index);
            self.finish_reads(ctx, ready);
        }
    }

    /// Fails the reads of request `id`, which Raft has rejected. Returns `false` if `id` is not the pending request.
    pub(crate) fn read_rejected(&mut self, id: u64, error: &RegionError) -> bool {
        let is_pending = self.lease.reads.pending.as_ref().is_some_and(|request| request.id == id);
        if is_pending {
            let pending = self.lease.reads.pending.take().map_or_else(Vec::new, |request| request.readers);
            for reader in pending {
                let _ = reader.send(Err(error.clone()));
            }
        }
        is_pending
    }

    /// Releases the reads whose read index is applied, and renews the lease on a leader.
    pub(crate) fn finish_reads(&mut self, ctx: &ShardContext, ready: &mut ReadyBatch) {
        if self.lease.is_idle() {
            return;
        }
        let applied = self.meta.applied_index;
        self.lease.on_applied(applied);
        let is_ready = |request: &ReadIndexRequest| request.index.is_some_and(|index| index <= applied);
        if let Some(request) = self.lease.reads.pending.take_if(|request| is_ready(request)) {
            if self.is_leader() && !self.lease.transfer_started {
                let counts_from_response = ctx.config.is_injected(InjectedBug::LeaseStartsAtResponse);
                self.lease.extend(if counts_from_response { lease_time(ctx) } else { request.sent_by_clocks });
            }
            for reader in request.readers {
                let _ = reader.send(Ok(applied));
            }
            self.send_read_index(ctx, ready);
        }
    }
}
