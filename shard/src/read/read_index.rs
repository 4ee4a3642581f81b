//! Waits for a leader's lease, for a read index, or for an index to be applied.

use base::{RegionId, TimeStamp};
use futures_channel::oneshot;

use crate::peer::{PeerState, Phase, READ_INDEX_TIMEOUT, ReadReply};
use crate::state::{Input, Shard, wake};
use crate::types::{InjectedBug, ReadyBatch, RegionError};

/// Waits until the local leader of `region` may read. Returns at once on other peers, which [`Shard::read`]
/// rejects. The caller must call [`Shard::read`] before its next await.
///
/// # Errors
/// [`RegionError::NotLeader`] if the peer loses its leadership or no quorum responds in time.
pub async fn wait_for_lease(shard: &Shard, region: RegionId) -> Result<(), RegionError> {
    wait_for_lease_at(shard, region, TimeStamp::MAX).await
}

/// Like [`wait_for_lease`], for a read at `ts`. A timestamp from after the lease's end shows that the machine may have
/// been paused with all of its clocks, so the read asks a quorum.
///
/// # Errors
/// As [`wait_for_lease`].
pub async fn wait_for_lease_at(shard: &Shard, region: RegionId, ts: TimeStamp) -> Result<(), RegionError> {
    let must_wait = shard.peers.find(region).is_ok_and(|peer| start_client_read(shard, &peer, ts));
    if must_wait { read_index(shard, region).await.map(drop) } else { Ok(()) }
}

/// Like [`wait_for_lease`], for background work, which neither renews the lease ahead nor keeps the region awake.
///
/// # Errors
/// As [`wait_for_lease`].
pub async fn confirm_leadership(shard: &Shard, region: RegionId) -> Result<(), RegionError> {
    let must_wait = shard.peers.find(region).is_ok_and(|peer| needs_read_index(shard, &peer, None));
    if must_wait { read_index(shard, region).await.map(drop) } else { Ok(()) }
}

/// Returns whether [`wait_for_lease`] would wait. Counts as a read, for which the lease is renewed ahead.
pub fn lacks_lease(shard: &Shard, region: RegionId) -> bool {
    shard.peers.find(region).is_ok_and(|peer| start_client_read(shard, &peer, TimeStamp::MAX))
}

/// Like [`lacks_lease`], for reads with timestamps. Unless it is lacking, returns the first that the lease cannot serve.
pub fn lease_end(shard: &Shard, region: RegionId) -> Option<TimeStamp> {
    let peer = shard.peers.find(region).ok()?;
    (!start_client_read(shard, &peer, TimeStamp::MAX)).then(|| peer.lease_end(&shard.ctx))
}

/// Records a client's read, and returns whether it must wait for a read index.
fn start_client_read(shard: &Shard, peer: &PeerState, ts: TimeStamp) -> bool {
    let must_wait = needs_read_index(shard, peer, Some(ts));
    if peer.is_leader() {
        peer.lease.record_read();
    }
    must_wait
}

fn needs_read_index(shard: &Shard, peer: &PeerState, ts: Option<TimeStamp>) -> bool {
    let may_read = || peer.may_read(&shard.ctx) && ts.is_none_or(|ts| peer.lease_covers(&shard.ctx, ts));
    peer.can_serve() && !may_read() && !shard.ctx.config.is_injected(InjectedBug::LeaseUnchecked)
}

/// Gets a read index from the leader and waits until the local peer has applied it.
///
/// # Errors
/// [`RegionError::NotLeader`] if no leader is known, the leader changes, or the request times out.
pub(crate) async fn read_index(shard: &Shard, region: RegionId) -> Result<u64, RegionError> {
    if let Some(peer) = shard.peers.borrow().get(&region) {
        shard.check_stall(peer)?;
    }
    let (reply, receiver) = oneshot::channel();
    shard.inbox.push(Input::Read { region, reply });
    match executor::timeout(READ_INDEX_TIMEOUT, receiver).await {
        Ok(result) => result.map_err(|_| RegionError::Closing)?,
        Err(_) => Err(RegionError::NotLeader { region, leader: None }),
    }
}

/// Waits until the local peer has applied `index`.
///
/// # Errors
/// [`RegionError::NotLeader`] if the leader changes or the wait times out.
pub(crate) async fn wait_applied(shard: &Shard, region: RegionId, index: u64) -> Result<(), RegionError> {
    let (reply, receiver) = oneshot::channel();
    {
        let mut peers = shard.peers.borrow_mut();
        let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
        if shard.readable_index(peer) >= index {
            return Ok(());
        }
        if !peer.lease.awaits_apply() {
            shard.inbox.push(Input::ApplyDelayed);
        }
        peer.lease.await_apply(index, reply);
    }
    match executor::timeout(READ_INDEX_TIMEOUT, receiver).await {
        Ok(result) => result.map_err(|_| RegionError::Closing)?.map(drop),
        Err(_) => Err(RegionError::NotLeader { region, leader: None }),
    }
}

/// Queues a read, and sends a ReadIndex request unless one is pending.
pub(crate) fn step_read(shard: &Shard, region: RegionId, reply: ReadReply, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    if let Some(peer) = peers.get_mut(&region) {
        wake(shard, peer);
        if !peer.is_leader() {
            peer.hibernation.postpone();
        }
    }
    let is_ready = |peer: &PeerState| peer.role.leader.is_some() && peer.phase == Phase::Serving;
    let Some(peer) = peers.get_mut(&region).filter(|peer| is_ready(peer)) else {
        let unknown = RegionError::NotLeader { region, leader: None };
        let error = peers.get(&region).map_or(unknown, PeerState::not_leader);
        let _ = reply.send(Err(error));
        return;
    };
    peer.lease.queue(reply);
    peer.send_read_index(&shard.ctx, ready);
}
