//! Writes in-memory pessimistic locks to the Raft log before their region or its leader changes.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::{LocksByKey, to_modifies};
use proto::kvrpcpb;

use crate::locks::memory::{remove_memory_locks, with_pessimistic_locks};
use crate::peer::PeerState;
use crate::state::propose::WriteOptions;
use crate::state::{PeerInput, Shard};
use crate::types::{RegionError, busy};

/// How long new locks go to the Raft log instead of memory after `persist_locks`. The split, merge or other operation
/// that follows normally finishes within this time.
const SUSPEND_DURATION: Duration = Duration::from_secs(3);

const LOCKS_PER_ENTRY: usize = 256;

/// Persists the in-memory locks of `region` before it or its leader changes, and suspends in-memory locking.
///
/// Must not be cancelled: that would release the latches during the write, and leave the locks in both places.
///
/// # Errors
/// Those of a write. Some locks may have been persisted.
pub(crate) async fn persist_locks(shard: &Shard, region: RegionId) -> Result<(), RegionError> {
    let latches = &shard.latches;
    loop {
        let keys = {
            let mut peers = shard.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region) else { return Ok(()) };
            if peer.is_blocked() && !peer.pessimistic_locks.locks.is_empty() {
                return Err(busy("the leader cannot apply its log"));
            }
            peer.pessimistic_locks.suspended_until = Some(executor::now() + SUSPEND_DURATION);
            peer.pessimistic_locks.locks.first_keys(LOCKS_PER_ENTRY)
        };
        if keys.is_empty() {
            return Ok(());
        }
        let _latched = latches.lock(keys.iter().map(|key| &key[..])).await;
        // Their transactions may have released some locks during the wait.
        let locks = with_pessimistic_locks(shard, region, |locks| locks.get_all(&keys));
        persist_lock_batch(shard, region, &locks).await?;
    }
}

/// Writes `locks` in one entry, and drops them from memory unless the write definitely failed.
async fn persist_lock_batch(shard: &Shard, region: RegionId, locks: &LocksByKey) -> Result<(), RegionError> {
    let term = shard.peers.borrow().get(&region).map(|peer| peer.role.term);
    let Some((mut context, _)) = shard.context_of(region).filter(|_| !locks.is_empty()) else { return Ok(()) };
    // Allowed on a full disk: the locks take no more space than their transactions free.
    context.set_disk_full_opt(kvrpcpb::DiskFullOpt::AllowedOnAlreadyFull);
    let options = WriteOptions { term, has_read: true, ..Default::default() };
    let stored = shard.write_with(&context, to_modifies(locks), options).await;
    if matches!(stored, Ok(_) | Err(RegionError::Undetermined)) {
        let keys: Vec<Bytes> = locks.keys().cloned().collect();
        remove_memory_locks(shard, region, &keys);
    }
    stored.map(drop)
}

/// Persists the locks of sole voters, so that they survive a restart.
pub(crate) async fn persist_sole_voter_locks(shard: &Shard) {
    let needs_persist = |peer: &PeerState| peer.raft.is_sole_voter() && !peer.pessimistic_locks.locks.is_empty();
    let regions: Vec<RegionId> =
        shard.peers.borrow().iter().filter(|(_, peer)| needs_persist(peer)).map(|(region, _)| *region).collect();
    for region in regions {
        if let Err(error) = persist_locks(shard, region).await {
            tracing::debug!(%region, %error, "failed to persist pessimistic locks at shutdown");
        }
    }
}

/// Persists the in-memory locks and then transfers the leadership to `to`. Returns false if there are no locks.
///
/// Also returns false for a leader that cannot apply its log. It loses its locks, as in a crash: their write would never end.
pub(crate) fn persist_locks_before_transfer(shard: &Rc<Shard>, region: RegionId, to: PeerId) -> bool {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) =
        peers.get_mut(&region).filter(|peer| !peer.pessimistic_locks.locks.is_empty() && !peer.is_blocked())
    else {
        return false;
    };
    if !std::mem::replace(&mut peer.pessimistic_locks.is_transferring, true) {
        let shard = shard.clone();
        executor::spawn_local(Class::Raft, async move {
            let stored = persist_locks(&shard, region).await;
            if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
                peer.pessimistic_locks.is_transferring = false;
            }
            match stored {
                Ok(()) => shard.inbox.push(PeerInput::TransferLeader { region, to }),
                // The requester retries the transfer.
                Err(error) => tracing::debug!(%region, %error, "failed to persist locks for a leader transfer"),
            }
        });
    }
    true
}
