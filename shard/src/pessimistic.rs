//! In-memory pessimistic locks, and how they are persisted.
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
//! - A split, merge, flashback, migration or leader transfer first persists all locks, each under its latch. Memory
//!   accepts no new locks for a while, so that this terminates. If that time is too short, only locks are lost.
//! - A lock entry behind a split or merge fails at apply because its epoch is stale. Its request therefore waits for
//!   the apply even if `pipelined` is set ([`Shard::will_apply`]).
//!
//! Reads are unaffected, because pessimistic locks never block them.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::{Instant, PeerId, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::{LocksByKey, PessimisticLocks as LockTable, to_store};
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};

use super::error::RegionError;
use super::peer::{PeerState, Phase};
use super::proposal::Retry;
use super::shard::{Input, Shard};

/// How long new locks bypass memory after a region's locks are persisted. The operation that follows takes less time.
const SUSPEND_DURATION: Duration = Duration::from_secs(3);

const LOCKS_PER_ENTRY: usize = 256;

/// Settings for pessimistic locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PessimisticConfig {
    /// Respond once the locks are in the leader's log, without waiting for the apply (`pessimistic-txn.pipelined`).
    pub pipelined: bool,
    /// Keep locks in memory within the limits below. Requires `pipelined` (`pessimistic-txn.in-memory`).
    pub in_memory: bool,
    /// Memory limit per region (`pessimistic-txn.in-memory-peer-size-limit`).
    pub region_bytes_max: usize,
    /// Memory limit per node (`pessimistic-txn.in-memory-instance-size-limit`).
    pub node_bytes_max: usize,
}

impl Default for PessimisticConfig {
    /// TiKV's defaults.
    fn default() -> Self {
        PessimisticConfig { pipelined: true, in_memory: true, region_bytes_max: 512 << 10, node_bytes_max: 100 << 20 }
    }
}

/// One region's in-memory locks.
#[derive(Default)]
pub(crate) struct PessimisticLocks {
    locks: LockTable,
    /// The node's total, including these locks.
    node_bytes: Option<Arc<AtomicUsize>>,
    suspended_until: Option<Instant>,
    /// The locks are being persisted for a leader transfer.
    is_transferring: bool,
}

