//! A region with members on other nodes, whose leader is this test.

use std::time::Duration;

use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use engine::Tier;
use executor::{Class, Task};
use mvcc::Cf;
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftstore::command::{CfName, Header, WriteOp, encode_write};
use raftstore::eraftpb::{Entry, Message, MessageType};
use shard::directory::MoveTicket;
use shard::records::{ApplyingRecord, HomeRecord};
use shard::{AbsentVote, MoveError, moves, note_vote, reply};

use super::harness::{Life, STORE, Store};

const REGION: RegionId = RegionId(7);
const OWN: PeerId = PeerId(71);
const LEADER: u64 = 72;
const TERM: u64 = 9;
/// Where the log begins, what the follower acknowledges, and where the snapshot ends that comes then.
const BEGIN: u64 = 10;
const LAST: u64 = 30;
const MIDDLE: u64 = 20;
const LIMIT: Duration = Duration::from_secs(5);

fn region() -> metapb::Region {
    let peer = |id, store_id| metapb::Peer { id, store_id, ..Default::default() };
    metapb::Region {
        id: REGION.0,
        end_key: "m".into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 3, version: 2 }),
        peers: vec![peer(OWN.0, STORE.0), peer(LEADER, 2), peer(73, 3)],
        ..Default::default()
    }
}

fn letter(message: Message) -> Box<raft_serverpb::RaftMessage> {
    letter_from(LEADER, TERM, message)
}

fn letter_from(from: u64, term: u64, message: Message) -> Box<raft_serverpb::RaftMessage> {
    let region = region();
    let message = Message { from, to: OWN.0, term, ..message };
    Box::new(raft_serverpb::RaftMessage {
        region_id: region.id,
        from_peer: region.peers.iter().find(|peer| peer.id == from).copied(),
        to_peer: Some(region.peers[0]),
        message: message.encode_to_vec().into(),
        region_epoch: region.region_epoch,
        ..Default::default()
    })
}

fn snapshot(index: u64, term: u64) -> ApplyingRecord {
    let home = HomeRecord {
        region: Some(region()),
        peer_id: OWN.0,
        term,
        applied_index: index,
        applied_term: term,
        ..Default::default()
    };
    ApplyingRecord { home: Some(home), ..Default::default() }
}

/// Waits until the peer has applied up to `index`.
async fn applies<S: Store>(life: &Life<S>, index: u64) -> Result<(), String> {
    let started = executor::now();
    loop {
        let regions = life.shard(0).describe(base::CoreId(0)).regions;
        let applied = regions.iter().find(|held| held.id == REGION.0).map(|held| held.applied_index);
        if applied == Some(index) {
            return Ok(());
        }
        if executor::now().since(started) > LIMIT {
            return Err(format!("applied up to {applied:?} instead of {index}"));
        }
        executor::sleep(Duration::from_millis(1)).await;
    }
}

/// The peer comes by a snapshot, takes entries, and then gets a snapshot that ends in the midst of them: in the turn that
/// takes them, or, if it `is_late`, when they are durable.
pub(crate) async fn gets_a_snapshot<S: Store>(life: Life<S>, is_late: bool) -> Result<(), String> {
    let shard = life.shard(0);
    shard.ingest(snapshot(BEGIN, TERM - 1)).await.map_err(|error| error.to_string())?;
    applies(&life, BEGIN).await?;
    shard.push_raft(letter(Message {
        msg_type: MessageType::MsgAppend as i32,
        index: BEGIN,
        log_term: TERM - 1,
        commit: BEGIN + 1,
        entries: (BEGIN + 1..=LAST).map(|index| Entry { index, term: TERM, ..Entry::default() }).collect(),
        ..Message::default()
    }));
    if is_late {
        applies(&life, BEGIN + 1).await?;
    }
    shard.ingest(snapshot(MIDDLE, TERM)).await.map_err(|error| error.to_string())?;
    applies(&life, MIDDLE).await
}

/// After a restart the leader says that what was acknowledged is committed.
pub(crate) async fn goes_on<S: Store>(life: Life<S>) -> Result<(), String> {
    applies(&life, MIDDLE).await?;
    let heartbeat = Message { msg_type: MessageType::MsgHeartbeat as i32, commit: LAST, ..Message::default() };
    life.shard(0).push_raft(letter(heartbeat));
    applies(&life, LAST).await
}

