//! One core of a node: the shards it hosts, the routes to all others, and its mailbox.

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
use super::lines::Lines;
use super::mail::{Answered, Control, CoreMail, PeerView, RegionReport, RemoteRequest, Reply, Route, reply};
use super::outbox::Outbox;
use super::planted::PlantedFault;
use super::shard::{Outlet, Shard};

/// Letters that a core takes at most before it looks at its other tasks.
const LETTERS_PER_PASS: usize = 256;

/// What all cores of a node know from the start.
pub struct NodeShared {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node's store id.
    pub store: StoreId,
    /// A sender to each core's mailbox, by core.
    pub mail: Vec<MailSender<CoreMail>>,
    /// How raw keys and values are written.
    pub api: ApiMode,
    /// How full the disk is.
    pub disk: DiskGauge,
    /// Its files and its compaction debt.
    pub storage: Arc<StorageGauge>,
    /// Shards whose logs do not answer.
    pub stalls: AtomicUsize,
    /// The bandwidth of what snapshots read from the node's disks and write to them, whatever they are of.
    pub snapshot_io: Arc<TokenBucket>,
    /// The bandwidth of what garbage collection reads and removes.
    pub gc_io: Arc<TokenBucket>,
    /// What pessimistic locks take that are in memory only.
    pub lock_bytes: Arc<AtomicUsize>,
    /// A snapshot of at most so many bytes of keys and values comes in without files.
    pub small_snapshot_bytes: u64,
}

/// `storage.api-version` with `storage.enable-ttl`: fixed at the first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiMode {
    /// Raw values as they are; transactions.
    #[default]
    V1,
    /// Raw values with a time of expiry.
    V1Ttl,
    /// Keyspaces: raw keys begin with `r`, transactional ones with `x`; raw values with flags, versioned.
    V2,
}

/// Where a request went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

type OnAnswer = Box<dyn FnOnce(Answered)>;

/// One core's state. See the module's text.
pub struct CoreHost {
    /// Which core.
    pub core: CoreId,
    /// What all cores know.
    pub node: Arc<NodeShared>,
    /// The ways to all cores, by core.
    outboxes: Vec<Rc<Outbox>>,
    shards: RefCell<BTreeMap<ShardId, Rc<Shard>>>,
    routes: RefCell<BTreeMap<RegionId, ShardId>>,
    /// Requests that other cores have yet to answer, by their tokens.
    waiting: RefCell<Slab<OnAnswer>>,
    next_name: Cell<u64>,
    /// What keeps its transactions from writing to the same keys at once.
    pub latches: Rc<Latches>,
    /// Counts the calls of [`invalidate_timestamps`](Self::invalidate_timestamps).
    ts_generation: Cell<u64>,
    /// The generation that each region's last invalidation began. An entry goes with the region's route.
    invalidated_in: RefCell<BTreeMap<RegionId, u64>>,
    /// Notified when a generation begins.
    pub ts_invalidated: executor::Notify,
}

impl CoreHost {
    /// A core without shards or routes.
    pub fn new(core: CoreId, node: Arc<NodeShared>) -> Rc<CoreHost> {
        Rc::new(CoreHost {
            core,
            outboxes: node.mail.iter().map(|mail| Outbox::new(core, mail.clone())).collect(),
            node,
            shards: RefCell::default(),
            routes: RefCell::default(),
            waiting: RefCell::default(),
            next_name: Cell::new(0),
            latches: Rc::default(),
            ts_generation: Cell::new(0),
            invalidated_in: RefCell::default(),
            ts_invalidated: executor::Notify::new(),
        })
    }

    /// Invalidates this core's timestamps for `region`, which begins to be served here or gets a larger range. Its previous
    /// leader or core may have read and written at higher ones.
    pub fn invalidate_timestamps(&self, region: RegionId) {
        self.ts_generation.set(self.ts_generation.get() + 1);
        self.invalidated_in.borrow_mut().insert(region, self.ts_generation.get());
        self.ts_invalidated.notify();
    }

