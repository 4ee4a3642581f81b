//! Migration of a region between two shards of a node.
//!
//! ```text
//!  source (drives)                              target
//!  ──────────────── prepare ──────────────▶  clear the range
//!  snapshot ─────── data, in chunks ──────▶  write
//!  transfer leadership, unless sole voter
//!  request a migration permit
//!  freeze: reject writes, drain
//!  ──────────────── delta ────────────────▶  write
//!  ───── install, with the log's tail ────▶  flush, log the peer's record; inactive
//!  flush, log the departure, erase
//!  ──────────────── route, activate ──────▶  campaign, serve
//!  flush; the region may migrate again
//! ```
//!
//! A small region or a merge source skips the pre-copy: it is frozen before it is copied.
//!
//! A sole voter applies its whole log first, and accepts no writes while frozen. Any other peer drops Raft messages
//! while frozen, and its region continues without it. A leader transfers its leadership first and reclaims it later.
//!
//! A crash before the target's record leaves orphan data at the target, which recovery erases. A crash after it leaves
//! two copies, and the higher migration number wins. The final flush makes it safe to migrate back: recovery cannot
//! replay the old entries over the returned data.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Instant, PeerId, RegionId, ShardId};
use bytes::Bytes;
use executor::Class;
use futures_channel::oneshot;
use futures_util::TryFutureExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::future::{join, try_join};
use mvcc::Cf;
use proto::metapb;

use super::ahead::{catch_up, precopy, send_delta};
use super::directory::MigrationTicket;
use super::error::RegionError;
use super::host::CoreHost;
use super::lifecycle::Departure;
use super::mail::{Control, MigrationError, Reply, ReplyReceiver, reply};
use super::peer::PeerState;
use super::records::PeerRecord;
use super::shard::{Input, Shard};
use engine::{EncodedBatch, EngineSnapshot, Tier, WriteError, WriteMode, data_range};
use raftlog::LogEntry;

/// Bytes of keys and values per chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum chunks in flight. The source reads the next chunk while the target writes earlier ones.
const CHUNKS_IN_FLIGHT: usize = 4;
/// Timeout and poll interval for the leader transfer and the permit.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(3);
const STEP_DOWN_PAUSE: Duration = Duration::from_millis(20);
/// Permit refusals to tolerate. Another migrating peer may be back soon.
const REFUSALS_MAX: u32 = 20;

type Entries = Vec<(Cf, Bytes, Bytes)>;

/// Migrates `ticket.region` from a shard of this core, and returns when both sides have finished. `at_once` is for a
/// merge source, whose other peers may be gone: it waits for neither a leader nor a permit.
///
/// # Errors
/// See [`MigrationError`]. The region serves at the source again, unless the process is shutting down.
pub fn migrate<'a>(
    host: &'a Rc<CoreHost>,
    ticket: &'a MigrationTicket,
    at_once: bool,
) -> LocalBoxFuture<'a, Result<(), MigrationError>> {
    Box::pin(async move {
        let source = host.shard(ticket.source).ok_or(RegionError::RegionNotFound(ticket.region))?;
        let result = run_migration(host, &source, ticket, at_once).await;
        // Without a reply the target may own the region durably, so the source must stay frozen.
        if let Err(error) = &result
            && !matches!(error, MigrationError::Closing)
        {
            source.discard_delta(ticket.region);
            source.push(Input::Unfreeze(ticket.region));
            let (shard, region) = (ticket.target, ticket.region);
            let cancelled =
                call_core(host, host.core_of(shard), |reply| Control::MigrationCancel { shard, region, reply }).await;
            if let Err(why) = cancelled {
                // The data is harmless, and the next start removes it.
                tracing::warn!(%region, %shard, %why, "failed to erase the data of a cancelled migration");
            }
        }
        result
    })
}

