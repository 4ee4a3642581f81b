//! One core's connections to other stores.
//!
//! | connection | carries |
//! |---|---|
//! | control | every Raft message but appends, and small calls such as ReadIndex and CheckLeader |
//! | data | appends, in order |
//! | one per snapshot | that snapshot |
//!
//! Each has its own queue, HTTP/2 window and socket, so no heartbeat, vote or acknowledgement waits behind entries. Overtaking
//! is safe: a heartbeat commits only what the follower has acknowledged, Raft sends `MsgTimeoutNow` only to a follower that has
//! acknowledged the whole log, and a follower read waits until its index is applied. Both message connections use `BatchRaft`,
//! so the receiver need not know of the difference.
//!
//! Raft tolerates loss, so sending never makes a shard wait: what does not fit into its queue, or was under way when the
//! connection broke, is lost, and the peers that it was for are reported unreachable.

mod queue;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{ClusterId, PeerId, RegionId, StoreId};
use executor::{Class, Notify};
use futures_util::FutureExt as _;
use proto::raft_serverpb::RaftMessage;
use proto::rpc::{CallContext, Code, LocalFuture, Metadata, Status};
use proto::tikvpb;

use super::config::ShardConfig;
use super::planted::PlantedFault;
pub(crate) use queue::is_append;
use queue::{Queue, recipient};

/// Bytes of appends in one batch.
const DATA_BATCH_BYTES: usize = 1 << 20;
/// Bytes of other messages in one batch.
const CONTROL_BATCH_BYTES: usize = 64 << 10;
/// A receiver reads batches up to this size even when clients have used up its memory for requests.
pub const SMALL_BATCH_BYTES: usize = 4 * CONTROL_BATCH_BYTES;
/// Bytes of control messages that wait for one store: several ticks' heartbeats of 10,000 regions.
const CONTROL_QUEUE_BYTES: usize = 8 << 20;
/// The waits after attempts that failed: twice as long each, up to the second one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

/// How long a store may take to answer an attempt or a ping, and its machine to acknowledge what was sent. The kernel repeats
/// itself after ever longer pauses: after an outage of some seconds raft would be silent for as long again.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Quiet time after which a store is pinged. Pings find what TCP cannot: a proxy that acknowledges bytes and passes none on.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The slowest link on which entries and snapshots keep their connection: 512 kbit/s.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// The metadata by which stores tell their cluster: regions and stores have the same small numbers in all clusters, and an
/// address may have passed from one to another.
pub const CLUSTER: &str = "basalt-cluster-id";

/// The metadata that names the store which a call is meant for: another store of the cluster may have taken its address.
pub const RECIPIENT: &str = "basalt-to-store-id";

/// Finds a store's address, `host:port`.
pub(crate) type Resolve = Rc<dyn Fn(StoreId, Lookup) -> LocalFuture<Option<String>>>;
/// Told of peers whose messages were lost.
pub(crate) type OnLost = Rc<dyn Fn(RegionId, PeerId)>;

/// Which address of a store is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The last one that the node knows. PD is asked only if there is none.
    Cached,
    /// PD's, or the last one if PD does not answer soon.
    Fresh,
}

/// What may befall messages, each once in so many, never if 0. Streams neither lose nor reorder; raft must bear both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineFaults {
    /// One is lost, and nobody is told.
    pub lose_one_in: u64,
    /// One is sent twice.
    pub duplicate_one_in: u64,
    /// One leaves later than those after it.
    pub delay_one_in: u64,
    /// By so much at most.
    pub delay_max: Duration,
}

/// See the module. Cheap to clone. The default one loses everything.
#[derive(Clone, Default)]
pub struct Lines(Option<Rc<Inner>>);

struct Inner {
    lines: RefCell<BTreeMap<StoreId, Rc<Line>>>,
    /// Stores whose addresses were asked for ahead of need.
    prefetched: RefCell<BTreeSet<StoreId>>,
    resolve: Resolve,
    on_lost: OnLost,
    channels: net::ChannelConfig,
    faults: Option<LineFaults>,
    /// The injected bug [`PlantedFault::HeartbeatsBehindData`].
    is_all_data: bool,
    /// Bytes of appends that wait for one store.
    store_bytes_max: usize,
    /// Bytes of appends that wait for all stores. Above it each store still gets one batch.
    total_bytes_max: usize,
}

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    Control,
    Data,
}

/// The connections to one store.
#[derive(Default)]
struct Line {
    control: Connection,
    data: Connection,
}

#[derive(Default)]
struct Connection {
    queue: RefCell<Queue>,
    wake: Notify,
    /// Ends the stream.
    abort: Notify,
    /// Whether its task is started.
    is_running: Cell<bool>,
    /// The channel with its address.
    channel: RefCell<Option<(String, net::Channel)>>,
}

