//! Membership changes: `memberpb.Members.Change`, which also backs etcd's `Cluster` service, the REST API and `--join`.
//!
//! Any member accepts a request and forwards it to the leader. A new member starts as a learner, receives a snapshot,
//! and is promoted once it has caught up. A leader that is to be removed transfers leadership first.

use super::Member;
use super::group::names;
use crate::clock::lease_now;
use crate::raft::{ChangeError, MemberChange, MemberRecord, MemberRole, Roster, Stage, bare};
use base::Instant;
use proto::memberpb::{self, MemberAction, MemberAnswer, MemberCall, MembersClient};
use proto::rpc::{CallContext, Code, Status};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout of a change, which leaves time for an election.
//RENAME CHANGE_LIMIT CHANGE_TIMEOUT
const CHANGE_LIMIT: Duration = Duration::from_secs(10);
//RENAME PAUSE RETRY_INTERVAL
const PAUSE: Duration = Duration::from_millis(50);
/// How often a member checks that the membership has its name and URL.
//RENAME ANNOUNCE_PAUSE PUBLISH_INTERVAL
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(200);
/// The timeout of a request that is tried on each other member in turn.
//RENAME ASK_LIMIT QUERY_TIMEOUT
const ASK_LIMIT: Duration = Duration::from_secs(1);
/// A voter silent for this long does not count towards the quorum that must remain after a removal.
//RENAME ACTIVE ACTIVE_TIMEOUT
const ACTIVE: Duration = Duration::from_secs(2);

/// The proposed changes that have a waiter, with their outcomes.
#[derive(Default)]
//RENAME Changes PendingChanges
pub(super) struct Changes {
    last: u64,
    waiting: BTreeMap<u64, Option<Changed>>,
}

#[derive(Clone, Debug)]
//RENAME Changed ChangeOutcome
enum Changed {
    Done(Result<(), ChangeError>),
    /// The change was not proposed, or was overwritten.
    //RENAME Not Dropped
    Not,
}

impl Changes {
    /// Registers a new change until the returned guard is dropped.
    //RENAME begin register
    fn begin(changes: &RefCell<Changes>) -> Waiting<'_> {
        let mut all = changes.borrow_mut();
        all.last += 1;
        let number = all.last;
        all.waiting.insert(number, None);
        Waiting { changes, number }
    }

    pub(super) fn done(&mut self, number: u64, outcome: Result<(), ChangeError>) {
        self.set(number, Changed::Done(outcome));
    }

    //RENAME not_begun dropped
    pub(super) fn not_begun(&mut self, number: u64) {
        self.set(number, Changed::Not);
    }

    fn set(&mut self, number: u64, outcome: Changed) {
        if let Some(waiting) = self.waiting.get_mut(&number) {
            *waiting = Some(outcome);
        }
    }
}

/// Unregisters a change on drop, so that a cancelled request leaves no entry.
//RENAME Waiting ChangeWaiter
struct Waiting<'a> {
    changes: &'a RefCell<Changes>,
    number: u64,
}

impl Waiting<'_> {
    fn outcome(&self) -> Option<Changed> {
        self.changes.borrow().waiting.get(&self.number).cloned().flatten()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.changes.borrow_mut().waiting.remove(&self.number);
    }
}

/// The reason an attempt failed.
//RENAME Step AttemptError
enum Step {
    /// A later attempt, possibly on another member, may succeed.
    //RENAME Again Retry
    Again,
    /// The error is final.
    Refused(Status),
}

impl Member {
    /// Executes a change on the leader, forwarding it if necessary.
    ///
    /// # Errors
    /// Uses etcd's codes and messages: NOT_FOUND for an unknown member, FAILED_PRECONDITION for an invalid change, and
    /// UNAVAILABLE on a timeout, in which case the change may have been applied.
    pub(crate) async fn change_members(&self, request: MemberCall) -> Result<MemberAnswer, Status> {
        if request.action() == MemberAction::Tell {
            return self.member_answer(self.own_id());
        }
        let deadline = executor::now() + CHANGE_LIMIT;
        let mut proposed = false;
        while !self.is_over() {
            let leader = self.leader().map(|leader| leader.id);
            match leader {
                Some(id) if id == self.own_id() => match self.change_here(&request, &mut proposed).await {
                    Ok(id) => return self.member_answer(id),
                    Err(Step::Refused(status)) => return Err(status),
                    Err(Step::Again) => {}
                },
                _ if request.hops > 1 => return Err(Status::unavailable("not leader")),
                Some(id) => {
                    if let Some(response) = self.pass_on(id, &request, deadline).await {
                        return response;
                    }
                }
                None if request.hops > 0 => return Err(Status::unavailable("no leader")),
                None => {}
            }
            if executor::now() >= deadline {
                return Err(Status::unavailable("etcdserver: no leader"));
            }
            executor::sleep(PAUSE).await;
        }
        Err(Status::unavailable("server not started"))
    }

