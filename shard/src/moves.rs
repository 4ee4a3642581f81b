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

use super::ahead::{catch_up, copy_ahead, send_noted};
use super::directory::MoveTicket;
use super::error::RegionError;
use super::host::CoreHost;
use super::lifecycle::Departure;
use super::mail::{Answer, Control, MoveError, Reply, reply};
use super::peer::PeerState;
use super::records::HomeRecord;
use super::shard::{Input, Shard};
use engine::{EncodedBatch, EngineSnapshot, Tier, WriteError, WriteMode, data_range};
use raftlog::LogEntry;

/// Bytes of keys and values per chunk.
//RENAME PIECE_BYTES CHUNK_BYTES
const PIECE_BYTES: usize = 256 << 10;
/// Maximum chunks in flight. The source reads the next chunk while the target writes earlier ones.
//RENAME PIECES_UNDER_WAY CHUNKS_IN_FLIGHT
const PIECES_UNDER_WAY: usize = 4;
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
//RENAME move_away migrate
pub fn move_away<'a>(
    host: &'a Rc<CoreHost>,
    ticket: &'a MoveTicket,
    at_once: bool,
) -> LocalBoxFuture<'a, Result<(), MoveError>> {
    Box::pin(async move {
        let source = host.shard(ticket.source).ok_or(RegionError::RegionNotFound(ticket.region))?;
        let result = move_from(host, &source, ticket, at_once).await;
        // Without a reply the target may own the region durably, so the source must stay frozen.
        if let Err(error) = &result
            && !matches!(error, MoveError::Closing)
        {
            source.forget_noted(ticket.region);
            source.push(Input::Unfreeze(ticket.region));
            let (shard, region) = (ticket.target, ticket.region);
            let cancelled = ask(host, host.core_of(shard), |reply| Control::MoveCancel { shard, region, reply }).await;
            if let Err(why) = cancelled {
                // The data is harmless, and the next start removes it.
                tracing::warn!(%region, %shard, %why, "failed to erase the data of a cancelled migration");
            }
        }
        result
    })
}

