//! The Raft client: the connections to other stores that one core [owns](super::relay).
//!
//! | connection | carries |
//! |---|---|
//! | control | heartbeats, votes and responses, and small RPCs such as ReadIndex and CheckLeader |
//! | data | appends, in order |
//! | long bounds | votes and merge notices with long region bounds; opened by the first one |
//! | one per snapshot | that snapshot |
//!
//! Each has its own queue, HTTP/2 window and socket, so heartbeats, votes and responses never wait behind entries. The
//! reordering is safe: a heartbeat commits only acknowledged entries, `MsgTimeoutNow` goes only to a follower that has
//! acknowledged the whole log, and a follower read waits until its index is applied. All message connections use
//! `BatchRaft`, so the receiver treats them alike.
//!
//! Raft tolerates loss, so sending never blocks a shard. Messages are dropped if their queue is full or their
//! connection breaks, and their recipients are reported unreachable.

mod queue;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::{ClusterId, PeerId, RegionId, StoreId};
use executor::{Class, Notify};
use futures_util::FutureExt as _;
use proto::rpc::{CallContext, Channel, Code, LocalFuture, Metadata, Status};
use proto::tikvpb;

use crate::context::Transport;
use crate::shared::RemovedStores;
use crate::types::{InjectedBug, MessageFaults, Outgoing, ShardConfig, encode_frame};
use queue::Queue;

/// Bytes of appends in one batch.
const DATA_BATCH_BYTES: usize = 1 << 20;
/// Bytes of other messages in one batch.
const CONTROL_BATCH_BYTES: usize = 64 << 10;
/// Bytes of control messages queued per store: several ticks' heartbeats for 10,000 regions.
const CONTROL_QUEUE_BYTES: usize = 8 << 20;
/// The most bytes of region bounds in a message on the control connection. One split can start a thousand elections.
const CONTROL_BOUNDS_BYTES_MAX: usize = 512;
/// Initial and maximum reconnect backoff. It doubles after each failure.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for pings and TCP acknowledgements. TCP's retransmission backoff would double an outage of several seconds.
const ACK_TIMEOUT: Duration = Duration::from_millis(1500);
/// Idle time before a ping. Unlike TCP, pings detect a proxy that acknowledges bytes without forwarding them.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The slowest link on which data and snapshot connections do not time out: 512 kbit/s.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// The gRPC metadata key for the cluster id. Region ids, store ids and addresses may all recur in another cluster.
pub const CLUSTER_ID_KEY: &str = "basalt-cluster-id";

/// The gRPC metadata key for the recipient's store id. Another store of the cluster may have taken its address.
pub const TO_STORE_ID_KEY: &str = "basalt-to-store-id";

/// Resolves a store's address, `host:port`.
pub(crate) type Resolve = Rc<dyn Fn(StoreId, Lookup) -> LocalFuture<Option<String>>>;
/// Called for each peer whose messages were dropped.
pub(crate) type OnUnreachable = Rc<dyn Fn(RegionId, PeerId)>;
/// Called when another store refuses a stream because this store was removed from the cluster.
pub(crate) type OnRemoved = Rc<dyn Fn()>;

/// How to resolve a store's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Use the cached address, and ask PD only if there is none.
    Cached,
    /// Ask PD, and fall back to the cached address if PD does not respond soon.
    Fresh,
}

/// Sends Raft messages to other stores. Cheap to clone. The default client drops all messages.
#[derive(Clone, Default)]
pub struct RaftClient(Option<Rc<Inner>>);

struct Inner {
    stores: RefCell<BTreeMap<StoreId, Rc<RaftConnection>>>,
    /// Stores whose addresses were prefetched.
    prefetched: RefCell<BTreeSet<StoreId>>,
    resolve: Resolve,
    on_unreachable: OnUnreachable,
    on_removed: OnRemoved,
    channels: net::ChannelConfig,
    faults: Option<MessageFaults>,
    muted_store: Option<Arc<AtomicU64>>,
    /// An injected bug: control messages use the data connection.
    is_all_data: bool,
    /// Limit for the appends queued for one store.
    store_bytes_max: usize,
    /// Limit for the appends queued for all stores. Above it, each store may still queue one batch.
    total_bytes_max: usize,
}

/// The kind of messages that a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    Control,
    Data,
    LongBounds,
}

/// The connections to one store.
#[derive(Default)]
struct RaftConnection {
    control: Connection,
    data: Connection,
    long_bounds: Connection,
}

#[derive(Default)]
pub(crate) struct Connection {
    queue: RefCell<Queue>,
    wake: Notify,
    /// Aborts the stream.
    abort: Notify,
    /// Whether the sending task was spawned.
    is_running: Cell<bool>,
    /// The channel and its address.
    channel: RefCell<Option<(String, net::Channel)>>,
}

impl RaftConnection {
    fn connection(&self, traffic: Traffic) -> &Connection {
        match traffic {
            Traffic::Control => &self.control,
            Traffic::Data => &self.data,
            Traffic::LongBounds => &self.long_bounds,
        }
    }
}

