//! A region's way from one shard to another.
//!
//! ```text
//!  source (drives)                              target
//!  ──────────────── prepare ──────────────▶  empty the range
//!  snapshot ─────── data, in pieces ──────▶  write
//!  hand leadership over, if others vote
//!  ask the leader for leave
//!  freeze: refuse writes, drain
//!  ────── what was written meanwhile ─────▶  write
//!  ───── install, with the log's tail ────▶  flush, then one durable `home` record; asleep
//!  flush, durable `moved away` record, erase
//!  ──────────────── route, activate ──────▶  campaign, serve
//!  flush, then the directory may move it again
//! ```
//!
//! A region that is small, or the source of a merge, is frozen before it is copied.
//!
//! A peer that is alone in its group has applied all of its log before it goes, and serves no write while it is frozen. One of
//! several is deaf then, as if its node were slow: its group goes on without it. Another one leads before it goes,
//! and if it led itself, it asks for the leadership back when it has arrived.
//!
//! A crash before the home record leaves data outside of all regions at the target, which recovery erases. A crash
//! after it leaves two copies, of which the higher move number wins. The flush at the end makes a return to the source
//! safe: nothing of the earlier stay can be replayed over it.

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

/// Bytes of keys and values per piece.
const PIECE_BYTES: usize = 256 << 10;
/// Pieces on their way at a time: the next one is read while the target writes others.
const PIECES_UNDER_WAY: usize = 4;
/// How long another member may take to lead before a move is given up, and the time between two looks.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(3);
const STEP_DOWN_PAUSE: Duration = Duration::from_millis(20);
/// How often it is asked for leave: the member that is away now may be back soon.
const REFUSALS_MAX: u32 = 20;

type Entries = Vec<(Cf, Bytes, Bytes)>;

/// Moves `ticket.region` away from a shard of this core. When this returns, the move is over on both sides. `at_once`: it is
/// the source of a merge, and may have outlived its group, so it waits for nobody's lead or leave.
///
/// # Errors
/// See [`MoveError`]. The region serves at the source again, unless the target is ending, and the process with it.
pub fn move_away<'a>(
    host: &'a Rc<CoreHost>,
    ticket: &'a MoveTicket,
    at_once: bool,
) -> LocalBoxFuture<'a, Result<(), MoveError>> {
    Box::pin(async move {
        let source = host.shard(ticket.source).ok_or(RegionError::RegionNotFound(ticket.region))?;
        let moved = move_from(host, &source, ticket, at_once).await;
        // Without an answer the target may own the region by a durable record: then nothing may be written here.
        if let Err(error) = &moved
            && !matches!(error, MoveError::Closing)
        {
            source.forget_noted(ticket.region);
            source.push(Input::Unfreeze(ticket.region));
            let (shard, region) = (ticket.target, ticket.region);
            let cancelled = ask(host, host.core_of(shard), |reply| Control::MoveCancel { shard, region, reply }).await;
            if let Err(why) = cancelled {
                // It is in nobody's way, and the next start removes it.
                tracing::warn!(%region, %shard, %why, "what was copied for a move that failed stays there");
            }
        }
        moved
    })
}

async fn move_from(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    at_once: bool,
) -> Result<(), MoveError> {
    let (shard, region) = (ticket.target, ticket.region);
    let is_ahead = copy_ahead(host, source, ticket, at_once).await?;
    let led = step_down(source, region, at_once, true).await?;
    source.store_locks(region).await?;
    if is_ahead {
        catch_up(host, source, ticket).await?;
    }
    let frozen = executor::now();
    let (reply, answer) = oneshot::channel();
    source.push(Input::Freeze { region, reply });
    let mut departure = answer.await.map_err(|_| MoveError::Closing)??;
    departure.home.move_number = ticket.move_number;
    // What was split off here must be durable before the log forgets the region's entries.
    // Where the target fails, the region is to serve again at once: a flush may wait for room on the disk.
    let flushed = source.flush().map_err(|_| MoveError::Closing);
    try_join(hand_over(host, source, ticket, is_ahead, departure), flushed).await?;
    // From here on requests ask the target, which has them wait; here the peer is gone in a moment.
    host.update_routes(&[(region, Some(shard))]);
    let (reply, answer) = oneshot::channel();
    source.push(Input::End { region, reply });
    answer.await.map_err(|_| MoveError::Closing)??;
    host.control(host.core_of(shard), Control::MoveActivate { shard, region, led });
    let pause = executor::now().since(frozen);
    tracing::debug!(%region, ?pause, is_ahead, "a region has left for another shard");
    // The directory is to know where it is before it gives it free. A core that is closing gives nothing free.
    let arrived = |reply| Control::Arrived { ticket: ticket.clone(), reply };
    let (flushed, _) = join(source.flush(), ask(host, CoreId(0), arrived)).await;
    Ok(flushed?)
}