//RENAME move_from run_migration
async fn move_from(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    at_once: bool,
) -> Result<(), MoveError> {
    let (shard, region) = (ticket.target, ticket.region);
    let is_precopied = copy_ahead(host, source, ticket, at_once).await?;
    let was_leader = step_down(source, region, at_once, true).await?;
    source.store_locks(region).await?;
    if is_precopied {
        catch_up(host, source, ticket).await?;
    }
    let frozen = executor::now();
    let (reply, receiver) = oneshot::channel();
    source.push(Input::Freeze { region, reply });
    let mut departure = receiver.await.map_err(|_| MoveError::Closing)??;
    departure.home.move_number = ticket.move_number;
    // Children of earlier splits must be durable before the log drops the region's entries.
    // The flush may wait for disk space. It runs concurrently, so that a failure at the target unfreezes at once.
    let flushed = source.flush().map_err(|_| MoveError::Closing);
    try_join(hand_over(host, source, ticket, is_precopied, departure), flushed).await?;
    // Requests go to the target, which holds them until the peer is activated.
    host.update_routes(&[(region, Some(shard))]);
    let (reply, receiver) = oneshot::channel();
    source.push(Input::End { region, reply });
    receiver.await.map_err(|_| MoveError::Closing)??;
    host.control(host.core_of(shard), Control::MoveActivate { shard, region, led: was_leader });
    let pause = executor::now().since(frozen);
    tracing::debug!(%region, ?pause, is_precopied, "region migrated to another shard");
    // The region map must learn the new shard before it releases the region. A closing core releases nothing.
    let arrived = |reply| Control::Arrived { ticket: ticket.clone(), reply };
    let (flushed, _) = join(source.flush(), ask(host, CoreId(0), arrived)).await;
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
) -> Result<bool, MoveError> {
    let started = executor::now();
    let (mut was_leader, mut refusals) = (false, 0);
    loop {
        let step = {
            let peers = source.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            let is_merge_source = at_once || peer.meta.merge.is_some();
            next_step(standing(peer, is_merge_source), was_leader, is_merge_source)
        };
        match step {
            Step::Go => return Ok(was_leader),
            Step::HandOver(_) if !migrates_now => return Ok(was_leader),
            Step::HandOver(transferee) => {
                source.transfer(region, transferee);
                was_leader = true;
            }
            Step::AskForLeave => match source.ask_for_leave(region).await {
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
            Step::Stay => return Err(RegionError::NotLeader { region, leader: None }.into()),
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
//RENAME Standing Role
enum Standing {
    //RENAME Alone SoleVoter
    Alone,
    /// Carries the transferee, if one is up to date and the region has a quorum without this peer.
    //RENAME Leads Leader
    Leads(Option<PeerId>),
    //RENAME Follows Follower
    Follows,
    /// The peer knows no leader.
    Leaderless,
    /// A former leader with writes whose outcome is still unknown.
    Undecided,
}

/// A leader that the quorum needs gets no transferee, unless it is a merge source. Otherwise two peers that want to
/// migrate would pass the leadership back and forth, and neither would keep it long enough to replace a lost third.
//RENAME standing role_of
fn standing(peer: &PeerState, is_merge_source: bool) -> Standing {
    match peer.leader {
        _ if peer.raft.is_sole_voter() => Standing::Alone,
        _ if !peer.leads() && peer.has_undecided_writes() => Standing::Undecided,
        None => Standing::Leaderless,
        Some(_) if peer.leads() => Standing::Leads(peer.heir().filter(|_| is_merge_source || peer.can_spare_itself())),
        Some(_) => Standing::Follows,
    }
}

/// The next action of [`step_down`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    //RENAME Go Proceed
    Go,
    //RENAME HandOver TransferLeader
    HandOver(PeerId),
    //RENAME AskForLeave RequestPermit
    AskForLeave,
    Wait,
    //RENAME Stay Abort
    Stay,
}

fn next_step(role: Standing, was_leader: bool, is_merge_source: bool) -> Step {
    match role {
        Standing::Alone => Step::Go,
        Standing::Undecided => Step::Wait,
        Standing::Leads(transferee) => transferee.map_or(Step::Wait, Step::HandOver),
        // A merge source accepts no writes, so it delays none. It must not wait for a leader either: if the other peers
        // have already merged, none is ever elected.
        Standing::Follows | Standing::Leaderless if is_merge_source => Step::Go,
        Standing::Follows => Step::AskForLeave,
        // The transferee may not have won yet.
        Standing::Leaderless if was_leader => Step::Wait,
        Standing::Leaderless => Step::Stay,
    }
}

//RENAME hand_over install_at_target
async fn hand_over(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    is_precopied: bool,
    departure: Departure,
) -> Result<(), MoveError> {
    let Departure { home: mut record, tail, noted: delta, led_at: leader_seen_at } = departure;
    if is_precopied {
        send_noted(host, ticket, delta).await?;
    } else {
        let region = record.region.clone().unwrap_or_default();
        copy(host, source, ticket, &region).await?;
    }
    record.gc_horizon = record.region.as_ref().map(|region| source.gc_horizon(region).into());
    let shard = ticket.target;
    ask(host, host.core_of(shard), |reply| Control::MoveInstall {
        shard,
        home: record,
        tail,
        led_at: leader_seen_at,
        reply,
    })
    .await
}

/// Clears the region's range at the target and copies its data there.
pub(crate) async fn copy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    region: &metapb::Region,
) -> Result<(), MoveError> {
    let (shard, start, end) = (ticket.target, region.start_key.clone(), region.end_key.clone());
    let prepare = |reply| Control::MovePrepare { shard, region: ticket.region, start, end, reply };
    ask(host, host.core_of(shard), prepare).await?;
    let mut in_flight = VecDeque::new();
    let mut copied = send_data(host, source, ticket, region, &mut in_flight).await;
    for written in in_flight {
        // Wait for all chunks even after an error. A late write could corrupt the next attempt.
        copied = copied.and(heard(written).await);
    }
    copied
}

/// Sends a delta in order, one chunk at a time.
pub(crate) async fn send_changes(
    host: &Rc<CoreHost>,
    ticket: &MoveTicket,
    delta: &EncodedBatch,
) -> Result<(), MoveError> {
    let (shard, mut ops) = (ticket.target, delta.ops().peekable());
    while ops.peek().is_some() {
        let mut changes = EncodedBatch::new();
        while changes.data_bytes() < PIECE_BYTES
            && let Some(op) = ops.next()
        {
            changes.add(op);
        }
        ask(host, host.core_of(shard), |reply| Control::MoveData { shard, changes, reply }).await?;
    }
    Ok(())
}

/// Sends the region's data to the target. The last chunks are still `in_flight` on return.
async fn send_data(
    host: &CoreHost,
    source: &Shard,
    ticket: &MoveTicket,
    region: &metapb::Region,
    in_flight: &mut VecDeque<Answer<Result<(), MoveError>>>,
) -> Result<(), MoveError> {
    let (target, shard) = (host.core_of(ticket.target), ticket.target);
    let snapshot = source.engine.snapshot();
    let (lower, upper) = data_range(&region.start_key, &region.end_key);
    for cf in Cf::DATA {
        let mut from = Some(lower.clone());
        while let Some(at) = from {
            let (snapshot, upper) = (snapshot.clone(), upper.clone());
            let work = move || read_piece(&snapshot, cf, &at, &upper);
            let entries;
            (entries, from) = executor::blocking(Class::Background, work).await.map_err(MoveError::Failed)?;
            if !entries.is_empty() {
                let (reply, written) = reply();
                let mut changes = EncodedBatch::with_capacity(2 * PIECE_BYTES);
                entries.iter().for_each(|(cf, key, value)| changes.put(*cf, key, value));
                host.control(target, Control::MoveData { shard, changes, reply });
                in_flight.push_back(written);
            }
            if in_flight.len() >= PIECES_UNDER_WAY
                && let Some(written) = in_flight.pop_front()
            {
                heard(written).await?;
            }
        }
    }
    Ok(())
}

//RENAME ask call_core
pub(crate) async fn ask(
    host: &Rc<CoreHost>,
    core: CoreId,
    message: impl FnOnce(Reply<Result<(), MoveError>>) -> Control,
) -> Result<(), MoveError> {
    let (reply, receiver) = reply();
    host.control(core, message(reply));
    heard(receiver).await
}

//RENAME heard await_reply
async fn heard(receiver: Answer<Result<(), MoveError>>) -> Result<(), MoveError> {
    receiver.wait().await.ok_or(MoveError::Closing)?
}

/// Reads about [`CHUNK_BYTES`] starting at `at`. Also returns the key to continue from, if there is more.
//RENAME read_piece read_chunk
pub(crate) fn read_piece(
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
        if bytes >= PIECE_BYTES {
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
pub async fn prepare(shard: &Rc<Shard>, region: RegionId, start: Bytes, end: Bytes) -> Result<(), MoveError> {
    if shard.awaits_other(region, &start, &end) || has_keys_of(shard, &start, &end) {
        return Err(MoveError::Failed("the range overlaps another region at the target".into()));
    }
    shard.arrivals.borrow_mut().insert(region, (start.clone(), end.clone()));
    erase(shard, &start, &end).await
}

/// At the target: erases the data of a cancelled migration. Does nothing if the region is already installed.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn cancel(shard: &Rc<Shard>, region: RegionId) -> Result<(), MoveError> {
    let Some((start, end)) = shard.arrivals.borrow().get(&region).cloned() else { return Ok(()) };
    let erased = if has_keys_of(shard, &start, &end) { Ok(()) } else { erase(shard, &start, &end).await };
    shard.arrivals.borrow_mut().remove(&region);
    erased
}

impl Shard {
    /// Returns whether another region, such as a child split off during a pre-copy, has reserved `[start, end)`.
    //RENAME awaits_other is_reserved_by_other
    pub(crate) fn awaits_other(&self, region: RegionId, start: &[u8], end: &[u8]) -> bool {
        let incoming = self.arrivals.borrow();
        let mut others = incoming.iter().filter(|(other, _)| **other != region);
        others.any(|(_, range)| base::keys::overlaps(&range.0, &range.1, start, end))
    }
}

//RENAME has_keys_of overlaps_region
fn has_keys_of(shard: &Shard, start: &[u8], end: &[u8]) -> bool {
    let peers = shard.peers.borrow();
    let mut regions = peers.values().map(|peer| &peer.meta.region);
    regions.any(|region| base::keys::overlaps(&region.start_key, &region.end_key, start, end))
}

async fn erase(shard: &Rc<Shard>, start: &[u8], end: &[u8]) -> Result<(), MoveError> {
    let mut batch = shard.engine.batch();
    super::meta::erase_range(&mut batch, start, end);
    write(shard, batch).await
}

/// At the target: writes one chunk.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn receive(shard: &Rc<Shard>, changes: &EncodedBatch) -> Result<(), MoveError> {
    let mut batch = shard.engine.batch();
    changes.ops().for_each(|change| batch.add(change));
    write(shard, batch).await
}

/// At the target: makes the received data durable.
///
/// # Errors
/// [`MigrationError::Failed`] if the engine fails.
pub async fn flush(shard: &Rc<Shard>) -> Result<(), MoveError> {
    let engine = shard.engine.clone();
    let flushed = executor::blocking(Class::Background, move || engine.flush()).await;
    flushed.map_err(|error| MoveError::Failed(error.to_string()))
}

/// At the target: makes the data durable and creates the peer, inactive.
///
/// # Errors
/// [`MigrationError`] if the engine fails or the shard already has the region.
pub async fn install(
    shard: &Rc<Shard>,
    record: Box<HomeRecord>,
    tail: Vec<LogEntry>,
    leader_seen_at: Instant,
) -> Result<(), MoveError> {
    shard.adopt_gc_horizon(&record).await.map_err(|error| MoveError::Failed(error.to_string()))?;
    flush(shard).await?;
    let region = super::lifecycle::region_of(&record);
    let (reply, receiver) = oneshot::channel();
    shard.push(Input::Install { home: record, tail, led_at: leader_seen_at, reply });
    receiver.await.map_err(|_| MoveError::Closing)??;
    shard.arrivals.borrow_mut().remove(&region);
    Ok(())
}

/// At the target: activates the peer after the source has released it.
pub fn activate(shard: &Shard, region: RegionId, was_leader: bool) {
    shard.push(Input::Campaign(region));
    if was_leader {
        shard.push(Input::Reclaim(region));
    }
}

/// Writes on the blocking pool, so that migrations do not block the core.
async fn write(shard: &Rc<Shard>, batch: EncodedBatch) -> Result<(), MoveError> {
    let engine = shard.engine.clone();
    let result = executor::blocking(Class::Background, move || engine.write(batch, WriteMode::Helper)).await;
    result.map_err(|error| match error {
        WriteError::Incomplete(_) => MoveError::Failed("the engine refused the write".into()),
        WriteError::Failed(error) => MoveError::Failed(error.to_string()),
    })
}

/// Handles a migration message in the background.
pub fn handle(host: &Rc<CoreHost>, control: Control) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        match control {
            Control::Move { ticket, at_once, reply } => {
                let result = move_away(&host, &ticket, at_once).await;
                reply.send(result);
            }
            Control::MovePrepare { shard, region, start, end, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => prepare(&shard, region, start, end).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MoveCancel { shard, region, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => cancel(&shard, region).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MoveData { shard, changes, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => receive(&shard, &changes).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MoveFlush { shard, reply } => {
                let result = match find(&host, shard) {
                    Ok(shard) => flush(&shard).await,
                    Err(error) => Err(error),
                };
                reply.send(result);
            }
            Control::MoveInstall { shard, home: record, tail, led_at: leader_seen_at, reply } => {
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
            Control::MoveActivate { shard, region, led: was_leader } => {
                if let Ok(found) = find(&host, shard) {
                    activate(&found, region, was_leader);
                }
            }
            _ => {}
        }
    });
}

fn find(host: &CoreHost, shard: ShardId) -> Result<Rc<Shard>, MoveError> {
    host.shard(shard).ok_or_else(|| MoveError::Failed(format!("shard {shard} is not on this core")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_preserves_leader_and_quorum() {
        assert_eq!(next_step(Standing::Leads(Some(PeerId(7))), false, false), Step::HandOver(PeerId(7)));
        assert_eq!(next_step(Standing::Leads(None), false, false), Step::Wait);
        assert_eq!(next_step(Standing::Leaderless, true, false), Step::Wait, "waits for the transferee");
        assert_eq!(next_step(Standing::Follows, true, false), Step::AskForLeave);
        assert_eq!(next_step(Standing::Leaderless, false, false), Step::Stay);
        assert_eq!(next_step(Standing::Alone, false, false), Step::Go);
    }

    /// The target serves nothing while it waits for its source.
    #[test]
    fn merge_source_needs_no_leader_or_permit() {
        for role in [Standing::Follows, Standing::Leaderless] {
            for was_leader in [true, false] {
                assert_eq!(next_step(role, was_leader, true), Step::Go, "{role:?}, was leader: {was_leader}");
            }
        }
        assert_eq!(next_step(Standing::Leads(Some(PeerId(7))), false, true), Step::HandOver(PeerId(7)));
    }
}
