//! Operators that an administrator requests. They may change the number of peers, but not put a peer or the leader
//! where the placement rules forbid it.

use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::step::{Step, are_neighbours, have_the_same_stores};
use super::view::{is_joint, peer_on, voters};
use crate::region_tree::Region;
use bytes::Bytes;
use proto::metapb::{Peer, PeerRole};
use proto::pdpb::CheckPolicy;

/// Maximum number of stores in one request.
pub const STORES_MAX: usize = 64;

/// An administrator's request for one region.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Request {
    /// Transfers the leadership to the peer on this store.
    TransferLeader(u64),
    /// Moves the voters to exactly these stores.
    TransferRegion(Vec<u64>),
    /// Moves a peer between two stores.
    TransferPeer {
        from: u64,
        to: u64,
    },
    /// Adds a voter on this store.
    AddPeer(u64),
    /// Adds a learner on this store.
    AddLearner(u64),
    /// Removes the peer on this store.
    RemovePeer(u64),
    /// Merges the region into this one.
    Merge(u64),
    Split(CheckPolicy, Vec<Bytes>),
}

/// Why a request cannot be planned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum RequestError {
    #[error("region {0} not found")]
    NoRegion(u64),
    /// The store does not exist or is not up.
    #[error("store {0} not found")]
    NoStore(u64),
    /// The request does not apply to the region in its current state.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Plans the operator for a request.
pub fn plan(ctx: &PlanContext<'_>, id: u64, request: &Request) -> Result<Plan, RequestError> {
    let region = ctx.cluster.region(id).ok_or(RequestError::NoRegion(id))?;
    if is_joint(region) {
        return Err(RequestError::Invalid("the region is in a joint configuration"));
    }
    let (desc, kind, steps) = match request {
        Request::TransferLeader(store) => {
            ("admin-transfer-leader", Kind::Leader, transfer_leader(ctx, region, *store)?)
        }
        Request::TransferRegion(stores) => ("admin-move-region", Kind::Region, transfer_region(ctx, region, stores)?),
        Request::TransferPeer { from, to } => {
            let old = *peer_on(region, *from).ok_or(RequestError::Invalid("region has no peer in that store"))?;
            check_target_store(ctx, region, *to)?;
            ("admin-move-peer", Kind::Region, move_peer(ctx, region, &old, *to)?)
        }
        Request::AddPeer(store) => {
            check_target_store(ctx, region, *store)?;
            let new = new_peer(*store);
            ("admin-add-peer", Kind::Region, vec![Step::AddLearner(new), Step::Promote(new)])
        }
        Request::AddLearner(store) => {
            check_target_store(ctx, region, *store)?;
            ("admin-add-learner", Kind::Region, vec![Step::AddLearner(new_peer(*store))])
        }
        Request::RemovePeer(store) => {
            let peer = peer_on(region, *store).ok_or(RequestError::Invalid("region has no peer in that store"))?;
            ("admin-remove-peer", Kind::Region, remove(ctx, region, peer)?)
        }
        Request::Merge(target) => return merge(ctx, region, *target),
        Request::Split(policy, keys) => {
            let split = Step::Split { policy: *policy, keys: keys.clone() };
            ("admin-split-region", Kind::Split, vec![split])
        }
    };
    if steps.is_empty() {
        return Err(RequestError::Invalid("the region is already in the requested state"));
    }
    Ok(Plan { is_admin: true, ..Plan::new(id, desc, kind, steps) })
}

fn transfer_leader(ctx: &PlanContext<'_>, region: &Region, store: u64) -> Result<Vec<Step>, RequestError> {
    let to = peer_on(region, store).filter(|peer| peer.role() == PeerRole::Voter);
    let to = to.ok_or(RequestError::Invalid("region has no voter in that store"))?;
    if !ctx.may_lead(region, store) {
        return Err(RequestError::Invalid("the placement rules keep the leader off that store; change them first"));
    }
    let from = region.leader.map_or(0, |leader| leader.store_id);
    Ok(if from == store { Vec::new() } else { vec![Step::TransferLeader { from, to: *to }] })
}

fn move_peer(ctx: &PlanContext<'_>, region: &Region, old: &Peer, to: u64) -> Result<Vec<Step>, RequestError> {
    check_moves(ctx, region, &[(*old, new_peer(to))])?;
    ctx.replace(region, old, new_peer(to)).ok_or(RequestError::Invalid("no other voter can take over the leadership"))
}

