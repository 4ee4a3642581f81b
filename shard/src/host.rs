//! The state of one core: its shards, its routing table, and its mailbox.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::{ClusterId, CoreId, Instant, PeerId, RegionId, ShardId, StoreId, TokenBucket};
use bytes::Bytes;
use executor::{Class, MailReceiver, MailSender};
use proto::rpc::LocalFuture;
use proto::{metapb, pdpb, raft_serverpb};
use slab::Slab;

use super::directory::Tombstone;
use super::disk::{DiskGauge, DiskUsage};
use super::error::RegionError;
use super::flow_control::StorageGauge;
use super::latches::Latches;
use super::lines::RaftClient;
use super::mail::{Control, CoreMessage, PeerView, RegionReport, RemoteRequest, RemoteResponse, Reply, Route, reply};
use super::outbox::Outbox;
use super::planted::InjectedBug;
use super::shard::{Outlet, Shard};

/// Maximum messages that a core handles before it yields to other tasks.
const MESSAGES_PER_PASS: usize = 256;

/// State shared by all cores of a node.
pub struct NodeShared {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node's store id.
    pub store: StoreId,
    /// The sender for each core's mailbox, indexed by core.
    pub mailboxes: Vec<MailSender<CoreMessage>>,
    /// The encoding of raw keys and values.
    pub api: ApiMode,
    /// The disk usage level.
    pub disk: DiskGauge,
    /// File sizes and throttling state.
    pub storage: Arc<StorageGauge>,
    /// The number of shards whose Raft log is stalled.
    pub stalls: AtomicUsize,
    /// The disk rate limit for sending and receiving snapshots.
    pub snapshot_io: Arc<TokenBucket>,
    /// The rate limit for GC reads and deletions.
    pub gc_io: Arc<TokenBucket>,
    /// Bytes used by in-memory pessimistic locks.
    pub lock_bytes: Arc<AtomicUsize>,
    /// A snapshot with at most this many bytes of keys and values is installed without SSTs.
    pub small_snapshot_bytes: u64,
}

/// The combination of `storage.api-version` and `storage.enable-ttl`. Fixed at the first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiMode {
    /// Plain raw values, and transactions.
    #[default]
    V1,
    /// Raw values with an expiry time.
    V1Ttl,
    /// Keyspaces. Raw keys start with `r` and transactional keys with `x`. Raw values are versioned and have flags.
    V2,
}

/// The target core's mailbox is full or closed, and the request was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

type OnResponse = Box<dyn FnOnce(RemoteResponse)>;

/// One core's shards, routes and mailbox.
pub struct CoreHost {
    /// This core's id.
    pub core: CoreId,
    /// State shared by all cores.
    pub node: Arc<NodeShared>,
    /// Indexed by the receiving core.
    outboxes: Vec<Rc<Outbox>>,
    shards: RefCell<BTreeMap<ShardId, Rc<Shard>>>,
    routes: RefCell<BTreeMap<RegionId, ShardId>>,
    /// Callbacks of the requests forwarded to other cores, by token.
    pending: RefCell<Slab<OnResponse>>,
    next_id: Cell<u64>,
    /// The latches that serialize this core's transactional writes per key.
    pub latches: Rc<Latches>,
    /// Counts the calls of [`invalidate_timestamps`](Self::invalidate_timestamps).
    ts_generation: Cell<u64>,
    /// The generation started by each region's last invalidation. An entry is removed with the region's route.
    invalidated_in: RefCell<BTreeMap<RegionId, u64>>,
    /// Notified when a generation starts.
    pub ts_invalidated: executor::Notify,
}

impl CoreHost {
    /// Creates a core without shards or routes.
    pub fn new(core: CoreId, node: Arc<NodeShared>) -> Rc<CoreHost> {
        Rc::new(CoreHost {
            core,
            outboxes: node.mailboxes.iter().map(|mailbox| Outbox::new(core, mailbox.clone())).collect(),
            node,
            shards: RefCell::default(),
            routes: RefCell::default(),
            pending: RefCell::default(),
            next_id: Cell::new(0),
            latches: Rc::default(),
            ts_generation: Cell::new(0),
            invalidated_in: RefCell::default(),
            ts_invalidated: executor::Notify::new(),
        })
    }

    /// Invalidates this core's timestamps for `region`, which starts serving here or gains keys. Its previous leader or
    /// core may have read and written at higher timestamps.
    pub fn invalidate_timestamps(&self, region: RegionId) {
        self.ts_generation.set(self.ts_generation.get() + 1);
        self.invalidated_in.borrow_mut().insert(region, self.ts_generation.get());
        self.ts_invalidated.notify();
    }

