//! Membership changes: `memberpb.Members.Change`, which also backs etcd's `Cluster` service, the REST API and `--join`.
//!
//! Any member accepts a request and forwards it to the leader. A new member starts as a learner, receives a snapshot,
//! and is promoted once it has caught up. A leader that is to be removed transfers leadership first.

use super::Member;
use super::group::member_names;
use base::Instant;
use net::Channel;
use pd_core::raft::{ChangeError, MemberChange, MemberRecord, MemberRole, Membership, Stage, strip_scheme};
use proto::memberpb::{self, MemberAction, MemberRequest, MemberResponse, MembersClient};
use proto::rpc::{CallContext, Code, Status};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout of a change, which leaves time for an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a member checks that the membership has its name and URL.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a query, and of a request that is tried on each other member in turn.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// A member silent for this long counts as inactive, for example towards the quorum that must remain after a removal.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The proposed membership changes that a request waits for, with their outcomes.
#[derive(Default)]
pub(super) struct PendingChanges {
    /// The last number given to a change. Numbers start at 1.
    last: u64,
    waiting: BTreeMap<u64, Option<ChangeOutcome>>,
}

#[derive(Clone, Debug)]
pub(super) enum ChangeOutcome {
    Done(Result<(), ChangeError>),
    /// The change was not proposed, or was overwritten.
    Dropped,
}

impl PendingChanges {
    /// Registers a new change until the returned guard is dropped.
    fn register(changes: &RefCell<PendingChanges>) -> ChangeWaiter<'_> {
        let mut all = changes.borrow_mut();
        all.last += 1;
        let number = all.last;
        all.waiting.insert(number, None);
        ChangeWaiter { changes, number }
    }

    pub(super) fn set(&mut self, number: u64, outcome: ChangeOutcome) {
        if let Some(waiting) = self.waiting.get_mut(&number) {
            *waiting = Some(outcome);
        }
    }
}

/// Unregisters a change on drop, so that a cancelled request leaves no entry.
struct ChangeWaiter<'a> {
    changes: &'a RefCell<PendingChanges>,
    number: u64,
}

impl ChangeWaiter<'_> {
    fn outcome(&self) -> Option<ChangeOutcome> {
        self.changes.borrow().waiting.get(&self.number).cloned().flatten()
    }
}

impl Drop for ChangeWaiter<'_> {
    fn drop(&mut self) {
        self.changes.borrow_mut().waiting.remove(&self.number);
    }
}

enum AttemptError {
    /// A later attempt, possibly on another member, may succeed.
    Retry,
    /// The error is final.
    Refused(Status),
}

impl Member {
    /// Executes a change on the leader, forwarding it if necessary.
    ///
    /// # Errors
    /// Uses etcd's codes and messages: NOT_FOUND for an unknown member, FAILED_PRECONDITION for an invalid change, and
    /// UNAVAILABLE on a timeout, in which case the change may have been applied.
    pub(crate) async fn change_members(&self, request: MemberRequest) -> Result<MemberResponse, Status> {
        if request.action() == MemberAction::List {
            return Ok(self.member_response(self.own_id()));
        }
        let deadline = executor::now() + CHANGE_TIMEOUT;
        let mut proposed = false;
        while !self.is_stopping() {
            let leader = self.leader().map(|leader| leader.id);
            match leader {
                Some(id) if id == self.own_id() => match self.change_as_leader(&request, &mut proposed).await {
                    Ok(id) => return Ok(self.member_response(id)),
                    Err(AttemptError::Refused(status)) => return Err(status),
                    Err(AttemptError::Retry) => {}
                },
                // `hops` counts how often the request was forwarded. The limits keep it from circling.
                _ if request.hops > 1 => return Err(Status::unavailable("not leader")),
                Some(id) => {
                    if let Some(response) = self.forward_change(id, &request, deadline).await {
                        return response;
                    }
                }
                None if request.hops > 0 => return Err(Status::unavailable("no leader")),
                None => {}
            }
            if executor::now() >= deadline {
                return Err(Status::unavailable("etcdserver: no leader"));
            }
            executor::sleep(RETRY_INTERVAL).await;
        }
        Err(Status::unavailable("server not started"))
    }

    /// Forwards a request. Returns `None` if the target is unavailable.
    async fn forward_change(
        &self,
        to: u64,
        request: &MemberRequest,
        deadline: Instant,
    ) -> Option<Result<MemberResponse, Status>> {
        let channel = self.raft_client.channel(to)?;
        let request = MemberRequest { hops: request.hops + 1, ..request.clone() };
        match MembersClient::new(channel).change(CallContext::with_deadline(deadline), &request).await {
            Err(status) if status.code == Code::Unavailable => None,
            response => Some(response),
        }
    }

