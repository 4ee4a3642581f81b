//! Shares a few connections to each store among all cores.
//!
//! The cores form groups. In each group one core, chosen by the store's id, *owns* the connections to that store. The
//! others pass their Raft messages and small RPCs to it, in order. They use a mailbox that carries no client requests,
//! and the owner only moves each message to its connection's queue, so a heartbeat waits for no data. While an owner
//! hangs, that of the next group stands in.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::{CoreId, Instant, StoreId};
use bytes::Bytes;
use executor::{Class, MailboxReceiver, MailboxSender};
use parking_lot::Mutex;
use proto::rpc::{CallContext, Channel, LocalFuture, Metadata, Status, Streams};

use crate::context::Transport;
use crate::router::message::{Reply, reply};
use crate::router::raft_client::RaftClient;
use crate::types::{Outgoing, ShardConfig};

/// Batches and calls in an owner's mailbox. Further batches are dropped.
const MAILBOX_CAPACITY: usize = 4096;
/// Batches and calls that an owner handles without yielding.
const JOBS_PER_PASS: usize = 64;

enum Job {
    Send(Batch),
    Call(Box<Call>),
}

struct Call {
    store: StoreId,
    path: &'static str,
    deadline: Option<base::Instant>,
    metadata: Metadata,
    request: Bytes,
    reply: Reply<Result<Bytes, Status>>,
}

/// What the other cores see of an owner.
struct Owner {
    mailbox: MailboxSender<Job>,
    receiver: Mutex<Option<MailboxReceiver<Job>>>,
    /// Since when a batch has waited in the mailbox; 0 if none does.
    waiting_since: AtomicU64,
    /// Bytes of the messages that are on their way to this core.
    relayed_bytes: AtomicUsize,
    /// Bytes of appends in its queue for each store. Only the owner adds a store.
    queued_bytes: ArcSwap<BTreeMap<StoreId, Arc<AtomicUsize>>>,
}

/// The owners of a node's connections to other stores.
pub struct ConnectionOwners {
    /// Indexed by core.
    owners: Vec<Owner>,
    groups: usize,
    /// An owner hangs if it leaves a batch waiting for this long.
    hang_time: Duration,
    relayed_bytes_max: usize,
}

impl ConnectionOwners {
    /// Divides `cores` into [`ShardConfig::raft_connections`] groups.
    pub fn new(cores: usize, config: &ShardConfig) -> Arc<ConnectionOwners> {
        let owner = |_| {
            let (mailbox, receiver) = executor::mailbox(MAILBOX_CAPACITY);
            Owner {
                mailbox,
                receiver: Some(receiver).into(),
                waiting_since: 0.into(),
                relayed_bytes: 0.into(),
                queued_bytes: ArcSwap::default(),
            }
        };
        let groups = if config.raft_connections == 0 { (cores / 8).clamp(2, 4) } else { config.raft_connections };
        Arc::new(ConnectionOwners {
            owners: (0..cores).map(owner).collect(),
            hang_time: config.tick * 3 / 2,
            groups: groups.min(cores),
            relayed_bytes_max: (config.raft_queue_bytes / 4).max(2 * config.entry_max_bytes as usize),
        })
    }

    /// Like [`owner_of`](Self::owner_of), but avoids a core that hangs.
    fn running_owner_of(&self, core: usize, store: StoreId) -> usize {
        let owner = self.owner_of(core, store);
        let since = if owner == core { 0 } else { self.owners[owner].waiting_since.load(Ordering::Relaxed) };
        let hangs = since != 0 && executor::now().since(Instant(since)) > self.hang_time;
        if hangs { self.owner_of(core + 1, store) } else { owner }
    }

    /// Returns the core that sends the messages of `core` to `store`.
    fn owner_of(&self, core: usize, store: StoreId) -> usize {
        let group = core % self.groups;
        let members = (self.owners.len() - group).div_ceil(self.groups);
        group + self.groups * (base::hash::fold(group as u64, store.0) % members as u64) as usize
    }
}

/// One core's transport. Cheap to clone.
#[derive(Clone)]
pub struct Relay {
    core: usize,
    node: Arc<ConnectionOwners>,
    /// The connections that this core owns.
    client: RaftClient,
    /// The messages for each owner, until the runnable Raft tasks have run.
    batches: Rc<RefCell<BTreeMap<usize, Batch>>>,
}

type Batch = Vec<(StoreId, Outgoing)>;

fn bytes_of(batch: &Batch) -> usize {
    batch.iter().map(|(_, message)| message.payload_bytes()).sum()
}

impl Relay {
    /// Starts serving the other cores, for as long as `core` runs. Call it once per core.
    pub fn start(core: CoreId, node: Arc<ConnectionOwners>, client: RaftClient) -> Relay {
        let relay = Relay { core: core.0.into(), node, client, batches: Rc::default() };
        let receiver = relay.node.owners[relay.core].receiver.lock().take();
        executor::spawn_local(Class::Raft, relay.clone().serve(receiver.expect("a core starts once")));
        relay
    }

