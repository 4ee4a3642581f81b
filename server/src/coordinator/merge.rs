//! The coordinator's part in merges: co-locates source and target on one shard, and destroys stale source peers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, ShardId};
use executor::Class;
use proto::metapb;
use shard::{MigrationError, PeerView, ShardMessage, reply};

use super::regions::migrate;
use super::{Coordinator, version_of};

/// How long the balancer leaves the regions of a merge in place after a co-location request.
const PIN_DURATION: Duration = Duration::from_secs(5);
/// The maximum number of pinned regions. Beyond it, the balancer may separate a pair, which is then co-located again.
const PINS_MAX: usize = 1024;
/// How long a rejected snapshot is remembered. Its sender retries sooner than this.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// What the node remembers of the merges in progress.
#[derive(Default)]
pub(super) struct Merges {
    /// Regions that the balancer must not migrate, each with the expiry of its pin.
    pinned: RefCell<BTreeMap<RegionId, Instant>>,
    /// Local regions that other stores report as merged.
    merged_elsewhere: RefCell<BTreeSet<RegionId>>,
    /// Snapshots rejected for overlapping local regions: the record's expiry and the snapshot's region version.
    rejected_snapshots: RefCell<BTreeMap<RegionId, (Instant, u64)>>,
}

impl Merges {
    /// Returns whether the balancer must leave `region` on its shard.
    pub(crate) fn is_pinned(&self, region: RegionId) -> bool {
        self.pinned.borrow().get(&region).is_some_and(|until| executor::now() < *until)
    }

    /// Records that a snapshot of `region` was rejected because it overlaps other local regions. If those are sources
    /// that `region` has merged, `destroy_stale_source` must destroy them: a target peer that needs a snapshot will
    /// never apply the merge from its log.
    pub(super) fn record_rejected_snapshot(&self, region: &metapb::Region) {
        let now = executor::now();
        let mut rejected = self.rejected_snapshots.borrow_mut();
        rejected.retain(|_, (until, _)| now < *until);
        if rejected.len() < PINS_MAX {
            rejected.insert(RegionId(region.id), (now + REJECTION_TTL, version_of(region)));
        }
    }

    /// Returns whether other local regions have just blocked a snapshot of `region`.
    pub(super) fn is_snapshot_rejected(&self, region: RegionId) -> bool {
        self.rejected_snapshots.borrow().get(&region).is_some_and(|(until, _)| executor::now() < *until)
    }
}

/// Migrates `source` to the shard of `target`, unless it is there or already migrating. If either region is gone,
/// the other is notified. `version` is the target's version when the merge was prepared.
pub(crate) fn colocate(coordinator: &Rc<Coordinator>, source: RegionId, target: RegionId, version: u64) {
    let Some(target_shard) = coordinator.shard_of(target) else {
        return notify_target_merged(coordinator, source, target, version);
    };
    if coordinator.shard_of(source).is_none() {
        return notify_source_destroyed(coordinator, source, target, target_shard);
    }
    let now = executor::now();
    {
        let mut pinned = coordinator.merges.pinned.borrow_mut();
        pinned.retain(|_, until| now < *until);
        if pinned.len() < PINS_MAX {
            pinned.insert(source, now + PIN_DURATION);
            pinned.insert(target, now + PIN_DURATION);
        }
    }
    if coordinator.shard_of(source) != Some(target_shard) {
        let coordinator = coordinator.clone();
        executor::spawn_local(Class::Background, async move { migrate_source(&coordinator, source, target).await });
    }
}

/// Migrates `source` to the shard of `target`, unless their merge is rolled back instead.
async fn migrate_source(coordinator: &Coordinator, source: RegionId, target: RegionId) {
    let Ok(host) = coordinator.host() else { return };
    if !shard::admin::review_merge(&host, source, target).await || coordinator.regions.map().is_migrating(target) {
        return;
    }
    let Some(target_shard) = coordinator.shard_of(target) else { return };
    let Some(ticket) = coordinator.regions.reserve(source, target_shard) else { return };
    match migrate(coordinator, &ticket, true).await {
        Some(Ok(())) => tracing::debug!(?ticket, "migrated a merge source to its target's shard"),
        Some(Err(MigrationError::Failed(error))) => {
            tracing::warn!(?ticket, %error, "failed to copy a merge source")
        }
        Some(Err(error)) => tracing::debug!(?ticket, %error, "failed to migrate a merge source"),
        None => {}
    }
}

