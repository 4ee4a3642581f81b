//! Circles of waits over all nodes: who waits for whom is gathered where the cluster's first region is led.
//!
//! ```text
//!  core 0 of a node                                  core 0 of the first region's leader
//!  waits of its requests ── deadlock.Deadlock ────▶  graph of all waits
//!        └── refused ◀────── only of a circle ──────────┘
//! ```
//!
//! Nobody is told that there is no circle: a request waits, and is woken if one is found. What is lost, with a connection or
//! with the leader, is told again where the leader is next; a circle that nobody finds ends by the time of its waits.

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
use shard::{Control, Reply, reply};

use crate::coordinator::Coordinator;

/// No request waits longer for a lock (`pessimistic-txn.wait-for-lock-timeout`, and some for the way of the letters).
const WAIT_LASTS: Duration = Duration::from_millis(1500);
/// For how long it is taken for granted who leads the first region.
const PLACE_LASTS: Duration = Duration::from_secs(1);
/// The pause after a stream that broke, or a search that found no leader.
const PAUSE: Duration = Duration::from_millis(100);
/// Messages that wait for the stream; beyond, the oldest are lost, and their circles end by their time.
const QUEUE_MAX: usize = 10_000;
/// Waits that are listed at once: keys have up to 8 KiB, so an answer takes at most 32 MiB.
const LISTED_MAX: usize = 4096;

/// Where the cluster's circles are looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Here,
    At(StoreId),
}

/// One of this node's requests that waits.
struct Waiting {
    wait: Wait,
    since: Instant,
    /// Who was told of it.
    told: Option<Place>,
    /// Where it hears of a circle, once; `None`: it need not be looked at.
    refused: Option<Reply<Vec<Wait>>>,
}

/// Core 0's part.
pub(crate) struct Detector {
    /// Waits of this node's requests, by their transactions and names.
    own: RefCell<BTreeMap<(TimeStamp, u64), Waiting>>,
    /// Waits of all nodes, while this one leads the first region.
    graph: RefCell<WaitGraph>,
    place: Cell<Option<(Place, Instant)>>,
    /// A search for the place is under way.
    is_searching: Cell<bool>,
    queue: RefCell<VecDeque<DeadlockRequest>>,
    wake: Notify,
    /// The store that a stream goes to.
    line: Cell<Option<StoreId>>,
}

impl Default for Detector {
    fn default() -> Detector {
        Detector {
            own: RefCell::default(),
            graph: RefCell::new(WaitGraph::new(WAIT_LASTS)),
            place: Cell::new(None),
            is_searching: Cell::new(false),
            queue: RefCell::default(),
            wake: Notify::new(),
            line: Cell::new(None),
        }
    }
}

impl Detector {
    /// This node's requests that wait, the first ones of them, each with how long it has waited.
    pub(crate) fn list(&self) -> Vec<(Wait, Duration)> {
        let now = executor::now();
        let own = self.own.borrow();
        own.values().take(LISTED_MAX).map(|waiting| (waiting.wait.clone(), now.since(waiting.since))).collect()
    }

    /// Whether anybody is to hear of a circle.
    fn has_listeners(&self) -> bool {
        self.own.borrow().values().any(|waiting| waiting.refused.is_some())
    }

    /// A wait in the graph that is here; the circle that it would close, from the wait itself back to its transaction.
    fn note(&self, wait: &Wait) -> Option<Vec<Wait>> {
        let circle = self.graph.borrow_mut().wait(executor::now(), wait.clone())?;
        Some(std::iter::once(wait.clone()).chain(circle).collect())
    }

    /// All waits of a transaction for another one on one key: a client may have sent its request twice.
    fn same(&self, wait: &Wait) -> Vec<(TimeStamp, u64)> {
        let own = self.own.borrow();
        let of_txn = own.range((wait.txn, 0)..=(wait.txn, u64::MAX));
        let same = of_txn.filter(|(_, held)| held.wait.holder == wait.holder && held.wait.key == wait.key);
        same.map(|(name, _)| *name).collect()
    }

    fn refuse(&self, wait: &Wait, circle: &[Wait]) {
        for name in self.same(wait) {
            let refused = self.own.borrow_mut().get_mut(&name).and_then(|waiting| waiting.refused.take());
            if let Some(reply) = refused {
                reply.send(circle.to_vec());
            }
        }
    }

