//! `--force-new-cluster`: a survivor replaces a group that has lost its quorum with a new group of one.
//!
//! The new group has another id, so it rejects the old members' messages. It lists the old group's id among its removed
//! ids, and an old member that finds it there stops.

use super::conf_change::stage_from_wire;
use super::join::query;
use super::{InitialCluster, Member};
use crate::config::PdConfig;
use crate::error::{GroupError, PdError};
use base::ClusterId;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use pd_core::raft::{MemberRecord, MemberRole, PersistentState, Stage};
use proto::memberpb::MemberResponse;
use std::time::Duration;

/// The pause between two searches for a successor among the silent members.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the state of a new group of one. Nothing is durable before the member's first image, which is atomic.
///
/// `named` is the id of the group to replace, or 0. A group that was itself forced is replaced only by its id, so a
/// flag that stays in a start script cannot split it.
pub(crate) async fn force_new_group(
    config: &PdConfig,
    named: u64,
    persisted: PersistentState,
    initial: Option<&InitialCluster>,
    url: &str,
) -> Result<PersistentState, PdError> {
    let (state, membership) = persisted.at_end_of_log()?;
    let group = membership.group;
    if state.cluster_id() == ClusterId(0) {
        return Err(GroupError::NothingToForce.into());
    }
    if named != group && (named != 0 || state.was_forced()) {
        if !state.was_forced() || !membership.is_sole_voter(persisted.own_id) {
            return Err(GroupError::ForceUnconfirmed(group).into());
        }
        tracing::warn!(group, "this member has already forced a new group; remove --force-new-cluster");
        return Ok(persisted);
    }
    let configured = |id: u64| Some(&initial?.members.iter().find(|member| member.0 == id)?.2);
    let others = membership.members().iter().filter(|member| member.id != persisted.own_id);
    let queries = others.map(|member| query(config, configured(member.id).unwrap_or(&member.url)));
    let responses: Vec<MemberResponse> = join_all(queries).await.into_iter().flatten().collect();
    if responses.iter().any(|response| is_successor(response, group, state.cluster_id())) {
        return Err(GroupError::Superseded.into());
    }
    let is_active =
        |response: &&MemberResponse| response.group == group && stage_from_wire(response.stage) == Stage::Active;
    let running: Vec<u64> = responses.iter().filter(is_active).map(|response| response.id).collect();
    let votes = membership.voters().filter(|id| *id == persisted.own_id || running.contains(id)).count();
    if !running.is_empty() && votes > membership.voters().count() / 2 {
        return Err(GroupError::HasQuorum.into());
    }
    // `| 1` keeps the id from being 0, which Raft reserves.
    let id = executor::with_rng(base::Prng::next_u64) | 1;
    let own = MemberRecord { id, role: MemberRole::Voter, name: config.name.clone(), url: url.to_owned() };
    let mut state = state.clone_for_leader();
    state.resume_as_survivor(executor::unix_time());
    // The first image holds these changes.
    state.take_changes();
    tracing::warn!(
        old_group = group,
        group = id,
        "forced a new PD group, which may lack the last changes; remove --force-new-cluster, and let the other members \
         join with empty data directories"
    );
    Ok(PersistentState::initial(state, id, membership.successor(own)))
}

/// Returns whether a response comes from a group that has replaced `group`. A member without data has no cluster id.
fn is_successor(response: &MemberResponse, group: u64, cluster_id: ClusterId) -> bool {
    response.group != group && response.removed.contains(&group) && [0, response.cluster_id].contains(&cluster_id.0)
}

impl Member {
    /// Stops this member once a silent member turns out to have forced a new group. The data directory stays intact,
    /// because it may hold changes that the new group lacks.
    pub(crate) async fn watch_for_successor(&self) {
        while !self.has_successor().await {
            executor::sleep(SUCCESSOR_POLL_INTERVAL).await;
        }
        self.fail(GroupError::Superseded);
    }

    async fn has_successor(&self) -> bool {
        // A follower hears only from the leader, which does the search for it.
        if self.live_leader().is_some() {
            return false;
        }
        let group = self.group();
        let silent = group.others().filter(|other| !self.has_contact(other.id, SUCCESSOR_POLL_INTERVAL));
        let channels = silent.filter_map(|other| self.raft_client.channel(other.id));
        let mut responses: FuturesUnordered<_> = channels.map(|channel| self.query_member(channel)).collect();
        while let Some(response) = responses.next().await {
            if response.is_ok_and(|response| is_successor(&response, group.id, self.cluster_id())) {
                return true;
            }
        }
        false
    }
}
