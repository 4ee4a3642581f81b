//! The distributed deadlock detector. The node that leads the first region is its leader and holds the wait-for graph.
//!
//! ```text
//!  core 0 of any node                                core 0 of the detector leader
//!  local lock waits ──── deadlock.Deadlock ───────▶  wait-for graph of the cluster
//!        └── deadlock error ◀── only for a cycle ───────┘
//! ```
//!
//! The leader responds only when it finds a cycle. After a lost connection or a leader change, a node sends its waits
//! again. A cycle that is never detected ends when its waits time out.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId, StoreId};
use bytes::Bytes;
use executor::{Class, Notify};
use futures_util::FutureExt as _;
use mvcc::txn::{TimeStamp, Wait, WaitGraph, key_hash};
use proto::deadlock::{DeadlockClient, DeadlockRequest, DeadlockRequestType as Tp, DeadlockResponse};
use proto::rpc::{CallContext, Code, Status};
use service::deadlock::{entry_of, wait_of};
use shard::{Reply, ShardMessage, reply};

use crate::coordinator::Coordinator;

/// How much longer than the lock wait timeout the graph keeps a wait, to allow for message delays.
const WAIT_MARGIN: Duration = Duration::from_millis(500);
/// How long the detector leader is cached.
const LEADER_TTL: Duration = Duration::from_secs(1);
/// The pause after a broken stream or a failed leader lookup.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of queued requests. Beyond it, the oldest are dropped and their deadlocks end by timeout.
const QUEUE_MAX: usize = 10_000;
/// The maximum number of waits in a listing. Keys have up to 8 KiB, so a response takes at most 32 MiB.
const LISTED_MAX: usize = 4096;

/// The node that holds the wait-for graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DetectorLeader {
    Local,
    Remote(StoreId),
}

/// A local request that waits for a lock.
struct Waiter {
    wait: Wait,
    since: Instant,
    /// The leader to which the wait was reported.
    reported_to: Option<DetectorLeader>,
    /// Receives the deadlock cycle, at most once. `None` if the wait needs no detection.
    on_deadlock: Option<Reply<Vec<Wait>>>,
}

/// This node's detector state, on core 0.
pub(crate) struct Detector {
    /// Local waiters, by transaction and wait id.
    waiters: RefCell<BTreeMap<(TimeStamp, u64), Waiter>>,
    /// The waits of all nodes, while this node is the detector leader.
    graph: RefCell<WaitGraph>,
    leader: Cell<Option<(DetectorLeader, Instant)>>,
    /// Whether a leader lookup is in progress.
    is_searching: Cell<bool>,
    queue: RefCell<VecDeque<DeadlockRequest>>,
    wake: Notify,
    /// The store to which a stream is open.
    stream_to: Cell<Option<StoreId>>,
}

impl Detector {
    /// Creates a detector for lock waits of up to `wait_max`.
    pub(crate) fn new(wait_max: Duration) -> Detector {
        Detector {
            waiters: RefCell::default(),
            graph: RefCell::new(WaitGraph::new(wait_max + WAIT_MARGIN)),
            leader: Cell::new(None),
            is_searching: Cell::new(false),
            queue: RefCell::default(),
            wake: Notify::new(),
            stream_to: Cell::new(None),
        }
    }
}

impl Detector {
    /// Follows a change of the longest lock wait.
    pub(crate) fn set_wait_max(&self, wait_max: Duration) {
        self.graph.borrow_mut().set_ttl(wait_max + WAIT_MARGIN);
    }

    /// Returns up to [`LISTED_MAX`] local waits, each with its duration so far.
    pub(crate) fn list(&self) -> Vec<(Wait, Duration)> {
        let now = executor::now();
        let waiters = self.waiters.borrow();
        waiters.values().take(LISTED_MAX).map(|waiter| (waiter.wait.clone(), now.since(waiter.since))).collect()
    }

    /// Returns whether any waiter needs deadlock detection.
    fn has_listeners(&self) -> bool {
        self.waiters.borrow().values().any(|waiter| waiter.on_deadlock.is_some())
    }

    /// Adds a wait to the local graph. Returns the cycle that it would close, starting with the wait itself.
    fn find_cycle(&self, wait: &Wait) -> Option<Vec<Wait>> {
        let cycle = self.graph.borrow_mut().wait(executor::now(), wait.clone())?;
        Some(std::iter::once(wait.clone()).chain(cycle).collect())
    }

    /// Returns all waiters with the same transaction, holder and key as `wait`. A client may send a request twice.
    fn duplicates(&self, wait: &Wait) -> Vec<(TimeStamp, u64)> {
        let waiters = self.waiters.borrow();
        let of_txn = waiters.range((wait.txn, 0)..=(wait.txn, u64::MAX));
        let duplicates = of_txn.filter(|(_, waiter)| waiter.wait.holder == wait.holder && waiter.wait.key == wait.key);
        duplicates.map(|(id, _)| *id).collect()
    }