/// Tells `source` to roll back its merge, because `target` was merged into another region before it absorbed
/// `source`. That is certain only if the local target peer was created at or before `version`, and so has applied
/// every later entry from its log.
fn notify_target_merged(coordinator: &Coordinator, source: RegionId, target: RegionId, version: u64) {
    let merged = coordinator.regions.tombstone(target).and_then(|tombstone| tombstone.merged);
    if merged.is_some_and(|merged| merged.initial_version <= version)
        && let Some(shard) = coordinator.shard_of(source)
    {
        coordinator.send_to_shard(shard, ShardMessage::RollbackMerge { shard, region: source, target });
    }
}

/// Notifies a target that its local source peer was destroyed before the merge was applied.
fn notify_source_destroyed(coordinator: &Coordinator, source: RegionId, target: RegionId, shard: ShardId) {
    // A node that has lost data may have lost any peer without a tombstone, and a merged region has no leader to restore it.
    let has_loss = coordinator.host().is_ok_and(|host| host.node.resources.log_loss.is_open());
    let destroyed = coordinator.regions.tombstone(source).map(|tombstone| tombstone.peer);
    let Some(peer) = has_loss.then_some(PeerId(u64::MAX)).or(destroyed) else { return };
    coordinator.send_to_shard(shard, ShardMessage::MergeSourceDestroyed { shard, region: target, source, peer });
}

/// Returns the state of the region's local peer.
async fn peer_view(coordinator: &Coordinator, region: RegionId) -> Option<PeerView> {
    let host = coordinator.host().ok()?;
    let shard = coordinator.shard_of(region)?;
    let (reply, response) = reply();
    host.control(host.core_of(shard), ShardMessage::GetPeerView { shard, region, reply });
    response.wait().await?
}

/// Destroys the local peer of the merge source `region`, which other stores report as merged into `target`. Keeps
/// the peer if the local target peer will still apply the merge from its log, and so needs the source's data.
/// `target` has the epoch and range from before the merge.
///
/// - The source is kept if the local target peer was created before the merge. The merge is committed, so a quorum
///   of the target's peers have it in their logs, and their nodes keep the source until they apply it.
/// - The source is kept if a local region may still create the target peer by a split.
/// - The source is not needed if a snapshot from after the merge created the target peer, or if the target peer
///   will never be created.
/// - The source must go if the target peer waits for a snapshot from after the merge, because the source's range
///   blocks that snapshot. The snapshot's sender has the source's data.
///
/// Another source that was reported as merged does not count as a region that may create the target. If a source is
/// destroyed too early, a snapshot of the target restores its data.
pub(crate) async fn destroy_stale_source(
    coordinator: &Coordinator,
    shard: ShardId,
    region: RegionId,
    peer: PeerId,
    target: &metapb::Region,
) {
    let id = RegionId(target.id);
    let has_target = coordinator.shard_of(id).is_some();
    coordinator.merges.merged_elsewhere.borrow_mut().retain(|region| coordinator.shard_of(*region).is_some());
    coordinator.merges.merged_elsewhere.borrow_mut().insert(region);
    let rejected = coordinator.merges.rejected_snapshots.borrow().get(&id).map(|(_, version)| *version);
    // A corrupt source cannot be merged, so the target needs a snapshot.
    let is_broken = peer_view(coordinator, region).await.is_some_and(|source| source.is_broken);
    let will_merge = !is_broken
        && match peer_view(coordinator, id).await {
            Some(local) => {
                local.initial_version <= version_of(target) && rejected.is_none_or(|later| later <= version_of(target))
            }
            None => {
                has_target
                    || coordinator.regions.map().may_split_into(
                        region,
                        target,
                        &coordinator.merges.merged_elsewhere.borrow(),
                    )
            }
        };
    let Some(host) = coordinator.host().ok().filter(|_| !will_merge) else { return };
    tracing::info!(%region, target = target.id, "destroying a stale peer whose region was merged on other stores");
    let (reply, _) = reply();
    host.control(host.core_of(shard), ShardMessage::DestroyPeer { shard, region, peer, reply });
}

