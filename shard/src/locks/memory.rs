//! Grants and releases in-memory pessimistic locks. `persist` writes them to the Raft log.
//!
//! ```text
//!  lock ───▶ memory ───▶ prewrite: its entry replaces the lock
//!              │
//!              └───────▶ before the region or its leader changes: an entry persists the lock
//! ```
//!
//! An in-memory lock costs no Raft entry or disk write, but a leader crash or an election loses it. As in TiKV, the
//! prewrite then proceeds if the key has had no write since the transaction started. The transaction loses no data.
//!
//! Invariants:
//! - One core reads and changes both memory and log under the key's latch, and a lock is in only one of them
//!   ([`LockTable`]). Every command therefore sees the same locks as if all were persisted.
//! - An entry that replaces or removes a lock drops it from memory when it is applied. An undetermined entry does too,
//!   which may lose the lock. The lock stays if the entry definitely failed.
//! - A lock is granted after the write checks, in the term in which its key was read. A new term drops all locks.
//! - A split, merge, flashback, migration or leader transfer first persists all locks, each under its latch. New locks
//!   are written to the log for a while, so that the table becomes empty. If the operation outlasts that period, it may
//!   lose in-memory locks, but no data.
//! - A lock entry behind a split or merge fails at apply because its epoch is stale. Its request therefore waits for
//!   the apply even if `pipelined` is set ([`will_apply`]).
//!
//! Reads are unaffected, because pessimistic locks never block them.

use std::sync::atomic::Ordering;

use base::RegionId;
use bytes::Bytes;
use mvcc::txn::PessimisticLocks as LockTable;
use mvcc::{Cf, Modify};
use proto::kvrpcpb;

use crate::peer::{PeerState, Phase};
use crate::state::{Check, Shard, check_peers};
use crate::types::{PessimisticConfig, RegionError};

/// Calls `inspect` with the in-memory locks of `region`. A command does this together with taking its snapshot.
pub fn with_pessimistic_locks<T>(shard: &Shard, region: RegionId, inspect: impl FnOnce(&LockTable) -> T) -> T {
    match shard.peers.borrow().get(&region) {
        Some(peer) => inspect(&peer.pessimistic_locks.locks),
        None => inspect(&LockTable::default()),
    }
}

/// Returns the bytes used by in-memory locks.
pub fn lock_memory_bytes(shard: &Shard) -> usize {
    let mut total = 0;
    check_peers(shard, Check::LockMemory, |_, peer| {
        let bytes = peer.pessimistic_locks.locks.bytes();
        total += bytes;
        bytes > 0
    });
    total
}

/// Applies a command's changes in memory if they affect only in-memory pessimistic locks. Returns false if they
/// need a Raft entry. The caller holds the keys' latches and has found no persisted lock.
///
/// # Errors
/// Those of a write in `term`.
pub fn keep_in_memory(
    shard: &Shard,
    term: Option<u64>,
    context: &kvrpcpb::Context,
    changes: &[Modify],
) -> Result<bool, RegionError> {
    let PessimisticConfig { pipelined, in_memory, region_bytes_max, node_bytes_max, .. } =
        shard.ctx.settings().pessimistic;
    if !pipelined || !in_memory || changes.iter().any(|change| change.cf() != Cf::Lock) {
        return Ok(false);
    }
    let region = RegionId(context.region_id);
    let mut peers = shard.peers.borrow_mut();
    let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
    shard.check_write(term, peer, context)?;
    if peer.phase != Phase::Serving || !peer.accepts_memory_locks() || peer.lease.is_transfer_started() {
        return Ok(false);
    }
    let node_bytes = peer
        .pessimistic_locks
        .node_bytes
        .get_or_insert_with(|| shard.ctx.resources.lock_bytes.clone())
        .load(Ordering::Relaxed);
    let quota = region_bytes_max
        .saturating_sub(peer.pessimistic_locks.locks.bytes())
        .min(node_bytes_max.saturating_sub(node_bytes));
    Ok(peer.pessimistic_locks.change(|locks| locks.try_apply(changes, quota)))
}

/// Returns whether a proposed write of `context` will be applied unless this leader fails: no earlier entry changes
/// the region, and no leader transfer has started.
///
/// Takes time linear in the region's pending proposals.
pub fn will_apply(shard: &Shard, context: &kvrpcpb::Context) -> bool {
    let peers = shard.peers.borrow();
    let version = context.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
    let peer = peers.get(&RegionId(context.region_id));
    let accepts = |peer: &PeerState| peer.meta.version() == version && !peer.meta.region.is_in_flashback;
    peer.is_some_and(|peer| accepts(peer) && !peer.proposals.has_pending_admin() && !peer.lease.is_transfer_started())
}

/// Removes the in-memory locks of `keys`.
pub fn remove_memory_locks(shard: &Shard, region: RegionId, keys: &[Bytes]) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|_| !keys.is_empty()) {
        peer.pessimistic_locks.change(|locks| locks.remove_all(keys));
    }
}
