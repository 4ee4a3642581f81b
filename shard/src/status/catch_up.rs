//! Finds the peers that still lack entries which were committed while their node was down.
//!
//! A follower cannot tell that from heartbeats, whose commit index never exceeds its own log. It therefore requests a
//! read index, and has caught up if it applies that index before the request times out.

use std::time::Duration;

use base::RegionId;
use futures_util::future::join_all;

use crate::peer::{PeerState, Wakefulness};
use crate::read::read_index::read_index;
use crate::state::Shard;

/// Peers that are checked at once.
const PEERS_PER_SLICE: usize = 256;

/// A peer that is awake counts as leaderless after this long without a message from its leader.
pub const LEADER_SILENCE: Duration = Duration::from_secs(5);

/// How many peers are in each state of catching up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::AddAssign)]
pub struct CatchUp {
    /// They have been up to date at some time since the node started.
    pub done: usize,
    /// They wait for entries, for a snapshot, or for their turn to wake up.
    pub lagging: usize,
    /// They cannot catch up at present, because they have no leader or must be replaced.
    pub blocked: usize,
}

#[derive(PartialEq)]
enum Progress {
    Done,
    Queued,
    Following,
    Blocked,
}

/// Checks the peers of `shard` that have not caught up yet, and counts all. Wakes no peer.
pub async fn check_catch_up(shard: &Shard) -> CatchUp {
    let (mut counts, mut following) = (CatchUp::default(), Vec::new());
    for slice in shard.region_ids().chunks(PEERS_PER_SLICE) {
        for region in slice {
            match progress_of(shard, *region) {
                Progress::Done => counts.done += 1,
                Progress::Queued => counts.lagging += 1,
                Progress::Following => following.push(*region),
                Progress::Blocked => counts.blocked += 1,
            }
        }
        executor::yield_now().await;
    }
    for slice in following.chunks(PEERS_PER_SLICE) {
        for is_done in join_all(slice.iter().map(|region| confirm(shard, *region))).await {
            *(if is_done { &mut counts.done } else { &mut counts.lagging }) += 1;
        }
        executor::yield_now().await;
    }
    counts
}

/// Asks the leader, unless the peer has fallen asleep meanwhile. Returns whether the peer has caught up.
async fn confirm(shard: &Shard, region: RegionId) -> bool {
    if progress_of(shard, region) == Progress::Following
        && read_index(shard, region).await.is_ok()
        && let Ok(peer) = shard.peers.find(region)
    {
        peer.role.has_caught_up.set(true);
    }
    progress_of(shard, region) == Progress::Done
}

fn progress_of(shard: &Shard, region: RegionId) -> Progress {
    // A peer that is gone may have migrated, so it needs another check.
    let Ok(peer) = shard.peers.find(region) else { return Progress::Queued };
    let progress = known_progress(&peer);
    peer.role.has_caught_up.set(progress == Progress::Done);
    progress
}

fn known_progress(peer: &PeerState) -> Progress {
    let has_leader = peer.role.leader.is_some() && executor::now().since(peer.role.leader_seen_at) < LEADER_SILENCE;
    match peer.hibernation.state {
        _ if peer.may_have_lost_changes() => Progress::Blocked,
        _ if peer.role.has_caught_up.get() || peer.can_serve() || peer.removal.pending_remove => Progress::Done,
        // A follower hibernates only after it has applied its leader's whole log.
        Wakefulness::Hibernating => Progress::Done,
        Wakefulness::Queued => Progress::Queued,
        Wakefulness::Awake if has_leader || peer.is_leader() => Progress::Following,
        Wakefulness::Awake => Progress::Blocked,
    }
}