/// What a helper takes for each call while the engine is slow, and how long a follower may then be silent.
pub(crate) const CALL: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// The region's neighbour comes as a file, which takes the engine several calls. Meanwhile the follower takes entries and says
/// so; what is committed of them is applied in the end.
pub(crate) async fn answers_while_files_come_in<S: Store>(life: Life<S>) -> Result<(), String> {
    let shard = life.shard(0);
    shard.ingest(snapshot(BEGIN, TERM)).await.map_err(|error| error.to_string())?;
    applies(&life, BEGIN).await?;
    let name = format!("neighbour.{}", Cf::Default.name());
    let (engine, path) = (shard.engine.clone(), shard.snap_dir.join(&name));
    let entries = vec![(Bytes::from(base::keys::data_key(b"n")), Bytes::from_static(b"value"))];
    let built = executor::blocking(Class::Background, move || engine.build_table(Cf::Default, &path, entries)).await;
    built.map_err(|error| error.to_string())?;
    let mut record = snapshot(BEGIN, TERM);
    record.files.push(name);
    if let Some(neighbour) = record.home.as_mut().and_then(|home| home.region.as_mut()) {
        (neighbour.id, neighbour.start_key, neighbour.end_key) = (REGION.0 + 1, "m".into(), Bytes::new());
    }
    let filling = shard.clone();
    let ingest = executor::spawn_local(Class::Background, async move { filling.ingest(record).await });

    let (begun, mut index, mut longest) = (executor::now(), BEGIN, Duration::ZERO);
    while !ingest.is_done() {
        let (asked, sent) = (executor::now(), shard.metrics.raft_sent_total.get());
        shard.push_raft(letter(Message {
            msg_type: MessageType::MsgAppend as i32,
            index,
            log_term: TERM,
            commit: index,
            entries: vec![Entry { index: index + 1, term: TERM, ..Entry::default() }],
            ..Message::default()
        }));
        index += 1;
        while shard.metrics.raft_sent_total.get() == sent {
            executor::sleep(Duration::from_millis(1)).await;
        }
        longest = longest.max(executor::now().since(asked));
        executor::sleep(Duration::from_millis(20)).await;
    }
    ingest.await.map_err(|error| error.to_string())?;
    let took = executor::now().since(begun);
    if took < 3 * CALL || longest > SILENCE_MAX {
        return Err(format!("the follower was silent for {longest:?} of {took:?}"));
    }
    applies(&life, index - 1).await
}

/// The term in which the peer votes before it is here, and for whom.
const VOTED: u64 = TERM + 3;
const CANDIDATE: PeerId = PeerId(73);

/// Whether the node votes in the peer's name.
async fn votes<S: Store>(life: &Life<S>, term: u64, candidate: PeerId) -> bool {
    let (reply, answer) = reply();
    note_vote(&life.host, AbsentVote { region: REGION, peer: OWN, term, candidate }, reply);
    answer.wait().await == Some(true)
}

/// It votes once in a term.
pub(crate) async fn votes_before_it_is_here<S: Store>(life: Life<S>) -> Result<(), String> {
    let votes = [
        votes(&life, VOTED, CANDIDATE).await,
        votes(&life, VOTED, CANDIDATE).await,
        votes(&life, VOTED, PeerId(LEADER)).await,
        votes(&life, VOTED - 1, PeerId(LEADER)).await,
    ];
    if votes == [true, true, false, false] { Ok(()) } else { Err(format!("{votes:?}")) }
}

/// After a restart it comes by the snapshot of a leader of an older term, and has cast that vote.
pub(crate) async fn comes_with_its_vote<S: Store>(life: Life<S>) -> Result<(), String> {
    if votes(&life, VOTED, PeerId(LEADER)).await {
        return Err("it voted twice in a term".into());
    }
    life.shard(1).ingest(snapshot(BEGIN, TERM)).await.map_err(|error| error.to_string())?;
    let state = life.shard(1).hard_state(REGION).map(|state| (state.term, PeerId(state.vote)));
    if state != Some((VOTED, CANDIDATE)) {
        return Err(format!("it came with {state:?}"));
    }
    if votes(&life, VOTED + 1, PeerId(LEADER)).await {
        return Err("the node voted in the name of a peer that is here".into());
    }
    Ok(())
}