async fn run_migration(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    at_once: bool,
) -> Result<(), MigrationError> {
    let (shard, region) = (ticket.target, ticket.region);
    let is_precopied = precopy(host, source, ticket, at_once).await?;
    let was_leader = step_down(source, region, at_once, true).await?;
    source.persist_locks(region).await?;
    if is_precopied {
        catch_up(host, source, ticket).await?;
    }
    let frozen = executor::now();
    let (reply, receiver) = oneshot::channel();
    source.push(Input::Freeze { region, reply });
    let mut departure = receiver.await.map_err(|_| MigrationError::Closing)??;
    departure.record.migration_number = ticket.migration_number;
    // Children of earlier splits must be durable before the log drops the region's entries.
    // The flush may wait for disk space. It runs concurrently, so that a failure at the target unfreezes at once.
    let flushed = source.flush().map_err(|_| MigrationError::Closing);
    try_join(install_at_target(host, source, ticket, is_precopied, departure), flushed).await?;
    // Requests go to the target, which holds them until the peer is activated.
    host.update_routes(&[(region, Some(shard))]);
    let (reply, receiver) = oneshot::channel();
    source.push(Input::MigrateOut { region, reply });
    receiver.await.map_err(|_| MigrationError::Closing)??;
    host.control(host.core_of(shard), Control::MigrationActivate { shard, region, was_leader });
    let pause = executor::now().since(frozen);
    tracing::debug!(%region, ?pause, is_precopied, "region migrated to another shard");
    // The region map must learn the new shard before it releases the region. A closing core releases nothing.
    let arrived = |reply| Control::MigrationCommit { ticket: ticket.clone(), reply };
    let (flushed, _) = join(source.flush(), call_core(host, CoreId(0), arrived)).await;
    Ok(flushed?)
}

/// Transfers the leadership if needed, and obtains a migration permit. Returns whether the peer was the leader. With
/// `migrates_now` false, it only checks that the peer could migrate.
///
/// The region needs a leader and a quorum without this peer: an election may need its vote, and a new leader its first
/// response. If two of three peers migrated at once, writes would stop until one had finished.
pub(crate) async fn step_down(
    source: &Rc<Shard>,
    region: RegionId,
    at_once: bool,
    migrates_now: bool,
) -> Result<bool, MigrationError> {
    let started = executor::now();
    let (mut was_leader, mut refusals) = (false, 0);
    loop {
        let step = {
            let peers = source.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            let is_merge_source = at_once || peer.meta.merge.is_some();
            next_step(role_of(peer, is_merge_source), was_leader, is_merge_source)
        };
        match step {
            Step::Proceed => return Ok(was_leader),
            Step::TransferLeader(_) if !migrates_now => return Ok(was_leader),
            Step::TransferLeader(transferee) => {
                source.transfer_leader(region, transferee);
                was_leader = true;
            }
            Step::RequestPermit => match source.request_permit(region).await {
                Ok(true) => {
                    if !migrates_now {
                        source.push(Input::Unfreeze(region));
                    }
                    return Ok(was_leader);
                }
                Ok(false) => refusals += 1,
                // The peer is the leader again, or there is none. The next iteration handles both.
                Err(_) => {}
            },
            Step::Wait => {}
            Step::Abort => return Err(RegionError::NotLeader { region, leader: None }.into()),
        }
        if refusals > REFUSALS_MAX || executor::now().since(started) > STEP_DOWN_LIMIT {
            let reason = "the region has no quorum without this peer".into();
            return Err(RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into());
        }
        executor::sleep(STEP_DOWN_PAUSE).await;
    }
}

/// The Raft role of a peer that is about to migrate.
#[derive(Clone, Copy, Debug)]
enum Role {
    SoleVoter,
    /// Carries the transferee, if one is up to date and the region has a quorum without this peer.
    Leader(Option<PeerId>),
    Follower,
    /// The peer knows no leader.
    Leaderless,
    /// A former leader with writes whose outcome is still unknown.
    Undecided,
}

/// A leader that the quorum needs gets no transferee, unless it is a merge source. Otherwise two peers that want to
/// migrate would pass the leadership back and forth, and neither would keep it long enough to replace a lost third.
fn role_of(peer: &PeerState, is_merge_source: bool) -> Role {
    match peer.leader {
        _ if peer.raft.is_sole_voter() => Role::SoleVoter,
        _ if !peer.is_leader() && peer.has_undecided_writes() => Role::Undecided,
        None => Role::Leaderless,
        Some(_) if peer.is_leader() => {
            Role::Leader(peer.transferee().filter(|_| is_merge_source || peer.can_spare_itself()))
        }
        Some(_) => Role::Follower,
    }
}