    fn tell(&self, tp: Tp, wait: &Wait) {
        let mut queue = self.queue.borrow_mut();
        if queue.len() >= QUEUE_MAX {
            queue.pop_front();
        }
        queue.push_back(DeadlockRequest { tp: tp as i32, entry: Some(entry_of(wait)), ..Default::default() });
        self.wake.notify();
    }

    /// What the leader says of a circle.
    fn take_answer(&self, answer: &DeadlockResponse) {
        if let Some(entry) = &answer.entry {
            let circle: Vec<Wait> = answer.wait_chain.iter().map(wait_of).collect();
            self.refuse(&wait_of(entry), &circle);
        }
    }

    /// Nobody knows any more what was told.
    fn forget_told(&self) {
        self.queue.borrow_mut().clear();
        self.own.borrow_mut().values_mut().for_each(|waiting| waiting.told = None);
        self.place.set(None);
    }

    fn known_place(&self) -> Option<Place> {
        let (place, since) = self.place.get()?;
        (executor::now().since(since) <= PLACE_LASTS).then_some(place)
    }
}

impl Coordinator {
    /// A request of this node begins to wait, under a name that no other one bears. `refused` hears of it if that closes a
    /// circle.
    pub(crate) fn begin_wait(self: &Rc<Self>, name: u64, wait: Wait, refused: Option<Reply<Vec<Wait>>>) {
        let (name, may_close) = ((wait.txn, name), refused.is_some());
        let waiting = Waiting { wait, since: executor::now(), told: None, refused };
        self.detector.own.borrow_mut().insert(name, waiting);
        if !may_close {
            return;
        }
        match self.detector.known_place() {
            Some(place) => self.submit(place, name),
            None => self.look_for_place(),
        }
    }

    /// It waits no more.
    pub(crate) fn end_wait(&self, txn: TimeStamp, name: u64) {
        let detector = &self.detector;
        let Some(Waiting { wait, told, .. }) = detector.own.borrow_mut().remove(&(txn, name)) else { return };
        if !detector.same(&wait).is_empty() {
            return;
        }
        match told {
            Some(Place::Here) => detector.graph.borrow_mut().end_wait(wait.txn, wait.holder, &wait.key),
            Some(Place::At(_)) => detector.tell(Tp::CleanUpWaitFor, &wait),
            None => {}
        }
    }

    fn submit(self: &Rc<Self>, place: Place, name: (TimeStamp, u64)) {
        let detector = &self.detector;
        let wait = {
            let mut own = detector.own.borrow_mut();
            let Some(waiting) = own.get_mut(&name).filter(|waiting| waiting.refused.is_some()) else { return };
            if waiting.told.replace(place) == Some(place) {
                return;
            }
            waiting.wait.clone()
        };
        match place {
            Place::Here => {
                if let Some(circle) = detector.note(&wait) {
                    detector.refuse(&wait, &circle);
                }
            }
            Place::At(store) => {
                detector.tell(Tp::Detect, &wait);
                self.keep_line(store);
            }
        }
    }