    /// The generation to record before asking PD for a timestamp.
    pub fn ts_generation(&self) -> u64 {
        self.ts_generation.get()
    }

    /// Whether a timestamp that was requested in `generation` is above all that `region` was served at elsewhere. For a region
    /// without an entry only the current generation is.
    pub fn is_ts_valid(&self, generation: u64, region: RegionId) -> bool {
        if generation == self.ts_generation() {
            return true;
        }
        let is_per_core = |shard: Rc<Shard>| shard.config.is_planted(PlantedFault::MaxTsInvalidatedPerCore);
        !self.local(region).is_ok_and(is_per_core)
            && self.invalidated_in.borrow().get(&region).is_some_and(|invalidated| generation >= *invalidated)
    }

    /// A name for a file that no other one of this core had since its start.
    pub(crate) fn next_name(&self) -> String {
        self.next_name.set(self.next_name.get() + 1);
        format!("{}-{}", self.core, self.next_name.get())
    }

    /// A number that nothing else on this node had since its start.
    pub fn next_number(&self) -> u64 {
        self.next_name.set(self.next_name.get() + 1);
        u64::from(self.core.0) << 48 | self.next_name.get()
    }

    /// Takes a raft message to its peer, or to core 0 if no peer of its region is known. Messages may be lost: those
    /// for a core that is far behind are.
    pub fn deliver(&self, letter: Box<raft_serverpb::RaftMessage>) {
        let region = RegionId(letter.region_id);
        match self.local(region) {
            Ok(shard) => shard.push_raft(letter),
            Err(_) => {
                // Core 0 writes to itself: what is for nobody is answered by the one who reads its mail.
                let core = self.route(region);
                if core != self.core || core == CoreId(0) {
                    self.hint(core, Control::Raft(letter));
                }
            }
        }
    }

    /// The core that hosts `shard`.
    pub fn core_of(&self, shard: ShardId) -> CoreId {
        core_of(shard, self.node.mail.len())
    }

    /// Adds a shard that was started on this core.
    pub fn add_shard(&self, shard: Rc<Shard>) {
        self.shards.borrow_mut().insert(shard.id, shard);
    }

    /// The shards of this core.
    pub fn shards(&self) -> Vec<Rc<Shard>> {
        self.shards.borrow().values().cloned().collect()
    }

    /// A shard of this core.
    pub fn shard(&self, shard: ShardId) -> Option<Rc<Shard>> {
        self.shards.borrow().get(&shard).cloned()
    }

    /// The core to ask for `region`: its own, or core 0, which knows all, if it is new to us.
    pub fn route(&self, region: RegionId) -> CoreId {
        self.routes.borrow().get(&region).map_or(CoreId(0), |shard| self.core_of(*shard))
    }

    /// The shard of `region` if it is on this core.
    ///
    /// # Errors
    /// [`RegionError::RegionNotFound`] if it is unknown here, [`RegionError::Moving`] if another core has it.
    pub fn local(&self, region: RegionId) -> Result<Rc<Shard>, RegionError> {
        let shard = *self.routes.borrow().get(&region).ok_or(RegionError::RegionNotFound(region))?;
        self.shards.borrow().get(&shard).cloned().ok_or(RegionError::Moving(region))
    }

    /// All routes, for whoever shows them.
    pub fn routes(&self) -> Vec<(RegionId, ShardId)> {
        self.routes.borrow().iter().map(|(region, shard)| (*region, *shard)).collect()
    }

    /// Takes over new routes.
    pub fn update_routes(&self, news: &[Route]) {
        let mut routes = self.routes.borrow_mut();
        for (region, shard) in news {
            match shard {
                Some(shard) => routes.insert(*region, *shard),
                None => {
                    self.invalidated_in.borrow_mut().remove(region);
                    routes.remove(region)
                }
            };
        }
    }