    /// Returns the current generation. Record it before requesting a timestamp from PD.
    pub fn ts_generation(&self) -> u64 {
        self.ts_generation.get()
    }

    /// Returns whether a timestamp requested in `generation` is above every timestamp at which `region` was served
    /// elsewhere. For a region without a recorded invalidation, only the current generation is valid.
    pub fn is_ts_valid(&self, generation: u64, region: RegionId) -> bool {
        if generation == self.ts_generation() {
            return true;
        }
        let is_per_core = |shard: Rc<Shard>| shard.config.is_injected(InjectedBug::MaxTsInvalidatedPerCore);
        !self.local(region).is_ok_and(is_per_core)
            && self.invalidated_in.borrow().get(&region).is_some_and(|invalidated| generation >= *invalidated)
    }

    /// Returns a file name component that is unique on this node since its start.
    pub(crate) fn unique_name(&self) -> String {
        self.next_id.set(self.next_id.get() + 1);
        format!("{}-{}", self.core, self.next_id.get())
    }

    /// Returns a number that is unique on this node since its start.
    pub fn unique_id(&self) -> u64 {
        self.next_id.set(self.next_id.get() + 1);
        u64::from(self.core.0) << 48 | self.next_id.get()
    }

    /// Routes a Raft message to its peer, or to core 0 if its region is unknown. Drops it if that core is overloaded.
    pub fn deliver(&self, message: Box<raft_serverpb::RaftMessage>) {
        let region = RegionId(message.region_id);
        match self.local(region) {
            Ok(shard) => shard.push_raft(message),
            Err(_) => {
                // Core 0 sends to itself, because its mailbox handler responds for uninitialized peers.
                let core = self.route(region);
                if core != self.core || core == CoreId(0) {
                    self.control_lossy(core, Control::Raft(message));
                }
            }
        }
    }

    /// Returns the core that hosts `shard`.
    pub fn core_of(&self, shard: ShardId) -> CoreId {
        core_of(shard, self.node.mailboxes.len())
    }

    /// Adds a shard that was started on this core.
    pub fn add_shard(&self, shard: Rc<Shard>) {
        self.shards.borrow_mut().insert(shard.id, shard);
    }

    /// Returns the shards of this core.
    pub fn shards(&self) -> Vec<Rc<Shard>> {
        self.shards.borrow().values().cloned().collect()
    }

    /// Returns `shard` if this core hosts it.
    pub fn shard(&self, shard: ShardId) -> Option<Rc<Shard>> {
        self.shards.borrow().get(&shard).cloned()
    }

    /// Returns the core that hosts `region`. An unknown region is routed to core 0, which has the region map.
    pub fn route(&self, region: RegionId) -> CoreId {
        self.routes.borrow().get(&region).map_or(CoreId(0), |shard| self.core_of(*shard))
    }

    /// Returns the shard of `region` if it is on this core.
    ///
    /// # Errors
    /// [`RegionError::RegionNotFound`] if there is no route, [`RegionError::InTransition`] if another core hosts it.
    pub fn local(&self, region: RegionId) -> Result<Rc<Shard>, RegionError> {
        let shard = *self.routes.borrow().get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.shards.borrow().get(&shard).cloned().ok_or(RegionError::InTransition(region))
    }

    /// Returns all routes, for the status page.
    pub fn routes(&self) -> Vec<(RegionId, ShardId)> {
        self.routes.borrow().iter().map(|(region, shard)| (*region, *shard)).collect()
    }

    /// Applies route updates.
    pub fn update_routes(&self, updates: &[Route]) {
        let mut routes = self.routes.borrow_mut();
        for (region, shard) in updates {
            match shard {
                Some(shard) => routes.insert(*region, *shard),
                None => {
                    self.invalidated_in.borrow_mut().remove(region);
                    routes.remove(region)
                }
            };
        }
    }

    /// Forwards an encoded request to `core`, and calls `on_response` with the result. The host stores the callback, so
    /// the callback must not hold a strong reference to the host.
    ///
    /// # Errors
    /// [`Overloaded`] if the other core's mailbox is full or closed. Nothing was sent.
    pub fn forward(
        &self,
        core: CoreId,
        (tag, body): (u32, Bytes),
        arrived: Instant,
        deadline: Option<Instant>,
        on_response: impl FnOnce(RemoteResponse) + 'static,
    ) -> Result<(), Overloaded> {
        let outbox = Some(self.outbox(core)).filter(|outbox| outbox.is_open()).ok_or(Overloaded)?;
        let token = self.pending.borrow_mut().insert(Box::new(on_response)) as u64;
        outbox.request(RemoteRequest { token, tag, deadline, arrived, body });
        Ok(())
    }

