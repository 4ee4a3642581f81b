//! Advances the resolved timestamps of hibernating regions without waking them.
//!
//! ```text
//!  leader                                                                        other stores
//!  no locks; raise max_ts to a fresh ts ── CheckLeader: previous resolved ts ──▶ advance safe timestamps
//!  a quorum confirms: resolved = fresh ts ◀── the regions that follow it ───────
//! ```
//!
//! A quorum that still follows the leader after the timestamp was allocated proves that any later leader starts above
//! it. Followers learn the result one round later, unless the leader has a lease and so sends the fresh timestamp.
//! A region with locks is scanned in each round, and resolved up to the oldest.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::{RegionId, StoreId};
use futures_util::future::join_all;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb as kv;

use super::resolved_ts::check_leader;
use super::resolved_ts::scan_locks;
use crate::TikvService;
use crate::request::Request;
use crate::types::tracker::Tracker;
use shard::Shard;
use shard::read::{HibernatingLeader, ScannedLock, hibernating_leader, set_lock_free, try_set_resolved_ts};

/// Regions that share one RPC to each store. Preparing them takes about a millisecond.
const REGIONS_PER_BATCH: usize = 1024;

impl TikvService {
    /// Advances hibernating `regions` to `fresh`. Each comes with whether it is known to have no locks. Returns the
    /// regions that must be resolved one by one, because they have memory locks or have woken up.
    pub(super) async fn resolve_hibernating(
        self: &Rc<Self>,
        shard: &Shard,
        regions: &[(RegionId, bool)],
        fresh: TimeStamp,
    ) -> Vec<RegionId> {
        let mut others = Vec::new();
        for chunk in regions.chunks(REGIONS_PER_BATCH) {
            let mut oldest_locks = BTreeMap::new();
            for (region, _) in chunk.iter().filter(|(_, is_lock_free)| !is_lock_free) {
                oldest_locks.extend(self.find_oldest_lock(shard, *region).await.map(|lock| (*region, lock)));
                executor::yield_now().await;
            }
            self.concurrency.update_max_ts(fresh);
            let has_no_memory_locks = |leader: &HibernatingLeader| {
                self.concurrency.min_lock_ts(&leader.region.start_key, &leader.region.end_key).is_none()
            };
            let mut leaders = Vec::with_capacity(chunk.len());
            for (region, _) in chunk {
                match hibernating_leader(shard, *region, fresh, oldest_locks.remove(region)).filter(has_no_memory_locks)
                {
                    Some(leader) => leaders.push(leader),
                    None => others.push(*region),
                }
            }
            confirm_and_advance(shard, &leaders, fresh).await;
            executor::yield_now().await;
        }
        others
    }

    /// Scans the locks of `region`, and records if it has none. The result holds until the region applies an entry.
    async fn find_oldest_lock(self: &Rc<Self>, shard: &Shard, region: RegionId) -> Option<ScannedLock> {
        let read = shard.read(&shard.context_of(region)?.0, TimeStamp::MAX).ok()?;
        let start_ts =
            scan_locks(&mut Request::new(self.clone(), None, Tracker::default()), &read, TimeStamp::MAX).await.ok()?;
        if start_ts.is_max() {
            set_lock_free(shard, region, read.applied_index);
            return None;
        }
        Some(ScannedLock { start_ts, applied_index: read.applied_index })
    }
}

async fn confirm_and_advance(shard: &Shard, leaders: &[HibernatingLeader], fresh: TimeStamp) {
    let mut requests: BTreeMap<StoreId, Vec<kv::LeaderInfo>> = BTreeMap::new();
    for leader in leaders {
        leader.followers.iter().for_each(|(_, store)| requests.entry(*store).or_default().push(leader.info));
    }
    let calls = requests.into_iter().map(async |(store, regions)| {
        (store, BTreeSet::from_iter(check_leader(shard, store, kv::CheckLeaderRequest { regions, ts: fresh.0 }).await))
    });
    let confirmed: BTreeMap<StoreId, BTreeSet<u64>> = join_all(calls).await.into_iter().collect();
    for leader in leaders {
        let kv::LeaderInfo { region_id, region_epoch, read_state, .. } = leader.info;
        if leader.is_confirmed(|store| confirmed.get(&store).is_some_and(|regions| regions.contains(&region_id))) {
            let (version, index) =
                (region_epoch.unwrap_or_default().version, read_state.unwrap_or_default().applied_index);
            try_set_resolved_ts(shard, RegionId(region_id), version, index, leader.target);
        }
    }
}