/// Begins to move the peer from shard 0 to shard 1, whoever leads its group.
fn moving<S: Store>(life: &Life<S>) -> Task<Result<(), MoveError>> {
    let (host, ticket) =
        (life.host.clone(), MoveTicket { region: REGION, source: ShardId(0), target: ShardId(1), move_number: 1 });
    executor::spawn_local(Class::Background, async move { moves::move_away(&host, &ticket, true).await })
}

/// It moves to the other shard, which has a copy already, and still takes what its leader sends. None of that is lost on the way.
pub(crate) async fn follows_while_it_is_copied<S: Store>(life: Life<S>) -> Result<(), String> {
    let old = raft_serverpb::KeyValue {
        key: [&[Cf::Default.index() as u8][..], &base::keys::data_key(b"kept")].concat().into(),
        value: "1".into(),
    };
    let data = ApplyingRecord { pairs: vec![old], ..snapshot(BEGIN, TERM - 1) };
    life.shard(0).ingest(data).await.map_err(|error| error.to_string())?;
    applies(&life, BEGIN).await?;
    let moving = moving(&life);
    let is_copied = || {
        let copy = life.shard(1).engine.snapshot().get(Cf::Default, &base::keys::data_key(b"kept"), Tier::Disk);
        copy.is_ok_and(|value| value.is_some())
    };
    while !is_copied() {
        if moving.is_done() {
            return Err(format!("it did not move: {:?}", moving.await));
        }
        executor::sleep(Duration::from_micros(10)).await;
    }
    let header = Header {
        region_id: REGION.0,
        peer_id: LEADER,
        epoch: region().region_epoch.expect("it has one"),
        ..Header::default()
    };
    let new = WriteOp::Put { cf: CfName::Default, key: "late", value: "2" };
    let data = encode_write(&header, &[new]);
    life.shard(0).push_raft(letter(Message {
        msg_type: MessageType::MsgAppend as i32,
        index: BEGIN,
        log_term: TERM - 1,
        commit: BEGIN + 1,
        entries: vec![Entry { index: BEGIN + 1, term: TERM, data, ..Entry::default() }],
        ..Message::default()
    }));
    moving.await.map_err(|error| error.to_string())?;
    let found = life.found()?;
    let region = found.get(&REGION.0).ok_or("the region is gone")?;
    let data: Vec<_> = region.data[Cf::Default.index()].keys().map(|key| key.escape_ascii().to_string()).collect();
    if region.shard != 1 || data != ["kept", "late"] {
        return Err(format!("shard {} has {data:?}", region.shard));
    }
    Ok(())
}

/// The longest lease, and the shortest time without a leader after which another one is elected.
const LEASE: Duration = Duration::from_millis(450);
const ELECTION: Duration = Duration::from_millis(600);

/// It moves when it has not heard of its leader for the time of `silence`, and then votes for another one: not before the leader's
/// lease is over, and no later than if it had stayed. Its new core does not even tick yet.
pub(crate) async fn keeps_its_word_when_it_moves<S: Store>(life: Life<S>, silence: Duration) -> Result<(), String> {
    life.shard(0).ingest(snapshot(BEGIN, TERM)).await.map_err(|error| error.to_string())?;
    applies(&life, BEGIN).await?;
    let heard = executor::now();
    let heartbeat = Message { msg_type: MessageType::MsgHeartbeat as i32, commit: BEGIN, ..Message::default() };
    life.shard(0).push_raft(letter(heartbeat));
    executor::sleep(silence).await;
    moving(&life).await.map_err(|error| error.to_string())?;
    let latest = executor::now().since(heard).max(ELECTION) + Duration::from_millis(100);
    loop {
        let question = Message {
            msg_type: MessageType::MsgRequestVote as i32,
            index: BEGIN,
            log_term: TERM,
            ..Message::default()
        };
        life.shard(1).push_raft(letter_from(CANDIDATE.0, VOTED, question));
        executor::sleep(Duration::from_millis(10)).await;
        let (vote, since) = (life.shard(1).hard_state(REGION).map(|state| state.vote), executor::now().since(heard));
        match vote == Some(CANDIDATE.0) {
            true if since < LEASE => return Err(format!("it voted after {since:?}")),
            true => return Ok(()),
            false if since > latest => return Err(format!("it has not voted after {since:?}")),
            false => {}
        }
    }
}