/// Has another member lead, if this one does and there are others, and asks it for leave; whether it led. If it does not go yet, it
/// only looks whether it could, and nothing changes.
///
/// Its group is to have a leader before it goes, and a quorum without it: an election may want its vote, and a new leader its
/// first answer. Two that go at once would leave a region of three without writes until one has arrived.
pub(crate) async fn step_down(
    source: &Rc<Shard>,
    region: RegionId,
    at_once: bool,
    goes: bool,
) -> Result<bool, MoveError> {
    let begun = executor::now();
    let (mut led, mut refusals) = (false, 0);
    loop {
        let step = {
            let peers = source.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            let merges = at_once || peer.meta.merge.is_some();
            next_step(standing(peer, merges), led, merges)
        };
        match step {
            Step::Go => return Ok(led),
            Step::HandOver(_) if !goes => return Ok(led),
            Step::HandOver(heir) => {
                source.transfer(region, heir);
                led = true;
            }
            Step::AskForLeave => match source.ask_for_leave(region).await {
                Ok(true) => {
                    if !goes {
                        source.push(Input::Unfreeze(region));
                    }
                    return Ok(led);
                }
                Ok(false) => refusals += 1,
                // It leads again, or nobody does: another look tells.
                Err(_) => {}
            },
            Step::Wait => {}
            Step::Stay => return Err(RegionError::NotLeader { region, leader: None }.into()),
        }
        if refusals > REFUSALS_MAX || executor::now().since(begun) > STEP_DOWN_LIMIT {
            let reason = "the others cannot do without it".into();
            return Err(RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into());
        }
        executor::sleep(STEP_DOWN_PAUSE).await;
    }
}

/// What a peer that is to leave its shard is in its group.
#[derive(Clone, Copy, Debug)]
enum Standing {
    Alone,
    /// With the one who could lead instead, if one keeps up and the group can do without the leader.
    Leads(Option<PeerId>),
    Follows,
    /// Nobody leads that it knows of.
    Leaderless,
    /// It has led, and clients wait for the outcomes of its writes.
    Undecided,
}

/// `merges`: it is the source of a merge. All others lead on while their group cannot do without them: two that want to leave
/// would else hand the lead to each other for ever, and neither would lead long enough to replace a third member that is lost.
fn standing(peer: &PeerState, merges: bool) -> Standing {
    match peer.leader {
        _ if peer.raft.is_sole_voter() => Standing::Alone,
        _ if !peer.leads() && peer.has_undecided_writes() => Standing::Undecided,
        None => Standing::Leaderless,
        Some(_) if peer.leads() => Standing::Leads(peer.heir().filter(|_| merges || peer.can_spare_itself())),
        Some(_) => Standing::Follows,
    }
}

/// What it does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Go,
    HandOver(PeerId),
    AskForLeave,
    Wait,
    Stay,
}

/// `led`: it has handed its lead over. `merges`: it is the source of a merge.
fn next_step(standing: Standing, led: bool, merges: bool) -> Step {
    match standing {
        Standing::Alone => Step::Go,
        Standing::Undecided => Step::Wait,
        Standing::Leads(heir) => heir.map_or(Step::Wait, Step::HandOver),
        // A source that merges takes no writes that would have to wait. One that has handed over and knows of no leader has
        // voted for its heir; but the others may have merged meanwhile, and then nobody is ever elected.
        Standing::Follows | Standing::Leaderless if merges => Step::Go,
        Standing::Follows => Step::AskForLeave,
        // The heir may not lead yet.
        Standing::Leaderless if led => Step::Wait,
        Standing::Leaderless => Step::Stay,
    }
}