impl RaftClient {
    /// The largest batch that any store sends: the largest possible entry, and a batch of others. A receiver must read it
    /// whatever its own settings are, because a leader has accepted the entry, and its region stops without it.
    pub const BATCH_BYTES_MAX: usize = raftlog::ENTRY_BYTES_MAX + 4 * DATA_BATCH_BYTES;

    /// Creates a client for the stores of `cluster`.
    pub fn new(
        cluster: ClusterId,
        resolve: Resolve,
        on_unreachable: OnUnreachable,
        on_removed: OnRemoved,
        channels: net::ChannelConfig,
        config: &ShardConfig,
    ) -> RaftClient {
        let mut metadata = Metadata::new();
        metadata.push(CLUSTER_ID_KEY, cluster.to_string());
        let channels = net::ChannelConfig {
            connect_timeout: CONNECT_TIMEOUT,
            user_timeout: Some(ACK_TIMEOUT),
            keepalive_bytes_per_second: Some(BYTES_PER_SECOND_MIN),
            metadata,
            ..channels
        };
        let store_bytes_max = (config.raft_queue_bytes / 4).max(config.entry_max_bytes as usize + DATA_BATCH_BYTES);
        RaftClient(Some(Rc::new(Inner {
            stores: RefCell::default(),
            prefetched: RefCell::default(),
            resolve,
            on_unreachable,
            on_removed,
            channels,
            faults: config.testing.message_faults,
            muted_store: config.testing.muted_store.clone(),
            is_all_data: config.is_injected(InjectedBug::HeartbeatsQueuedBehindEntries),
            store_bytes_max,
            total_bytes_max: config.raft_queue_bytes.max(store_bytes_max),
        })))
    }

    /// Returns the bytes of appends that wait for `store`, for other cores to read.
    pub(super) fn queue_gauge(&self, store: StoreId) -> Arc<AtomicUsize> {
        self.0.as_ref().map(|inner| inner.connections(store).data.queue.borrow().gauge()).unwrap_or_default()
    }

    /// Reports the recipients of `messages` as unreachable.
    pub(super) fn report_dropped<'a>(&self, messages: impl IntoIterator<Item = &'a Outgoing>) {
        if let Some(inner) = &self.0 {
            inner.report_unreachable(messages);
        }
    }
}

impl Transport for RaftClient {
    fn send(&self, to: StoreId, message: Outgoing) {
        let Some(inner) = self.0.as_ref().filter(|inner| !inner.is_muted(&message)) else { return };
        match inner.faults {
            None => inner.queue(to, message),
            Some(faults) => inner.queue_faulty(to, message, faults),
        }
    }

    fn channel(&self, store: StoreId) -> LocalFuture<Option<Rc<dyn Channel>>> {
        let inner = self.0.clone();
        Box::pin(async move { Some(Rc::new(inner?.channel(store, Traffic::Control).await?) as _) })
    }

    fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        let inner = self.0.clone();
        Box::pin(async move {
            let inner = inner?;
            let address = (inner.resolve)(store, Lookup::Cached).await?;
            Some(net::Channel::new(address, inner.channel_config(store)))
        })
    }

    fn queued_bytes(&self, store: StoreId) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.connections(store).data.queue.borrow().bytes())
    }

    fn prefetch_address(&self, store: StoreId) {
        if let Some(inner) = &self.0
            && inner.prefetched.borrow_mut().insert(store)
        {
            executor::spawn_local(Class::Background, (inner.resolve)(store, Lookup::Cached));
        }
    }
}

impl Inner {
    fn is_muted(&self, message: &Outgoing) -> bool {
        let store = self.muted_store.as_ref().map_or(0, |store| store.load(Ordering::Relaxed));
        if store == 0 || message.recipient().0 == RegionId(0) {
            return false;
        }
        let message = message.decoded();
        message.from_peer.iter().chain(&message.to_peer).any(|peer| peer.store_id == store)
    }

    fn queue(self: &Rc<Self>, to: StoreId, message: Outgoing) {
        // An empty append would be rejected if it overtook earlier ones.
        let traffic = if self.is_all_data || message.append_position().is_some() {
            Traffic::Data
        } else if message.bounds_bytes() > CONTROL_BOUNDS_BYTES_MAX {
            Traffic::LongBounds
        } else {
            Traffic::Control
        };
        let connections = self.connections(to);
        let connection = connections.connection(traffic);
        if self.is_full(connection, traffic) {
            return self.report_unreachable([&message]);
        }
        connection.queue.borrow_mut().push(message, executor::now());
        connection.wake.notify();
        if !connection.is_running.replace(true) {
            executor::spawn_local(Class::Raft, run(Rc::downgrade(self), connections.clone(), to, traffic));
        }
    }

    /// Returns whether a further message must be dropped. A data queue always accepts one batch.
    fn is_full(&self, connection: &Connection, traffic: Traffic) -> bool {
        let bytes = connection.queue.borrow().bytes();
        let total =
            || self.stores.borrow().values().map(|connections| connections.data.queue.borrow().bytes()).sum::<usize>();
        match traffic {
            Traffic::Control | Traffic::LongBounds => bytes > CONTROL_QUEUE_BYTES,
            Traffic::Data => {
                bytes > DATA_BATCH_BYTES && (bytes > self.store_bytes_max || total() > self.total_bytes_max)
            }
        }
    }