/// The next action of [`step_down`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Proceed,
    TransferLeader(PeerId),
    RequestPermit,
    Wait,
    Abort,
}

fn next_step(role: Role, was_leader: bool, is_merge_source: bool) -> Step {
    match role {
        Role::SoleVoter => Step::Proceed,
        Role::Undecided => Step::Wait,
        Role::Leader(transferee) => transferee.map_or(Step::Wait, Step::TransferLeader),
        // A merge source accepts no writes, so it delays none. It must not wait for a leader either: if the other peers
        // have already merged, none is ever elected.
        Role::Follower | Role::Leaderless if is_merge_source => Step::Proceed,
        Role::Follower => Step::RequestPermit,
        // The transferee may not have won yet.
        Role::Leaderless if was_leader => Step::Wait,
        Role::Leaderless => Step::Abort,
    }
}

async fn install_at_target(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    is_precopied: bool,
    departure: Departure,
) -> Result<(), MigrationError> {
    let Departure { mut record, tail, delta, leader_seen_at } = departure;
    if is_precopied {
        send_delta(host, ticket, delta).await?;
    } else {
        let region = record.region.clone().unwrap_or_default();
        copy(host, source, ticket, &region).await?;
    }
    record.gc_horizon = record.region.as_ref().map(|region| source.gc_horizon(region).into());
    let shard = ticket.target;
    call_core(host, host.core_of(shard), |reply| Control::MigrationInstall {
        shard,
        record,
        tail,
        leader_seen_at,
        reply,
    })
    .await
}

/// Clears the region's range at the target and copies its data there.
pub(crate) async fn copy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MigrationTicket,
    region: &metapb::Region,
) -> Result<(), MigrationError> {
    let (shard, start, end) = (ticket.target, region.start_key.clone(), region.end_key.clone());
    let prepare = |reply| Control::MigrationPrepare { shard, region: ticket.region, start, end, reply };
    call_core(host, host.core_of(shard), prepare).await?;
    let mut in_flight = VecDeque::new();
    let mut copied = send_data(host, source, ticket, region, &mut in_flight).await;
    for written in in_flight {
        // Wait for all chunks even after an error. A late write could corrupt the next attempt.
        copied = copied.and(await_reply(written).await);
    }
    copied
}

/// Sends a delta in order, one chunk at a time.
pub(crate) async fn send_changes(
    host: &Rc<CoreHost>,
    ticket: &MigrationTicket,
    delta: &EncodedBatch,
) -> Result<(), MigrationError> {
    let (shard, mut ops) = (ticket.target, delta.ops().peekable());
    while ops.peek().is_some() {
        let mut changes = EncodedBatch::new();
        while changes.data_bytes() < CHUNK_BYTES
            && let Some(op) = ops.next()
        {
            changes.add(op);
        }
        call_core(host, host.core_of(shard), |reply| Control::MigrationData { shard, changes, reply }).await?;
    }
    Ok(())
}

/// Sends the region's data to the target. The last chunks are still `in_flight` on return.
async fn send_data(
    host: &CoreHost,
    source: &Shard,
    ticket: &MigrationTicket,
    region: &metapb::Region,
    in_flight: &mut VecDeque<ReplyReceiver<Result<(), MigrationError>>>,
) -> Result<(), MigrationError> {
    let (target, shard) = (host.core_of(ticket.target), ticket.target);
    let snapshot = source.engine.snapshot();
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    for cf in Cf::DATA {
        let mut from = Some(lower.clone());
        while let Some(at) = from {
            let (snapshot, upper) = (snapshot.clone(), upper.clone());
            let work = move || read_chunk(&snapshot, cf, &at, &upper);
            let entries;
            (entries, from) = executor::blocking(Class::Background, work).await.map_err(MigrationError::Failed)?;
            if !entries.is_empty() {
                let (reply, written) = reply();
                let mut changes = EncodedBatch::with_capacity(2 * CHUNK_BYTES);
                entries.iter().for_each(|(cf, key, value)| changes.put(*cf, key, value));
                host.control(target, Control::MigrationData { shard, changes, reply });
                in_flight.push_back(written);
            }
            if in_flight.len() >= CHUNKS_IN_FLIGHT
                && let Some(written) = in_flight.pop_front()
            {
                await_reply(written).await?;
            }
        }
    }
    Ok(())
}