    /// Responds to a request forwarded by another core. Call it only once per request, because tokens are reused.
    pub fn reply(&self, to: CoreId, token: u64, response: RemoteResponse) {
        self.outbox(to).reply(token, response);
    }

    fn dispatch_replies(&self, replies: Vec<(u64, RemoteResponse)>) {
        for (token, response) in replies {
            let on_response = self.pending.borrow_mut().remove(token as usize);
            on_response(response);
        }
    }

    /// Sends a control message. Messages to one core arrive in order, even if its mailbox is full.
    pub fn control(&self, core: CoreId, control: Control) {
        self.outbox(core).send(CoreMessage::Control(Box::new(control)));
    }

    /// Sends a request to every core and returns their responses, or `None` if a core is closing.
    pub async fn request_all<T: Send + 'static>(&self, request: impl Fn(Reply<T>) -> Control) -> Option<Vec<T>> {
        let send = |core| {
            let (reply, receiver) = reply();
            self.control(CoreId(core), request(reply));
            receiver
        };
        let receivers: Vec<_> = (0..self.node.mailboxes.len()).map(|core| send(core as u16)).collect();
        let mut responses = Vec::with_capacity(receivers.len());
        for receiver in receivers {
            responses.push(receiver.wait().await?);
        }
        Some(responses)
    }

    /// Like [`control`](Self::control), but drops the message if too many are queued. For network traffic.
    pub fn control_lossy(&self, core: CoreId, control: Control) {
        self.outbox(core).send_lossy(CoreMessage::Control(Box::new(control)));
    }

    fn outbox(&self, core: CoreId) -> &Rc<Outbox> {
        &self.outboxes[usize::from(core.0)]
    }

    /// Reads the mailbox until it closes. Handles replies and route updates, and passes other messages to `handler`.
    pub async fn run_mailbox(self: Rc<Self>, mut mailbox: MailReceiver<CoreMessage>, handler: impl Fn(CoreMessage)) {
        let mut messages = Vec::new();
        loop {
            if mailbox.recv_many(&mut messages, MESSAGES_PER_PASS).await == 0 {
                return;
            }
            for message in messages.drain(..) {
                match message {
                    CoreMessage::Replies(replies) => self.dispatch_replies(replies),
                    CoreMessage::Control(control) => match *control {
                        Control::Routes(updates) => self.update_routes(&updates),
                        other => handler(CoreMessage::Control(Box::new(other))),
                    },
                    other => handler(other),
                }
            }
        }
    }
}

/// Returns the core, out of `cores`, that hosts `shard`.
pub fn core_of(shard: ShardId, cores: usize) -> CoreId {
    CoreId((shard.0 as usize % cores.max(1)) as u16)
}

/// The [`Outlet`] that connects a shard to its core, to core 0 and to other stores.
pub struct CoreOutlet {
    /// Weak, because the core owns the shards that own this outlet.
    pub host: Weak<CoreHost>,
    /// Called when a shard fails.
    pub on_failure: Rc<dyn Fn(ShardId, String)>,
    /// Called when a peer becomes leader, with its term.
    pub on_leader: Rc<dyn Fn(RegionId, PeerId, u64)>,
    /// The connections to other stores.
    pub raft_client: RaftClient,
}

impl Outlet for CoreOutlet {
    fn report(&self, report: RegionReport) {
        if let Some(host) = self.host.upgrade() {
            host.control(CoreId(0), Control::Heartbeats(vec![report]));
        }
    }

    fn split(&self, shard: ShardId, is_leader: bool, regions: Vec<metapb::Region>, bytes: u64) {
        let Some(host) = self.host.upgrade() else { return };
        let routes: Vec<Route> = regions.iter().map(|region| (RegionId(region.id), Some(shard))).collect();
        host.update_routes(&routes);
        host.control(CoreId(0), Control::SplitDone { shard, is_leader, regions, bytes });
    }

    fn split_due(&self, shard: ShardId, region: metapb::Region, keys: Vec<Vec<u8>>) {
        let Some(host) = self.host.upgrade() else { return };
        executor::spawn_local(Class::Background, async move {
            let id = region.id;
            if let Err(error) = split_at(&host, shard, region, keys).await {
                tracing::debug!(region = id, %error, "failed to split a region");
            }
        });
    }

    fn failed(&self, shard: ShardId, reason: String) {
        (self.on_failure)(shard, reason);
    }

    fn became_leader(&self, region: RegionId, peer: PeerId, term: u64) {
        (self.on_leader)(region, peer, term);
    }

    fn send_raft(&self, to: StoreId, message: raft_serverpb::RaftMessage) {
        self.raft_client.send(to, message);
    }