async fn hand_over(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    is_ahead: bool,
    departure: Departure,
) -> Result<(), MoveError> {
    let Departure { mut home, tail, noted, led_at } = departure;
    if is_ahead {
        send_noted(host, ticket, noted).await?;
    } else {
        let region = home.region.clone().unwrap_or_default();
        copy(host, source, ticket, &region).await?;
    }
    home.gc_horizon = home.region.as_ref().map(|region| source.gc_horizon(region).into());
    let shard = ticket.target;
    ask(host, host.core_of(shard), |reply| Control::MoveInstall { shard, home, tail, led_at, reply }).await
}

/// Empties the region's range at the target and copies its data there.
pub(crate) async fn copy(
    host: &Rc<CoreHost>,
    source: &Rc<Shard>,
    ticket: &MoveTicket,
    region: &metapb::Region,
) -> Result<(), MoveError> {
    let (shard, start, end) = (ticket.target, region.start_key.clone(), region.end_key.clone());
    let prepare = |reply| Control::MovePrepare { shard, region: ticket.region, start, end, reply };
    ask(host, host.core_of(shard), prepare).await?;
    let mut under_way = VecDeque::new();
    let mut copied = send_data(host, source, ticket, region, &mut under_way).await;
    for written in under_way {
        // All of them, whatever has happened: one that is written later might meet the next attempt.
        copied = copied.and(heard(written).await);
    }
    copied
}

/// Sends changes that follow on all that was sent before: one piece after the other, in their order.
pub(crate) async fn send_changes(
    host: &Rc<CoreHost>,
    ticket: &MoveTicket,
    all: &EncodedBatch,
) -> Result<(), MoveError> {
    let (shard, mut ops) = (ticket.target, all.ops().peekable());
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

/// Sends the region's data to the target, of which the last pieces are then `under_way`.
async fn send_data(
    host: &CoreHost,
    source: &Shard,
    ticket: &MoveTicket,
    region: &metapb::Region,
    under_way: &mut VecDeque<Answer<Result<(), MoveError>>>,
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
                under_way.push_back(written);
            }
            if under_way.len() >= PIECES_UNDER_WAY
                && let Some(written) = under_way.pop_front()
            {
                heard(written).await?;
            }
        }
    }
    Ok(())
}

pub(crate) async fn ask(
    host: &Rc<CoreHost>,
    core: CoreId,
    message: impl FnOnce(Reply<Result<(), MoveError>>) -> Control,
) -> Result<(), MoveError> {
    let (reply, answer) = reply();
    host.control(core, message(reply));
    heard(answer).await
}

async fn heard(answer: Answer<Result<(), MoveError>>) -> Result<(), MoveError> {
    answer.wait().await.ok_or(MoveError::Closing)?
}

/// Reads about [`PIECE_BYTES`] from `at` on; answers with the key to go on from, if there is more.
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

/// At the target: empties the range that `region` is about to come to, and keeps it free for it.
///
/// # Errors
/// [`MoveError::Failed`] if another region has keys there or is coming there, or the engine failed.
pub async fn prepare(shard: &Rc<Shard>, region: RegionId, start: Bytes, end: Bytes) -> Result<(), MoveError> {
    if shard.awaits_other(region, &start, &end) || has_keys_of(shard, &start, &end) {
        return Err(MoveError::Failed("the range is not free at the target".into()));
    }
    shard.arrivals.borrow_mut().insert(region, (start.clone(), end.clone()));
    erase(shard, &start, &end).await
}

/// At the target: `region` does not come after all, and what has come of it is removed. Nothing happens if it is here.
///
/// # Errors
/// [`MoveError::Failed`] if the engine failed.
pub async fn cancel(shard: &Rc<Shard>, region: RegionId) -> Result<(), MoveError> {
    let Some((start, end)) = shard.arrivals.borrow().get(&region).cloned() else { return Ok(()) };
    let erased = if has_keys_of(shard, &start, &end) { Ok(()) } else { erase(shard, &start, &end).await };
    shard.arrivals.borrow_mut().remove(&region);
    erased
}

impl Shard {
    /// Whether a region other than `region` is being copied into `[start, end)`: what is split off while its region is copied may
    /// be on its way, too.
    pub(crate) fn awaits_other(&self, region: RegionId, start: &[u8], end: &[u8]) -> bool {
        let arrivals = self.arrivals.borrow();
        let mut others = arrivals.iter().filter(|(other, _)| **other != region);
        others.any(|(_, range)| base::keys::overlaps(&range.0, &range.1, start, end))
    }
}