pub(crate) async fn call_core(
    host: &Rc<CoreHost>,
    core: CoreId,
    message: impl FnOnce(Reply<Result<(), MigrationError>>) -> Control,
) -> Result<(), MigrationError> {
    let (reply, receiver) = reply();
    host.control(core, message(reply));
    await_reply(receiver).await
}

async fn await_reply(receiver: ReplyReceiver<Result<(), MigrationError>>) -> Result<(), MigrationError> {
    receiver.wait().await.ok_or(MigrationError::Closing)?
}

/// Reads about [`CHUNK_BYTES`] starting at `at`. Also returns the key to continue from, if there is more.
pub(crate) fn read_chunk(
    snapshot: &EngineSnapshot,
    cf: Cf,
    at: &[u8],
    upper: &[u8],
) -> Result<(Entries, Option<Vec<u8>>), String> {
    let mut iter = snapshot.iter(cf, at, upper, Tier::Disk, false);
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut entry = iter.seek(at).map_err(|error| error.to_string())?;
    while let Some((key, value)) = entry {
        if bytes >= CHUNK_BYTES {
            return Ok((entries, Some(key.to_vec())));
        }
        bytes += key.len() + value.len();
        entries.push((cf, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        entry = iter.next().map_err(|error| error.to_string())?;
    }
    Ok((entries, None))
}

/// At the target: reserves and clears the range for `region`.
///
/// # Errors
/// [`MigrationError::Failed`] if another region holds or has reserved part of the range, or the engine fails.
pub async fn prepare(shard: &Rc<Shard>, region: RegionId, start: Bytes, end: Bytes) -> Result<(), MigrationError> {
    if shard.is_reserved_by_other(region, &start, &end) || overlaps_region(shard, &start, &end) {
        return Err(MigrationError::Failed("the range overlaps another region at the target".into()));
    }
    shard.incoming_ranges.borrow_mut().insert(region, (start.clone(), end.clone()));
    erase(shard, &start, &end).await
}

/// At the target: erases the data of a cancelled migration. Does nothing if the region is already installed.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn cancel(shard: &Rc<Shard>, region: RegionId) -> Result<(), MigrationError> {
    let Some((start, end)) = shard.incoming_ranges.borrow().get(&region).cloned() else { return Ok(()) };
    let erased = if overlaps_region(shard, &start, &end) { Ok(()) } else { erase(shard, &start, &end).await };
    shard.incoming_ranges.borrow_mut().remove(&region);
    erased
}

impl Shard {
    /// Returns whether another region, such as a child split off during a pre-copy, has reserved `[start, end)`.
    pub(crate) fn is_reserved_by_other(&self, region: RegionId, start: &[u8], end: &[u8]) -> bool {
        let incoming = self.incoming_ranges.borrow();
        let mut others = incoming.iter().filter(|(other, _)| **other != region);
        others.any(|(_, range)| base::keys::overlaps(&range.0, &range.1, start, end))
    }
}

fn overlaps_region(shard: &Shard, start: &[u8], end: &[u8]) -> bool {
    let peers = shard.peers.borrow();
    let mut regions = peers.values().map(|peer| &peer.meta.region);
    regions.any(|region| base::keys::overlaps(&region.start_key, &region.end_key, start, end))
}

async fn erase(shard: &Rc<Shard>, start: &[u8], end: &[u8]) -> Result<(), MigrationError> {
    let mut batch = shard.engine.batch();
    super::meta::erase_range(&mut batch, start, end);
    write(shard, batch).await
}

/// At the target: writes one chunk.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn receive(shard: &Rc<Shard>, changes: &EncodedBatch) -> Result<(), MigrationError> {
    let mut batch = shard.engine.batch();
    changes.ops().for_each(|change| batch.add(change));
    write(shard, batch).await
}

/// At the target: makes the received data durable.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn flush(shard: &Rc<Shard>) -> Result<(), MigrationError> {
    let engine = shard.engine.clone();
    let flushed = executor::blocking(Class::Background, move || engine.flush()).await;
    flushed.map_err(|error| MigrationError::Failed(error.to_string()))
}

