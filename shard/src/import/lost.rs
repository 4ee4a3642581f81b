//! Recovers a region in which peers lack the files of a committed import. Such a peer is *stranded* at the entry.
//!
//! | Who can still apply the entry | Recovery |
//! |---|---|
//! | The leader | A stranded follower requests a snapshot |
//! | A peer, and no leader can be elected | A stranded peer requests a snapshot from each peer in turn |
//! | Another voter | The leader transfers its leadership, and continues as a follower |
//! | Only a learner, or a voter that refuses to lead | The leader requests a snapshot from it |
//! | No peer | All peers *give up* the import for good. The leader skips it, and the others request snapshots. |
//!
//! No admin command follows an import until a leader has applied it. If no voter has, the region's peers and range are
//! therefore still those of the entry, and no client has seen the import succeed.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId, StoreId};
use executor::Class;
use futures_util::future::join_all;
use proto::basalt::{ImportPeerClient, ImportProgress, StagedFiles};
use proto::metapb::{self, PeerRole};
use proto::rpc::Status;

use crate::import::confirm::{call, region_of};
use crate::import::on_shard;
use crate::peer::{PausedImport, PeerState, Phase};
use crate::router::core::CoreHost;
use crate::state::{ImportId, PeerInput, Shard};
use crate::types::{InjectedBug, RegionError, busy};

/// Time between two attempts of a stranded peer.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Makes one attempt to get a stranded peer past `paused`.
pub(super) fn attempt_recovery(shard: &Rc<Shard>, import: ImportId, peer: &PeerState, paused: &mut PausedImport) {
    paused.attempts += 1;
    if !peer.is_leader() {
        return request_snapshot(shard, peer, paused.attempts);
    }
    let others: Vec<_> = peer.meta.region.peers.iter().filter(|other| other.id != peer.meta.peer.id).copied().collect();
    // A voter that is stranded too refuses the transfer, so each attempt tries the next one.
    let voters: Vec<_> = others.iter().filter(|other| !is_learner(other)).collect();
    if let Some(index) = paused.attempts.checked_rem(voters.len()) {
        shard.inbox.push(PeerInput::TransferLeader { region: import.region, to: PeerId(voters[index].id) });
    }
    if std::mem::replace(&mut paused.is_asking, true) {
        return;
    }
    let files = StagedFiles { ssts: paused.ingest.ssts.clone(), after: peer.meta.applied_index, ..Default::default() };
    let (shard, term, attempt) = (shard.clone(), peer.raft.term(), paused.attempts);
    executor::spawn_local(Class::Background, async move {
        let is_lost = ask_peers(&shard, import.region, &others, &files, attempt).await;
        let mut peers = shard.peers.borrow_mut();
        let paused = peers.get_mut(&import.region).and_then(|peer| peer.imports.paused.as_mut());
        if let Some(paused) = paused.filter(|paused| paused.pause == import.pause) {
            (paused.is_asking, paused.skips_in_term) = (false, is_lost.then_some(term));
        }
    });
}

/// Asks the leader for a snapshot. Without one, also asks the other peers in turn: an election may need this peer,
/// which has the longest log, but Raft does not let it campaign before it has applied its conf changes.
fn request_snapshot(shard: &Shard, peer: &PeerState, attempt: usize) {
    let send = |(store, request)| shard.ctx.transport.send_raft(store, request);
    peer.snapshot_request().into_iter().for_each(send);
    if peer.role.leader.is_some() && executor::now().since(peer.role.leader_seen_at) < RETRY_INTERVAL {
        return;
    }
    // The peers that have made contact include those that the unapplied entries add.
    let known = peer.meta.region.peers.iter().chain(peer.replication.contacts.peer_cache.values());
    let others: Vec<_> = known.filter(|other| other.id != peer.meta.peer.id).collect();
    let next = attempt.checked_rem(others.len()).and_then(|index| peer.snapshot_request_to(others[index].id));
    next.into_iter().for_each(send);
}

/// Returns whether a stranded peer skips the import.
///
/// Two peers must never both skip it, because a crash may have left different parts of it in their engines. A leader
/// does not give up for another one, and skips only in the term in which it has asked.
pub(super) fn may_skip(shard: &Shard, peer: &PeerState, paused: &PausedImport) -> bool {
    peer.meta.region.peers.len() == 1
        || (peer.is_leader() && paused.skips_in_term == Some(peer.raft.term()))
        || shard.ctx.config.is_injected(InjectedBug::ImportSkipsLostFile)
}

