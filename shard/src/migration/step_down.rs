//! Prepares a peer for its migration: transfers its leadership and obtains a migration permit.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId};

use crate::peer::PeerState;
use crate::raft::transfer_leader;
use crate::state::{MigrationInput, PeerInput, Shard, keep_awake};
use crate::types::{MigrationError, RegionError};

/// Timeout for the leader transfer and the permit together, to which [`STEP_DOWN_ROUND_TRIPS`] are added.
const STEP_DOWN_LIMIT: Duration = Duration::from_secs(3);
const STEP_DOWN_ROUND_TRIPS: u32 = 10;

/// The part of the limit in which a merge source tries to transfer its leadership.
const SOURCE_TRANSFER_LIMIT: Duration = Duration::from_secs(2);

/// Pause between two attempts.
const STEP_DOWN_PAUSE: Duration = Duration::from_millis(20);

/// The number of refused permit requests to tolerate. The leader refuses while another peer of the region migrates,
/// which may end soon.
const REFUSALS_MAX: u32 = 20;

/// Timeout for a permit, to which two round trips are added. It also covers a link whose round trip is unknown.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

/// Transfers the leadership if needed, and obtains a migration permit. Returns whether the peer was the leader. With
/// `migrates_now` false, it only checks that the peer could migrate. `force` treats the peer as a merge source, which
/// needs neither a leader nor a permit.
///
/// The region needs a leader and a quorum without this peer: an election may need its vote, and a new leader its first
/// response. If two of three peers migrated at once, writes would stop until one had finished.
pub(crate) async fn step_down(
    source: &Rc<Shard>,
    region: RegionId,
    force: bool,
    migrates_now: bool,
) -> Result<bool, MigrationError> {
    let started = executor::now();
    let (mut was_leader, mut refusals) = (false, 0);
    loop {
        keep_awake(source, region);
        let (step, round_trip) = {
            let peer = &*source.peers.find(region)?;
            let is_merge_source = force || peer.meta.merge.is_some();
            let role = role_of(peer, is_merge_source);
            (next_step(role, was_leader, is_merge_source, executor::now().since(started)), peer.replication.round_trip)
        };
        match step {
            Step::Proceed => return Ok(was_leader),
            Step::TransferLeader(_) if !migrates_now => return Ok(was_leader),
            Step::TransferLeader(transferee) => {
                transfer_leader(source, region, transferee);
                was_leader = true;
            }
            Step::RequestPermit => match request_permit(source, region, RESPONSE_TIMEOUT + 2 * round_trip).await {
                Ok(true) => {
                    if !migrates_now {
                        // This was only a check. `Unfreeze` returns the permit to the leader.
                        source.inbox.push(MigrationInput::Unfreeze(region));
                    }
                    return Ok(was_leader);
                }
                Ok(false) => refusals += 1,
                // The peer is the leader again, or there is none. The next iteration handles both.
                Err(_) => {}
            },
            Step::BecomeFollower => source.inbox.push(PeerInput::StepDown(region)),
            Step::Wait => {}
            Step::Abort => return Err(RegionError::NotLeader { region, leader: None }.into()),
        }
        if refusals > REFUSALS_MAX
            || executor::now().since(started) > STEP_DOWN_LIMIT + STEP_DOWN_ROUND_TRIPS * round_trip
        {
            let reason = "the region has no quorum without this peer".into();
            return Err(RegionError::ServerIsBusy { reason, backoff_ms: 1000 }.into());
        }
        executor::sleep(STEP_DOWN_PAUSE).await;
    }
}

/// Requests a migration permit from the leader of `region`. Returns `false` if it is denied or times out.
///
/// # Errors
/// [`RegionError::NotLeader`] if no leader is known, or this peer is the leader.
async fn request_permit(shard: &Shard, region: RegionId, timeout: Duration) -> Result<bool, RegionError> {
    let receiver = {
        let mut peers = shard.peers.borrow_mut();
        peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?.request_permit(&shard.ctx)?
    };
    Ok(matches!(executor::timeout(timeout, receiver).await, Ok(Ok(true))))
}