impl PessimisticLocks {
    fn change<T>(&mut self, change: impl FnOnce(&mut LockTable) -> T) -> T {
        let before = self.locks.bytes();
        let out = change(&mut self.locks);
        if let Some(node_bytes) = &self.node_bytes {
            node_bytes.fetch_add(self.locks.bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        out
    }

    /// Drops all locks, as after a term change.
    pub(crate) fn clear(&mut self) {
        self.change(|locks| *locks = LockTable::default());
        self.suspended_until = None;
    }

    /// Drops the locks outside `region` after a split.
    pub(crate) fn retain_in_region(&mut self, region: &metapb::Region) {
        self.change(|locks| {
            let is_outside = |key: &Bytes| !base::keys::contains(&region.start_key, &region.end_key, key);
            let outside: Vec<Bytes> = locks.first(usize::MAX).into_iter().filter(is_outside).collect();
            locks.forget(&outside);
        });
    }

    /// Drops the locks in `[start, end)` after a range deletion.
    pub(crate) fn remove_range(&mut self, start: &Bytes, end: &Bytes) {
        let removal = Modify::DeleteRange { cf: Cf::Lock, start: start.clone(), end: end.clone() };
        self.change(|locks| locks.forget(&locks.replaced_by(&[removal])));
    }
}

impl PeerState {
    /// Returns whether an admin command is proposed and not yet applied.
    pub(crate) fn has_pending_admin(&self) -> bool {
        self.waiting.values().any(|waiter| waiter.is_admin)
    }

    fn accepts_memory_locks(&mut self) -> bool {
        let Some(until) = self.pessimistic_locks.suspended_until else { return true };
        // On a slow disk a split can outlast the suspension, and would lose its children's locks.
        if executor::now() < until || self.has_pending_admin() {
            return false;
        }
        self.pessimistic_locks.suspended_until = None;
        true
    }
}

impl Drop for PessimisticLocks {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Shard {
    /// Calls `inspect` with the in-memory locks of `region`. A command does this together with taking its snapshot.
    pub fn with_memory_locks<T>(&self, region: RegionId, inspect: impl FnOnce(&LockTable) -> T) -> T {
        match self.peers.borrow().get(&region) {
            Some(peer) => inspect(&peer.pessimistic_locks.locks),
            None => inspect(&LockTable::default()),
        }
    }

    /// Returns the bytes used by in-memory locks.
    pub fn lock_memory_bytes(&self) -> usize {
        self.peers.borrow().values().map(|peer| peer.pessimistic_locks.locks.bytes()).sum()
    }

    /// Applies a command's changes in memory if they affect only in-memory pessimistic locks. Returns false if they
    /// need a Raft entry. The caller holds the keys' latches and has found no persisted lock.
    ///
    /// # Errors
    /// Those of a write in `term`.
    pub fn keep_in_memory(
        &self,
        term: Option<u64>,
        context: &kvrpcpb::Context,
        changes: &[Modify],
    ) -> Result<bool, RegionError> {
        let PessimisticConfig { pipelined, in_memory, region_bytes_max, node_bytes_max } = self.config.pessimistic;
        if !pipelined || !in_memory || changes.iter().any(|change| change.cf() != Cf::Lock) {
            return Ok(false);
        }
        let region = RegionId(context.region_id);
        let mut peers = self.peers.borrow_mut();
        let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.check_write(term, peer, context)?;
        if peer.phase != Phase::Serving || !peer.accepts_memory_locks() || peer.lease.is_transfer_started() {
            return Ok(false);
        }
        let node_bytes =
            peer.pessimistic_locks.node_bytes.get_or_insert_with(|| self.outlet.lock_bytes()).load(Ordering::Relaxed);
        let quota = region_bytes_max
            .saturating_sub(peer.pessimistic_locks.locks.bytes())
            .min(node_bytes_max.saturating_sub(node_bytes));
        Ok(peer.pessimistic_locks.change(|locks| locks.take(changes, quota)))
    }

    /// Returns whether a proposed write of `context` will be applied unless this leader fails: no earlier entry changes
    /// the region, and no leader transfer has started.
    ///
    /// Takes time linear in the region's pending proposals.
    pub fn will_apply(&self, context: &kvrpcpb::Context) -> bool {
        let peers = self.peers.borrow();
        let version = context.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
        let peer = peers.get(&RegionId(context.region_id));
        let accepts = |peer: &PeerState| peer.meta.version() == version && !peer.meta.region.is_in_flashback;
        peer.is_some_and(|peer| accepts(peer) && !peer.has_pending_admin() && !peer.lease.is_transfer_started())
    }

    /// Removes the in-memory locks of `keys`.
    pub fn remove_memory_locks(&self, region: RegionId, keys: &[Bytes]) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region).filter(|_| !keys.is_empty()) {
            peer.pessimistic_locks.change(|locks| locks.forget(keys));
        }
    }

    /// Persists the in-memory locks of `region` before it or its leader changes, and suspends in-memory locking.
    ///
    /// # Errors
    /// Those of a write. Some locks may have been persisted.
    pub(crate) async fn persist_locks(&self, region: RegionId) -> Result<(), RegionError> {
        let latches = self.outlet.latches();
        loop {
            let keys = {
                let mut peers = self.peers.borrow_mut();
                let Some(peer) = peers.get_mut(&region) else { return Ok(()) };
                peer.pessimistic_locks.suspended_until = Some(executor::now() + SUSPEND_DURATION);
                peer.pessimistic_locks.locks.first(LOCKS_PER_ENTRY)
            };
            if keys.is_empty() {
                return Ok(());
            }
            let _latched = latches.lock(keys.iter().map(|key| &key[..])).await;
            // Their transactions may have released some locks during the wait.
            let locks = self.with_memory_locks(region, |locks| locks.of(&keys));
            self.persist_lock_batch(region, &locks).await?;
        }
    }

    async fn persist_lock_batch(&self, region: RegionId, locks: &LocksByKey) -> Result<(), RegionError> {
        let term = self.peers.borrow().get(&region).map(|peer| peer.term);
        let Some((mut context, _)) = self.context_of(region).filter(|_| !locks.is_empty()) else { return Ok(()) };
        // Allowed on a full disk: the locks take no more space than the transactions behind them free.
        context.set_disk_full_opt(kvrpcpb::DiskFullOpt::AllowedOnAlreadyFull);
        let stored = self.write_in_term(term, &context, to_store(locks), true, None, Retry::Safe).await;
        if matches!(stored, Ok(_) | Err(RegionError::Undetermined)) {
            let keys: Vec<Bytes> = locks.keys().cloned().collect();
            self.remove_memory_locks(region, &keys);
        }
        stored.map(drop)
    }

    /// Persists the locks of sole voters, so that they survive a restart.
    pub(crate) async fn persist_sole_voter_locks(&self) {
        let needs_persist = |peer: &PeerState| peer.raft.is_sole_voter() && !peer.pessimistic_locks.locks.is_empty();
        let regions: Vec<RegionId> =
            self.peers.borrow().iter().filter(|(_, peer)| needs_persist(peer)).map(|(region, _)| *region).collect();
        for region in regions {
            if let Err(error) = self.persist_locks(region).await {
                tracing::debug!(%region, %error, "failed to persist pessimistic locks at shutdown");
            }
        }
    }

    /// Persists the in-memory locks and then transfers the leadership to `to`. Returns false if there are no locks.
    pub(crate) fn persist_locks_before_transfer(self: &Rc<Self>, region: RegionId, to: PeerId) -> bool {
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region).filter(|peer| !peer.pessimistic_locks.locks.is_empty()) else {
            return false;
        };
        if !std::mem::replace(&mut peer.pessimistic_locks.is_transferring, true) {
            let shard = self.clone();
            executor::spawn_local(Class::Raft, async move {
                let stored = shard.persist_locks(region).await;
                if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
                    peer.pessimistic_locks.is_transferring = false;
                }
                match stored {
                    Ok(()) => shard.push(Input::TransferLeader { region, to }),
                    // The requester retries the transfer.
                    Err(error) => tracing::debug!(%region, %error, "failed to persist locks for a leader transfer"),
                }
            });
        }
        true
    }
}