    fn channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        self.raft_client.channel(store)
    }

    fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        self.raft_client.snapshot_channel(store)
    }

    fn prefetch_address(&self, store: StoreId) {
        self.raft_client.prefetch_address(store);
    }

    fn stalled(&self, is_stalled: bool) {
        let Some(host) = self.host.upgrade() else { return };
        match is_stalled {
            true => host.node.stalls.fetch_add(1, Ordering::Relaxed),
            false => host.node.stalls.fetch_sub(1, Ordering::Relaxed),
        };
    }

    fn snapshot_io(&self) -> Arc<TokenBucket> {
        self.host.upgrade().map_or_else(|| Arc::new(TokenBucket::unbounded()), |host| host.node.snapshot_io.clone())
    }

    fn gc_io(&self) -> Arc<TokenBucket> {
        self.host.upgrade().map_or_else(|| Arc::new(TokenBucket::unbounded()), |host| host.node.gc_io.clone())
    }

    fn storage(&self) -> Arc<StorageGauge> {
        self.host.upgrade().map(|host| host.node.storage.clone()).unwrap_or_default()
    }

    fn latches(&self) -> Rc<Latches> {
        self.host.upgrade().map(|host| host.latches.clone()).unwrap_or_default()
    }

    fn lock_bytes(&self) -> Arc<AtomicUsize> {
        self.host.upgrade().map(|host| host.node.lock_bytes.clone()).unwrap_or_default()
    }

    fn disk(&self) -> DiskUsage {
        self.host.upgrade().map_or(DiskUsage::Normal, |host| host.node.disk.usage())
    }

    fn leaderless(&self, shard: ShardId, peer: PeerView) {
        if let Some(host) = self.host.upgrade() {
            host.control(CoreId(0), Control::LeaderMissing { shard, peer: Box::new(peer) });
        }
    }

    fn colocate(&self, source: RegionId, target: RegionId, version: u64) {
        if let Some(host) = self.host.upgrade() {
            host.control(CoreId(0), Control::Colocate { source, target, version });
        }
    }

    fn merged_remotely(&self, shard: ShardId, region: RegionId, peer: PeerId, target: metapb::Region) {
        if let Some(host) = self.host.upgrade() {
            let target = Box::new(target);
            host.control(CoreId(0), Control::MergedRemotely { shard, region, peer, target });
        }
    }

    fn leader_ready(&self, region: RegionId) {
        if let Some(host) = self.host.upgrade() {
            host.invalidate_timestamps(region);
        }
    }

    fn range_changed(&self, shard: ShardId, region: metapb::Region, bytes: u64) {
        if let Some(host) = self.host.upgrade() {
            host.invalidate_timestamps(RegionId(region.id));
            host.control(CoreId(0), Control::RangeChanged { shard, region, bytes });
        }
    }

    fn peer_destroyed(&self, _shard: ShardId, region: RegionId, tombstone: Tombstone) {
        if let Some(host) = self.host.upgrade() {
            host.update_routes(&[(region, None)]);
            host.control(CoreId(0), Control::PeerDestroyed { region, tombstone });
        }
    }
}

/// Why a split failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SplitError {
    /// PD did not allocate the ids.
    #[error("failed to allocate split ids from PD: {0}")]
    Pd(String),
    /// The region refused the split.
    #[error(transparent)]
    Region(#[from] RegionError),
}

/// Splits `region`, which is on `shard` of this core, at `keys`. Gets ids from PD through core 0, then proposes one
/// entry. Returns all resulting regions in key order.
///
/// # Errors
/// See [`SplitError`].
pub async fn split_at(
    host: &Rc<CoreHost>,
    shard: ShardId,
    region: metapb::Region,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<metapb::Region>, SplitError> {
    let (reply, receiver) = reply();
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    host.control(CoreId(0), Control::AskSplit { region: region.clone(), count, reply });
    let ids: Vec<pdpb::SplitId> =
        receiver.wait().await.ok_or_else(|| SplitError::Pd("core 0 is closing".into()))?.map_err(SplitError::Pd)?;
    if ids.len() != keys.len() {
        return Err(SplitError::Pd(format!("got {} ids for {} keys", ids.len(), keys.len())));
    }
    let requests = keys
        .into_iter()
        .zip(ids)
        .map(|(key, id)| proto::raft_cmdpb::SplitRequest {
            split_key: key.into(),
            new_region_id: id.new_region_id,
            new_peer_ids: id.new_peer_ids,
            ..Default::default()
        })
        .collect();
    let shard = host.shard(shard).ok_or(RegionError::RegionNotFound(RegionId(region.id)))?;
    Ok(shard.split(&region, requests).await?)
}
