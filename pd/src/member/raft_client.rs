//! Raft connections to the other members: one message stream each, plus separate snapshot streams.
//!
//! Raft tolerates loss, so messages are dropped when a queue is full or a stream breaks.

use super::conf_change::to_wire;
use super::group::{Group, MemberInfo};
use base::metrics::{LatencyHistogram, Samples};
use bytes::Bytes;
use executor::{Class, Notify, Task};
use futures_util::FutureExt as _;
use net::{Channel, ChannelConfig};
use pd_core::raft::Snapshot;
use prost::Message as _;
use proto::health::{HealthCheckRequest, HealthClient};
use proto::memberpb::{MembersClient, RaftBatch, SnapshotChunk, SnapshotHeader};
use proto::rpc::{CallContext, Code, Status};
use raftstore::RoundTrip;
use raftstore::eraftpb::Message;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// The maximum size of the messages queued for one member.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The target size of a batch. Its last message may exceed it.
const BATCH_BYTES: usize = 1 << 20;
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// The interval at which an open stream's round trip is measured.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const CHUNK_BYTES: usize = 256 << 10;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay before another snapshot to the same member, which leaves time for its Raft response to arrive.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);

/// A member's outgoing Raft connections. Dropping it closes their streams.
pub(crate) struct RaftClient {
    connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    snapshots: RefCell<Vec<Task<()>>>,
    tls: Option<net::Tls>,
    group: u64,
    own_id: u64,
    removal: Rc<RemovalNotice>,
}

/// Notifies the Raft loop that another member has confirmed this member's removal.
struct RemovalNotice {
    removed: Cell<bool>,
    wake: Rc<Notify>,
}

/// The error message sent to a removed member. The receiver matches on the exact text.
pub(super) const REMOVED: &str = "this member was removed from the group";

struct Connection {
    to: u64,
    url: String,
    channel: Channel,
    queue: RefCell<VecDeque<Bytes>>,
    bytes: Cell<usize>,
    wake: Notify,
    is_sending_snapshot: Cell<bool>,
    round_trip: RefCell<RoundTrip>,
    round_trips: LatencyHistogram,
    task: RefCell<Option<Task<()>>>,
}

/// Creates a channel to a member. Keepalives detect a silently broken connection within two seconds.
fn channel_to(member: &MemberInfo, tls: Option<&net::Tls>) -> Channel {
    let config = ChannelConfig {
        tls: tls.cloned(),
        connect_timeout: Duration::from_secs(1),
        backoff_min: Duration::from_millis(50),
        backoff_max: Duration::from_millis(500),
        keepalive_interval: Some(Duration::from_secs(1)),
        keepalive_timeout: Duration::from_secs(1),
        ..ChannelConfig::default()
    };
    Channel::new(member.url.clone(), config)
}

impl RaftClient {
    /// Creates a client without connections. `tls` holds the certificates of this member's port.
    pub(crate) fn new(group: &Group, tls: Option<&net::Tls>, wake: Rc<Notify>) -> RaftClient {
        RaftClient {
            connections: RefCell::default(),
            snapshots: RefCell::default(),
            tls: tls.cloned(),
            group: group.id,
            own_id: group.own_id,
            removal: Rc::new(RemovalNotice { removed: Cell::new(false), wake }),
        }
    }

    /// Keeps exactly one connection to each other member of `group`. Streams are opened by the first message.
    pub(crate) fn update(&self, group: &Group) {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|id, connection| {
            let stays = group.find(*id).is_some_and(|member| member.url == connection.url);
            if !stays {
                connection.close();
            }
            stays
        });
        for member in group.others().filter(|member| !member.url.is_empty()) {
            connections.entry(member.id).or_insert_with(|| {
                let connection = Rc::new(Connection {
                    to: member.id,
                    url: member.url.clone(),
                    channel: channel_to(member, self.tls.as_ref()),
                    queue: RefCell::default(),
                    bytes: Cell::new(0),
                    wake: Notify::new(),
                    is_sending_snapshot: Cell::new(false),
                    round_trip: RefCell::default(),
                    round_trips: LatencyHistogram::default(),
                    task: RefCell::new(None),
                });
                let run = run(Rc::clone(&connection), self.group, self.own_id, Rc::clone(&self.removal));
                *connection.task.borrow_mut() = Some(executor::spawn_local(Class::Foreground, run));
                connection
            });
        }
    }

    /// Returns whether another member has confirmed this member's removal.
    pub(crate) fn is_removal_confirmed(&self) -> bool {
        self.removal.removed.get()
    }

    /// Records that another member has confirmed this member's removal.
    pub(crate) fn confirm_removal(&self) {
        self.removal.removed.set(true);
        self.removal.wake.notify();
    }

    /// Returns the channel to a member, or `None` for this member and unknown ones.
    pub(crate) fn channel(&self, member: u64) -> Option<Channel> {
        self.connections.borrow().get(&member).map(|connection| connection.channel.clone())
    }

    /// Returns the longest measured round trip to another member.
    pub(crate) fn round_trip(&self) -> Duration {
        let connections = self.connections.borrow();
        connections.values().map(|connection| connection.round_trip.borrow().estimate()).max().unwrap_or_default()
    }

    /// Returns the histogram of round trips to each other member, labelled with its id in hexadecimal, as in etcd.
    pub(crate) fn round_trips(&self) -> Samples {
        let connections = self.connections.borrow();
        Samples::of(connections.iter().map(|(id, connection)| ([format!("{id:x}")], connection.round_trips.read())))
    }

    /// Queues a message, or drops it if the queue is full or the recipient is unknown.
    pub(crate) fn send(&self, message: &Message) {
        let connections = self.connections.borrow();
        let Some(connection) = connections.get(&message.to) else { return };
        let message = Bytes::from(message.encode_to_vec());
        if connection.bytes.get() + message.len() <= QUEUE_BYTES_MAX {
            connection.bytes.set(connection.bytes.get() + message.len());
            connection.queue.borrow_mut().push_back(message);
            connection.wake.notify();
        }
    }

    /// Sends a snapshot of `node` in the background, unless one to that member is in flight.
    pub(crate) fn send_snapshot(&self, to: u64, node: &pd_core::raft::Node) {
        let connection = self.connections.borrow().get(&to).cloned();
        let Some(connection) = connection.filter(|connection| !connection.is_sending_snapshot.replace(true)) else {
            return;
        };
        let encode = node.start_snapshot();
        let (group, own_id) = (self.group, self.own_id);
        let task = executor::spawn_local(Class::Background, async move {
            let snapshot = executor::blocking(Class::Background, encode).await;
            let index = snapshot.position.index;
            // A large one also gets a second per MiB.
            let timeout = SNAPSHOT_TIMEOUT + Duration::from_secs(snapshot.data.len() as u64 >> 20);
            let sent = executor::timeout(timeout, send_snapshot(&connection, group, own_id, snapshot)).await;
            match sent {
                Ok(Ok(())) => tracing::info!(to, index, "sent a snapshot"),
                Ok(Err(status)) => tracing::info!(to, index, %status, "failed to send a snapshot"),
                Err(_) => tracing::info!(to, index, "timed out sending a snapshot"),
            }
            executor::sleep(SNAPSHOT_INTERVAL).await;
            connection.is_sending_snapshot.set(false);
        });
        let mut tasks = self.snapshots.borrow_mut();
        tasks.retain(|task| !task.is_done());
        tasks.push(task);
    }
}

