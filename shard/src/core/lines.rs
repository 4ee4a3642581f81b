//! One core's lines to other stores: a stream of raft messages to each, and the channel for snapshots.
//!
//! Raft bears loss, so a line never makes a shard wait: what does not fit into its queue, or was under way when the
//! connection broke, is lost, and the peers that it was for are said to be unreachable.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{ClusterId, PeerId, RegionId, StoreId};
use executor::{Class, Notify};
use futures_util::FutureExt as _;
use proto::raft_serverpb::RaftMessage;
use proto::rpc::{CallContext, Code, LocalFuture, Metadata, Status};
use proto::tikvpb;

use super::config::ShardConfig;

/// Bytes and messages that leave in one piece.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_MESSAGES: usize = 1024;
/// The waits after attempts that failed: twice as long each, up to the second one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

/// How long a store may take to answer an attempt, and its machine to acknowledge what was sent. The kernel repeats itself after
/// ever longer pauses: after an outage of some seconds raft would be silent for as long again.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// The metadata by which stores tell their cluster: regions and stores have the same small numbers in all clusters, and an
/// address may have passed from one to another.
pub(crate) const CLUSTER: &str = "basalt-cluster-id";

/// The metadata that names the store which a call is meant for: another store of the cluster may have taken its address.
pub(crate) const RECIPIENT: &str = "basalt-to-store-id";

/// How long a store's address is asked for where one is known: it may have moved, but the placement driver may also be silent.
const ASK_LIMIT: Duration = Duration::from_millis(300);

/// Finds a store's address, `host:port`.
pub(crate) type Resolve = Rc<dyn Fn(StoreId) -> LocalFuture<Option<String>>>;
/// Told of peers whose messages were lost.
pub(crate) type OnLost = Rc<dyn Fn(RegionId, PeerId)>;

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
    resolve: Resolve,
    on_lost: OnLost,
    channels: net::ChannelConfig,
    faults: Option<LineFaults>,
    /// Bytes of messages that wait for one store. An entry of the largest size leaves space for the heartbeats behind it.
    store_bytes_max: usize,
    /// Bytes of messages that wait for all stores. Above it each store still gets one batch.
    total_bytes_max: usize,
}

#[derive(Default)]
struct Line {
    queue: RefCell<VecDeque<RaftMessage>>,
    bytes: Cell<usize>,
    wake: Notify,
    channel: RefCell<Option<net::Channel>>,
    /// Where the store was last.
    address: RefCell<Option<String>>,
}

impl Lines {
    /// Lines to the stores of `cluster` that `resolve` finds.
    pub(crate) fn new(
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
            metadata,
            ..channels
        };
        let store_bytes_max = (config.raft_queue_bytes / 4).max(config.entry_max_bytes as usize + BATCH_BYTES);
        Lines(Some(Rc::new(Inner {
            lines: RefCell::default(),
            resolve,
            on_lost,
            channels,
            faults: config.line_faults,
            store_bytes_max,
            total_bytes_max: config.raft_queue_bytes.max(store_bytes_max),
        })))
    }

    /// Sends a message, or loses it.
    pub(crate) fn send(&self, to: StoreId, letter: RaftMessage) {
        let Some(inner) = &self.0 else { return };
        match inner.faults {
            None => inner.queue(to, letter),
            Some(faults) => inner.queue_faulty(to, letter, faults),
        }
    }

    /// The channel to a store.
    pub(crate) fn channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        let inner = self.0.clone();
        Box::pin(async move {
            let inner = inner?;
            let line = inner.line(store);
            inner.channel(&line, store).await
        })
    }
}

/// About what a message takes in memory.
fn size(letter: &RaftMessage) -> usize {
    letter.message.len() + 128
}

impl Inner {
    fn queue(self: &Rc<Self>, to: StoreId, letter: RaftMessage) {
        let line = self.line(to);
        if self.is_full(&line) {
            return self.lost([&letter]);
        }
        line.bytes.set(line.bytes.get() + size(&letter));
        line.queue.borrow_mut().push_back(letter);
        line.wake.notify();
    }

    fn is_full(&self, line: &Line) -> bool {
        let total = || self.lines.borrow().values().map(|line| line.bytes.get()).sum::<usize>();
        line.bytes.get() > BATCH_BYTES && (line.bytes.get() > self.store_bytes_max || total() > self.total_bytes_max)
    }