/// At the target: makes the data durable and creates the peer, inactive.
///
/// # Errors
/// [`MigrationError`] if the engine fails or the shard already has the region.
pub async fn install(
    shard: &Rc<Shard>,
    record: Box<PeerRecord>,
    tail: Vec<LogEntry>,
    leader_seen_at: Instant,
) -> Result<(), MigrationError> {
    shard.adopt_gc_horizon(&record).await.map_err(|error| MigrationError::Failed(error.to_string()))?;
    flush(shard).await?;
    let region = super::lifecycle::region_of(&record);
    let (reply, receiver) = oneshot::channel();
    shard.push(Input::Install { record, tail, leader_seen_at, reply });
    receiver.await.map_err(|_| MigrationError::Closing)??;
    shard.incoming_ranges.borrow_mut().remove(&region);
    Ok(())
}

/// At the target: activates the peer after the source has released it.
pub fn activate(shard: &Shard, region: RegionId, was_leader: bool) {
    shard.push(Input::Activate(region));
    if was_leader {
        shard.push(Input::ReclaimLeadership(region));
    }
}

/// Writes on the blocking pool, so that migrations do not block the core.
async fn write(shard: &Rc<Shard>, batch: EncodedBatch) -> Result<(), MigrationError> {
    let engine = shard.engine.clone();
    let result = executor::blocking(Class::Background, move || engine.write(batch, WriteMode::Blocking)).await;
    result.map_err(|error| match error {
        WriteError::Incomplete(_) => MigrationError::Failed("the engine refused the write".into()),
        WriteError::Failed(error) => MigrationError::Failed(error.to_string()),
    })
}

/// Handles a migration message in the background.
pub fn handle(host: &Rc<CoreHost>, control: Control) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        match control {
            Control::Migrate { ticket, force: at_once, reply } => {
                let result = migrate(&host, &ticket, at_once).await;
                reply.send(result);
            }
            Control::MigrationPrepare { shard, region, start, end, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => prepare(&shard, region, start, end).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MigrationCancel { shard, region, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => cancel(&shard, region).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MigrationData { shard, changes, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => receive(&shard, &changes).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MigrationFlush { shard, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => flush(&shard).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MigrationInstall { shard, record, tail, leader_seen_at, reply } => {
                let region = super::lifecycle::region_of(&record);
                let result = match find(&host, shard) {
                    Ok(shard) => install(&shard, record, tail, leader_seen_at).await,
                    Err(error) => Err(error),
                };
                if result.is_ok() {
                    // Update the route first, so that requests forwarded by the source do not bounce back.
                    host.update_routes(&[(region, Some(shard))]);
                }
                reply.send(result);
            }
            Control::MigrationActivate { shard, region, was_leader } => {
                if let Ok(found) = find(&host, shard) {
                    activate(&found, region, was_leader);
                }
            }
            _ => {}
        }
    });
}

fn find(host: &CoreHost, shard: ShardId) -> Result<Rc<Shard>, MigrationError> {
    host.shard(shard).ok_or_else(|| MigrationError::Failed(format!("shard {shard} is not on this core")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_preserves_leader_and_quorum() {
        assert_eq!(next_step(Role::Leader(Some(PeerId(7))), false, false), Step::TransferLeader(PeerId(7)));
        assert_eq!(next_step(Role::Leader(None), false, false), Step::Wait);
        assert_eq!(next_step(Role::Leaderless, true, false), Step::Wait, "waits for the transferee");
        assert_eq!(next_step(Role::Follower, true, false), Step::RequestPermit);
        assert_eq!(next_step(Role::Leaderless, false, false), Step::Abort);
        assert_eq!(next_step(Role::SoleVoter, false, false), Step::Proceed);
    }

    /// The target serves nothing while it waits for its source.
    #[test]
    fn merge_source_needs_no_leader_or_permit() {
        for role in [Role::Follower, Role::Leaderless] {
            for was_leader in [true, false] {
                assert_eq!(next_step(role, was_leader, true), Step::Proceed, "{role:?}, was leader: {was_leader}");
            }
        }
        assert_eq!(next_step(Role::Leader(Some(PeerId(7))), false, true), Step::TransferLeader(PeerId(7)));
    }
}