    /// Executes a change as the leader. Returns the id of the affected member.
    ///
    /// `proposed` records across attempts that the removal was proposed. If a later attempt finds the member removed,
    /// it reports success instead of an unknown member.
    async fn change_as_leader(&self, request: &MemberRequest, proposed: &mut bool) -> Result<u64, AttemptError> {
        let membership = self.node.borrow().membership().clone();
        match request.action() {
            MemberAction::List => Ok(request.id),
            MemberAction::Join => {
                let at = |member: &&MemberRecord| strip_scheme(&member.url) == strip_scheme(&request.url);
                if let Some(old) = membership.members().iter().find(at).filter(|old| old.role != MemberRole::Voter) {
                    // A learner's state is expendable. A new id keeps the new member from inheriting its progress.
                    self.propose(&MemberChange::Remove { id: old.id }).await?;
                }
                self.add(request, true).await
            }
            MemberAction::AddLearner => self.add(request, false).await,
            MemberAction::Add => self.add(request, true).await,
            MemberAction::Promote => {
                let is_learner = membership.find(request.id).is_some_and(|member| member.role != MemberRole::Voter);
                if is_learner && !self.node.borrow().has_caught_up(request.id) {
                    let text = "etcdserver: can only promote a learner member which is in sync with leader";
                    return Err(AttemptError::Refused(Status::failed_precondition(text)));
                }
                self.propose(&MemberChange::Promote { id: request.id }).await.map(|()| request.id)
            }
            MemberAction::Remove if *proposed && membership.was_removed(request.id) => Ok(request.id),
            MemberAction::Remove => self.remove(&membership, request.id, proposed).await,
            MemberAction::Update => {
                let name = if request.name.is_empty() {
                    membership.find(request.id).map(|member| member.name.clone()).unwrap_or_default()
                } else {
                    request.name.clone()
                };
                let change = MemberChange::Update { id: request.id, name, url: request.url.clone() };
                self.propose(&change).await.map(|()| request.id)
            }
        }
    }

    /// Adds a learner with a random, nonzero id. If `joining` is set, it is promoted once it has caught up.
    async fn add(&self, request: &MemberRequest, joining: bool) -> Result<u64, AttemptError> {
        if strip_scheme(&request.url).is_empty() {
            return Err(AttemptError::Refused(Status::invalid_argument("a member needs a URL")));
        }
        let id = executor::with_rng(base::Prng::next_u64) | 1;
        let change = MemberChange::Add { id, name: request.name.clone(), url: request.url.clone(), joining };
        self.propose(&change).await.map(|()| id)
    }

    async fn remove(&self, membership: &Membership, id: u64, proposed: &mut bool) -> Result<u64, AttemptError> {
        if membership.find(id).is_some_and(|member| member.role == MemberRole::Voter) && !membership.is_sole_voter(id) {
            let remaining: Vec<u64> = membership.voters().filter(|voter| *voter != id).collect();
            if remaining.iter().filter(|voter| self.is_active(**voter)).count() <= remaining.len() / 2 {
                let text = "etcdserver: re-configuration failed due to not enough started members";
                return Err(AttemptError::Refused(Status::failed_precondition(text)));
            }
        }
        if id == self.own_id() && !membership.is_sole_voter(id) {
            self.transfer_leader(None).await;
            return Err(AttemptError::Retry);
        }
        *proposed = true;
        self.propose(&MemberChange::Remove { id }).await.map(|()| id)
    }

    /// Proposes a change and waits for its outcome.
    async fn propose(&self, change: &MemberChange) -> Result<(), AttemptError> {
        let Some(term) = self.serving_term().map(|term| term.number) else { return Err(AttemptError::Retry) };
        let waiter = PendingChanges::register(&self.changes);
        self.node.borrow_mut().propose_change(waiter.number, change);
        self.wake.notify();
        let outcome = self.changed.wait(|| {
            let known = waiter.outcome();
            let is_stale = || self.is_stopping() || self.node.borrow().leader_term() != Some(term);
            known.or_else(|| is_stale().then_some(ChangeOutcome::Dropped))
        });
        match executor::timeout(CHANGE_TIMEOUT, outcome).await {
            Ok(ChangeOutcome::Done(Ok(()))) => {
                let members = member_names(self.node.borrow().membership());
                tracing::info!(?change, members, "PD membership changed");
                Ok(())
            }
            Ok(ChangeOutcome::Done(Err(error))) => Err(AttemptError::Refused(to_status(&error))),
            Ok(ChangeOutcome::Dropped) => Err(AttemptError::Retry),
            Err(_) => Err(AttemptError::Refused(Status::unavailable("etcdserver: request timed out"))),
        }
    }

    /// Promotes a joining learner that has caught up. Called after each tick.
    pub(super) fn promote_caught_up_learner(&self) {
        let mut node = self.node.borrow_mut();
        if let Some(id) = node.promotable_learner() {
            // No request waits for this change, so it gets the unused number 0.
            node.propose_change(0, &MemberChange::Promote { id });
        }
    }