/// The Raft role of a peer that is about to migrate.
#[derive(Clone, Copy, Debug)]
enum Role {
    SoleVoter,
    /// Carries the transferee, if one is up to date and the region has a quorum without this peer.
    Leader(Option<PeerId>),
    Follower,
    /// The peer knows no leader.
    Leaderless,
    /// A former leader with writes whose outcome is still unknown.
    Undecided,
}

/// Returns the role of `peer`. A leader gets no transferee if the region has no quorum without it, unless it is a merge
/// source. Otherwise, with one of three peers lost, the other two could pass the leadership back and forth in order to
/// migrate, and neither would lead long enough to replace the lost peer.
fn role_of(peer: &PeerState, is_merge_source: bool) -> Role {
    match peer.role.leader {
        _ if peer.raft.is_sole_voter() => Role::SoleVoter,
        _ if !peer.is_leader() && peer.proposals.has_undecided_writes() => Role::Undecided,
        None => Role::Leaderless,
        Some(_) if peer.is_leader() => Role::Leader(
            peer.replicas(executor::now())
                .transferee()
                .filter(|_| is_merge_source || peer.replicas(executor::now()).can_spare(peer.meta.peer.id)),
        ),
        Some(_) => Role::Follower,
    }
}

/// The next action of [`step_down`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Proceed,
    TransferLeader(PeerId),
    BecomeFollower,
    RequestPermit,
    Wait,
    Abort,
}

fn next_step(role: Role, was_leader: bool, is_merge_source: bool, waited: Duration) -> Step {
    match role {
        Role::SoleVoter => Step::Proceed,
        Role::Undecided => Step::Wait,
        // The peers that have not merged yet may all refuse to lead, and still keep this leader's quorum alive.
        Role::Leader(_) if is_merge_source && waited > SOURCE_TRANSFER_LIMIT => Step::BecomeFollower,
        Role::Leader(transferee) => transferee.map_or(Step::Wait, Step::TransferLeader),
        // A merge source accepts no writes, so it delays none. It must not wait for a leader either: if the other peers
        // have already merged, none is ever elected.
        Role::Follower | Role::Leaderless if is_merge_source => Step::Proceed,
        Role::Follower => Step::RequestPermit,
        // The transferee may not have won yet.
        Role::Leaderless if was_leader => Step::Wait,
        Role::Leaderless => Step::Abort,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_preserves_leader_and_quorum() {
        assert_eq!(
            next_step(Role::Leader(Some(PeerId(7))), false, false, Duration::ZERO),
            Step::TransferLeader(PeerId(7))
        );
        assert_eq!(next_step(Role::Leader(None), false, false, Duration::ZERO), Step::Wait);
        assert_eq!(next_step(Role::Leaderless, true, false, Duration::ZERO), Step::Wait, "waits for the transferee");
        assert_eq!(next_step(Role::Follower, true, false, Duration::ZERO), Step::RequestPermit);
        assert_eq!(next_step(Role::Leaderless, false, false, Duration::ZERO), Step::Abort);
        assert_eq!(next_step(Role::SoleVoter, false, false, Duration::ZERO), Step::Proceed);
    }

    /// The merge target serves nothing while it waits for its source, so the source must migrate without delay.
    #[test]
    fn merge_source_needs_no_leader_or_permit() {
        for role in [Role::Follower, Role::Leaderless] {
            for was_leader in [true, false] {
                assert_eq!(
                    next_step(role, was_leader, true, Duration::ZERO),
                    Step::Proceed,
                    "{role:?}, was leader: {was_leader}"
                );
            }
        }
        assert_eq!(
            next_step(Role::Leader(Some(PeerId(7))), false, true, Duration::ZERO),
            Step::TransferLeader(PeerId(7))
        );
    }

    #[test]
    fn only_a_merge_source_gives_up_a_leadership_that_no_peer_takes() {
        let waited = STEP_DOWN_LIMIT - 10 * STEP_DOWN_PAUSE;
        for role in [Role::Leader(Some(PeerId(7))), Role::Leader(None)] {
            assert_eq!(next_step(role, true, true, waited), Step::BecomeFollower);
            assert_ne!(next_step(role, true, false, waited), Step::BecomeFollower);
        }
    }
}
