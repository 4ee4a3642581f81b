//! Scenarios for a follower. The test plays the region's leader and its other peers.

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
use shard::MigrationTicket;
use shard::lifecycle::record_vote;
use shard::{ApplyingRecord, PeerRecord};
use shard::{MigrationError, UninitializedVote, migration, reply};

use super::harness::{Backend, RunningNode, STORE};

const REGION: RegionId = RegionId(7);
const OWN: PeerId = PeerId(71);
pub(super) const LEADER: u64 = 72;
pub(super) const TERM: u64 = 9;
/// The follower's log starts at `FIRST`, it acknowledges entries up to `LAST`, and a late snapshot ends at `MIDDLE`.
pub(super) const FIRST: u64 = 10;
const LAST: u64 = 30;
const MIDDLE: u64 = 20;
const LIMIT: Duration = Duration::from_secs(5);

pub(super) fn region() -> metapb::Region {
    let peer = |id, store_id| metapb::Peer { id, store_id, ..Default::default() };
    metapb::Region {
        id: REGION.0,
        end_key: "m".into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 3, version: 2 }),
        peers: vec![peer(OWN.0, STORE.0), peer(LEADER, 2), peer(73, 3)],
        ..Default::default()
    }
}

pub(super) fn from_leader(message: Message) -> Box<raft_serverpb::RaftMessage> {
    raft_message(LEADER, TERM, message)
}

pub(super) fn raft_message(from: u64, term: u64, message: Message) -> Box<raft_serverpb::RaftMessage> {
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

pub(super) fn snapshot(index: u64, term: u64) -> ApplyingRecord {
    let peer_record = PeerRecord {
        region: Some(region()),
        peer_id: OWN.0,
        term,
        applied_index: index,
        applied_term: term,
        ..Default::default()
    };
    ApplyingRecord { peer: Some(peer_record), ..Default::default() }
}

/// Waits until the peer has applied up to `index`.
pub(super) async fn wait_applied<S: Backend>(node: &RunningNode<S>, index: u64) -> Result<(), String> {
    let started = executor::now();
    loop {
        let regions = shard::status::describe(&node.shard(0), base::CoreId(0)).regions;
        let applied = regions.iter().find(|region| region.id == REGION.0).map(|region| region.applied_index);
        if applied == Some(index) {
            return Ok(());
        }
        if executor::now().since(started) > LIMIT {
            return Err(format!("applied up to {applied:?} instead of {index}"));
        }
        executor::sleep(Duration::from_millis(1)).await;
    }
}

/// Initializes the peer from a snapshot, appends entries, and installs a snapshot that ends amid them. The snapshot
/// arrives in the same turn as the entries or, with `is_late`, after they are durable.
pub(crate) async fn install_snapshot_amid_entries<S: Backend>(
    node: RunningNode<S>,
    is_late: bool,
) -> Result<(), String> {
    let shard = node.shard(0);
    shard::snapshot::install_snapshot(&shard, snapshot(FIRST, TERM - 1)).await.map_err(|error| error.to_string())?;
    wait_applied(&node, FIRST).await?;
    shard::push_raft(
        &shard,
        from_leader(Message {
            msg_type: MessageType::MsgAppend as i32,
            index: FIRST,
            log_term: TERM - 1,
            commit: FIRST + 1,
            entries: (FIRST + 1..=LAST).map(|index| Entry { index, term: TERM, ..Entry::default() }).collect(),
            ..Message::default()
        }),
    );
    if is_late {
        wait_applied(&node, FIRST + 1).await?;
    }
    shard::snapshot::install_snapshot(&shard, snapshot(MIDDLE, TERM)).await.map_err(|error| error.to_string())?;
    wait_applied(&node, MIDDLE).await
}

/// After a restart, the leader commits all acknowledged entries, and the follower must apply them.
pub(crate) async fn commit_acknowledged_entries<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    wait_applied(&node, MIDDLE).await?;
    let heartbeat = Message { msg_type: MessageType::MsgHeartbeat as i32, commit: LAST, ..Message::default() };
    shard::push_raft(&node.shard(0), from_leader(heartbeat));
    wait_applied(&node, LAST).await
}

/// The delay of each blocking call while the engine is slow, and the longest that a follower may take to respond.
pub(crate) const BLOCKING_DELAY: Duration = Duration::from_secs(2);
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);

