//! Pessimistic locks that stay in their leader's memory, and how they leave it.
//!
//! ```text
//!  lock ───▶ memory ───▶ prewrite: its entry replaces it
//!              │
//!              └───────▶ the region is about to change hands: an entry stores what is there
//! ```
//!
//! Such a lock costs no entry and no disk. Clients may lose it: by a crash of the leader, or an election. The prewrite looks for
//! it, and goes on without it if nobody else has written since its transaction began (`compat/6-transactions.md`, 6.3); a
//! transaction that has written nothing yet loses nothing else.
//!
//! Why nobody takes a lock for another one, or for none:
//! - Memory and log are looked at and changed under the latch of the key, by one core, and a lock is in one of them only
//!   ([`PessimisticLocks`]). So every command sees what it would see if all locks were stored.
//! - What replaces or removes a lock by an entry forgets it here when the entry is applied, and also when nobody knows whether it
//!   will be: the lock is lost then. It stays if there was surely no entry.
//! - A lock is granted here after the checks of a write, in the term in which the key was looked at. With the term it goes.
//! - Before a region is split, merged, flashed back, moved to another shard, or handed to another leader, all of its locks are
//!   stored, each under its latch, as a command of its own would. From before the first of them memory takes no new ones for a
//!   while, so that there is an end. Should that while be over too soon, locks are lost, and nothing else.
//! - A lock that stands behind a split or a merge in the log is refused when it is applied, since it was meant for the region of
//!   before. So its request is not answered before that, though it be `pipelined` ([`Shard::surely_applies`]).
//!
//! Reads do not care: no pessimistic lock stops one.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::{Instant, PeerId, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::{LocksByKey, PessimisticLocks, to_store};
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};

use super::error::RegionError;
use super::peer::{PeerState, Phase};
use super::proposal::Retry;
use super::shard::{Input, Shard};

/// For how long a region whose locks were stored has new ones stored as well. What they were stored for takes less.
const CLOSED_FOR: Duration = Duration::from_secs(3);

/// Locks that one entry stores.
const LOCKS_AT_ONCE: usize = 256;

/// What a store does with pessimistic locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PessimisticConfig {
    /// A request is answered once its locks are in the leader's log, and not only when they are applied
    /// (`pessimistic-txn.pipelined`).
    pub pipelined: bool,
    /// Locks stay in memory where there is room, if they are `pipelined` (`pessimistic-txn.in-memory`).
    pub in_memory: bool,
    /// What those of a region may take (`pessimistic-txn.in-memory-peer-size-limit`).
    pub region_bytes_max: usize,
    /// What those of all regions of the node may take (`pessimistic-txn.in-memory-instance-size-limit`).
    pub node_bytes_max: usize,
}

impl Default for PessimisticConfig {
    /// As TiKV's.
    fn default() -> Self {
        PessimisticConfig { pipelined: true, in_memory: true, region_bytes_max: 512 << 10, node_bytes_max: 100 << 20 }
    }
}

/// One region's locks in memory.
#[derive(Default)]
pub(crate) struct HeldLocks {
    locks: PessimisticLocks,
    /// What those of all regions take, these included.
    node_bytes: Option<Arc<AtomicUsize>>,
    closed_until: Option<Instant>,
    /// They are being stored so that another peer can lead.
    is_leaving: bool,
}

