//! The handle that all of a term's tasks share: its owners, the lease, and reads and writes of the durable state.

use super::cluster_clock::ClusterClock;
use super::header::HeaderError;
use super::history::History;
use super::mirror::MirrorCache;
use super::proposal_queue::ProposalQueue;
use super::regions::Regions;
use super::resource_usage::UsageTable;
use super::scheduling::Scheduling;
use super::stores::Stores;
use super::streams::Streams;
use super::tso::TsoAllocator;
use super::unsafe_recovery::UnsafeRecovery;
use crate::clock::LeaseWatch;
use crate::config::PdConfig;
use crate::metrics::PdMetrics;
use crate::signal::Signal;
use base::ClusterId;
use executor::Notify;
use pd_core::raft::{Lease, LeaseState};
use pd_core::schedule::{ScheduleConfig, Scheduler};
use pd_core::state::State;
use proto::etcdserverpb;
use proto::pdpb::{self, ErrorType};
use proto::rpc::Status;
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

/// How long a call is held while the leader's lease has lapsed, and how often the lease is checked.
const LAPSE_WAIT_MAX: Duration = Duration::from_millis(500);
const LAPSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum size of a request's keys and values; etcd's default.
const REQUEST_BYTES_MAX: usize = 3 << 19;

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
    pub(crate) clock: ClusterClock,
    pub(crate) stores: Stores,
    pub(crate) regions: Regions,
    pub(crate) history: History,
    pub(crate) resource_usage: UsageTable,
    pub(crate) unsafe_recovery: UnsafeRecovery,
    pub(crate) proposals: ProposalQueue,
    pub(super) tso: TsoAllocator,
    mirror: MirrorCache,
    pub(super) streams: Streams,
    pub(super) scheduling: Scheduling,
    /// Wakes the task that expires etcd leases, which sleeps while there are none.
    pub(crate) lease_granted: Signal,
    pub(crate) metrics: Rc<PdMetrics>,
    state: Rc<RefCell<State>>,
    /// The Raft leader lease, which is unrelated to etcd's leases.
    lease_state: Rc<Cell<LeaseState>>,
    lease_watch: LeaseWatch,
    stopping: Cell<bool>,
}

impl LeaderState {
    /// Creates the leader's state. All of `state` must be committed, except for the changes that `State::take_changes`
    /// has yet to return.
    pub(crate) fn new(identity: Identity, config: PdConfig, mut state: State, context: MemberContext) -> LeaderState {
        let regions = Regions::resume(&mut state, config.regions_max);
        state.init_resource_groups();
        super::initial_keyspaces::create(&config.initial_keyspaces, &mut state);
        let tso = TsoAllocator::resume(state.timestamp_bound());
        tso.withhold(state.is_awaiting_store());
        let clock = ClusterClock::resume(&state, config.faults.trusts_own_clock, Rc::clone(&context.metrics));
        let lease_length = Lease::max_duration(config.raft_tick, config.raft_election_ticks);
        let stores = Stores::resume(&state.stores(), clock.now());
        let scheduling = Scheduling::new(&config, &mut state, executor::now());
        let state = Rc::new(RefCell::new(state));
        LeaderState {
            identity,
            config,
            clock,
            stores,
            regions,
            history: History::default(),
            resource_usage: UsageTable::default(),
            proposals: ProposalQueue::new(Rc::clone(&state), context.wake),
            metrics: context.metrics,
            state,
            tso,
            mirror: MirrorCache::default(),
            streams: Streams::default(),
            lease_granted: Signal::default(),
            scheduling,
            unsafe_recovery: UnsafeRecovery::default(),
            lease_state: context.lease_state,
            lease_watch: LeaseWatch::new(lease_length, executor::clocks()),
            stopping: Cell::new(false),
        }
    }

    /// Rejects all further requests.
    pub(crate) fn stop(&self) {
        self.stopping.set(true);
    }

    /// Returns whether this member is the leader and its lease is valid.
    pub(crate) fn is_serving(&self) -> bool {
        !self.stopping.get() && !self.proposals.is_closed() && self.has_lease()
    }

    /// Returns whether this member leads, but its lease has run out. The next renewal may restore it.
    pub(crate) fn has_lease_lapsed(&self) -> bool {
        !self.stopping.get() && !self.proposals.is_closed() && !self.has_lease()
    }

    fn has_lease(&self) -> bool {
        self.lease_state.get().is_valid(self.lease_watch.now(executor::clocks()))
    }

    /// Ends the lease until its next renewal, because a store knows of a timestamp that this leader has not issued. The
    /// machine may have been paused with all of its clocks.
    pub(crate) fn doubt_lease(&self) {
        self.lease_watch.doubt(executor::clocks());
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

    /// For an owner that has been admitted, and proposes the changes itself. Handlers can only [`write`](Self::write).
    pub(super) fn state_mut(&self) -> RefMut<'_, State> {
        self.state.borrow_mut()
    }

    /// Borrows etcd's leases, whose deadlines change without a proposal.
    pub(crate) fn leases(&self) -> RefMut<'_, pd_core::kv::Leases> {
        RefMut::map(self.state_mut(), State::leases)
    }

    /// Returns a header that carries `error`.
    pub(crate) fn header_of(&self, error: &impl HeaderError) -> Option<pdpb::ResponseHeader> {
        self.error(error.kind(), error)
    }

    /// Splits a result into a header and a value. The value is the default on error.
    pub(crate) fn split_result<T: Default>(
        &self,
        result: Result<T, impl HeaderError>,
    ) -> (Option<pdpb::ResponseHeader>, T) {
        match result {
            Ok(value) => (self.header(), value),
            Err(error) => (self.header_of(&error), T::default()),
        }
    }

    pub(crate) fn etcd_header(&self, revision: i64) -> Option<etcdserverpb::ResponseHeader> {
        let identity = &self.identity;
        Some(etcdserverpb::ResponseHeader {
            cluster_id: identity.cluster_id.0,
            member_id: identity.member_id,
            revision,
            raft_term: identity.raft_term,
        })
    }

    /// Rejects a request that is too large or exceeds the quota.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Status> {
        if bytes > REQUEST_BYTES_MAX {
            return Err(Status::invalid_argument("etcdserver: request is too large"));
        }
        if bytes > 0 && self.peek().space().bytes() + bytes > self.config.quota_backend_bytes {
            return Err(Status::resource_exhausted("etcdserver: mvcc: database space exceeded"));
        }
        Ok(())
    }

    /// Returns the mirror record, if the cluster was ever mirrored. It may be uncommitted.
    pub(crate) fn mirror(&self) -> Option<Rc<pd_client::MirrorRecord>> {
        self.mirror.get(&self.peek())
    }

    /// Returns the settings without temporary overrides.
    pub(crate) fn settings(&self) -> Ref<'_, ScheduleConfig> {
        self.scheduling.settings(&self.peek(), &self.clock)
    }

    /// Borrows the scheduler, with up-to-date settings.
    pub(crate) fn scheduler(&self) -> Ref<'_, Scheduler> {
        self.scheduling.scheduler(&self.peek(), &self.clock).borrow()
    }

    /// Mutably borrows the scheduler, with up-to-date settings.
    pub(crate) fn scheduler_mut(&self) -> RefMut<'_, Scheduler> {
        self.scheduling.scheduler(&self.peek(), &self.clock).borrow_mut()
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