/// Refuses moves after which the rules would have fewer peers.
fn check_moves(ctx: &PlanContext<'_>, region: &Region, pairs: &[(Peer, Peer)]) -> Result<(), RequestError> {
    let before = ctx.cluster.fit(region).assigned().count();
    if ctx.layout_after(region, pairs).is_some_and(|after| after.fit().assigned().count() < before) {
        return Err(RequestError::Invalid("the move would leave a placement rule short; change the rules first"));
    }
    Ok(())
}

fn remove(ctx: &PlanContext<'_>, region: &Region, peer: &Peer) -> Result<Vec<Step>, RequestError> {
    let last = peer.role() == PeerRole::Voter && voters(region).len() == 1;
    let steps = if last { None } else { ctx.remove(region, peer) };
    steps.ok_or(RequestError::Invalid("no other voter can take over the leadership"))
}

fn transfer_region(ctx: &PlanContext<'_>, region: &Region, stores: &[u64]) -> Result<Vec<Step>, RequestError> {
    if stores.is_empty() || stores.len() > STORES_MAX {
        return Err(RequestError::Invalid("invalid number of stores"));
    }
    let has_voter = |store: &u64| peer_on(region, *store).is_some_and(|peer| peer.role() == PeerRole::Voter);
    let mut incoming: Vec<Peer> = Vec::new();
    for store in stores.iter().copied().filter(|store| !has_voter(store)) {
        if incoming.iter().any(|peer| peer.store_id == store) {
            continue;
        }
        let learner = peer_on(region, store).copied();
        if learner.is_none() {
            check_target_store(ctx, region, store)?;
        }
        incoming.push(learner.unwrap_or(new_peer(store)));
    }
    let voters = voters(region);
    let outgoing: Vec<Peer> = voters.into_iter().filter(|peer| !stores.contains(&peer.store_id)).collect();
    let pairs: Vec<(Peer, Peer)> = outgoing.iter().copied().zip(incoming.iter().copied()).collect();
    let no_leader = RequestError::Invalid("no other voter can take over the leadership");
    if incoming.len() == outgoing.len() {
        check_moves(ctx, region, &pairs)?;
    }
    let (mut steps, _) = ctx.replace_all(region, &pairs).ok_or(no_leader)?;
    for new in incoming.iter().skip(pairs.len()) {
        steps.extend((new.id == 0).then_some(Step::AddLearner(*new)));
        steps.push(Step::Promote(*new));
    }
    for peer in outgoing.iter().skip(pairs.len()) {
        steps.extend(remove(ctx, region, peer)?);
    }
    Ok(steps)
}

fn merge(ctx: &PlanContext<'_>, source: &Region, target: u64) -> Result<Plan, RequestError> {
    let target = ctx.cluster.region(target).ok_or(RequestError::NoRegion(target))?;
    if !are_neighbours(source, target) {
        return Err(RequestError::Invalid("two regions are not adjacent"));
    }
    let bound = Ord::max(&source.meta.start_key, &target.meta.start_key);
    if base::keyspace::is_bound(bound) && ctx.cluster.region_tree.has_keyspace_bounds() {
        return Err(RequestError::Invalid("a keyspace bound separates the regions; merge within one keyspace"));
    }
    if !ctx.cluster.rules.may_merge(source, target) {
        return Err(RequestError::Invalid(
            "the bound of a placement rule separates the regions; delete the rule first",
        ));
    }
    if !have_the_same_stores(source, target) {
        return Err(RequestError::Invalid("the regions have peers on different stores; move them first"));
    }
    let steps = vec![Step::Merge { target: target.meta.id }];
    Ok(Plan { is_admin: true, ..Plan::new(source.meta.id, "admin-merge-region", Kind::Merge, steps) })
}

