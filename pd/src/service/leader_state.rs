//! The leader's state, shared by all services: the key-value state, proposal queue, region tree, TSO and heartbeat
//! streams. It lasts for one term. The next leader starts from the committed state and learns the rest from heartbeats.

use super::heartbeat::Streams;
use super::min_resolved_ts::ResolvedTsTracker;
use super::pending_lookup::PendingLookups;
use super::proposal_queue::ProposalQueue;
use super::region_health::RegionHealth;
use super::resource_manager::UsageTable;
use super::scheduling::Scheduling;
use super::store_stats::StoreStatsTable;
use super::tso::TsoAllocator;
use crate::clock::{SteadyClock, lease_now};
use crate::config::PdConfig;
use crate::console::Console;
use crate::metrics::PdMetrics;
use crate::signal::Signal;
use base::ClusterId;
use executor::Notify;
use pd_core::raft::LeaseState;
use pd_core::region_tree::RegionTree;
use pd_core::state::State;
use proto::pdpb::{self, ErrorType};
use proto::rpc::Status;
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// How long a call is held while the leader's lease has lapsed, and how often the lease is checked.
const LAPSE_WAIT_MAX: Duration = Duration::from_millis(500);
const LAPSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The leader's identity, as reported in responses.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: ClusterId,
    pub(crate) member_id: u64,
    pub(crate) name: String,
    pub(crate) client_url: String,
    pub(crate) raft_term: u64,
}

/// The handles that [`LeaderState`] shares with its member.
#[derive(Clone)]
pub(crate) struct MemberContext {
    /// Wakes the Raft loop when there is something to propose.
    pub(crate) wake: Rc<Notify>,
    /// Kept current by the Raft loop.
    pub(crate) lease_state: Rc<Cell<LeaseState>>,
    pub(crate) metrics: Rc<PdMetrics>,
}

/// The state of the PD leader during one term.
pub(crate) struct LeaderState {
    pub(crate) identity: Identity,
    pub(crate) config: PdConfig,
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) region_tree: RefCell<RegionTree>,
    /// The result of the last count; `None` before the first of this term.
    pub(crate) region_health: Cell<Option<RegionHealth>>,
    pub(crate) store_stats: RefCell<StoreStatsTable>,
    pub(crate) console: Console,
    pub(super) resolved_ts: RefCell<ResolvedTsTracker>,
    pub(super) resource_usage: RefCell<UsageTable>,
    pub(super) cluster_clock: RefCell<SteadyClock>,
    pub(crate) proposals: ProposalQueue,
    pub(crate) tso: TsoAllocator,
    pub(crate) streams: Streams,
    pub(crate) pending_lookups: PendingLookups,
    /// Wakes the task that expires etcd leases, which sleeps while there are none.
    pub(crate) lease_granted: Signal,
    pub(crate) scheduling: Scheduling,
    /// The last unsafe recovery of this term.
    pub(super) recovery: RefCell<Option<pd_core::unsafe_recovery::Task>>,
    pub(crate) metrics: Rc<PdMetrics>,
    /// The Raft leader lease, which is unrelated to etcd's leases.
    lease_state: Rc<Cell<LeaseState>>,
    stopping: Cell<bool>,
}

impl LeaderState {
    /// Creates the leader's state. All of `state` must be committed, except for the changes that `State::take_changes`
    /// has yet to return.
    pub(crate) fn new(identity: Identity, config: PdConfig, mut state: State, context: MemberContext) -> LeaderState {
        let region_tree = RegionTree::from_persisted(state.regions());
        // Delete the persisted regions that the tree has dropped because newer ones overlap them.
        let outdated = state.regions().map(|region| region.id).filter(|id| region_tree.by_id(*id).is_none());
        for id in outdated.collect::<Vec<_>>() {
            state.drop_region(id);
        }
        state.init_resource_groups();
        let tso = TsoAllocator::resume(state.timestamp_bound());
        tso.withhold(state.is_awaiting_store());
        let cluster_clock = super::cluster_clock::resume(state.timestamp_bound());
        let store_stats = StoreStatsTable::resume(&state.stores(), executor::now(), cluster_clock.time());
        let resolved_ts = ResolvedTsTracker::resume(state.min_resolved_ts());
        let scheduling = Scheduling::new(&config, &state, executor::now());
        super::initial_settings::apply(&config.initial_settings, &scheduling, &mut state);
        let state = Rc::new(RefCell::new(state));
        LeaderState {
            identity,
            config,
            region_tree: RefCell::new(region_tree),
            region_health: Cell::new(None),
            store_stats: RefCell::new(store_stats),
            console: Console::default(),
            resolved_ts: RefCell::new(resolved_ts),
            resource_usage: RefCell::default(),
            cluster_clock: RefCell::new(cluster_clock),
            proposals: ProposalQueue::new(Rc::clone(&state), context.wake),
            metrics: context.metrics,
            state,
            tso,
            streams: Streams::default(),
            pending_lookups: PendingLookups::new(),
            lease_granted: Signal::default(),
            scheduling,
            recovery: RefCell::default(),
            lease_state: context.lease_state,
            stopping: Cell::new(false),
        }
    }