    fn report_deadlock(&self, wait: &Wait, cycle: &[Wait]) {
        for id in self.duplicates(wait) {
            let on_deadlock = self.waiters.borrow_mut().get_mut(&id).and_then(|waiter| waiter.on_deadlock.take());
            if let Some(reply) = on_deadlock {
                reply.send(cycle.to_vec());
            }
        }
    }

    fn enqueue(&self, tp: Tp, wait: &Wait) {
        let mut queue = self.queue.borrow_mut();
        if queue.len() >= QUEUE_MAX {
            queue.pop_front();
        }
        queue.push_back(DeadlockRequest { tp: tp as i32, entry: Some(entry_of(wait)), ..Default::default() });
        self.wake.notify();
    }

    /// Passes a deadlock that the leader found to the waiters.
    fn handle_response(&self, response: &DeadlockResponse) {
        if let Some(entry) = &response.entry {
            let cycle: Vec<Wait> = response.wait_chain.iter().map(wait_of).collect();
            self.report_deadlock(&wait_of(entry), &cycle);
        }
    }

    /// Forgets the leader and marks all waits as unreported.
    fn reset(&self) {
        self.queue.borrow_mut().clear();
        self.waiters.borrow_mut().values_mut().for_each(|waiter| waiter.reported_to = None);
        self.leader.set(None);
    }

    fn cached_leader(&self) -> Option<DetectorLeader> {
        let (leader, since) = self.leader.get()?;
        (executor::now().since(since) <= LEADER_TTL).then_some(leader)
    }
}

/// Registers a local lock wait under a unique `id`. If the wait closes a cycle, `on_deadlock` receives the cycle.
pub(crate) fn add_wait(coordinator: &Rc<Coordinator>, id: u64, wait: Wait, on_deadlock: Option<Reply<Vec<Wait>>>) {
    let (id, needs_detection) = ((wait.txn, id), on_deadlock.is_some());
    let waiter = Waiter { wait, since: executor::now(), reported_to: None, on_deadlock };
    coordinator.detector.waiters.borrow_mut().insert(id, waiter);
    if !needs_detection {
        return;
    }
    match coordinator.detector.cached_leader() {
        Some(leader) => submit_wait(coordinator, leader, id),
        None => refresh_detector_leader(coordinator),
    }
}

/// Removes a finished wait.
pub(crate) fn remove_wait(coordinator: &Coordinator, txn: TimeStamp, id: u64) {
    let detector = &coordinator.detector;
    let Some(Waiter { wait, reported_to, .. }) = detector.waiters.borrow_mut().remove(&(txn, id)) else { return };
    // Duplicates share one edge in the graph, which stays until the last of them ends.
    if !detector.duplicates(&wait).is_empty() {
        return;
    }
    match reported_to {
        Some(DetectorLeader::Local) => detector.graph.borrow_mut().clean_up_wait_for(wait.txn, wait.holder, &wait.key),
        Some(DetectorLeader::Remote(_)) => detector.enqueue(Tp::CleanUpWaitFor, &wait),
        None => {}
    }
}

fn submit_wait(coordinator: &Rc<Coordinator>, leader: DetectorLeader, id: (TimeStamp, u64)) {
    let detector = &coordinator.detector;
    let wait = {
        let mut waiters = detector.waiters.borrow_mut();
        let Some(waiter) = waiters.get_mut(&id).filter(|waiter| waiter.on_deadlock.is_some()) else { return };
        if waiter.reported_to.replace(leader) == Some(leader) {
            return;
        }
        waiter.wait.clone()
    };
    match leader {
        DetectorLeader::Local => {
            if let Some(cycle) = detector.find_cycle(&wait) {
                detector.report_deadlock(&wait, &cycle);
            }
        }
        DetectorLeader::Remote(store) => {
            detector.enqueue(Tp::Detect, &wait);
            ensure_detect_stream(coordinator, store);
        }
    }
}

/// Looks up the detector leader and reports all waits to it. Retries until it is found or no waiter is left.
fn refresh_detector_leader(coordinator: &Rc<Coordinator>) {
    if coordinator.detector.is_searching.replace(true) {
        return;
    }
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Foreground, async move {
        let detector = &coordinator.detector;
        while detector.has_listeners() {
            let Some(leader) = find_detector_leader(&coordinator).await else {
                executor::sleep(RETRY_PAUSE).await;
                continue;
            };
            detector.leader.set(Some((leader, executor::now())));
            let ids: Vec<_> = detector.waiters.borrow().keys().copied().collect();
            ids.into_iter().for_each(|id| submit_wait(&coordinator, leader, id));
            if let DetectorLeader::Remote(store) = leader
                && !detector.queue.borrow().is_empty()
            {
                // Requests may have been queued while the previous stream was closing.
                ensure_detect_stream(&coordinator, store);
            }
            break;
        }
        detector.is_searching.set(false);
    });
}