/// Ingests an adjacent region's SST, which takes several engine calls. Meanwhile the follower must acknowledge appends,
/// and it must eventually apply the committed ones.
pub(crate) async fn respond_during_ingest<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    let shard = node.shard(0);
    shard::snapshot::install_snapshot(&shard, snapshot(FIRST, TERM)).await.map_err(|error| error.to_string())?;
    wait_applied(&node, FIRST).await?;
    let name = format!("neighbour.{}", Cf::Default.name());
    let (engine, path) = (shard.ctx.engine.clone(), shard.ctx.snap_dir.join(&name));
    let entries = vec![(Bytes::from(base::keys::data_key(b"n")), Bytes::from_static(b"value"))];
    let built = executor::blocking(Class::Background, move || engine.build_sst(Cf::Default, &path, entries)).await;
    built.map_err(|error| error.to_string())?;
    let mut record = snapshot(FIRST, TERM);
    record.files.push(name);
    if let Some(neighbour) = record.peer.as_mut().and_then(|peer_record| peer_record.region.as_mut()) {
        (neighbour.id, neighbour.start_key, neighbour.end_key) = (REGION.0 + 1, "m".into(), Bytes::new());
    }
    let ingesting = shard.clone();
    let ingest =
        executor::spawn_local(
            Class::Background,
            async move { shard::snapshot::install_snapshot(&ingesting, record).await },
        );

    let (started, mut index, mut longest) = (executor::now(), FIRST, Duration::ZERO);
    while !ingest.is_done() {
        let (appended_at, sent) = (executor::now(), shard.ctx.metrics.raft_sent_total.get());
        shard::push_raft(
            &shard,
            from_leader(Message {
                msg_type: MessageType::MsgAppend as i32,
                index,
                log_term: TERM,
                commit: index,
                entries: vec![Entry { index: index + 1, term: TERM, ..Entry::default() }],
                ..Message::default()
            }),
        );
        index += 1;
        while shard.ctx.metrics.raft_sent_total.get() == sent {
            executor::sleep(Duration::from_millis(1)).await;
        }
        longest = longest.max(executor::now().since(appended_at));
        executor::sleep(Duration::from_millis(20)).await;
    }
    ingest.await.map_err(|error| error.to_string())?;
    let took = executor::now().since(started);
    if took < 3 * BLOCKING_DELAY || longest > RESPONSE_TIME_MAX {
        return Err(format!("the follower was silent for {longest:?} of {took:?}"));
    }
    wait_applied(&node, index - 1).await
}

/// The term in which the uninitialized peer votes, and its candidate.
const VOTE_TERM: u64 = TERM + 3;
const CANDIDATE: PeerId = PeerId(73);

/// Returns whether the node grants a vote on behalf of the uninitialized peer.
async fn request_vote<S: Backend>(node: &RunningNode<S>, term: u64, candidate: PeerId) -> bool {
    let (reply, response) = reply();
    record_vote(&node.host, UninitializedVote { region: REGION, peer: OWN, term, candidate }, reply);
    response.wait().await == Some(true)
}

/// An uninitialized peer votes for only one candidate per term.
pub(crate) async fn vote_while_uninitialized<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    let granted = [
        request_vote(&node, VOTE_TERM, CANDIDATE).await,
        request_vote(&node, VOTE_TERM, CANDIDATE).await,
        request_vote(&node, VOTE_TERM, PeerId(LEADER)).await,
        request_vote(&node, VOTE_TERM - 1, PeerId(LEADER)).await,
    ];
    if granted == [true, true, false, false] { Ok(()) } else { Err(format!("{granted:?}")) }
}

/// After a restart, a snapshot from an older term initializes the peer. The peer must keep its earlier vote.
pub(crate) async fn keep_vote_after_initialization<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    if request_vote(&node, VOTE_TERM, PeerId(LEADER)).await {
        return Err("the peer voted twice in a term".into());
    }
    shard::snapshot::install_snapshot(&node.shard(1), snapshot(FIRST, TERM))
        .await
        .map_err(|error| error.to_string())?;
    let state = shard::status::hard_state(&node.shard(1), REGION).map(|state| (state.term, PeerId(state.vote)));
    if state != Some((VOTE_TERM, CANDIDATE)) {
        return Err(format!("the peer was initialized with {state:?}"));
    }
    if request_vote(&node, VOTE_TERM + 1, PeerId(LEADER)).await {
        return Err("the node voted on behalf of an initialized peer".into());
    }
    Ok(())
}

