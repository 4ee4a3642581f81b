//! The state of one core: its shards, its routing table, and its mailbox.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Cancellation, ClusterId, CoreId, PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use executor::{MailboxReceiver, MailboxSender};
use foldhash::fast::FixedState;
use proto::raft_serverpb;
use slab::Slab;

use crate::raft::observe_stalled;
use crate::router::control::Control;
use crate::router::message::{CoreMessage, RemoteRequest, RemoteResponse, Reply, RequestTimes, Route, reply};
use crate::router::outbox::Outbox;
use crate::router::write_permits::{WritePermit, WritePermits};
use crate::shared::NodeResources;
use crate::shared::mirror_gate::WriteIntent;
use crate::staging::Parts;
use crate::state::{Latches, PeerInput, Shard};
use crate::types::{ApiMode, InjectedBug, RegionError, add, is_append};

/// Maximum messages that a core takes from its mailbox at once.
const MESSAGES_PER_PASS: usize = 256;
/// How long a core handles messages before it lets other tasks run.
const RUN_TIME_MAX: Duration = Duration::from_millis(1);

/// State shared by all cores of a node.
pub struct NodeShared {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node's store id.
    pub store: StoreId,
    /// The sender for each core's mailbox, indexed by core.
    pub mailboxes: Vec<MailboxSender<CoreMessage>>,
    /// The encoding of raw keys and values.
    pub api: ApiMode,
    /// The gauges and rate limiters that the shards share.
    pub resources: Arc<NodeResources>,
    /// A snapshot with at most this many bytes of keys and values is installed without SSTs.
    pub small_snapshot_bytes: u64,
    /// The size of the SSTs of a received snapshot.
    pub snapshot_sst_bytes: u64,
}

