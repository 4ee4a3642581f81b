//! A PD member: connects the Raft state machine to the journal, the other members and the clients.
//!
//! ```text
//!   dispatch, http     route a request: local, to the leader's services, or forwarded
//!      │
//!    Term              the leader's services and state; dropped when the term ends
//!      │ proposal queue
//!    raft_loop         feeds inputs to the Raft node and handles its outputs
//!      ├── journal     one write in flight at a time
//!      └── raft_client, handlers    messages to and from the other members
//!   conf_change, join  membership changes
//!   etcd               etcd's API on every member
//!   region_queries     QueryRegion on every member
//!   bootstrap          the start of a new group
//!   facts              the check of the cluster facts at a start
//!   force              a new group from the survivor of an old one
//! ```

mod bootstrap;
mod conf_change;
mod dispatch;
mod etcd;
pub(crate) mod facts;
mod force;
mod group;
mod handlers;
mod http;
mod join;
mod metrics;
mod raft_client;
mod raft_loop;
mod readiness;
mod region_queries;
mod requests;
mod status;
mod term;

pub(crate) use force::force_new_group;
pub(crate) use group::{
    Group, InitialCluster, LocalInfo, legacy_group_id, member_names, scheme, single_member_group_id, with_scheme,
};
pub(crate) use http::RestHandler;
pub(crate) use join::{fetch_member_urls, join};
pub use metrics::metric_families;
pub(crate) use term::new_cluster_id;

use crate::clock::lease_now;
use crate::config::PdConfig;
use crate::error::GroupError;
use crate::metrics::PdMetrics;
use crate::signal::Signal;
use crate::storage::FileJournal;
use base::{ClusterId, UnixTime};
use conf_change::PendingChanges;
use executor::Notify;
use net::Router;
use pd_core::raft::{LeaseState, Node, Snapshot};
use proto::etcdserverpb::{ClusterService, MaintenanceService};
use raft_client::RaftClient;
use raftstore::eraftpb::Message;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use term::Term;

/// The maximum size of unprocessed incoming messages. Further ones are dropped.
const INBOX_BYTES_MAX: usize = 64 << 20;
/// How long a leader transfer waits for the new leader.
const TRANSFER_WAIT: Duration = Duration::from_secs(2);

/// One member of the PD group.
pub(crate) struct Member {
    pub(crate) config: PdConfig,
    local: LocalInfo,
    /// The group, and the membership version that it was built from.
    group: RefCell<(u64, Rc<Group>)>,
    /// The proposed membership changes that requests wait for.
    changes: RefCell<PendingChanges>,
    pub(crate) metrics: Rc<PdMetrics>,
    pub(crate) started: UnixTime,
    node: RefCell<Node>,
    journal: FileJournal,
    raft_client: RaftClient,
    inbox: RefCell<VecDeque<Message>>,
    inbox_bytes: Cell<usize>,
    /// A received Raft snapshot that the Raft loop has yet to pass to the node.
    snapshot: RefCell<Option<Snapshot>>,
    /// Set while this member is the leader.
    term: RefCell<Option<Rc<Term>>>,
    lease_state: Rc<Cell<LeaseState>>,
    /// Wakes the Raft loop.
    wake: Rc<Notify>,
    stopping: Cell<bool>,
    stopped: Cell<bool>,
    /// The reason why the Raft loop must exit.
    failure: RefCell<Option<GroupError>>,
    /// A disk stall was logged and has not ended yet.
    stalled: Cell<bool>,
    /// Raised when the leader, the membership or the serving state changes, or a conf change completes.
    changed: Signal,
    progress: etcd::Progress,
    /// The revision of the authorization policy in force, which is 0 for the empty one.
    policy_revision: Cell<Option<i64>>,
}

impl Member {
    /// Creates a member. It is idle until [`Member::run`].
    pub(crate) fn new(config: PdConfig, local: LocalInfo, node: Node, journal: FileJournal) -> Member {
        let wake = Rc::new(Notify::new());
        let group = local.group(node.membership());
        let raft_client = RaftClient::new(&group, config.server.tls.as_ref(), Rc::clone(&wake));
        raft_client.update(&group);
        Member {
            metrics: Rc::new(PdMetrics::default()),
            started: executor::unix_time(),
            raft_client,
            config,
            local,
            group: RefCell::new((node.membership_version(), Rc::new(group))),
            changes: RefCell::default(),
            node: RefCell::new(node),
            journal,
            inbox: RefCell::default(),
            inbox_bytes: Cell::new(0),
            snapshot: RefCell::new(None),
            term: RefCell::new(None),
            lease_state: Rc::new(Cell::new(LeaseState::Invalid)),
            wake,
            stopping: Cell::new(false),
            stopped: Cell::new(false),
            failure: RefCell::new(None),
            stalled: Cell::new(false),
            changed: Signal::default(),
            progress: etcd::Progress::new(),
            policy_revision: Cell::new(None),
        }
    }

    /// Adds every service to `router`.
    pub(crate) fn routes(self: &Rc<Self>, router: Router) -> Router {
        let etcd = Rc::new(status::EtcdStatus(Rc::clone(self)));
        let members = Rc::new(handlers::MemberService::new(Rc::clone(self)));
        let router = dispatch::dispatchers(self).into_iter().fold(router, Router::add);
        router
            .add(Rc::new(ClusterService::new(Rc::clone(&etcd))))
            .add(Rc::new(MaintenanceService::new(etcd)))
            .add(members)
            .add(diagnostics::service(&self.config.data_dir))
    }