    /// Publishes this member's name and URL whenever the membership differs from them. Without contact to a leader it
    /// also checks whether it was removed: a removed member receives no messages, and a learner would wait forever.
    pub(crate) async fn publish_attributes(&self) {
        loop {
            if self.lacks_leader_contact() || self.node.borrow().is_leaving() {
                self.check_removed().await;
            }
            let known = self.node.borrow().membership().find(self.own_id()).cloned();
            let own = &self.local;
            if let Some(record) = known
                && (record.name != own.name || record.url != own.url)
            {
                let request = MemberRequest {
                    action: MemberAction::Update.into(),
                    id: own.own_id,
                    name: own.name.clone(),
                    url: own.url.clone(),
                    hops: 0,
                };
                let published = match self.leader() {
                    Some(_) => self.change_members(request).await.map(drop),
                    // A leader that knows only the old URL cannot reach this member.
                    None => self.forward_to_any(&request).await,
                };
                if let Err(status) = published {
                    tracing::warn!(%status, name = own.name, url = own.url, "failed to publish this member's name and URL");
                    executor::sleep(CHANGE_TIMEOUT).await;
                }
            }
            executor::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Forwards a change to the first available member. Returns `Ok` if none is available.
    async fn forward_to_any(&self, request: &MemberRequest) -> Result<(), Status> {
        let others: Vec<u64> = self.group().others().map(|other| other.id).collect();
        for other in others {
            if let Some(response) = self.forward_change(other, request, executor::now() + QUERY_TIMEOUT).await {
                return response.map(drop);
            }
        }
        Ok(())
    }

    fn lacks_leader_contact(&self) -> bool {
        !self.node.borrow().leader().is_some_and(|leader| self.is_active(leader))
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.own_id() || self.has_contact(id, ACTIVE_TIMEOUT)
    }

    /// Queries another member's view of the group.
    pub(super) async fn query_member(&self, channel: Channel) -> Result<MemberResponse, Status> {
        let request = MemberRequest { action: MemberAction::List.into(), ..MemberRequest::default() };
        MembersClient::new(channel).change(CallContext::with_deadline(executor::now() + QUERY_TIMEOUT), &request).await
    }

    async fn check_removed(&self) {
        let others: Vec<u64> = self.group().others().map(|other| other.id).collect();
        for channel in others.into_iter().filter_map(|other| self.raft_client.channel(other)) {
            let response = self.query_member(channel).await;
            let own = self.group().id;
            if response.is_ok_and(|response| response.group == own && response.removed.contains(&self.own_id())) {
                return self.raft_client.confirm_removal();
            }
        }
    }

    fn member_response(&self, id: u64) -> MemberResponse {
        let cluster_id = self.cluster_id().0;
        let group = self.group();
        let node = self.node.borrow();
        // Use the locally known URLs: those not yet published come from the flags.
        let mut members: Vec<memberpb::MemberRecord> = node.membership().members().iter().map(to_wire).collect();
        for member in &mut members {
            if let Some(info) = group.find(member.id) {
                member.url.clone_from(&info.url);
            }
        }
        // Report only durable removals: a member that finds its id in the list exits permanently.
        let removed = node.removed().to_vec();
        let stage = stage_to_wire(node.stage());
        MemberResponse { group: group.id, cluster_id, id, members, removed, stage }
    }
}

fn to_status(error: &ChangeError) -> Status {
    let text = format!("etcdserver: {error}");
    match error {
        ChangeError::NotAMember => Status::not_found(text),
        _ => Status::failed_precondition(text),
    }
}

fn stage_to_wire(stage: Stage) -> u32 {
    match stage {
        Stage::Active | Stage::Removed => 0,
        Stage::Probing => 1,
        Stage::Ready => 2,
    }
}

/// Maps unknown values to active. Older versions omit the field.
pub(super) fn stage_from_wire(stage: u32) -> Stage {
    match stage {
        1 => Stage::Probing,
        2 => Stage::Ready,
        _ => Stage::Active,
    }
}

pub(super) fn to_wire(record: &MemberRecord) -> memberpb::MemberRecord {
    memberpb::MemberRecord {
        id: record.id,
        role: record.role.to_code().into(),
        name: record.name.clone(),
        url: record.url.clone(),
    }
}

/// Returns `None` for a role that only a newer version knows.
pub(crate) fn from_wire(record: &memberpb::MemberRecord) -> Option<MemberRecord> {
    let role = MemberRole::from_code(u8::try_from(record.role).ok()?)?;
    Some(MemberRecord { id: record.id, role, name: record.name.clone(), url: record.url.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_request_leaves_no_entry() {
        let changes = RefCell::new(PendingChanges::default());
        let (first, second) = (PendingChanges::register(&changes), PendingChanges::register(&changes));
        changes.borrow_mut().set(first.number, ChangeOutcome::Done(Ok(())));
        assert!(matches!(first.outcome(), Some(ChangeOutcome::Done(Ok(())))) && second.outcome().is_none());
        drop(second);
        changes.borrow_mut().set(2, ChangeOutcome::Dropped);
        assert_eq!(changes.borrow().waiting.len(), 1);
        drop(first);
        assert!(changes.borrow().waiting.is_empty());
    }
}