    /// Forwards a request. Returns `None` if the target is unavailable.
    //RENAME pass_on forward_change
    async fn pass_on(&self, to: u64, request: &MemberCall, deadline: Instant) -> Option<Result<MemberAnswer, Status>> {
        let channel = self.lines.channel(to)?;
        let request = MemberCall { hops: request.hops + 1, ..request.clone() };
        match MembersClient::new(channel).change(CallContext::with_deadline(deadline), &request).await {
            Err(status) if status.code == Code::Unavailable => None,
            response => Some(response),
        }
    }

    /// Executes a change as the leader. Returns the id of the affected member.
    //RENAME change_here change_as_leader
    async fn change_here(&self, request: &MemberCall, proposed: &mut bool) -> Result<u64, Step> {
        let membership = self.node.borrow().roster().clone();
        match request.action() {
            MemberAction::Tell => Ok(request.id),
            MemberAction::Join => {
                let at = |member: &&MemberRecord| bare(&member.url) == bare(&request.url);
                if let Some(old) = membership.members().iter().find(at).filter(|old| old.role != MemberRole::Voter) {
                    // A learner's state is expendable. A new id keeps the new member from inheriting its progress.
                    self.propose(&MemberChange::Remove { id: old.id }).await?;
                }
                self.add(request, true).await
            }
            MemberAction::Learn => self.add(request, false).await,
            MemberAction::Add => self.add(request, true).await,
            MemberAction::Promote => {
                let is_learner = membership.find(request.id).is_some_and(|member| member.role != MemberRole::Voter);
                if is_learner && !self.node.borrow().has_caught_up(request.id) {
                    let text = "etcdserver: can only promote a learner member which is in sync with leader";
                    return Err(Step::Refused(Status::failed_precondition(text)));
                }
                self.propose(&MemberChange::Promote { id: request.id }).await.map(|()| request.id)
            }
            MemberAction::Remove if *proposed && membership.was_removed(request.id) => Ok(request.id),
            MemberAction::Remove => self.remove(&membership, request.id, proposed).await,
            MemberAction::Describe => {
                let name = if request.name.is_empty() {
                    membership.find(request.id).map(|member| member.name.clone()).unwrap_or_default()
                } else {
                    request.name.clone()
                };
                let change = MemberChange::Describe { id: request.id, name, url: request.url.clone() };
                self.propose(&change).await.map(|()| request.id)
            }
        }
    }

    async fn add(&self, request: &MemberCall, joining: bool) -> Result<u64, Step> {
        if bare(&request.url).is_empty() {
            return Err(Step::Refused(Status::invalid_argument("a member needs a URL")));
        }
        let id = executor::with_rng(base::Prng::next_u64) | 1;
        let change = MemberChange::Add { id, name: request.name.clone(), url: request.url.clone(), joining };
        self.propose(&change).await.map(|()| id)
    }

    async fn remove(&self, membership: &Roster, id: u64, proposed: &mut bool) -> Result<u64, Step> {
        if membership.find(id).is_some_and(|member| member.role == MemberRole::Voter) && !membership.is_sole_voter(id) {
            let remaining: Vec<u64> = membership.voters().filter(|voter| *voter != id).collect();
            let now = lease_now();
            let node = self.node.borrow();
            let is_active =
                |voter: &&u64| **voter == self.own_id() || node.heard(**voter).is_some_and(|at| now.since(at) < ACTIVE);
            if remaining.iter().filter(is_active).count() <= remaining.len() / 2 {
                let text = "etcdserver: re-configuration failed due to not enough started members";
                return Err(Step::Refused(Status::failed_precondition(text)));
            }
        }
        if id == self.own_id() && !membership.is_sole_voter(id) {
            self.hand_over(None).await;
            return Err(Step::Again);
        }
        *proposed = true;
        self.propose(&MemberChange::Remove { id }).await.map(|()| id)
    }

    /// Proposes a change and waits for its outcome.
    async fn propose(&self, change: &MemberChange) -> Result<(), Step> {
        let Some(term) = self.serving().map(|term| term.number) else { return Err(Step::Again) };
        let waiter = Changes::begin(&self.changes);
        self.node.borrow_mut().propose_change(waiter.number, change);
        self.wake.notify();
        let outcome = self.changed.wait(|| {
            let known = waiter.outcome();
            let is_stale = || self.is_over() || self.node.borrow().leads() != Some(term);
            known.or_else(|| is_stale().then_some(Changed::Not))
        });
        let outcome = executor::timeout(CHANGE_LIMIT, outcome).await;
        match outcome {
            Ok(Changed::Done(Ok(()))) => {
                tracing::info!(?change, members = names(self.node.borrow().roster()), "PD membership changed");
                Ok(())
            }
            Ok(Changed::Done(Err(error))) => Err(Step::Refused(to_status(&error))),
            Ok(Changed::Not) => Err(Step::Again),
            Err(_) => Err(Step::Refused(Status::unavailable("etcdserver: request timed out"))),
        }
    }

    /// Promotes a joining learner that has caught up. Called after each tick.
    //RENAME promote_who_has_caught_up promote_caught_up_learner
    pub(super) fn promote_who_has_caught_up(&self) {
        let mut node = self.node.borrow_mut();
        if let Some(id) = node.ready_to_vote() {
            // There is no waiter: the outcome shows in the membership.
            node.propose_change(0, &MemberChange::Promote { id });
        }
    }