impl Line {
    fn connection(&self, traffic: Traffic) -> &Connection {
        match traffic {
            Traffic::Control => &self.control,
            Traffic::Data => &self.data,
        }
    }
}

impl Lines {
    /// Lines to the stores of `cluster` that `resolve` finds.
    pub fn new(
        cluster: ClusterId,
        resolve: Resolve,
        on_lost: OnLost,
        channels: net::ChannelConfig,
        config: &ShardConfig,
    ) -> Lines {
        let mut metadata = Metadata::new();
        metadata.push(CLUSTER, cluster.to_string());
        let channels = net::ChannelConfig {
            connect_timeout: CONNECT_LIMIT,
            user_timeout: Some(SILENCE_MAX),
            keepalive_bytes_per_second: Some(BYTES_PER_SECOND_MIN),
            metadata,
            ..channels
        };
        let store_bytes_max = (config.raft_queue_bytes / 4).max(config.entry_max_bytes as usize + DATA_BATCH_BYTES);
        Lines(Some(Rc::new(Inner {
            lines: RefCell::default(),
            prefetched: RefCell::default(),
            resolve,
            on_lost,
            channels,
            faults: config.line_faults,
            is_all_data: config.is_planted(PlantedFault::HeartbeatsBehindData),
            store_bytes_max,
            total_bytes_max: config.raft_queue_bytes.max(store_bytes_max),
        })))
    }

    /// Sends a message, or loses it.
    pub(crate) fn send(&self, to: StoreId, message: RaftMessage) {
        let Some(inner) = &self.0 else { return };
        match inner.faults {
            None => inner.queue(to, message),
            Some(faults) => inner.queue_faulty(to, message, faults),
        }
    }

    /// The channel to a store for small requests. Heartbeats share it.
    pub(crate) fn channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        let inner = self.0.clone();
        Box::pin(async move { inner?.channel(store, Traffic::Control).await })
    }

    /// A new channel to a store, for one snapshot.
    pub(crate) fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        let inner = self.0.clone();
        Box::pin(async move {
            let inner = inner?;
            let address = (inner.resolve)(store, Lookup::Cached).await?;
            Some(net::Channel::new(address, inner.channel_config(store)))
        })
    }

    /// Has the node learn a store's address now: PD may be down when an election needs it.
    pub(crate) fn prefetch_address(&self, store: StoreId) {
        if let Some(inner) = &self.0
            && inner.prefetched.borrow_mut().insert(store)
        {
            executor::spawn_local(Class::Background, (inner.resolve)(store, Lookup::Cached));
        }
    }
}

impl Inner {
    fn queue(self: &Rc<Self>, to: StoreId, message: RaftMessage) {
        let traffic = if self.is_all_data || is_append(&message) { Traffic::Data } else { Traffic::Control };
        let line = self.line(to);
        let connection = line.connection(traffic);
        if self.is_full(connection, traffic) {
            return self.lost([&message]);
        }
        connection.queue.borrow_mut().push(message, executor::now());
        connection.wake.notify();
        if !connection.is_running.replace(true) {
            executor::spawn_local(Class::Raft, run(Rc::downgrade(self), line.clone(), to, traffic));
        }
    }

    fn is_full(&self, connection: &Connection, traffic: Traffic) -> bool {
        let bytes = connection.queue.borrow().bytes();
        let total = || self.lines.borrow().values().map(|line| line.data.queue.borrow().bytes()).sum::<usize>();
        match traffic {
            Traffic::Control => bytes > CONTROL_QUEUE_BYTES,
            Traffic::Data => {
                bytes > DATA_BATCH_BYTES && (bytes > self.store_bytes_max || total() > self.total_bytes_max)
            }
        }
    }

    fn queue_faulty(self: &Rc<Self>, to: StoreId, message: RaftMessage, faults: LineFaults) {
        let happens = |one_in| one_in > 0 && executor::with_rng(|rng| rng.one_in(one_in));
        if happens(faults.lose_one_in) {
            return;
        }
        if happens(faults.duplicate_one_in) {
            self.queue(to, message.clone());
        }
        if happens(faults.delay_one_in) {
            let nanos = executor::with_rng(|rng| rng.below(faults.delay_max.as_nanos() as u64 + 1));
            let inner = Rc::downgrade(self);
            executor::spawn_local(Class::Raft, async move {
                executor::sleep(Duration::from_nanos(nanos)).await;
                if let Some(inner) = inner.upgrade() {
                    inner.queue(to, message);
                }
            });
            return;
        }
        self.queue(to, message);
    }

    fn line(&self, to: StoreId) -> Rc<Line> {
        self.lines.borrow_mut().entry(to).or_default().clone()
    }

