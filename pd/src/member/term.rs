//! The state, services and background tasks that a member has while it is the leader.

use super::Member;
use super::requests::Requests;
use crate::leader::etcd_leases::expire_leases;
use crate::leader::history::{sample_regions, sample_requests};
use crate::leader::regions::health::watch_region_health;
use crate::leader::resource_usage::save_consumption;
use crate::leader::scheduling::keyspace_bounds::keep_keyspace_bounds;
use crate::leader::scheduling::schedule;
use crate::leader::{Identity, LeaderState, MemberContext};
use base::ClusterId;
use executor::{Class, Task};
use pd_core::state::State;
use proto::rpc::Service;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// One term of one leader.
pub(crate) struct Term {
    pub(crate) number: u64,
    pub(crate) leader_state: Rc<LeaderState>,
    pub(super) requests: Requests,
    services: Vec<Rc<dyn Service>>,
    /// Whether the term's initial changes are committed.
    pub(super) ready: Cell<bool>,
    tasks: RefCell<Vec<Task<()>>>,
}

impl Term {
    /// Returns the service with this full name.
    pub(super) fn service(&self, name: &str) -> Option<&Rc<dyn Service>> {
        self.services.iter().find(|service| service.name() == name)
    }
}

impl Member {
    /// Starts serving a term. The node must be the leader and have applied the entries of all earlier terms.
    pub(super) fn start_term(self: &Rc<Self>, number: u64) {
        let mut state = self.node.borrow().state().clone_for_leader();
        if state.cluster_id() == ClusterId(0) {
            state = State::create(new_cluster_id());
        }
        let group = self.group();
        let own = &group.own;
        let identity = Identity {
            cluster_id: state.cluster_id(),
            member_id: own.id,
            name: own.name.clone(),
            client_url: own.url.clone(),
            raft_term: number,
        };
        let context = MemberContext {
            wake: Rc::clone(&self.wake),
            lease_state: Rc::clone(&self.lease_state),
            metrics: Rc::clone(&self.metrics),
        };
        let leader_state = Rc::new(LeaderState::new(identity, self.config.clone(), state, context));
        tracing::info!(term = number, name = own.name, "became the PD leader");
        let term = Rc::new(Term {
            number,
            services: crate::grpc::services(&leader_state),
            leader_state: Rc::clone(&leader_state),
            requests: Requests::new(Rc::clone(&leader_state)),
            ready: Cell::new(false),
            tasks: RefCell::default(),
        });
        let (member, weak_term) = (Rc::downgrade(self), Rc::downgrade(&term));
        let committing = Rc::clone(&leader_state);
        let commit = async move {
            // A new cluster id must be committed before any client sees it.
            if committing.proposals.wait_committed().await.is_ok()
                && let (Some(member), Some(term)) = (member.upgrade(), weak_term.upgrade())
            {
                term.ready.set(true);
                member.changed.raise();
            }
        };
        let tasks = vec![
            executor::spawn_local(Class::Foreground, commit),
            executor::spawn_local(Class::Background, expire_leases(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, keep_keyspace_bounds(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, save_consumption(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, watch_region_health(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, sample_requests(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, sample_regions(Rc::clone(&leader_state))),
            executor::spawn_local(Class::Background, schedule(leader_state)),
        ];
        *term.tasks.borrow_mut() = tasks;
        *self.term.borrow_mut() = Some(term);
    }

    /// Stops serving the term: fails the waiting requests and closes the streams.
    pub(super) fn end_term(&self) {
        let Some(term) = self.term.borrow_mut().take() else { return };
        tracing::info!(term = term.number, "no longer the PD leader");
        term.leader_state.stop();
        term.leader_state.proposals.close();
        term.tasks.borrow_mut().drain(..).for_each(Task::cancel);
        free_regions_later(&term.leader_state);
        self.changed.raise();
    }
}

/// Keeps a large region tree beyond its term, and then frees it in slices. A million regions would block Raft for about
/// an election timeout.
fn free_regions_later(leader_state: &Rc<LeaderState>) {
    const SLICE: usize = 256;
    let (tree, owner) = (leader_state.regions.tree().clone(), Rc::downgrade(leader_state));
    if tree.len() <= SLICE {
        return;
    }
    executor::spawn_local(Class::Background, async move {
        while owner.strong_count() > 0 {
            executor::sleep(std::time::Duration::from_secs(1)).await;
        }
        for () in tree.dismantle().step_by(SLICE) {
            executor::yield_now().await;
        }
    });
}

/// Generates a cluster id as PD does: seconds since the epoch, followed by 32 random bits.
pub(crate) fn new_cluster_id() -> ClusterId {
    let random = executor::with_rng(base::Prng::next_u64) & 0xFFFF_FFFF;
    ClusterId((executor::unix_time().seconds() << 32 | random).max(1))
}
