//! Advances each region's resolved timestamp, at or below which no further transaction commits.
//!
//! ```text
//!  leader                                                                                  other stores
//!  check the lease, raise max_ts to a fresh ts, take a snapshot
//!  resolved = min(fresh ts, start_ts of locks) ── CheckLeader: resolved, applied index ──▶ advance safe timestamps
//! ```
//!
//! A transaction without locks commits above the fresh timestamp, and one with locks above its `start_ts`. Pessimistic
//! and shared locks change no data and are ignored. Each round scans the locks, whereas TiKV tracks them in a table, so
//! writes pay nothing.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{RegionId, StoreId};
use executor::Class;
use futures_util::future::join_all;
use mvcc::txn::{LockFilter, LockScan, TimeStamp};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::CallContext;
use proto::tikvpb::TikvClient;

use crate::TikvService;
use crate::request::Request;
use crate::request::scan::OldestLock;
use crate::types::response::Outcome;
use crate::types::tracker::Tracker;
use shard::read::Leaders;
use shard::{InjectedBug, RegionRead, ResolvedTimestamps, Shard};

/// Regions that are resolved together and share one RPC to each store. A batch takes a few hundred microseconds.
const REGIONS_PER_BATCH: usize = 64;
/// Timeout of a `CheckLeader` RPC. The next round supersedes a lost one.
const CHECK_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl TikvService {
    /// Advances the resolved timestamps of the regions that this core leads, to at most `fresh`, and sends them to the
    /// other peers. Returns a summary of all regions on this core.
    ///
    /// Each led region that is awake costs a lease check and a scan of its locks.
    pub async fn resolve(self: &Rc<Self>, fresh: TimeStamp) -> ResolvedTimestamps {
        self.concurrency.clock.record(fresh);
        for shard in self.host.shards() {
            let Leaders { awake, hibernating } = shard::read::leaders(&shard).await;
            let mut others = self.resolve_hibernating(&shard, &hibernating, fresh).await;
            let asleep = self.resolve_if_awake(&shard, &awake, fresh).await;
            let unchecked: Vec<_> = asleep.into_iter().map(|region| (region, false)).collect();
            others.extend(self.resolve_hibernating(&shard, &unchecked, fresh).await);
            for batch in others.chunks(REGIONS_PER_BATCH) {
                self.resolve_batch(&shard, batch, fresh).await;
            }
        }
        let mut resolved = ResolvedTimestamps::new();
        for shard in self.host.shards() {
            shard::read::resolved_timestamps(&shard, &mut resolved).await;
        }
        resolved
    }

    /// Like [`resolve`](Self::resolve), but skips the regions that hibernate.
    pub async fn resolve_awake(self: &Rc<Self>, fresh: TimeStamp) {
        self.concurrency.clock.record(fresh);
        for shard in self.host.shards() {
            self.resolve_if_awake(&shard, &shard::read::awake_leaders(&shard), fresh).await;
        }
    }

    /// Resolves those of `regions` that are still awake at their turn. Returns the others, which it would wake again.
    async fn resolve_if_awake(self: &Rc<Self>, shard: &Shard, regions: &[RegionId], fresh: TimeStamp) -> Vec<RegionId> {
        let mut asleep = Vec::new();
        for batch in regions.chunks(REGIONS_PER_BATCH) {
            let (awake, others): (Vec<RegionId>, Vec<RegionId>) =
                batch.iter().partition(|region| shard::read::is_awake(shard, **region));
            asleep.extend(others);
            self.resolve_batch(shard, &awake, fresh).await;
        }
        asleep
    }

    /// Resolves `regions` under their leases, which wakes those that hibernate.
    async fn resolve_batch(self: &Rc<Self>, shard: &Shard, regions: &[RegionId], fresh: TimeStamp) {
        let mut updates: BTreeMap<StoreId, Vec<kv::LeaderInfo>> = BTreeMap::new();
        let resolved = join_all(regions.iter().map(|region| self.resolve_region(shard, *region, fresh))).await;
        for (info, others) in resolved.into_iter().flatten() {
            others.into_iter().for_each(|store| updates.entry(store).or_default().push(info));
        }
        for (store, regions) in updates {
            // The lease has already confirmed the leadership, so the response is ignored.
            let call = check_leader(shard, store, kv::CheckLeaderRequest { regions, ts: fresh.0 });
            executor::spawn_local(Class::Background, call);
        }
        executor::yield_now().await;
    }

    /// Resolves one region. Returns the update and the stores to send it to, or `None` if this peer does not serve it.
    async fn resolve_region(
        self: &Rc<Self>,
        shard: &Shard,
        region: RegionId,
        fresh: TimeStamp,
    ) -> Option<(kv::LeaderInfo, Vec<StoreId>)> {
        let (context, version) = shard.context_of(region)?;
        let (read, ts) = oldest_lock(&mut Request::new(self.clone(), None, Tracker::default()), shard, &context, fresh)
            .await
            .ok()?;
        shard::read::set_resolved_ts(shard, region, version, read.applied_index, ts).await.ok()?;
        let applied_index =
            if shard.ctx.config.is_injected(InjectedBug::SafeTsIgnoresAppliedIndex) { 0 } else { read.applied_index };
        let info = kv::LeaderInfo {
            region_id: region.0,
            peer_id: context.peer?.id,
            term: read.term,
            region_epoch: read.region.region_epoch,
            read_state: Some(kv::ReadState { applied_index, safe_ts: ts.0 }),
        };
        let stores = read.region.peers.iter().map(|peer| StoreId(peer.store_id));
        Some((info, stores.filter(|store| *store != shard.ctx.store).collect()))
    }
}

/// Returns a leader snapshot, and the minimum of `ts` and the `start_ts` of all prewrite locks and memory locks.
async fn oldest_lock(
    request: &mut Request,
    shard: &Shard,
    context: &Context,
    ts: TimeStamp,
) -> Outcome<(RegionRead, TimeStamp)> {
    shard::read::confirm_leadership(shard, RegionId(context.region_id)).await?;
    let read = shard.read(context, ts)?;
    request.service.concurrency.update_max_ts(ts);
    let (start, end) = (&read.region.start_key, &read.region.end_key);
    let start_ts = request.service.concurrency.min_lock_ts(start, end).map_or(ts, |oldest| oldest.min(ts));
    let oldest = scan_locks(request, &read, start_ts).await?;
    Ok((read, oldest))
}

/// Returns the minimum of `start_ts` and that of all prewrite locks in `read`.
pub(super) async fn scan_locks(request: &mut Request, read: &RegionRead, start_ts: TimeStamp) -> Outcome<TimeStamp> {
    let scan = LockScan::new(LockFilter::UpTo(start_ts), b"", b"", &read.region.start_key, &read.region.end_key, 0);
    Ok(request.run_scan(read, OldestLock { scan, start_ts }, 0).await?.start_ts)
}

/// Sends `request` to `store`. Returns the regions whose peers there follow the given leaders; none after a failure.
pub(super) fn check_leader(
    shard: &Shard,
    store: StoreId,
    request: kv::CheckLeaderRequest,
) -> impl Future<Output = Vec<u64>> + use<> {
    let channel = shard.ctx.transport.channel(store);
    let cx = CallContext::with_deadline(executor::now() + CHECK_LEADER_TIMEOUT);
    let call = async move { TikvClient::new(channel.await?).check_leader(cx, &request).await.ok() };
    async move {
        let response = executor::timeout(CHECK_LEADER_TIMEOUT, call).await.ok().flatten();
        response.map_or_else(Vec::new, |response| response.regions)
    }
}