#[cfg(test)]
mod tests {
    use crate::coordinator::regions::register_region;
    use std::cell::RefCell;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use base::{ClusterId, CoreId, StoreId, TokenBucket};
    use executor::sim::{Sim, SimConfig};
    use shard::{ApiMode, Control, CoreHost, CoreMessage, NodeResources, NodeShared, ShardConfig};

    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> metapb::Region {
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version });
        metapb::Region { id, start_key: start.into(), end_key: end.into(), region_epoch, ..Default::default() }
    }

    fn local(region: metapb::Region, is_broken: bool) -> PeerView {
        PeerView { peer: PeerId(region.id), region, initial_version: 1, leader: None, merge_target: None, is_broken }
    }

    /// Starts a core that stands in for the shard of `peers`, and records the regions that it is told are to go or gone.
    fn start_core(peers: [PeerView; 2], destroyed: Rc<RefCell<Vec<u64>>>) -> Rc<CoreHost> {
        let (sender, receiver) = executor::mailbox(16);
        let node = NodeShared {
            cluster: ClusterId(1),
            store: StoreId(1),
            mailboxes: vec![sender],
            api: ApiMode::V1,
            resources: NodeResources::new(TokenBucket::unbounded(), TokenBucket::unbounded(), Default::default()),
            small_snapshot_bytes: 0,
            snapshot_sst_bytes: 32 << 20,
        };
        let host = CoreHost::new(CoreId(0), Arc::new(node));
        let handler = move |message| {
            let CoreMessage::Control(control) = message else { return };
            match *control {
                Control::Shard(ShardMessage::GetPeerView { region, reply, .. }) => {
                    reply.send(peers.iter().find(|peer| peer.region.id == region.0).cloned())
                }
                Control::Shard(ShardMessage::DestroyPeer { region, .. }) => destroyed.borrow_mut().push(region.0),
                Control::Shard(ShardMessage::MergeSourceDestroyed { source, .. }) => {
                    destroyed.borrow_mut().push(source.0)
                }
                _ => {}
            }
        };
        executor::spawn_local(Class::Foreground, host.clone().run_mailbox(receiver, handler));
        host
    }

    /// Reports `merges`, each a source and its target, to a node with `peers`. Returns the regions that it destroys.
    fn destroyed_after(peers: [PeerView; 2], merges: Vec<(u64, metapb::Region)>) -> Vec<u64> {
        let sim = Sim::new(1, SimConfig::default());
        let scenario = async move {
            let (coordinator, destroyed) = (Coordinator::new(&ShardConfig::default()), Rc::new(RefCell::default()));
            peers.iter().for_each(|peer| register_region(&coordinator, ShardId(0), &peer.region, 0));
            coordinator.attach(start_core(peers, destroyed.clone()));
            for (source, target) in merges {
                destroy_stale_source(&coordinator, ShardId(0), RegionId(source), PeerId(source), &target).await;
            }
            executor::sleep(Duration::from_secs(1)).await;
            destroyed.take()
        };
        let node = sim.add_node("node", Ipv4Addr::new(10, 0, 0, 1).into());
        sim.block_on(node, scenario, Duration::from_secs(10)).expect("no timeout")
    }

    #[test]
    fn a_stale_source_is_kept_for_its_target_unless_it_is_broken() {
        for (is_broken, destroyed) in [(false, vec![]), (true, vec![1])] {
            let target = region(2, "b", "c", 1);
            let peers = [local(region(1, "a", "b", 1), is_broken), local(target.clone(), false)];
            assert_eq!(destroyed_after(peers, vec![(1, target)]), destroyed);
        }
    }

    #[test]
    fn a_target_stops_waiting_for_an_absent_source_only_after_a_loss() {
        let scenario = async move {
            let (coordinator, gone) = (Coordinator::new(&ShardConfig::default()), Rc::new(RefCell::default()));
            let peers = [region(2, "b", "c", 1), region(3, "c", "d", 1)].map(|region| local(region, false));
            register_region(&coordinator, ShardId(0), &peers[0].region, 0);
            let host = start_core(peers, gone.clone());
            coordinator.attach(host.clone());
            for expected in [vec![], vec![1]] {
                colocate(&coordinator, RegionId(1), RegionId(2), 0);
                executor::sleep(Duration::from_secs(1)).await;
                assert_eq!(gone.take(), expected);
                host.node.resources.log_loss.report();
            }
        };
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", Ipv4Addr::new(10, 0, 0, 1).into());
        sim.block_on(node, scenario, Duration::from_secs(10)).expect("no timeout");
    }

    /// Region 1 waits for its target, region 2. The target of that is not on the node, and overlaps region 1.
    #[test]
    fn two_stale_sources_do_not_wait_for_each_other() {
        let peers = [region(1, "a", "b", 1), region(2, "b", "c", 1)].map(|region| local(region, false));
        let (first, second) = ((1, region(2, "b", "c", 1)), (2, region(3, "a", "b", 5)));
        assert!(destroyed_after(peers.clone(), vec![second.clone()]).is_empty(), "region 1 may still split");
        assert_eq!(destroyed_after(peers, vec![first, second]), [2]);
    }
}