/// Whether a region of `shard` has keys of `[start, end)`.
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

/// At the target: writes a piece of the region's data.
///
/// # Errors
/// [`MoveError::Failed`] if the engine failed.
pub async fn receive(shard: &Rc<Shard>, changes: &EncodedBatch) -> Result<(), MoveError> {
    let mut batch = shard.engine.batch();
    changes.ops().for_each(|change| batch.add(change));
    write(shard, batch).await
}

/// At the target: makes durable what has come.
///
/// # Errors
/// [`MoveError::Failed`] if the engine failed.
pub async fn flush(shard: &Rc<Shard>) -> Result<(), MoveError> {
    let engine = shard.engine.clone();
    let flushed = executor::blocking(Class::Background, move || engine.flush()).await;
    flushed.map_err(|error| MoveError::Failed(error.to_string()))
}

/// At the target: makes the data durable and takes the peer over, asleep. It last heard of a leader at `led_at`.
///
/// # Errors
/// [`MoveError`] if the engine failed or the shard has the region already.
pub async fn install(
    shard: &Rc<Shard>,
    home: Box<HomeRecord>,
    tail: Vec<LogEntry>,
    led_at: Instant,
) -> Result<(), MoveError> {
    shard.adopt_gc_horizon(&home).await.map_err(|error| MoveError::Failed(error.to_string()))?;
    flush(shard).await?;
    let region = super::lifecycle::region_of(&home);
    let (reply, answer) = oneshot::channel();
    shard.push(Input::Install { home, tail, led_at, reply });
    answer.await.map_err(|_| MoveError::Closing)??;
    shard.arrivals.borrow_mut().remove(&region);
    Ok(())
}

/// At the target: the source has let go. `led`: the peer led its group before it moved.
pub fn activate(shard: &Shard, region: RegionId, led: bool) {
    shard.push(Input::Campaign(region));
    if led {
        shard.push(Input::Reclaim(region));
    }
}

/// Writes from a helper, since neither side's data may hold a core.
async fn write(shard: &Rc<Shard>, batch: EncodedBatch) -> Result<(), MoveError> {
    let engine = shard.engine.clone();
    let result = executor::blocking(Class::Background, move || engine.write(batch, WriteMode::Helper)).await;
    result.map_err(|error| match error {
        WriteError::Incomplete(_) => MoveError::Failed("the engine has no room".into()),
        WriteError::Failed(error) => MoveError::Failed(error.to_string()),
    })
}

/// What one core does with the letters of a move, and with the order to move.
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
            Control::MoveInstall { shard, home, tail, led_at, reply } => {
                let region = super::lifecycle::region_of(&home);
                let result = match find(&host, shard) {
                    Ok(shard) => install(&shard, home, tail, led_at).await,
                    Err(error) => Err(error),
                };
                if result.is_ok() {
                    // What the source sends on must not come back to it.
                    host.update_routes(&[(region, Some(shard))]);
                }
                reply.send(result);
            }
            Control::MoveActivate { shard, region, led } => {
                if let Ok(found) = find(&host, shard) {
                    activate(&found, region, led);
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
    fn a_region_keeps_its_leader_and_its_quorum() {
        assert_eq!(next_step(Standing::Leads(Some(PeerId(7))), false, false), Step::HandOver(PeerId(7)));
        assert_eq!(next_step(Standing::Leads(None), false, false), Step::Wait);
        assert_eq!(next_step(Standing::Leaderless, true, false), Step::Wait, "for its heir");
        assert_eq!(next_step(Standing::Follows, true, false), Step::AskForLeave);
        assert_eq!(next_step(Standing::Leaderless, false, false), Step::Stay);
        assert_eq!(next_step(Standing::Alone, false, false), Step::Go);
    }

    /// Its target waited three seconds for it, and served nothing where it had just been made leader.
    #[test]
    fn the_source_of_a_merge_waits_for_nobody() {
        for standing in [Standing::Follows, Standing::Leaderless] {
            for led in [true, false] {
                assert_eq!(next_step(standing, led, true), Step::Go, "{standing:?}, led: {led}");
            }
        }
        assert_eq!(next_step(Standing::Leads(Some(PeerId(7))), false, true), Step::HandOver(PeerId(7)));
    }
}