    async fn serve(self, mut mailbox: MailboxReceiver<Job>) {
        let mut jobs = Vec::new();
        while mailbox.recv_many(&mut jobs, JOBS_PER_PASS).await > 0 {
            self.node.owners[self.core].waiting_since.store(0, Ordering::Relaxed);
            for job in jobs.drain(..) {
                match job {
                    Job::Send(batch) => self.send_for_other_core(batch),
                    Job::Call(call) => drop(executor::spawn_local(Class::Foreground, run(self.client.clone(), *call))),
                }
            }
            if !mailbox.is_empty() {
                executor::yield_now().await;
            }
        }
    }

    fn send_for_other_core(&self, batch: Batch) {
        let (own, bytes) = (&self.node.owners[self.core], bytes_of(&batch));
        let mut gauges = own.queued_bytes.load_full();
        for (store, _) in &batch {
            if !gauges.contains_key(store) {
                Arc::make_mut(&mut gauges).insert(*store, self.client.queue_gauge(*store));
                own.queued_bytes.store(gauges.clone());
            }
        }
        batch.into_iter().for_each(|(store, message)| self.client.send(store, message));
        own.relayed_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn flush(&self) {
        for (owner, batch) in self.batches.take() {
            let owner = &self.node.owners[owner];
            let _ = owner.waiting_since.compare_exchange(0, executor::now().0, Ordering::Relaxed, Ordering::Relaxed);
            if let Err(executor::Full(Job::Send(batch))) = owner.mailbox.try_send(Job::Send(batch)) {
                owner.relayed_bytes.fetch_sub(bytes_of(&batch), Ordering::Relaxed);
                self.client.report_dropped(batch.iter().map(|(_, message)| message));
            }
        }
    }
}

async fn open(client: &RaftClient, store: StoreId) -> Result<Rc<dyn Channel>, Status> {
    client.channel(store).await.ok_or_else(|| Status::unavailable("the store's address is unknown"))
}

async fn run(client: RaftClient, Call { store, path, deadline, metadata, request, reply }: Call) {
    let cx = CallContext { deadline, metadata, ..CallContext::default() };
    reply.send(async { open(&client, store).await?.unary(path, cx, request).await }.await);
}

impl Transport for Relay {
    fn send(&self, to: StoreId, message: Outgoing) {
        let owner = self.node.running_owner_of(self.core, to);
        if owner == self.core {
            return self.client.send(to, message);
        }
        let relayed_bytes = &self.node.owners[owner].relayed_bytes;
        if relayed_bytes.load(Ordering::Relaxed) > self.node.relayed_bytes_max && message.append_position().is_some() {
            return self.client.report_dropped([&message]);
        }
        relayed_bytes.fetch_add(message.payload_bytes(), Ordering::Relaxed);
        let is_first = self.batches.borrow().is_empty();
        self.batches.borrow_mut().entry(owner).or_default().push((to, message));
        if is_first {
            let relay = self.clone();
            executor::spawn_local(Class::Raft, async move { relay.flush() });
        }
    }

    fn channel(&self, store: StoreId) -> LocalFuture<Option<Rc<dyn Channel>>> {
        let owner = self.node.running_owner_of(self.core, store);
        if owner == self.core {
            return self.client.channel(store);
        }
        let channel: Rc<dyn Channel> = Rc::new(RelayedChannel { relay: self.clone(), owner, store });
        Box::pin(std::future::ready(Some(channel)))
    }

    fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>> {
        self.client.snapshot_channel(store)
    }

    fn prefetch_address(&self, store: StoreId) {
        self.client.prefetch_address(store);
    }

    fn queued_bytes(&self, store: StoreId) -> usize {
        let owner = self.node.running_owner_of(self.core, store);
        if owner == self.core {
            return self.client.queued_bytes(store);
        }
        let Owner { relayed_bytes, queued_bytes, .. } = &self.node.owners[owner];
        let gauges = queued_bytes.load();
        relayed_bytes.load(Ordering::Relaxed) + gauges.get(&store).map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }
}

/// A channel whose unary calls run on another core. Only its deadline ends a call whose caller has left.
struct RelayedChannel {
    relay: Relay,
    owner: usize,
    store: StoreId,
}

impl Channel for RelayedChannel {
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let ((reply, response), deadline) = (reply(), cx.deadline);
        let call = Call { store: self.store, path, deadline, metadata: cx.metadata, request, reply };
        // A full mailbox drops the call, which closes its reply channel.
        drop(self.relay.node.owners[self.owner].mailbox.try_send(Job::Call(Box::new(call))));
        Box::pin(async move {
            let response = match deadline {
                Some(deadline) => {
                    executor::timeout(deadline.since(executor::now()), response.wait()).await.ok().flatten()
                }
                None => response.wait().await,
            };
            response.unwrap_or_else(|| Err(Status::unavailable("no response through the connection's core")))
        })
    }

    /// A stream cannot cross cores, so it opens a connection on this one.
    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>> {
        let (client, store) = (self.relay.client.clone(), self.store);
        Box::pin(async move { open(&client, store).await?.stream(path, cx).await })
    }
}