/// Returns the leader of the first region according to its local peer, or else according to PD.
async fn find_detector_leader(coordinator: &Coordinator) -> Option<DetectorLeader> {
    let host = coordinator.host().ok()?;
    // The first region is the one that overlaps the smallest key range. `RegionId(0)` excludes no region.
    let first_region = coordinator.regions.map().overlapping(RegionId(0), b"", &[0]).first().copied();
    if let Some((region, shard)) = first_region {
        let (reply, response) = reply();
        host.control(host.core_of(shard), ShardMessage::GetPeerView { shard, region, reply });
        if let Some(peer) = response.wait().await.flatten().and_then(|view| view.leader) {
            return Some(detector_leader_at(coordinator, peer.store_id.into()));
        }
    }
    let (_, peer) = coordinator.pd().ok()?.region(Bytes::new()).await.ok()??;
    // Only the local peer can confirm that this node is the leader.
    peer.map(|peer| detector_leader_at(coordinator, peer.store_id.into()))
        .filter(|leader| *leader != DetectorLeader::Local)
}

/// Returns whether this node believes that it leads the first region.
pub(crate) async fn leads_first_region(coordinator: &Coordinator) -> bool {
    find_detector_leader(coordinator).await == Some(DetectorLeader::Local)
}

fn detector_leader_at(coordinator: &Coordinator, store: StoreId) -> DetectorLeader {
    match coordinator.host() {
        Ok(host) if host.node.store == store => DetectorLeader::Local,
        _ => DetectorLeader::Remote(store),
    }
}

/// Opens a stream to `store` unless a stream is already open.
fn ensure_detect_stream(coordinator: &Rc<Coordinator>, store: StoreId) {
    if coordinator.detector.stream_to.get().is_some() {
        return;
    }
    coordinator.detector.stream_to.set(Some(store));
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Foreground, async move {
        if let Err(status) = run_detect_stream(&coordinator, store).await {
            tracing::debug!(%store, %status, "the stream to the deadlock detector failed");
        }
        coordinator.detector.reset();
        executor::sleep(RETRY_PAUSE).await;
        coordinator.detector.stream_to.set(None);
        refresh_detector_leader(&coordinator);
    });
}

async fn run_detect_stream(coordinator: &Coordinator, store: StoreId) -> Result<(), Status> {
    let unknown = || Status::unavailable("the store's address is unknown");
    let shard = coordinator.host().ok().and_then(|host| host.shards().first().cloned()).ok_or_else(unknown)?;
    let channel = shard.ctx.transport.channel(store).await.ok_or_else(unknown)?;
    let (requests, mut responses) = DeadlockClient::new(channel).detect(CallContext::default()).await?;
    loop {
        // The leader has changed.
        if coordinator.detector.leader.get().is_some_and(|(leader, _)| leader != DetectorLeader::Remote(store)) {
            return Ok(());
        }
        let next = coordinator.detector.queue.borrow_mut().pop_front();
        if let Some(request) = next {
            requests.send(&request).await?;
            continue;
        }
        futures_util::select_biased! {
            response = responses.next().fuse() => match response? {
                Some(response) => coordinator.detector.handle_response(&response),
                None => return Ok(()),
            },
            () = coordinator.detector.wake.notified().fuse() => {}
        }
    }
}

/// Handles one request of another store's stream. The reply holds a response only if a deadlock is found.
pub(crate) fn detect(
    coordinator: &Rc<Coordinator>,
    request: DeadlockRequest,
    reply: Reply<Result<Option<DeadlockResponse>, Status>>,
) {
    if coordinator.detector.cached_leader() == Some(DetectorLeader::Local) {
        return reply.send(Ok(detect_locally(coordinator, &request)));
    }
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Foreground, async move {
        if !leads_first_region(&coordinator).await {
            let reason = "this store does not lead the first region";
            return reply.send(Err(Status::new(Code::FailedPrecondition, reason)));
        }
        coordinator.detector.leader.set(Some((DetectorLeader::Local, executor::now())));
        reply.send(Ok(detect_locally(&coordinator, &request)));
    });
}

fn detect_locally(coordinator: &Coordinator, request: &DeadlockRequest) -> Option<DeadlockResponse> {
    let entry = request.entry.as_ref()?;
    let wait = wait_of(entry);
    match request.tp() {
        Tp::Detect => {
            let cycle = coordinator.detector.find_cycle(&wait)?;
            let deadlock_key = cycle.last().map(|wait| wait.key.clone()).unwrap_or_default();
            Some(DeadlockResponse {
                entry: Some(entry.clone()),
                deadlock_key_hash: key_hash(&deadlock_key),
                wait_chain: cycle.iter().map(entry_of).collect(),
                deadlock_key,
            })
        }
        Tp::CleanUpWaitFor => {
            coordinator.detector.graph.borrow_mut().clean_up_wait_for(wait.txn, wait.holder, &wait.key);
            None
        }
        Tp::CleanUp => {
            coordinator.detector.graph.borrow_mut().clean_up(wait.txn);
            None
        }
    }
}