    /// Asks another core for the answer to one encoded request, which `then` is given. The host keeps that meanwhile, so it must not
    /// keep the host.
    ///
    /// # Errors
    /// [`Overloaded`] if the other core's mailbox is full or closed: nothing was sent.
    pub fn ask(
        &self,
        core: CoreId,
        (tag, body): (u32, Bytes),
        arrived: Instant,
        deadline: Option<Instant>,
        then: impl FnOnce(Answered) + 'static,
    ) -> Result<(), Overloaded> {
        let outbox = Some(self.outbox(core)).filter(|outbox| outbox.is_open()).ok_or(Overloaded)?;
        let token = self.waiting.borrow_mut().insert(Box::new(then)) as u64;
        outbox.request(RemoteRequest { token, tag, deadline, arrived, body });
        Ok(())
    }

    /// Answers a request of another core, once: its token is used again.
    pub fn reply(&self, to: CoreId, token: u64, answer: Answered) {
        self.outbox(to).reply(token, answer);
    }

    fn take_replies(&self, replies: Vec<(u64, Answered)>) {
        for (token, answer) in replies {
            let then = self.waiting.borrow_mut().remove(token as usize);
            then(answer);
        }
    }

    /// Sends a control message. It arrives behind all that this core has sent there before, be it full or not.
    pub fn control(&self, core: CoreId, control: Control) {
        self.outbox(core).send(CoreMail::Control(Box::new(control)));
    }

    /// The answers of all cores to one question; `None` if one of them is closing.
    pub async fn ask_all<T: Send + 'static>(&self, question: impl Fn(Reply<T>) -> Control) -> Option<Vec<T>> {
        let ask = |core| {
            let (reply, answer) = reply();
            self.control(CoreId(core), question(reply));
            answer
        };
        let asked: Vec<_> = (0..self.node.mail.len()).map(|core| ask(core as u16)).collect();
        let mut answers = Vec::with_capacity(asked.len());
        for answer in asked {
            answers.push(answer.wait().await?);
        }
        Some(answers)
    }

    /// As [`control`](Self::control), for what may be lost, and whose number others decide on: it is lost if very many wait.
    pub fn hint(&self, core: CoreId, control: Control) {
        self.outbox(core).offer(CoreMail::Control(Box::new(control)));
    }

    fn outbox(&self, core: CoreId) -> &Rc<Outbox> {
        &self.outboxes[usize::from(core.0)]
    }

    /// Reads the mailbox until it closes; every letter goes to `handler`, replies to those who wait for them.
    pub async fn read_mail(self: Rc<Self>, mut mail: MailReceiver<CoreMail>, handler: impl Fn(CoreMail)) {
        let mut letters = Vec::new();
        loop {
            if mail.recv_many(&mut letters, LETTERS_PER_PASS).await == 0 {
                return;
            }
            for letter in letters.drain(..) {
                match letter {
                    CoreMail::Replies(replies) => self.take_replies(replies),
                    CoreMail::Control(control) => match *control {
                        Control::Routes(news) => self.update_routes(&news),
                        other => handler(CoreMail::Control(Box::new(other))),
                    },
                    other => handler(other),
                }
            }
        }
    }
}

/// The core among `cores` that hosts `shard`.
pub fn core_of(shard: ShardId, cores: usize) -> CoreId {
    CoreId((shard.0 as usize % cores.max(1)) as u16)
}

/// A shard's way to its core and to core 0.
pub struct CoreOutlet {
    /// The core. It owns the shards that own this, and is kept by the core's tasks.
    pub host: Weak<CoreHost>,
    /// Called when a shard cannot go on.
    pub on_failure: Rc<dyn Fn(ShardId, String)>,
    /// Called when a peer begins to lead, with its term.
    pub on_leader: Rc<dyn Fn(RegionId, PeerId, u64)>,
    /// The ways to other stores.
    pub lines: Lines,
}