    pub(crate) fn own_id(&self) -> u64 {
        self.local.own_id
    }

    /// Returns the current view of the group.
    pub(crate) fn group(&self) -> Rc<Group> {
        Rc::clone(&self.group.borrow().1)
    }

    /// Returns whether a message from member `id` has arrived within `timeout`.
    fn has_contact(&self, id: u64, timeout: Duration) -> bool {
        self.node.borrow().last_contact(id).is_some_and(|at| lease_now().since(at) < timeout)
    }

    /// Updates the group and the connections if the membership has changed.
    fn sync_membership(&self) {
        let node = self.node.borrow();
        if node.membership_version() == self.group.borrow().0 {
            return;
        }
        let group = Rc::new(self.local.group(node.membership()));
        self.raft_client.update(&group);
        *self.group.borrow_mut() = (node.membership_version(), group);
        drop(node);
        self.changed.raise();
    }

    /// Puts the applied authorization policy into force. After a recovery, a store must first confirm that it is current.
    fn sync_policy(&self) {
        let Some(authorizer) = &self.config.server.authorizer else { return };
        let node = self.node.borrow();
        let record = node.state().policy_record();
        let revision = (!node.state().is_awaiting_store()).then(|| record.map_or(0, |record| record.mod_revision));
        // Without a cluster id, the member has yet to receive the state.
        if node.state().cluster_id() != ClusterId(0) && self.policy_revision.replace(revision) != revision {
            match revision {
                Some(_) => authorizer.load(record.map(|record| &record.value[..])),
                None => authorizer.unload(),
            }
        }
    }

    /// Returns the cluster id, or 0 until the group has committed one.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.node.borrow().state().cluster_id()
    }

    /// Returns the current term if this member is the leader and may serve.
    pub(crate) fn serving_term(&self) -> Option<Rc<Term>> {
        let term = self.term.borrow().clone()?;
        (term.ready.get() && term.leader_state.is_serving()).then_some(term)
    }

    /// Waits until this member serves or stops.
    pub(crate) async fn until_serving(&self) {
        self.changed.wait(|| (self.serving_term().is_some() || self.is_stopping()).then_some(())).await;
    }

    /// Returns whether the member has stopped or is stopping.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopped.get() || self.stopping.get()
    }

    /// Waits until [`Member::run`] has returned.
    pub(crate) async fn until_stopped(&self) {
        self.changed.wait(|| self.stopped.get().then_some(())).await;
    }

    /// Queues a Raft message from another member, or drops it if the inbox is full.
    fn enqueue_message(&self, message: Message, bytes: usize) {
        if self.inbox_bytes.get() + bytes <= INBOX_BYTES_MAX {
            self.inbox_bytes.set(self.inbox_bytes.get() + bytes);
            self.inbox.borrow_mut().push_back(message);
            self.wake.notify();
        }
    }

    /// Queues a complete snapshot, replacing any queued one.
    fn enqueue_snapshot(&self, snapshot: Snapshot) {
        *self.snapshot.borrow_mut() = Some(snapshot);
        self.wake.notify();
    }

    /// Transfers leadership to `to`, or to any other voter, and waits for the new leader. Returns false if this member
    /// is not the leader or there is no transferee.
    pub(crate) async fn transfer_leader(&self, to: Option<u64>) -> bool {
        let started = self.start_transfer(to);
        if started {
            let own = self.own_id();
            let other = || self.node.borrow().leader().is_some_and(|leader| leader != own).then_some(());
            // If the transfer times out, the next election settles the leadership.
            let _ = executor::timeout(TRANSFER_WAIT, self.changed.wait(other)).await;
        }
        started
    }

    fn start_transfer(&self, to: Option<u64>) -> bool {
        let started = self.node.borrow_mut().transfer_leader(lease_now(), to);
        if started {
            self.lease_state.set(LeaseState::Invalid);
            self.end_term();
            self.wake.notify();
        }
        started
    }

    /// Transfers leadership to a member with a higher leader priority, once one is fit. Called after each tick.
    fn yield_to_preferred_leader(&self) {
        let Some(to) = self.node.borrow_mut().poll_preferred_leader(lease_now()) else { return };
        let name = self.group().find(to).map(|member| member.name.clone());
        tracing::info!(name, "transferring PD leadership to a member with a higher leader priority");
        self.start_transfer(Some(to));
    }

    /// Returns the committed leader priority of member `id`.
    fn leader_priority(&self, id: u64) -> i32 {
        self.node.borrow().state().leader_priority(id)
    }

    /// Stops serving, and makes [`Member::run`] return `error`.
    fn fail(&self, error: GroupError) {
        self.failure.replace(Some(error));
        self.stop();
    }

    /// Makes [`Member::run`] return once the pending changes are durable.
    pub(crate) fn stop(&self) {
        self.stopping.set(true);
        if let Some(term) = &*self.term.borrow() {
            term.leader_state.stop();
        }
        self.wake.notify();
    }
}
