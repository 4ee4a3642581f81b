//! Lets leaders overtake a slow write of their own log.
//!
//! An entry that a quorum of followers has stored is committed, whatever the leader's disk does. Once a log write has
//! taken `slow_log_write`, the shard therefore goes on without it: it steps the followers' responses, applies the data
//! writes that they commit, and proposes new ones. Their records go into the next log write of the same turn, so the
//! log has caught up whenever a turn ends.
//!
//! The engine may flush meanwhile, and be ahead of the log after a crash. Recovery would take that for lost records,
//! so the engine carries a mark during that time. Older releases do not know it, which is why the version gate applies.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Instant, RegionId};
use mvcc::Cf;
use prost::Message as _;
use raftlog::{LogError, Position, RaftLog, Record};

use crate::peer::PeerMeta;
use crate::raft::{collect_effects, step_propose, step_raft};
use crate::state::{Input, Shard, WRITE_PAUSE_MAX};
use crate::types::{AHEAD_OF_LOG_KEY, InjectedBug, ReadyBatch, ShardFailure, add};

/// After this much of a turn, new writes wait for the log, so that the work between turns gets done.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);
const TURN_BYTES_MAX: usize = 16 << 20;

/// The Raft loop's state for overtaking.
#[derive(Default)]
pub(super) struct Overtaker {
    /// The engine's value of [`AHEAD_OF_LOG_KEY`].
    mark: Option<u64>,
    /// When the turn first overtook a write.
    since: Option<Instant>,
    /// The size of the turn's log writes and overtaking proposals.
    bytes: usize,
}

impl Overtaker {
    pub(super) fn new(mark: Option<u64>) -> Overtaker {
        Overtaker { mark, ..Overtaker::default() }
    }

    pub(super) fn is_marked(&self) -> bool {
        self.mark.is_some()
    }

    /// Returns whether a write has been overtaken since the last turn ended.
    pub(super) fn has_stepped(&self) -> bool {
        self.since.is_some()
    }

    /// Returns when to overtake a log write that starts now, if at all.
    pub(super) fn start_time(shard: &Shard) -> Option<Instant> {
        let is_possible = !shard.ctx.links.borrow().is_empty();
        is_possible.then(|| executor::now() + shard.ctx.config.slow_log_write)
    }

    /// Steps the queued inputs that need not wait for the running log write.
    pub(super) async fn step(
        &mut self,
        shard: &Shard,
        log: &RaftLog,
        ready: &mut ReadyBatch,
    ) -> Result<(), ShardFailure> {
        let may_overtake = |region| {
            shard.peers.find(region).is_ok_and(|peer| peer.can_resign() && peer.can_serve() && peer.is_settled())
        };
        let is_early = executor::now().since(*self.since.get_or_insert_with(executor::now)) < TURN_TIME_MAX;
        let bytes_max = if is_early { TURN_BYTES_MAX.saturating_sub(self.bytes) } else { 0 };
        let mut regions = BTreeSet::from_iter(ready.persisting());
        for input in shard.inbox.take_overtaking(may_overtake, bytes_max.min(4 * shard.ctx.config.entry_cut_bytes)) {
            match input {
                Input::Propose { region, body, replies } => {
                    self.bytes += body.len();
                    step_propose(shard, region, body, replies, ready);
                }
                Input::Raft(response) => step_raft(shard, &response, ready),
                _ => unreachable!("only writes and responses overtake"),
            }
        }
        let advance = |region: &RegionId| {
            shard.peers.borrow_mut().get_mut(region).is_some_and(|peer| peer.raft.apply_unpersisted())
        };
        regions.retain(|region| may_overtake(*region) && advance(region));
        regions.iter().for_each(|region| ready.mark_dirty(*region));
        collect_effects(shard, ready);
        if regions.is_empty() || shard.ctx.config.is_injected(InjectedBug::UnloggedApplyNotMarked) {
            return Ok(());
        }
        add(&shard.ctx.metrics.log_overtakes_total, u64::from(!self.is_marked()));
        self.set_mark(shard, Some(log.durable_sequence())).await
    }

    /// Counts a log write of the turn.
    pub(super) fn count_write(&mut self, bytes: u64) {
        self.bytes += bytes as usize;
    }

    /// Records that all entries are durable in the log.
    pub(super) async fn end_turn(&mut self, shard: &Shard) -> Result<(), ShardFailure> {
        (self.since, self.bytes) = (None, 0);
        self.set_mark(shard, None).await
    }

    async fn set_mark(&mut self, shard: &Shard, mark: Option<u64>) -> Result<(), ShardFailure> {
        if std::mem::replace(&mut self.mark, mark) == mark {
            return Ok(());
        }
        let mut batch = shard.ctx.engine.batch();
        match mark {
            Some(block) => batch.put(Cf::Raft, AHEAD_OF_LOG_KEY, &block.encode_to_vec()),
            None => batch.delete(Cf::Raft, AHEAD_OF_LOG_KEY),
        }
        shard.write_engine(batch, WRITE_PAUSE_MAX).await
    }
}

/// Lets the log of each peer that is ahead of it continue from the applied index. The first turn makes that durable.
pub(super) fn skip_unlogged(log: &RaftLog, metas: &[PeerMeta]) -> Result<(), LogError> {
    for meta in metas {
        let (region, peer) = (meta.region_id(), meta.peer_id());
        if log.peer(region).is_some_and(|logged| logged.peer == peer && logged.last.index < meta.applied_index) {
            base::rare::reached("start with the engine ahead of the log");
            log.append(Record::Truncated {
                region,
                peer,
                at: Position { index: meta.applied_index, term: meta.applied_term },
            })?;
        }
    }
    Ok(())
}