    fn queue_faulty(self: &Rc<Self>, to: StoreId, letter: RaftMessage, faults: LineFaults) {
        let happens = |one_in| one_in > 0 && executor::with_rng(|rng| rng.one_in(one_in));
        if happens(faults.lose_one_in) {
            return;
        }
        if happens(faults.duplicate_one_in) {
            self.queue(to, letter.clone());
        }
        if happens(faults.delay_one_in) {
            let nanos = executor::with_rng(|rng| rng.below(faults.delay_max.as_nanos() as u64 + 1));
            let inner = Rc::downgrade(self);
            executor::spawn_local(Class::Raft, async move {
                executor::sleep(Duration::from_nanos(nanos)).await;
                if let Some(inner) = inner.upgrade() {
                    inner.queue(to, letter);
                }
            });
            return;
        }
        self.queue(to, letter);
    }

    fn line(self: &Rc<Self>, to: StoreId) -> Rc<Line> {
        let mut lines = self.lines.borrow_mut();
        let line = lines.entry(to).or_insert_with(|| {
            let line = Rc::<Line>::default();
            executor::spawn_local(Class::Raft, run(Rc::downgrade(self), line.clone(), to));
            line
        });
        line.clone()
    }

    async fn channel(&self, line: &Line, store: StoreId) -> Option<net::Channel> {
        if let Some(channel) = &*line.channel.borrow() {
            return Some(channel.clone());
        }
        let asked = (self.resolve)(store);
        let last = line.address.borrow().clone();
        let address = match last {
            None => asked.await?,
            // Links that broke while the placement driver is away must not stay broken until it is back.
            Some(last) => executor::timeout(ASK_LIMIT, asked).await.ok().flatten().unwrap_or(last),
        };
        *line.address.borrow_mut() = Some(address.clone());
        let mut config = self.channels.clone();
        config.metadata.push(RECIPIENT, store.to_string());
        let channel = net::Channel::new(address, config);
        *line.channel.borrow_mut() = Some(channel.clone());
        Some(channel)
    }

    fn lost<'a>(&self, letters: impl IntoIterator<Item = &'a RaftMessage>) {
        let peers = letters.into_iter().map(|letter| (letter.region_id, letter.to_peer.map_or(0, |peer| peer.id)));
        for (region, peer) in peers.collect::<BTreeSet<_>>() {
            (self.on_lost)(RegionId(region), PeerId(peer));
        }
    }
}

impl Line {
    fn take(&self) -> Vec<RaftMessage> {
        let mut queue = self.queue.borrow_mut();
        let mut letters = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && letters.len() < BATCH_MESSAGES
            && let Some(letter) = queue.pop_front()
        {
            bytes += size(&letter);
            letters.push(letter);
        }
        self.bytes.set(self.bytes.get() - bytes);
        letters
    }
}

/// Keeps a stream to `store` while there is something to send, and loses what cannot be sent.
async fn run(inner: Weak<Inner>, line: Rc<Line>, store: StoreId) {
    let mut pause = PAUSES.0;
    loop {
        if line.queue.borrow().is_empty() {
            line.wake.notified().await;
            continue;
        }
        let Some(owner) = inner.upgrade() else { return };
        let channel = owner.channel(&line, store).await;
        drop(owner);
        let result = match channel {
            Some(channel) => stream(&inner, &line, channel, &mut pause).await,
            None => Err(Status::unavailable("the store's address is unknown")),
        };
        let Some(owner) = inner.upgrade() else { return };
        if let Err(status) = result {
            tracing::debug!(%store, %status, "raft messages are lost");
            if status.code == Code::FailedPrecondition {
                // Another store has the address. Each attempt costs a request to PD.
                pause = PAUSES.1;
            }
        }
        // The store may have another address by now.
        *line.channel.borrow_mut() = None;
        let letters: Vec<RaftMessage> = line.queue.take().into();
        line.bytes.set(0);
        owner.lost(&letters);
        drop(owner);
        executor::sleep(pause).await;
        pause = (pause * 2).min(PAUSES.1);
    }
}

/// Sends until the stream breaks.
async fn stream(inner: &Weak<Inner>, line: &Line, channel: net::Channel, pause: &mut Duration) -> Result<(), Status> {
    let (out, mut done) = tikvpb::TikvClient::new(channel).batch_raft(CallContext::default()).await?;
    loop {
        let msgs = line.take();
        if msgs.is_empty() {
            futures_util::select_biased! {
                () = line.wake.notified().fuse() => continue,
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
        *pause = PAUSES.0;
    }
}
