//! The leader's state, shared by all services: the key-value state, proposal queue, region directory, TSO and heartbeat
//! streams. It lasts for one term. The next leader starts from the committed state and learns the rest from heartbeats.

use super::etcd_lease::LeaseGranted;
use super::heartbeat::Streams;
use super::min_resolved_ts::Resolved;
use super::pending_lookup::Lost;
use super::proposal_queue::Line;
use super::scheduling::Scheduling;
use super::store_stats::Vitals;
use super::tso::Clock;
use crate::clock::{SteadyClock, lease_now};
use crate::config::PdConfig;
use crate::directory::Directory;
use crate::metrics::PdMetrics;
use crate::raft::Right;
use crate::state::State;
use base::ClusterId;
use executor::Notify;
use proto::pdpb::{self, ErrorType};
use proto::rpc::{CallContext, Status};
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

/// The leader's identity, as reported in responses.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster_id: ClusterId,
    pub(crate) member_id: u64,
    pub(crate) name: String,
    pub(crate) client_url: String,
    pub(crate) raft_term: u64,
}

/// The handles that [`Core`] shares with its member.
#[derive(Clone)]
//RENAME Surroundings MemberContext
pub(crate) struct Surroundings {
    /// Wakes the Raft loop when there is something to propose.
    pub(crate) wake: Rc<Notify>,
    /// Kept current by the Raft loop.
    //RENAME right lease_state
    pub(crate) right: Rc<Cell<Right>>,
    pub(crate) metrics: Rc<PdMetrics>,
}

/// The state of the PD leader during one term.
pub(crate) struct Core {
    pub(crate) identity: Identity,
    pub(crate) config: PdConfig,
    pub(crate) state: Rc<RefCell<State>>,
    pub(crate) directory: RefCell<Directory>,
    //RENAME vitals store_stats
    pub(crate) vitals: RefCell<Vitals>,
    //RENAME resolved resolved_ts
    pub(super) resolved: RefCell<Resolved>,
    //RENAME time cluster_clock
    pub(super) time: RefCell<SteadyClock>,
    //RENAME line proposals
    pub(crate) line: Line,
    //RENAME clock tso
    pub(crate) clock: Clock,
    pub(crate) streams: Streams,
    //RENAME lost pending_lookups
    pub(crate) lost: Lost,
    pub(crate) lease_granted: LeaseGranted,
    pub(crate) scheduling: Scheduling,
    pub(crate) metrics: Rc<PdMetrics>,
    //RENAME right lease_state
    right: Rc<Cell<Right>>,
    stopping: Cell<bool>,
}

impl Core {
    /// Creates the leader's state. All of `state` must be committed, except for its pending changes.
    pub(crate) fn new(identity: Identity, config: PdConfig, mut state: State, context: Surroundings) -> Core {
        let directory = Directory::from_kept(state.regions());
        let outdated = state.regions().map(|region| region.id).filter(|id| directory.by_id(*id).is_none());
        for id in outdated.collect::<Vec<_>>() {
            state.drop_region(id);
        }
        let tso = Clock::resume(state.timestamp_bound());
        let cluster_clock = super::cluster_clock::resume(state.timestamp_bound());
        let store_stats = Vitals::resume(&state.stores(), executor::now(), cluster_clock.time());
        let resolved_ts = Resolved::resume(state.min_resolved_ts());
        let scheduling = Scheduling::new(&config, executor::now());
        let state = Rc::new(RefCell::new(state));
        Core {
            identity,
            config,
            directory: RefCell::new(directory),
            vitals: RefCell::new(store_stats),
            resolved: RefCell::new(resolved_ts),
            time: RefCell::new(cluster_clock),
            line: Line::new(Rc::clone(&state), context.wake),
            metrics: context.metrics,
            state,
            clock: tso,
            streams: Streams::default(),
            lost: Lost::new(),
            lease_granted: LeaseGranted::default(),
            scheduling,
            right: context.right,
            stopping: Cell::new(false),
        }
    }

    /// Rejects all further requests.
    pub(crate) fn stop(&self) {
        self.stopping.set(true);
    }

    /// Returns whether this member is the leader and its lease is valid.
    pub(crate) fn is_serving(&self) -> bool {
        !self.stopping.get() && self.line.closed().is_none() && self.right.get().holds(lease_now())
    }

    /// Fails unless this member is serving. Success means that all earlier reads happened under the lease.
    pub(crate) fn check_serving(&self) -> Result<(), Status> {
        if self.is_serving() { Ok(()) } else { Err(not_leader()) }
    }

    /// Runs the checks for a request without a cluster id.
    //RENAME enter_any check_leader
    pub(crate) fn enter_any(&self, _cx: &CallContext) -> Result<(), Status> {
        self.check_serving()
    }

    /// Runs the checks for a request with a cluster id.
    //RENAME enter check_request
    pub(crate) fn enter(&self, cx: &CallContext, header: Option<&pdpb::RequestHeader>) -> Result<(), Status> {
        self.enter_any(cx)?;
        self.check_cluster(header.map_or(0, |header| header.cluster_id))
    }

    /// Rejects another cluster's id.
    pub(crate) fn check_cluster(&self, theirs: u64) -> Result<(), Status> {
        let ours = self.identity.cluster_id.0;
        if theirs == ours {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("mismatch cluster id, need {ours} but got {theirs}")))
    }

    /// Returns a response header.
    pub(crate) fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(pdpb::ResponseHeader { cluster_id: self.identity.cluster_id.0, error: None })
    }

    /// Returns a response header that carries an error.
    pub(crate) fn error(&self, kind: ErrorType, message: impl ToString) -> Option<pdpb::ResponseHeader> {
        let error = pdpb::Error { r#type: kind.into(), message: message.to_string() };
        Some(pdpb::ResponseHeader { cluster_id: self.identity.cluster_id.0, error: Some(error) })
    }

    /// Returns the error header for store, region and safe point requests if the cluster is not bootstrapped.
    //RENAME unless_bootstrapped not_bootstrapped_header
    pub(crate) fn unless_bootstrapped(&self) -> Option<pdpb::ResponseHeader> {
        let bootstrapped = self.state.borrow().check_bootstrapped();
        bootstrapped.err().and_then(|error| self.header_of(&error))
    }

    /// Runs a command and returns its result once its changes are committed.
    pub(crate) async fn write<T>(&self, command: impl FnOnce(&mut State) -> T) -> Result<T, Status> {
        self.line.admit().await.map_err(|backlog| Status::resource_exhausted(backlog.to_string()))?;
        let result = command(&mut self.state.borrow_mut());
        self.settle().await?;
        Ok(result)
    }

    /// Reads the state under the lease and returns the result once the state that it saw is committed.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        let result = read(&self.state.borrow());
        self.check_serving()?;
        self.settle().await?;
        Ok(result)
    }

    /// Waits until all changes so far are committed.
    //RENAME settle wait_committed
    pub(crate) async fn settle(&self) -> Result<(), Status> {
        self.line.settle().await.map_err(|closed| Status::unavailable(closed.to_string()))
    }

    /// Borrows the state without waiting. It may include uncommitted changes.
    pub(crate) fn peek(&self) -> Ref<'_, State> {
        self.state.borrow()
    }
}

/// Returns the error of a member that is not the leader. Clients match on its text.
pub(crate) fn not_leader() -> Status {
    Status::unavailable("not leader")
}
