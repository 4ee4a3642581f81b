//! Writes a command's changes: to memory if they affect only in-memory pessimistic locks, otherwise as a Raft entry.

use std::pin::pin;

use base::RegionId;
use bytes::Bytes;
use executor::{Class, PoolDrop};
use futures_util::FutureExt as _;
use mvcc::txn::Released;
use mvcc::{Cf, Modify};
use proto::kvrpcpb::Context;

use crate::raw::write::unsafe_retry_policy;
use crate::request::Request;
use crate::state::fences::Pass;
use crate::types::response::Outcome;
use shard::locks::{keep_in_memory, remove_memory_locks, will_apply, with_pessimistic_locks};
use shard::{InjectedBug, LatchGuard, RegionError, Retry, WriteOptions};

/// The changes of one command, and how to write them.
pub(super) struct Proposal<'a> {
    /// The term of the snapshot that the command read.
    pub(super) term: Option<u64>,
    /// The last flashback in that snapshot.
    pub(super) last_flashback_ts: u64,
    /// Whether the changes must go into one Raft entry.
    pub(super) is_atomic: bool,
    pub(super) context: &'a Context,
    pub(super) changes: Vec<Modify>,
    /// The locks that the changes release. Their waiters are woken after the write.
    pub(super) released: PoolDrop<Vec<Released>>,
    /// The [`written_locks`].
    pub(super) locks: PoolDrop<Vec<(Bytes, Bytes)>>,
    /// Whether the command found a lock in the engine. If so, its changes need a Raft entry.
    pub(super) met_stored_lock: bool,
    /// Whether to respond before the changes are applied. They are pessimistic locks, which may be lost.
    pub(super) is_pipelined: bool,
    /// Whether the write may commit its transaction.
    pub(super) may_commit_txn: bool,
    /// The latches of the keys, held until the write completes.
    pub(super) latch_guard: LatchGuard,
    pub(super) pass: Pass,
}

/// Writes the changes and notifies the lock waiters of their keys.
pub(super) async fn propose(request: &mut Request, proposal: Proposal<'_>) -> Outcome<()> {
    let Proposal {
        term,
        last_flashback_ts,
        is_atomic,
        context,
        changes,
        released,
        locks,
        met_stored_lock,
        is_pipelined,
        may_commit_txn,
        latch_guard,
        pass,
    } = proposal;
    let (shard, region, service) = (request.shard(context)?, RegionId(context.region_id), request.service.clone());
    let notify_waiters = move || {
        locks.iter().for_each(|(key, value)| service.waiters.on_locked(key, value));
        service.waiters.on_released(&released);
    };
    shard.check_no_flashback_since(region, last_flashback_ts)?;
    if !met_stored_lock && keep_in_memory(&shard, term, context, &changes)? {
        notify_waiters();
        return Ok(());
    }
    // The keys whose in-memory pessimistic locks the changes supersede. Those locks are removed after the write.
    let replaced = with_pessimistic_locks(&shard, region, |locks| locks.replaced_by(&changes));
    // If the leader is lost, a write that may commit waits for its outcome only in a unary call, which has a
    // deadline here. client-rust and client-java make such calls, and report a failure if their retries find no
    // leader. client-go batches commands and remembers that one has failed, so it should try the next leader at
    // once.
    let awaits_result = may_commit_txn && request.deadline.is_some();
    let retry = if awaits_result { unsafe_retry_policy(request, context, shard.ctx.config.tick) } else { Retry::Safe };
    let options = WriteOptions {
        term,
        has_read: true,
        last_flashback_ts: Some(last_flashback_ts),
        atomic: is_atomic,
        deadline: request.deadline,
        retry,
        origin: request.origin,
        ..Default::default()
    };
    let written = request.account.measure_write(&changes);
    let writing = shard::start_write(&shard, context, changes, options).await?;
    request.account.charge_write(written);
    let replaced =
        if shard.ctx.config.is_injected(InjectedBug::ReplacedMemoryLockNotRemoved) { Vec::new() } else { replaced };
    let lock_shard = shard.clone();
    let completion = async move {
        let done = writing.wait().await;
        drop(pass);
        if matches!(done, Ok(_) | Err(RegionError::Undetermined)) {
            remove_memory_locks(&lock_shard, region, &replaced);
        }
        if done.is_ok() {
            notify_waiters();
        }
        latch_guard.release().await;
        done
    };
    if !is_pipelined || !shard.ctx.settings().pessimistic.pipelined {
        request.tracker.record_write(&completion.await?);
        return Ok(());
    }
    // A pipelined lock is acknowledged once Raft has accepted the proposal, if only a leader failure can still lose
    // it.
    let mut completion = Box::pin(completion);
    let done = {
        let mut proposed = pin!(shard.proposal_barrier().fuse());
        futures_util::select_biased! {
            done = (&mut completion).fuse() => Some(done),
            () = proposed => None,
        }
    };
    let done = match done {
        None if will_apply(&shard, context) => {
            // Later commands on these keys wait for the latches.
            executor::spawn_local(Class::Foreground, completion);
            return Ok(());
        }
        None => completion.await,
        Some(done) => done,
    };
    request.tracker.record_write(&done?);
    Ok(())
}

/// Returns the key and value of each lock that `changes` write.
pub(super) fn written_locks(changes: &[Modify]) -> Vec<(Bytes, Bytes)> {
    let lock_of = |change: &Modify| match change {
        Modify::Put { cf: Cf::Lock, key, value } => Some((key.clone(), value.clone())),
        _ => None,
    };
    changes.iter().filter_map(lock_of).collect()
}