    /// The channel for `traffic`. One that is not connected follows the store to its last known address.
    async fn channel(&self, store: StoreId, traffic: Traffic) -> Option<net::Channel> {
        let line = self.line(store);
        let slot = &line.connection(traffic).channel;
        if let Some((_, channel)) = &*slot.borrow()
            && channel.is_connected()
        {
            return Some(channel.clone());
        }
        let address = (self.resolve)(store, Lookup::Cached).await?;
        if let Some((_, channel)) = slot.borrow().as_ref().filter(|(used, _)| *used == address) {
            return Some(channel.clone());
        }
        let mut config = self.channel_config(store);
        (config.keepalive_interval, config.keepalive_timeout) = (Some(PING_INTERVAL), SILENCE_MAX);
        if traffic == Traffic::Control {
            // Heartbeats that are later than that are of no use.
            config.keepalive_bytes_per_second = None;
            config.metadata.push(net::SMALL_WINDOW, "1".to_owned());
        }
        let channel = net::Channel::new(address.clone(), config);
        slot.replace(Some((address, channel.clone())));
        Some(channel)
    }

    fn channel_config(&self, store: StoreId) -> net::ChannelConfig {
        let mut config = self.channels.clone();
        config.metadata.push(RECIPIENT, store.to_string());
        config
    }

    fn lost<'a>(&self, messages: impl IntoIterator<Item = &'a RaftMessage>) {
        for (region, peer) in messages.into_iter().map(recipient).collect::<BTreeSet<_>>() {
            (self.on_lost)(RegionId(region), PeerId(peer));
        }
    }
}

/// Keeps a stream to `store` while there is something to send, and loses what cannot be sent.
async fn run(inner: Weak<Inner>, line: Rc<Line>, store: StoreId, traffic: Traffic) {
    let connection = line.connection(traffic);
    let mut pause = PAUSES.0;
    loop {
        if connection.queue.borrow().is_empty() {
            connection.wake.notified().await;
            continue;
        }
        let Some(owner) = inner.upgrade() else { return };
        let channel = owner.channel(store, traffic).await;
        drop(owner);
        // One from before was meant for an earlier stream.
        let _ = connection.abort.notified().now_or_never();
        let result = match channel {
            Some(channel) => futures_util::select_biased! {
                ended = stream(&inner, connection, traffic, channel, &mut pause).fuse() => ended,
                () = connection.abort.notified().fuse() => Err(Status::unavailable("the control connection broke")),
            },
            None => Err(Status::unavailable("the store's address is unknown")),
        };
        let Some(owner) = inner.upgrade() else { return };
        if let Err(status) = result {
            tracing::debug!(%store, ?traffic, %status, "raft messages are lost");
            if status.code == Code::FailedPrecondition {
                // Another store has the address. Each attempt costs a request to PD.
                pause = PAUSES.1;
            }
        }
        if traffic == Traffic::Control {
            // The data connection takes the same path, and needs much longer to tell a dead one from a slow one.
            line.data.abort.notify();
        }
        connection.channel.take();
        let messages = connection.queue.borrow_mut().clear();
        owner.lost(&messages);
        let resolve = owner.resolve.clone();
        drop(owner);
        executor::sleep(pause).await;
        pause = (pause * 2).min(PAUSES.1);
        // The store may have another address by now.
        resolve(store, Lookup::Fresh).await;
    }
}

/// Sends until the stream breaks.
async fn stream(
    inner: &Weak<Inner>,
    connection: &Connection,
    traffic: Traffic,
    channel: net::Channel,
    pause: &mut Duration,
) -> Result<(), Status> {
    let (out, mut done) = tikvpb::TikvClient::new(channel).batch_raft(CallContext::default()).await?;
    let raw = out.clone().into_raw();
    let batch_bytes = if traffic == Traffic::Data { DATA_BATCH_BYTES } else { CONTROL_BATCH_BYTES };
    loop {
        let msgs = connection.queue.borrow_mut().take(batch_bytes);
        if msgs.is_empty() {
            futures_util::select_biased! {
                () = connection.wake.notified().fuse() => continue,
                ended = done.next().fuse() => return ended.map(drop),
            }
        }
        let batch = tikvpb::BatchRaftMessage { msgs };
        if let Err(status) = out.send(&batch).await {
            if let Some(inner) = inner.upgrade() {
                inner.lost(&batch.msgs);
            }
            return Err(status);
        }
        drop(batch);
        *pause = PAUSES.0;
        // Waits until most of the batch has left.
        poll_fn(|cx| raw.poll_send(cx, &mut None)).await?;
        connection.queue.borrow_mut().written(executor::now());
    }
}