fn check_target_store(ctx: &PlanContext<'_>, region: &Region, store: u64) -> Result<(), RequestError> {
    match ctx.cluster.stores.get(&store) {
        _ if peer_on(region, store).is_some() => Err(RequestError::Invalid("region already has peer in that store")),
        Some(view) if view.is_up() && ctx.cluster.rules.of(region).iter().any(|rule| rule.matches(view)) => Ok(()),
        Some(view) if view.is_up() => {
            Err(RequestError::Invalid("that store matches no placement rule of the region; change the rules first"))
        }
        _ => Err(RequestError::NoStore(store)),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::testing::{TestCluster, labelled, peer, voter};
    use super::*;

    #[test]
    fn requests_are_planned_or_rejected() {
        let mut env = TestCluster::new(6);
        env.region(1, &[voter(1), voter(2), voter(3), peer(4, PeerRole::Learner)]);
        let steps = |request| plan(&env.context(), 1, &request).map(|plan| plan.steps);
        assert_eq!(steps(Request::TransferLeader(2)), Ok(vec![Step::TransferLeader { from: 1, to: voter(2) }]));
        assert!(steps(Request::TransferLeader(1)).is_err(), "already the leader");
        assert!(steps(Request::TransferLeader(4)).is_err(), "a learner cannot lead");
        assert_eq!(steps(Request::AddLearner(9)), Err(RequestError::NoStore(9)));
        assert_eq!(steps(Request::AddPeer(5)).map(|steps| steps.len()), Ok(2));
        let moved = steps(Request::TransferPeer { from: 4, to: 5 }).expect("steps");
        assert_matches!(moved[..], [Step::AddLearner(_), Step::RemovePeer(_)], "a learner moves without a vote");
        let removal = steps(Request::RemovePeer(1)).expect("steps");
        assert_matches!(removal[..], [Step::TransferLeader { from: 1, .. }, Step::RemovePeer(_)]);
        let two_moved = steps(Request::TransferRegion(vec![1, 5, 6])).expect("steps");
        assert!(two_moved.iter().any(|step| matches!(step, Step::EnterJoint { promote, .. } if promote.len() == 2)));
        let one_added = steps(Request::TransferRegion(vec![1, 2, 3, 5])).expect("steps");
        assert_matches!(one_added[..], [Step::AddLearner(_), Step::Promote(_)]);
        assert!(steps(Request::TransferRegion(vec![1, 2, 3])).is_err(), "already on these stores");
        let all = steps(Request::TransferRegion(vec![4, 5, 6])).expect("steps");
        let new = all.iter().filter(|step| matches!(step, Step::AddLearner(_))).count();
        let joints = all.iter().filter(|step| matches!(step, Step::EnterJoint { .. })).count();
        assert_eq!((new, joints), (2, 2), "the learner is reused and the leader moves last: {all:?}");
    }

    #[test]
    fn requests_that_break_the_rules_are_refused() {
        let mut env = TestCluster::new(0);
        for (id, zone) in (1..).zip(["a", "b", "b", "a", "b", "c"]) {
            env.stores.insert(id, labelled(id, &format!("zone={zone}")));
        }
        env.set_rules(&["leader 1 zone=a", "follower 2 zone=b"]);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        for (request, reason) in [
            (Request::TransferLeader(2), "keep the leader off"),
            (Request::AddLearner(6), "matches no placement rule"),
            (Request::TransferPeer { from: 1, to: 5 }, "leave a placement rule short"),
            (Request::TransferRegion(vec![1, 2, 4]), "leave a placement rule short"),
        ] {
            let error = plan(&env.context(), 1, &request).expect_err(reason).to_string();
            assert!(error.contains(reason), "{request:?}: {error}");
        }
        for request in [Request::TransferPeer { from: 1, to: 4 }, Request::TransferRegion(vec![3, 4, 5])] {
            let steps = plan(&env.context(), 1, &request).expect("a plan").steps;
            let transferee =
                |step: &Step| if let Step::TransferLeader { to, .. } = step { Some(to.store_id) } else { None };
            assert_eq!(steps.iter().filter_map(transferee).collect::<Vec<_>>(), [4], "the leader stays in its zone");
        }
    }

    #[test]
    fn last_voter_can_be_moved_but_not_removed() {
        let mut env = TestCluster::new(2);
        env.region(1, &[voter(1)]);
        let request = |request| plan(&env.context(), 1, &request);
        assert!(request(Request::RemovePeer(1)).is_err());
        let moved = request(Request::TransferPeer { from: 1, to: 2 }).expect("a plan").steps;
        assert_matches!(moved[2], Step::TransferLeader { from: 1, to } if to.store_id == 2, "{moved:?}");
    }
}