/// Starts migrating the peer from shard 0 to shard 1, even if its region has no leader.
fn start_migration<S: Backend>(node: &RunningNode<S>) -> Task<Result<(), MigrationError>> {
    let (host, ticket) = (
        node.host.clone(),
        MigrationTicket { region: REGION, source: ShardId(0), target: ShardId(1), migration_number: 1 },
    );
    executor::spawn_local(Class::Background, async move { migration::migrate(&host, &ticket, true).await })
}

/// Appends an entry during a migration, after the pre-copy has reached the target shard. The entry must not be lost.
pub(crate) async fn append_during_precopy<S: Backend>(node: RunningNode<S>) -> Result<(), String> {
    let old = raft_serverpb::KeyValue {
        key: [&[Cf::Default.index() as u8][..], &base::keys::data_key(b"kept")].concat().into(),
        value: "1".into(),
    };
    let data = ApplyingRecord { pairs: vec![old], ..snapshot(FIRST, TERM - 1) };
    shard::snapshot::install_snapshot(&node.shard(0), data).await.map_err(|error| error.to_string())?;
    wait_applied(&node, FIRST).await?;
    let migration = start_migration(&node);
    let is_copied = || {
        let copy = node.shard(1).ctx.engine.snapshot().get(Cf::Default, &base::keys::data_key(b"kept"), Tier::Disk);
        copy.is_ok_and(|value| value.is_some())
    };
    while !is_copied() {
        if migration.is_done() {
            return Err(format!("the migration finished without a pre-copy: {:?}", migration.await));
        }
        executor::sleep(Duration::from_micros(10)).await;
    }
    let header = Header {
        region_id: REGION.0,
        peer_id: LEADER,
        epoch: region().region_epoch.expect("the region has an epoch"),
        ..Header::default()
    };
    let new = WriteOp::Put { cf: CfName::Default, key: "late", value: "2" };
    let data = encode_write(&header, &[new]);
    shard::push_raft(
        &node.shard(0),
        from_leader(Message {
            msg_type: MessageType::MsgAppend as i32,
            index: FIRST,
            log_term: TERM - 1,
            commit: FIRST + 1,
            entries: vec![Entry { index: FIRST + 1, term: TERM, data, ..Entry::default() }],
            ..Message::default()
        }),
    );
    migration.await.map_err(|error| error.to_string())?;
    let found = node.regions()?;
    let region = found.get(&REGION.0).ok_or("the region is gone")?;
    let data: Vec<_> = region.data[Cf::Default.index()].keys().map(|key| key.escape_ascii().to_string()).collect();
    if region.shard != 1 || data != ["kept", "late"] {
        return Err(format!("shard {} has {data:?}", region.shard));
    }
    Ok(())
}

/// The longest lease, and the shortest election timeout.
const LEASE: Duration = Duration::from_millis(450);
const ELECTION: Duration = Duration::from_millis(600);

/// Migrates the peer `silence` after the leader's last heartbeat, then requests its vote. The peer must not vote before
/// the lease expires, nor later than without the migration. Its new shard is not being ticked yet.
pub(crate) async fn respect_lease_after_migration<S: Backend>(
    node: RunningNode<S>,
    silence: Duration,
) -> Result<(), String> {
    shard::snapshot::install_snapshot(&node.shard(0), snapshot(FIRST, TERM))
        .await
        .map_err(|error| error.to_string())?;
    wait_applied(&node, FIRST).await?;
    let last_heartbeat = executor::now();
    let heartbeat = Message { msg_type: MessageType::MsgHeartbeat as i32, commit: FIRST, ..Message::default() };
    shard::push_raft(&node.shard(0), from_leader(heartbeat));
    executor::sleep(silence).await;
    start_migration(&node).await.map_err(|error| error.to_string())?;
    let latest = executor::now().since(last_heartbeat).max(ELECTION) + Duration::from_millis(100);
    loop {
        let vote_request = Message {
            msg_type: MessageType::MsgRequestVote as i32,
            index: FIRST,
            log_term: TERM,
            ..Message::default()
        };
        shard::push_raft(&node.shard(1), raft_message(CANDIDATE.0, VOTE_TERM, vote_request));
        executor::sleep(Duration::from_millis(10)).await;
        let (vote, since) = (
            shard::status::hard_state(&node.shard(1), REGION).map(|state| state.vote),
            executor::now().since(last_heartbeat),
        );
        match vote == Some(CANDIDATE.0) {
            true if since < LEASE => return Err(format!("the peer voted after {since:?}")),
            true => return Ok(()),
            false if since > latest => return Err(format!("the peer has not voted after {since:?}")),
            false => {}
        }
    }
}