    /// Finds out who leads the first region, and tells of all waits there; goes on until that is known or nobody waits.
    fn look_for_place(self: &Rc<Self>) {
        if self.detector.is_searching.replace(true) {
            return;
        }
        let coordinator = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            let detector = &coordinator.detector;
            while detector.has_listeners() {
                let Some(place) = coordinator.find_place().await else {
                    executor::sleep(PAUSE).await;
                    continue;
                };
                detector.place.set(Some((place, executor::now())));
                let names: Vec<_> = detector.own.borrow().keys().copied().collect();
                names.into_iter().for_each(|name| coordinator.submit(place, name));
                if let Place::At(store) = place
                    && !detector.queue.borrow().is_empty()
                {
                    // Some may have been told while the last stream was on its way out.
                    coordinator.keep_line(store);
                }
                break;
            }
            detector.is_searching.set(false);
        });
    }

    /// Where the first region is led, as its peer here knows it, else as the placement driver does.
    async fn find_place(&self) -> Option<Place> {
        let host = self.host().ok()?;
        let held = self.directory.borrow().within(RegionId(0), b"", &[0]).first().copied();
        if let Some((region, shard)) = held {
            let (reply, answer) = reply();
            host.control(host.core_of(shard), Control::WhoIs { shard, region, reply });
            if let Some(leader) = answer.wait().await.flatten().and_then(|view| view.leader) {
                return Some(self.place_of(leader.store_id.into()));
            }
        }
        let (_, leader) = self.pd().ok()?.region(Bytes::new()).await.ok()??;
        // Only its own peer knows whether this node leads.
        leader.map(|leader| self.place_of(leader.store_id.into())).filter(|place| *place != Place::Here)
    }

    /// Whether this node leads the cluster's first region, as far as it knows.
    pub(crate) async fn leads_first_region(&self) -> bool {
        self.find_place().await == Some(Place::Here)
    }

    fn place_of(&self, store: StoreId) -> Place {
        match self.host() {
            Ok(host) if host.node.store == store => Place::Here,
            _ => Place::At(store),
        }
    }

    /// Starts a stream to `store`, if there is none.
    fn keep_line(self: &Rc<Self>, store: StoreId) {
        if self.detector.line.get().is_some() {
            return;
        }
        self.detector.line.set(Some(store));
        let coordinator = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            if let Err(status) = coordinator.run_line(store).await {
                tracing::debug!(%store, %status, "waits are not told to the detector of deadlocks");
            }
            coordinator.detector.forget_told();
            executor::sleep(PAUSE).await;
            coordinator.detector.line.set(None);
            coordinator.look_for_place();
        });
    }

    async fn run_line(&self, store: StoreId) -> Result<(), Status> {
        let unknown = || Status::unavailable("the store's address is unknown");
        let shard = self.host().ok().and_then(|host| host.shards().first().cloned()).ok_or_else(unknown)?;
        let channel = shard.outlet.channel(store).await.ok_or_else(unknown)?;
        let (out, mut answers) = DeadlockClient::new(channel).detect(CallContext::default()).await?;
        loop {
            // Another store leads by now.
            if self.detector.place.get().is_some_and(|(place, _)| place != Place::At(store)) {
                return Ok(());
            }
            let next = self.detector.queue.borrow_mut().pop_front();
            if let Some(request) = next {
                out.send(&request).await?;
                continue;
            }
            futures_util::select_biased! {
                answer = answers.next().fuse() => match answer? {
                    Some(answer) => self.detector.take_answer(&answer),
                    None => return Ok(()),
                },
                () = self.detector.wake.notified().fuse() => {}
            }
        }
    }

    /// One message of another store's stream; what is to be answered, if anything.
    pub(crate) fn detect(
        self: &Rc<Self>,
        request: DeadlockRequest,
        reply: Reply<Result<Option<DeadlockResponse>, Status>>,
    ) {
        match self.detector.known_place() {
            Some(Place::Here) => reply.send(Ok(self.detect_here(&request))),
            _ => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Foreground, async move {
                    let place = coordinator.find_place().await;
                    if place != Some(Place::Here) {
                        let why = "this store does not lead the first region";
                        return reply.send(Err(Status::new(Code::FailedPrecondition, why)));
                    }
                    coordinator.detector.place.set(Some((Place::Here, executor::now())));
                    reply.send(Ok(coordinator.detect_here(&request)));
                });
            }
        }
    }

    fn detect_here(&self, request: &DeadlockRequest) -> Option<DeadlockResponse> {
        let entry = request.entry.as_ref()?;
        let wait = wait_of(entry);
        match request.tp() {
            Tp::Detect => {
                let circle = self.detector.note(&wait)?;
                let deadlock_key = circle.last().map(|wait| wait.key.clone()).unwrap_or_default();
                Some(DeadlockResponse {
                    entry: Some(entry.clone()),
                    deadlock_key_hash: key_hash(&deadlock_key),
                    wait_chain: circle.iter().map(entry_of).collect(),
                    deadlock_key,
                })
            }
            Tp::CleanUpWaitFor => {
                self.detector.graph.borrow_mut().end_wait(wait.txn, wait.holder, &wait.key);
                None
            }
            Tp::CleanUp => {
                self.detector.graph.borrow_mut().clean(wait.txn);
                None
            }
        }
    }
}