    /// Rejects all further requests.
    pub(crate) fn stop(&self) {
        self.stopping.set(true);
    }

    /// Returns whether this member is the leader and its lease is valid.
    pub(crate) fn is_serving(&self) -> bool {
        !self.stopping.get() && !self.proposals.is_closed() && self.lease_state.get().is_valid(lease_now())
    }

    /// Returns whether this member leads, but its lease has run out. The next renewal may restore it.
    pub(crate) fn has_lease_lapsed(&self) -> bool {
        !self.stopping.get() && !self.proposals.is_closed() && !self.lease_state.get().is_valid(lease_now())
    }

    /// Waits out a short lapse of the lease, such as after a retransmission. "Not leader" would cost a client a
    /// reconnect and a backoff. A leader that has lost its quorum steps down, which also ends the wait.
    pub(crate) async fn wait_for_lease(&self) {
        let deadline = executor::now() + LAPSE_WAIT_MAX;
        while self.has_lease_lapsed() && executor::now() < deadline {
            executor::sleep(LAPSE_POLL_INTERVAL).await;
        }
    }

    /// Fails unless this member is serving. Success means that the caller's earlier reads of the state happened under
    /// the leader lease.
    pub(crate) fn check_serving(&self) -> Result<(), Status> {
        if self.is_serving() { Ok(()) } else { Err(not_leader()) }
    }

    /// Runs the checks for a request with a cluster id.
    pub(crate) fn check_request(&self, header: Option<&pdpb::RequestHeader>) -> Result<(), Status> {
        self.check_serving()?;
        self.check_cluster(header.map_or(0, |header| header.cluster_id))
    }

    /// Rejects another cluster's id.
    pub(crate) fn check_cluster(&self, theirs: u64) -> Result<(), Status> {
        check_cluster_id(self.identity.cluster_id.0, theirs)
    }

    pub(crate) fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(pdpb::ResponseHeader { cluster_id: self.identity.cluster_id.0, error: None })
    }

    /// Returns a response header that carries an error.
    pub(crate) fn error(&self, kind: ErrorType, message: impl ToString) -> Option<pdpb::ResponseHeader> {
        let error = pdpb::Error { r#type: kind.into(), message: message.to_string() };
        Some(pdpb::ResponseHeader { cluster_id: self.identity.cluster_id.0, error: Some(error) })
    }

    /// Returns the error header for store, region and safe point requests if the cluster is not bootstrapped.
    pub(crate) fn not_bootstrapped_header(&self) -> Option<pdpb::ResponseHeader> {
        let bootstrapped = self.state.borrow().check_bootstrapped();
        bootstrapped.err().and_then(|error| self.header_of(&error))
    }

    /// Waits until the proposal queue has space. A [`write`](Self::write) that follows without another await runs its
    /// command at once, so whatever the caller reads in between is still current.
    pub(crate) async fn admit_write(&self) -> Result<(), Status> {
        self.proposals.admit().await
    }

    /// Runs a command and returns its result once its changes are committed.
    ///
    /// Other commands may run first. Read what the command depends on inside it, or after
    /// [`admit_write`](Self::admit_write).
    pub(crate) async fn write<T>(&self, command: impl FnOnce(&mut State) -> T) -> Result<T, Status> {
        self.proposals.admit().await?;
        let result = command(&mut self.state.borrow_mut());
        self.proposals.wait_committed().await?;
        Ok(result)
    }

    /// Reads the state under the lease and returns the result once the state that it saw is committed.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        let result = read(&self.state.borrow());
        self.check_serving()?;
        self.proposals.wait_committed().await?;
        Ok(result)
    }

    /// Borrows the state without waiting. It may include uncommitted changes.
    pub(crate) fn peek(&self) -> Ref<'_, State> {
        self.state.borrow()
    }
}

/// Fails unless a request's cluster id is ours.
pub(crate) fn check_cluster_id(ours: u64, theirs: u64) -> Result<(), Status> {
    if theirs == ours {
        return Ok(());
    }
    Err(Status::failed_precondition(format!("mismatch cluster id, need {ours} but got {theirs}")))
}

/// Returns the error of a member that is not the leader. Clients match on its text.
pub(crate) fn not_leader() -> Status {
    Status::unavailable("not leader")
}