    /// Like `queue`, but may drop, duplicate or delay the message. Only for tests.
    fn queue_faulty(self: &Rc<Self>, to: StoreId, message: Outgoing, faults: MessageFaults) {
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

    fn connections(&self, to: StoreId) -> Rc<RaftConnection> {
        self.stores.borrow_mut().entry(to).or_default().clone()
    }

    /// Returns the channel for `traffic`. A disconnected one is replaced if the store's cached address has changed.
    async fn channel(&self, store: StoreId, traffic: Traffic) -> Option<net::Channel> {
        let connections = self.connections(store);
        let slot = &connections.connection(traffic).channel;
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
        (config.keepalive_interval, config.keepalive_timeout) = (Some(PING_INTERVAL), ACK_TIMEOUT);
        if traffic == Traffic::Control {
            // Make no allowance for slow links: late heartbeats are useless.
            config.keepalive_bytes_per_second = None;
            config.metadata.push(net::SMALL_WINDOW, "1".to_owned());
        }
        let channel = net::Channel::new(address.clone(), config);
        slot.replace(Some((address, channel.clone())));
        Some(channel)
    }

    fn channel_config(&self, store: StoreId) -> net::ChannelConfig {
        let mut config = self.channels.clone();
        config.metadata.push(TO_STORE_ID_KEY, store.to_string());
        config
    }

    fn report_unreachable<'a>(&self, messages: impl IntoIterator<Item = &'a Outgoing>) {
        for (region, peer) in messages.into_iter().map(Outgoing::recipient).collect::<BTreeSet<_>>() {
            (self.on_unreachable)(region, peer);
        }
    }
}

/// Keeps a stream to `store` open while there are messages to send. Drops the queued messages when it breaks.
async fn run(inner: Weak<Inner>, connections: Rc<RaftConnection>, store: StoreId, traffic: Traffic) {
    let connection = connections.connection(traffic);
    let mut backoff = BACKOFF.0;
    loop {
        if connection.queue.borrow().is_empty() {
            connection.wake.notified().await;
            continue;
        }
        let Some(owner) = inner.upgrade() else { return };
        let channel = owner.channel(store, traffic).await;
        drop(owner);
        // Discard an abort that was meant for an earlier stream.
        let _ = connection.abort.notified().now_or_never();
        let result = match channel {
            Some(channel) => futures_util::select_biased! {
                ended = stream(&inner, connection, traffic, channel, &mut backoff).fuse() => ended,
                () = connection.abort.notified().fuse() => Err(Status::unavailable("the control connection broke")),
            },
            None => Err(Status::unavailable("the store's address is unknown")),
        };
        let Some(owner) = inner.upgrade() else { return };
        if let Err(status) = result {
            tracing::debug!(%store, ?traffic, %status, "dropped Raft messages: the stream failed");
            if RemovedStores::is_refusal(&status) {
                (owner.on_removed)();
                backoff = BACKOFF.1;
            } else if status.code == Code::FailedPrecondition {
                // Another store has this address. Each retry costs a request to PD.
                backoff = BACKOFF.1;
            }
        }
        if traffic == Traffic::Control {
            // The other connections share the network path, but take much longer to tell a dead link from a slow one.
            connections.data.abort.notify();
            connections.long_bounds.abort.notify();
        }
        connection.channel.take();
        let messages = connection.queue.borrow_mut().clear();
        owner.report_unreachable(&messages);
        let resolve = owner.resolve.clone();
        drop(owner);
        executor::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF.1);
        // The store's address may have changed.
        resolve(store, Lookup::Fresh).await;
    }
}

/// Sends batches until the stream breaks.
async fn stream(
    inner: &Weak<Inner>,
    connection: &Connection,
    traffic: Traffic,
    channel: net::Channel,
    backoff: &mut Duration,
) -> Result<(), Status> {
    let (out, mut done) = tikvpb::TikvClient::new(channel).batch_raft(CallContext::default()).await?;
    let raw = out.into_raw();
    let batch_bytes = if traffic == Traffic::Data { DATA_BATCH_BYTES } else { CONTROL_BATCH_BYTES };
    loop {
        let msgs = connection.queue.borrow_mut().take(batch_bytes);
        if msgs.is_empty() {
            futures_util::select_biased! {
                () = connection.wake.notified().fuse() => continue,
                ended = done.next().fuse() => return ended.map(drop),
            }
        }
        let mut frame = encode_frame(&msgs);
        if let Err(status) = poll_fn(|cx| raw.poll_send_parts(cx, &mut frame)).await {
            if let Some(inner) = inner.upgrade() {
                inner.report_unreachable(&msgs);
            }
            return Err(status);
        }
        drop(msgs);
        *backoff = BACKOFF.0;
        // Wait until most of the batch has been written.
        poll_fn(|cx| raw.poll_send(cx, &mut None)).await?;
        connection.queue.borrow_mut().written(executor::now());
    }
}