/// The target core's mailbox is full or closed, and the request was not sent. Holds its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overloaded(pub Bytes);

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
    routes: RefCell<HashMap<RegionId, ShardId, FixedState>>,
    /// Callbacks of the requests forwarded to other cores, by token.
    pending: RefCell<Slab<OnResponse>>,
    /// The number of requests forwarded since the last report of the load.
    pub(crate) forwarded: Cell<u64>,
    next_id: Cell<u64>,
    /// The latches that serialize this core's transactional writes per key.
    pub latches: Rc<Latches>,
    /// The current generation: the number of calls of [`invalidate_timestamps`](Self::invalidate_timestamps).
    ts_generation: Cell<u64>,
    /// The generation started by each region's last invalidation. An entry is removed with the region's route.
    invalidated_in: RefCell<BTreeMap<RegionId, u64>>,
    /// Notified when a generation starts.
    pub ts_invalidated: executor::Notify,
    /// The clients' writes that are running.
    pub write_permits: WritePermits,
    /// Orders the mirror's writes of each region.
    pub mirror_turns: Rc<Latches>,
    /// On core 0: the node's parts of a log backup, and the signal that one was filled or released.
    pub(crate) log_parts: RefCell<Parts>,
    pub(crate) log_parts_changed: executor::Notify,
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
            forwarded: Cell::new(0),
            next_id: Cell::new(0),
            latches: Rc::default(),
            ts_generation: Cell::new(0),
            invalidated_in: RefCell::default(),
            ts_invalidated: executor::Notify::new(),
            write_permits: WritePermits::default(),
            mirror_turns: Rc::default(),
            log_parts: RefCell::default(),
            log_parts_changed: executor::Notify::new(),
        })
    }

    /// Marks the timestamps that this core has obtained from PD so far, such as the one behind `max_ts`, as too old for
    /// `region`. Call it when the region starts serving on this core or gains keys: its previous leader or core may
    /// have read and written at higher timestamps.
    pub fn invalidate_timestamps(&self, region: RegionId) {
        self.ts_generation.set(self.ts_generation.get() + 1);
        self.invalidated_in.borrow_mut().insert(region, self.ts_generation.get());
        self.ts_invalidated.notify();
    }

    /// Like [`invalidate_timestamps`](Self::invalidate_timestamps) for all regions, whose data another cluster has written.
    pub fn invalidate_all_timestamps(&self) {
        self.ts_generation.set(self.ts_generation.get() + 1);
        self.invalidated_in.borrow_mut().values_mut().for_each(|generation| *generation = self.ts_generation.get());
        self.ts_invalidated.notify();
    }

    /// Checks that the cluster's role in a mirror allows a client's write.
    ///
    /// # Errors
    /// The text of an error that the client must not retry.
    #[inline]
    pub fn admit_write(&self, intent: WriteIntent) -> Result<WritePermit, String> {
        self.node.resources.mirror.check_write(intent).map(|()| self.write_permits.issue())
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
        let is_per_core = |shard: Rc<Shard>| shard.ctx.config.is_injected(InjectedBug::MaxTsInvalidatedPerCore);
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

    /// Routes Raft messages to their peers, or to core 0 if their region is unknown. Each other core gets one batch,
    /// which is dropped if that core is overloaded.
    pub fn deliver(&self, messages: impl IntoIterator<Item = Box<raft_serverpb::RaftMessage>>) {
        let mut batches = BTreeMap::<CoreId, Vec<_>>::new();
        for message in messages {
            let region = RegionId(message.region_id);
            if region == RegionId(0) {
                self.node.resources.liveness.receive(&message, executor::now());
            } else if let Ok(shard) = self.local(region) {
                push_raft(&shard, message);
            } else {
                batches.entry(self.route(region)).or_default().push(message);
            }
        }
        // Core 0 sends to itself, because its mailbox handler responds for uninitialized peers.
        for (core, batch) in batches.into_iter().filter(|(core, _)| *core != self.core || *core == CoreId(0)) {
            self.control_lossy(core, Control::Raft(batch));
        }
    }

    /// Tells the leader of `region`, on whichever core, that messages to `peer` were lost.
    pub fn report_unreachable(&self, region: RegionId, peer: PeerId) {
        let report = move |host: &CoreHost| {
            host.local(region).map(|shard| shard.inbox.push(PeerInput::Unreachable { region, peer }))
        };
        if let Err(RegionError::NeedsReroute(_)) = report(self) {
            self.control_lossy(self.route(region), Control::Call(Box::new(move |host| drop(report(host)))));
        }
    }

    /// Returns the core that hosts `shard`.
    pub fn core_of(&self, shard: ShardId) -> CoreId {
        core_of(shard, self.node.mailboxes.len())
    }

    /// Adds a shard that was started on this core.
    pub fn add_shard(&self, shard: Rc<Shard>) {
        self.node.resources.liveness.add_shard(shard.ctx.id);
        self.shards.borrow_mut().insert(shard.ctx.id, shard);
    }

    pub(crate) fn remove_shard(&self, shard: ShardId) -> Option<Rc<Shard>> {
        self.shards.borrow_mut().remove(&shard)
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
    /// [`RegionError::RegionNotFound`] if there is no route, or [`RegionError::LogCorrupt`] if that is the reason.
    /// [`RegionError::NeedsReroute`] if another core hosts it.
    pub fn local(&self, region: RegionId) -> Result<Rc<Shard>, RegionError> {
        let missing = || match self.node.resources.log_loss.unreadable().contains(&region) {
            true => RegionError::LogCorrupt(region),
            false => RegionError::RegionNotFound(region),
        };
        let shard = *self.routes.borrow().get(&region).ok_or_else(missing)?;
        self.shards.borrow().get(&shard).cloned().ok_or(RegionError::NeedsReroute(region))
    }

    /// Returns all routes, for the status page.
    pub fn routes(&self) -> Vec<(RegionId, ShardId)> {
        let mut routes: Vec<_> = self.routes.borrow().iter().map(|(region, shard)| (*region, *shard)).collect();
        routes.sort_unstable();
        routes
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
        times: RequestTimes,
        cancellation: Option<Cancellation>,
        on_response: impl FnOnce(RemoteResponse) + 'static,
    ) -> Result<(), Overloaded> {
        let outbox = self.outbox(core);
        if !outbox.is_open() {
            return Err(Overloaded(body));
        }
        add(&self.forwarded, 1);
        let token = self.pending.borrow_mut().insert(Box::new(on_response)) as u64;
        outbox.request(RemoteRequest { token, tag, times, body, cancellation });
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
    pub fn control(&self, core: CoreId, control: impl Into<Control>) {
        self.outbox(core).send(CoreMessage::Control(Box::new(control.into())));
    }

    /// Runs `work` in a task of `core` and returns its result, or `None` if that core is closing. The task runs to
    /// completion even if the caller leaves.
    pub async fn run_on<T: Send + 'static>(
        &self,
        core: CoreId,
        work: impl AsyncFnOnce(Rc<CoreHost>) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, receiver) = reply();
        let call = move |host: &Rc<CoreHost>| {
            let host = host.clone();
            executor::spawn_local(executor::Class::Foreground, async move { reply.send(work(host).await) });
        };
        self.control(core, Control::Call(Box::new(call)));
        receiver.wait().await
    }

    /// Sends a request to every core and returns their responses, or `None` if a core is closing.
    pub async fn request_all<T: Send + 'static, C: Into<Control>>(
        &self,
        request: impl Fn(Reply<T>) -> C,
    ) -> Option<Vec<T>> {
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
    pub fn control_lossy(&self, core: CoreId, control: impl Into<Control>) {
        self.outbox(core).send_lossy(CoreMessage::Control(Box::new(control.into())));
    }

    fn outbox(&self, core: CoreId) -> &Rc<Outbox> {
        &self.outboxes[usize::from(core.0)]
    }

    /// Reads the mailbox until it closes. Handles replies and route updates, and passes other messages to `handler`.
    pub async fn run_mailbox(self: Rc<Self>, mut mailbox: MailboxReceiver<CoreMessage>, handler: impl Fn(CoreMessage)) {
        let (mut messages, mut busy) = (Vec::new(), Duration::ZERO);
        loop {
            if mailbox.recv_many(&mut messages, MESSAGES_PER_PASS).await == 0 {
                return;
            }
            for message in messages.drain(..) {
                let started = executor::now();
                match message {
                    CoreMessage::Replies(replies) => self.dispatch_replies(replies),
                    CoreMessage::Control(control) => match *control {
                        Control::Routes(updates) => self.update_routes(&updates),
                        other => handler(CoreMessage::Control(Box::new(other))),
                    },
                    other => handler(other),
                }
                busy += executor::now().since(started);
                if busy >= RUN_TIME_MAX {
                    busy = Duration::ZERO;
                    executor::yield_now().await;
                }
            }
        }
    }
}

/// Returns the core, out of `cores`, that hosts `shard`.
pub fn core_of(shard: ShardId, cores: usize) -> CoreId {
    CoreId((shard.0 as usize % cores.max(1)) as u16)
}

/// Queues a Raft message for the next turn. Drops it if the inbox is full; Raft retransmits.
pub fn push_raft(shard: &Shard, message: Box<raft_serverpb::RaftMessage>) {
    if shard.stall.is_stalled() {
        observe_stalled(shard, &message);
    }
    // Heartbeats and votes have a higher limit than appends.
    let is_append = is_append(&message.message);
    if !shard.inbox.push_raft(message, is_append) {
        add(&shard.ctx.metrics.raft_dropped_total, 1);
    }
}