    /// Publishes this member's name and URL whenever the membership differs from them. Without contact to a leader it
    /// also checks whether it was removed: a removed member receives no messages, and a learner would wait forever.
    //RENAME announce publish_attributes
    pub(crate) async fn announce(&self) {
        loop {
            if self.is_lonely() || self.node.borrow().is_leaving() {
                self.ask_whether_removed().await;
            }
            let known = self.node.borrow().roster().find(self.own_id()).cloned();
            let own = &self.known;
            if let Some(record) = known
                && (record.name != own.name || record.url != own.url)
            {
                let request = MemberCall {
                    action: MemberAction::Describe.into(),
                    id: own.own_id,
                    name: own.name.clone(),
                    url: own.url.clone(),
                    hops: 0,
                };
                let published = match self.leader() {
                    Some(_) => self.change_members(request).await.map(drop),
                    // A leader that knows only the old URL cannot reach this member.
                    None => self.ask_anybody(&request).await,
                };
                if let Err(status) = published {
                    tracing::warn!(%status, name = own.name, url = own.url, "failed to publish this member's name and URL");
                    executor::sleep(CHANGE_LIMIT).await;
                }
            }
            executor::sleep(ANNOUNCE_PAUSE).await;
        }
    }

    /// Forwards a change to the first available member. Returns `Ok` if none is available.
    //RENAME ask_anybody forward_to_any
    async fn ask_anybody(&self, request: &MemberCall) -> Result<(), Status> {
        let others: Vec<u64> = self.group().others().map(|other| other.id).collect();
        for other in others {
            if let Some(response) = self.pass_on(other, request, executor::now() + ASK_LIMIT).await {
                return response.map(drop);
            }
        }
        Ok(())
    }

    //RENAME is_lonely lacks_leader_contact
    fn is_lonely(&self) -> bool {
        let (now, node) = (lease_now(), self.node.borrow());
        let is_responsive = |id| id == self.own_id() || node.heard(id).is_some_and(|at| now.since(at) < ACTIVE);
        !node.leader().is_some_and(is_responsive)
    }

    //RENAME ask_whether_removed check_removed
    async fn ask_whether_removed(&self) {
        let others: Vec<u64> = self.group().others().map(|other| other.id).collect();
        for channel in others.into_iter().filter_map(|other| self.lines.channel(other)) {
            let cx = CallContext::with_deadline(executor::now() + ASK_LIMIT);
            let request = MemberCall { action: MemberAction::Tell.into(), ..MemberCall::default() };
            let response = MembersClient::new(channel).change(cx, &request).await;
            let own = self.group().number;
            if response.is_ok_and(|response| response.group == own && response.removed.contains(&self.own_id())) {
                return self.lines.tell_removed();
            }
        }
    }

    //RENAME member_answer member_response
    fn member_answer(&self, id: u64) -> Result<MemberAnswer, Status> {
        let cluster_id = self.cluster_id().0;
        let group = self.group();
        let node = self.node.borrow();
        // Use the locally known URLs: those not yet published come from the flags.
        let mut members: Vec<memberpb::MemberRecord> = node.roster().members().iter().map(to_wire).collect();
        for member in &mut members {
            if let Some(info) = group.find(member.id) {
                member.url.clone_from(&info.url);
            }
        }
        // Report only durable removals: a member that finds its id in the list exits permanently.
        let removed = node.removed().to_vec();
        let stage = stage_to_wire(node.stage());
        Ok(MemberAnswer { group: group.number, cluster_id, id, members, removed, stage })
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
        Stage::Begun | Stage::Out => 0,
        Stage::Asking => 1,
        Stage::Ready => 2,
    }
}

/// Maps unknown values to active. Older versions omit the field.
pub(super) fn stage_from_wire(stage: u32) -> Stage {
    match stage {
        1 => Stage::Asking,
        2 => Stage::Ready,
        _ => Stage::Begun,
    }
}

pub(super) fn to_wire(record: &MemberRecord) -> memberpb::MemberRecord {
    memberpb::MemberRecord {
        id: record.id,
        role: record.role.to_number().into(),
        name: record.name.clone(),
        url: record.url.clone(),
    }
}

/// Returns `None` for a role that only a newer version knows.
pub(crate) fn from_wire(record: &memberpb::MemberRecord) -> Option<MemberRecord> {
    let role = MemberRole::from_number(u8::try_from(record.role).ok()?)?;
    Some(MemberRecord { id: record.id, role, name: record.name.clone(), url: record.url.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_request_leaves_no_entry() {
        let changes = RefCell::new(Changes::default());
        let (first, second) = (Changes::begin(&changes), Changes::begin(&changes));
        changes.borrow_mut().done(first.number, Ok(()));
        assert!(matches!(first.outcome(), Some(Changed::Done(Ok(())))) && second.outcome().is_none());
        drop(second);
        changes.borrow_mut().not_begun(2);
        assert_eq!(changes.borrow().waiting.len(), 1);
        drop(first);
        assert!(changes.borrow().waiting.is_empty());
    }
}