impl HeldLocks {
    fn change<T>(&mut self, change: impl FnOnce(&mut PessimisticLocks) -> T) -> T {
        let before = self.locks.bytes();
        let out = change(&mut self.locks);
        if let Some(node_bytes) = &self.node_bytes {
            node_bytes.fetch_add(self.locks.bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        out
    }

    /// Loses all: another term has begun, or nobody knows any more.
    pub(crate) fn lose(&mut self) {
        self.change(|locks| *locks = PessimisticLocks::default());
        self.closed_until = None;
    }

    /// Loses those outside of `region`, which was split.
    pub(crate) fn keep_inside(&mut self, region: &metapb::Region) {
        self.change(|locks| {
            let is_outside = |key: &Bytes| !base::keys::contains(&region.start_key, &region.end_key, key);
            let outside: Vec<Bytes> = locks.first(usize::MAX).into_iter().filter(is_outside).collect();
            locks.forget(&outside);
        });
    }

    /// Forgets those on `[start, end)`, from which everything has been removed.
    pub(crate) fn forget_range(&mut self, start: &Bytes, end: &Bytes) {
        let removal = Modify::DeleteRange { cf: Cf::Lock, start: start.clone(), end: end.clone() };
        self.change(|locks| locks.forget(&locks.replaced_by(&[removal])));
    }
}

impl PeerState {
    /// Whether a change of the region may be in the log that is not applied yet.
    pub(crate) fn is_changing(&self) -> bool {
        self.waiting.values().any(|waiter| waiter.is_admin)
    }

    /// Whether new locks may stay in memory.
    fn takes_locks(&mut self) -> bool {
        let Some(until) = self.held.closed_until else { return true };
        // On a slow disk a split takes longer than it should, and loses the locks that it cuts off.
        if executor::now() < until || self.is_changing() {
            return false;
        }
        self.held.closed_until = None;
        true
    }
}

impl Drop for HeldLocks {
    fn drop(&mut self) {
        self.lose();
    }
}

impl Shard {
    /// Looks at the locks of `region` that are in memory only. For a command, in the moment of its snapshot.
    pub fn look_beside<T>(&self, region: RegionId, look: impl FnOnce(&PessimisticLocks) -> T) -> T {
        match self.peers.borrow().get(&region) {
            Some(peer) => look(&peer.held.locks),
            None => look(&PessimisticLocks::default()),
        }
    }

    /// What the locks take that are in memory only.
    pub fn lock_memory_bytes(&self) -> usize {
        self.peers.borrow().values().map(|peer| peer.held.locks.bytes()).sum()
    }

    /// Carries out a command's changes in memory, if they are about pessimistic locks there alone. The command has met no
    /// stored lock, and holds the latches of its keys. False: they need an entry.
    ///
    /// # Errors
    /// As a write in `term`.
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
        if peer.phase != Phase::Serving || !peer.takes_locks() || peer.lease.is_handed_over() {
            return Ok(false);
        }
        let taken = peer.held.node_bytes.get_or_insert_with(|| self.outlet.lock_bytes()).load(Ordering::Relaxed);
        let room = region_bytes_max.saturating_sub(peer.held.locks.bytes()).min(node_bytes_max.saturating_sub(taken));
        Ok(peer.held.change(|locks| locks.take(changes, room)))
    }

    /// Whether a write of `context` that raft has taken is carried out unless this leader falls: nothing before it in the log
    /// changes the region, and nobody was told to lead instead.
    ///
    /// Cost: a look at each proposal of the region that is not applied.
    pub fn surely_applies(&self, context: &kvrpcpb::Context) -> bool {
        let peers = self.peers.borrow();
        let version = context.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
        let peer = peers.get(&RegionId(context.region_id));
        let takes_it = |peer: &PeerState| peer.meta.version() == version && !peer.meta.region.is_in_flashback;
        peer.is_some_and(|peer| takes_it(peer) && !peer.is_changing() && !peer.lease.is_handed_over())
    }

    /// The locks of these keys in memory count no more.
    pub fn forget_locks(&self, region: RegionId, keys: &[Bytes]) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region).filter(|_| !keys.is_empty()) {
            peer.held.change(|locks| locks.forget(keys));
        }
    }

    /// Stores the locks of `region` that are in memory only, and has new ones stored at once for a while: it is about to change
    /// hands.
    ///
    /// # Errors
    /// As a write. Some may be stored then.
    pub(crate) async fn store_locks(&self, region: RegionId) -> Result<(), RegionError> {
        let latches = self.outlet.latches();
        loop {
            let keys = {
                let mut peers = self.peers.borrow_mut();
                let Some(peer) = peers.get_mut(&region) else { return Ok(()) };
                peer.held.closed_until = Some(executor::now() + CLOSED_FOR);
                peer.held.locks.first(LOCKS_AT_ONCE)
            };
            if keys.is_empty() {
                return Ok(());
            }
            let _latched = latches.lock(keys.iter().map(|key| &key[..])).await;
            // Their transactions may have gone on meanwhile.
            let locks = self.look_beside(region, |locks| locks.of(&keys));
            self.store_some(region, &locks).await?;
        }
    }

    async fn store_some(&self, region: RegionId, locks: &LocksByKey) -> Result<(), RegionError> {
        let term = self.peers.borrow().get(&region).map(|peer| peer.term);
        let Some((mut context, _)) = self.context_of(region).filter(|_| !locks.is_empty()) else { return Ok(()) };
        // They take no more than the transactions that wait behind them free.
        context.set_disk_full_opt(kvrpcpb::DiskFullOpt::AllowedOnAlreadyFull);
        let stored = self.write_in(term, &context, to_store(locks), true, None, Retry::Safe).await;
        if matches!(stored, Ok(_) | Err(RegionError::Undetermined)) {
            let keys: Vec<Bytes> = locks.keys().cloned().collect();
            self.forget_locks(region, &keys);
        }
        stored.map(drop)
    }

    /// Stores the locks of regions that nobody else can lead: they are there again after a restart.
    pub(crate) async fn store_locks_of_the_lonely(&self) {
        let is_lonely = |peer: &PeerState| peer.raft.is_sole_voter() && !peer.held.locks.is_empty();
        let lonely: Vec<RegionId> =
            self.peers.borrow().iter().filter(|(_, peer)| is_lonely(peer)).map(|(region, _)| *region).collect();
        for region in lonely {
            if let Err(error) = self.store_locks(region).await {
                tracing::debug!(%region, %error, "locks are lost with the process");
            }
        }
    }

    /// Has `to` lead `region` once the locks in memory are stored; false if there are none.
    pub(crate) fn store_before_transfer(self: &Rc<Self>, region: RegionId, to: PeerId) -> bool {
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region).filter(|peer| !peer.held.locks.is_empty()) else { return false };
        if !std::mem::replace(&mut peer.held.is_leaving, true) {
            let shard = self.clone();
            executor::spawn_local(Class::Raft, async move {
                let stored = shard.store_locks(region).await;
                if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
                    peer.held.is_leaving = false;
                }
                match stored {
                    Ok(()) => shard.push(Input::Transfer { region, to }),
                    // Whoever wants another leader asks again.
                    Err(error) => tracing::debug!(%region, %error, "locks cannot be stored for the next leader"),
                }
            });
        }
        true
    }
}