impl Outlet for CoreOutlet {
    fn report(&self, report: RegionReport) {
        if let Some(host) = self.host.upgrade() {
            host.control(CoreId(0), Control::Heartbeats(vec![report]));
        }
    }

    fn split(&self, shard: ShardId, leads: bool, regions: Vec<metapb::Region>, bytes: u64) {
        let Some(host) = self.host.upgrade() else { return };
        let routes: Vec<Route> = regions.iter().map(|region| (RegionId(region.id), Some(shard))).collect();
        host.update_routes(&routes);
        host.control(CoreId(0), Control::SplitDone { shard, leads, regions, bytes });
    }

    fn split_due(&self, shard: ShardId, region: metapb::Region, keys: Vec<Vec<u8>>) {
        let Some(host) = self.host.upgrade() else { return };
        executor::spawn_local(Class::Background, async move {
            let id = region.id;
            if let Err(error) = split_at(&host, shard, region, keys).await {
                tracing::debug!(region = id, %error, "split did not happen");
            }
        });
    }

    fn failed(&self, shard: ShardId, why: String) {
        (self.on_failure)(shard, why);
    }

    fn leads(&self, region: RegionId, peer: PeerId, term: u64) {
        (self.on_leader)(region, peer, term);
    }

    fn send_raft(&self, to: StoreId, letter: raft_serverpb::RaftMessage) {
        self.lines.send(to, letter);
    }

    fn channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        self.lines.channel(store)
    }

    fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        self.lines.snapshot_channel(store)
    }

    fn prefetch_address(&self, store: StoreId) {
        self.lines.prefetch_address(store);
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
            host.control(CoreId(0), Control::Leaderless { shard, peer: Box::new(peer) });
        }
    }

    fn bring_together(&self, source: RegionId, target: RegionId, version: u64) {
        if let Some(host) = self.host.upgrade() {
            host.control(CoreId(0), Control::BringTogether { source, target, version });
        }
    }

    fn left_behind(&self, shard: ShardId, region: RegionId, peer: PeerId, target: metapb::Region) {
        if let Some(host) = self.host.upgrade() {
            let target = Box::new(target);
            host.control(CoreId(0), Control::LeftBehind { shard, region, peer, target });
        }
    }

    fn begins_to_lead(&self, region: RegionId) {
        if let Some(host) = self.host.upgrade() {
            host.invalidate_timestamps(region);
        }
    }

    fn reranged(&self, shard: ShardId, region: metapb::Region, bytes: u64) {
        if let Some(host) = self.host.upgrade() {
            host.invalidate_timestamps(RegionId(region.id));
            host.control(CoreId(0), Control::Reranged { shard, region, bytes });
        }
    }

    fn ended(&self, _shard: ShardId, region: RegionId, tombstone: Tombstone) {
        if let Some(host) = self.host.upgrade() {
            host.update_routes(&[(region, None)]);
            host.control(CoreId(0), Control::Ended { region, tombstone });
        }
    }
}

/// Why a split did not happen.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SplitError {
    /// PD gave no ids.
    #[error("placement driver: {0}")]
    Pd(String),
    /// The region refused.
    #[error(transparent)]
    Region(#[from] RegionError),
}

/// Splits `region`, which lives on `shard` of this core, at `keys`: ids from PD by way of core 0, then one raft entry.
/// Answers with all resulting regions in key order.
///
/// # Errors
/// See [`SplitError`].
pub async fn split_at(
    host: &Rc<CoreHost>,
    shard: ShardId,
    region: metapb::Region,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<metapb::Region>, SplitError> {
    let (reply, answer) = reply();
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    host.control(CoreId(0), Control::AskSplit { region: region.clone(), count, reply });
    let ids: Vec<pdpb::SplitId> =
        answer.wait().await.ok_or_else(|| SplitError::Pd("core 0 is closing".into()))?.map_err(SplitError::Pd)?;
    if ids.len() != keys.len() {
        return Err(SplitError::Pd(format!("{} ids for {} keys", ids.len(), keys.len())));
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