/// Asks the leader's `others` to give up, and returns whether all peers have. Requests a snapshot from a peer that has
/// applied the import, unless a transfer to one may still succeed.
async fn ask_peers(
    shard: &Shard,
    region: RegionId,
    others: &[metapb::Peer],
    files: &StagedFiles,
    attempt: usize,
) -> bool {
    let ask = async |other: &metapb::Peer| {
        let progress = call(shard, StoreId(other.store_id), ImportPeerClient::give_up, files).await;
        let progress = progress.inspect_err(|status| {
            tracing::warn!(%region, store = other.store_id, %status, "failed to ask a peer about a lost import");
        });
        (*other, progress.unwrap_or_default())
    };
    let responses = join_all(others.iter().map(ask)).await;
    if responses.iter().all(|(_, progress)| progress.has_given_up) {
        return give_up_on(shard, region, files, true).await.is_ok_and(|progress| progress.has_given_up);
    }
    let donors: Vec<_> = responses.iter().filter(|(_, progress)| progress.has_applied).map(|(peer, _)| peer).collect();
    // A voter refuses the transfer for good if it is stranded at a later import, since it then waits for this leader.
    let may_transfer = attempt <= others.len() && !donors.iter().all(|donor| is_learner(donor));
    if let Some(index) = attempt.checked_rem(donors.len()).filter(|_| !may_transfer)
        && let Ok(peer) = shard.peers.find(region)
        && peer.imports.is_stranded()
        && let Some((store, request)) = peer.snapshot_request_to(donors[index].id)
    {
        shard.ctx.transport.send_raft(store, request);
    }
    false
}

/// Serves `GiveUp`.
///
/// # Errors
/// UNAVAILABLE if the node has no such peer, or cannot record the decision.
pub async fn give_up(host: &CoreHost, files: StagedFiles) -> Result<ImportProgress, Status> {
    let region = region_of(&files);
    let work = async move |shard: Rc<Shard>| give_up_on(&shard, region, &files, false).await;
    on_shard(host, region, RegionError::Closing, work).await.map_err(|error| Status::unavailable(error.to_string()))
}

/// Gives up the import if the peer cannot apply it. The decision is durable, so it holds even if a client stages the
/// files again. `is_own_request` is set if the peer is the leader that asks.
async fn give_up_on(
    shard: &Shard,
    region: RegionId,
    files: &StagedFiles,
    is_own_request: bool,
) -> Result<ImportProgress, RegionError> {
    let before = progress(&*shard.peers.find(region)?, files.after, is_own_request);
    // An import needs all its files, so it is enough to revoke one.
    let Some(sst) = files.ssts.first().filter(|_| before.has_given_up).cloned() else { return Ok(before) };
    let (staging, engine) = (shard.ctx.resources.staging.clone(), shard.ctx.engine.clone());
    let revoked = executor::blocking(Class::Background, move || staging.revoke(&engine, sst)).await;
    revoked.map_err(|error| busy(&error.to_string()))?;

    let mut peers = shard.peers.borrow_mut();
    let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
    let after = progress(peer, files.after, is_own_request);
    if let Some(paused) = peer.imports.paused.as_mut().filter(|_| after.has_given_up) {
        // A verification that is still running may have found the files.
        paused.has_given_up = true;
    }
    Ok(after)
}

/// Returns what `peer` reports about the import that follows the index `after`, once its files are revoked.
fn progress(peer: &PeerState, after: u64, is_own_request: bool) -> ImportProgress {
    let has_applied = peer.meta.applied_index > after;
    let has_given_up = match peer.phase {
        Phase::Serving => {
            peer.meta.applied_index == after && peer.imports.is_stranded() && peer.is_leader() == is_own_request
        }
        // Such a peer serves nothing until it is replaced. A voter may have acknowledged what it has applied.
        Phase::Corrupt | Phase::Diverged => !has_applied || is_learner(&peer.meta.peer),
        _ => false,
    };
    ImportProgress { has_given_up, has_applied: has_applied && peer.phase == Phase::Serving }
}

fn is_learner(peer: &metapb::Peer) -> bool {
    peer.role() == PeerRole::Learner
}