impl Drop for RaftClient {
    fn drop(&mut self) {
        self.snapshots.borrow_mut().drain(..).for_each(Task::cancel);
        self.connections.borrow().values().for_each(|connection| connection.close());
    }
}

impl Connection {
    fn close(&self) {
        self.task.borrow_mut().take().into_iter().for_each(Task::cancel);
    }

    fn take_batch(&self) -> Vec<Bytes> {
        let mut queue = self.queue.borrow_mut();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(message) = queue.pop_front()
        {
            bytes += message.len();
            batch.push(message);
        }
        self.bytes.set(self.bytes.get() - bytes);
        batch
    }
}

/// Sends the queued messages, reopening the stream when it breaks.
async fn run(connection: Rc<Connection>, group: u64, own_id: u64, removal: Rc<RemovalNotice>) {
    loop {
        if connection.queue.borrow().is_empty() {
            connection.wake.notified().await;
            continue;
        }
        let outcome = futures_util::select_biased! {
            outcome = stream(&connection, group, own_id).fuse() => outcome,
            never = measure_round_trips(&connection).fuse() => match never {},
        };
        if let Err(status) = outcome {
            tracing::debug!(to = connection.to, %status, "the Raft stream failed; dropping queued messages");
            if status.code == Code::FailedPrecondition && status.message == REMOVED {
                removal.removed.set(true);
                removal.wake.notify();
            }
        }
        connection.queue.borrow_mut().clear();
        connection.bytes.set(0);
        executor::sleep(RECONNECT_DELAY).await;
    }
}

/// Times health checks, which members of every release answer.
async fn measure_round_trips(connection: &Connection) -> ! {
    let health = HealthClient::new(connection.channel.clone());
    loop {
        executor::sleep(PROBE_INTERVAL).await;
        let sent = executor::now();
        if health.check(CallContext::default(), &HealthCheckRequest::default()).await.is_ok() {
            let took = executor::now().since(sent);
            connection.round_trip.borrow_mut().record(took);
            connection.round_trips.observe(took, 1);
        }
    }
}

/// Sends until the stream breaks.
async fn stream(connection: &Connection, group: u64, own_id: u64) -> Result<(), Status> {
    let (out, mut done) = MembersClient::new(connection.channel.clone()).raft(CallContext::default()).await?;
    loop {
        let messages = connection.take_batch();
        if messages.is_empty() {
            futures_util::select_biased! {
                () = connection.wake.notified().fuse() => continue,
                result = done.next().fuse() => return result.map(drop),
            }
        }
        let batch = RaftBatch { group, from: own_id, to: connection.to, messages };
        futures_util::select_biased! {
            sent = out.send(&batch).fuse() => sent?,
            result = done.next().fuse() => return result.map(drop),
        }
    }
}

async fn send_snapshot(connection: &Connection, group: u64, own_id: u64, snapshot: Snapshot) -> Result<(), Status> {
    let data = snapshot.data.clone();
    let head = SnapshotHeader {
        group,
        from: own_id,
        to: connection.to,
        term: snapshot.term,
        index: snapshot.position.index,
        log_term: snapshot.position.term,
        length: snapshot.data.len() as u64,
        crc32c: executor::blocking(Class::Background, move || crc32c::crc32c(&data)).await,
        members: snapshot.membership.members().iter().map(to_wire).collect(),
        removed: snapshot.membership.removed().to_vec(),
    };
    let (out, responses) = MembersClient::new(connection.channel.clone()).snapshot(CallContext::default()).await?;
    let mut chunk = SnapshotChunk { head: Some(head), data: Bytes::new() };
    let mut rest = snapshot.data;
    loop {
        chunk.data = rest.split_to(rest.len().min(CHUNK_BYTES));
        out.send(&chunk).await?;
        if rest.is_empty() {
            break;
        }
        chunk = SnapshotChunk::default();
    }
    out.close();
    responses.one().await.map(drop)
}
