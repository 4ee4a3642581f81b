//! Resolved timestamps: up to when nothing commits in a region any more (`compat/6-transactions.md`, 6.15).
//!
//! ```text
//!  leader                                                     other stores
//!  lease; max_ts rises to a fresh timestamp; snapshot
//!  the least of that and the starts of all locks  ── CheckLeader: that, applied index ──▶  their peers' safe timestamps
//! ```
//!
//! Who has no lock yet commits above the fresh timestamp; who has one, above its start. Pessimistic locks change nothing before they
//! are prewritten, and shared locks never do.
//! Locks are looked for in each round, where TiKV keeps a table of them: writes pay nothing.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{RegionId, StoreId};
use executor::Class;
use futures_util::future::join_all;
use mvcc::txn::{LockScan, ReadOptions, TimeStamp, Whose};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::CallContext;
use proto::tikvpb::TikvClient;

use crate::TikvService;
use crate::request::Request;
use crate::response::Outcome;
use crate::scan::OldestLock;
use crate::tracker::Ledger;
use shard::{PlantedFault, RegionRead, Resolved, Shard};

/// Regions that are resolved together, and share a call to each store: some hundred microseconds of the core.
const REGIONS_AT_ONCE: usize = 64;
/// How long a store may take to hear it. The next round tells it more.
const TELL_WAIT: Duration = Duration::from_secs(1);

impl TikvService {
    /// Resolves the regions that this core leads, up to `fresh` at most, and tells their other peers. Returns what is known then of
    /// all regions here.
    ///
    /// Cost for each region that it leads: a lease, and a scan of its locks.
    pub async fn resolve(self: &Rc<Self>, fresh: TimeStamp) -> Resolved {
        self.memory.note_allocated(fresh);
        for shard in self.host.shards() {
            let regions: Vec<RegionId> = shard.region_ids();
            for some in regions.chunks(REGIONS_AT_ONCE) {
                let mut news: BTreeMap<StoreId, Vec<kv::LeaderInfo>> = BTreeMap::new();
                let resolved = join_all(some.iter().map(|region| self.resolve_one(&shard, *region, fresh))).await;
                for (info, others) in resolved.into_iter().flatten() {
                    others.into_iter().for_each(|store| news.entry(store).or_default().push(info));
                }
                for (store, regions) in news {
                    tell(&shard, store, kv::CheckLeaderRequest { regions, ts: fresh.0 });
                }
                executor::yield_now().await;
            }
        }
        self.host.shards().iter().flat_map(|shard| shard.resolved()).collect()
    }

    /// Resolves a region: what others are told, and who they are. `None` unless it is served here.
    async fn resolve_one(
        self: &Rc<Self>,
        shard: &Shard,
        region: RegionId,
        fresh: TimeStamp,
    ) -> Option<(kv::LeaderInfo, Vec<StoreId>)> {
        let (context, version) = shard.context_of(region)?;
        let (read, ts) = Request::new(self.clone(), None, Ledger::default()).oldest_lock(&context, fresh).await.ok()?;
        shard.set_resolved_ts(region, version, read.applied_index, ts).await.ok()?;
        let applied_index =
            if shard.config.is_planted(PlantedFault::SafeBeforeApplied) { 0 } else { read.applied_index };
        let info = kv::LeaderInfo {
            region_id: region.0,
            peer_id: context.peer?.id,
            term: read.term,
            region_epoch: read.region.region_epoch,
            read_state: Some(kv::ReadState { applied_index, safe_ts: ts.0 }),
        };
        let stores = read.region.peers.iter().map(|peer| StoreId(peer.store_id));
        Some((info, stores.filter(|store| *store != shard.store).collect()))
    }
}

impl Request {
    /// A leader's view at `ts`, and when the oldest transaction began that has prewritten there, or is about to; `ts` at most.
    async fn oldest_lock(&mut self, context: &Context, ts: TimeStamp) -> Outcome<(RegionRead, TimeStamp)> {
        let read = self.view_at(context, &ReadOptions::of(context, ts.0), Vec::new).await?;
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let start_ts = self.service.memory.oldest(start, end).map_or(ts, |oldest| oldest.min(ts));
        let scan = LockScan::new(Whose::UpTo(start_ts), b"", b"", start, end, 0);
        let oldest = self.walk(&read, OldestLock { scan, start_ts }, 0).await?;
        Ok((read, oldest.start_ts))
    }
}

/// The answer is of no interest: the lease has said who leads.
fn tell(shard: &Shard, store: StoreId, request: kv::CheckLeaderRequest) {
    let channel = shard.outlet.channel(store);
    let call = async move { TikvClient::new(channel.await?).check_leader(CallContext::default(), &request).await.ok() };
    executor::spawn_local(Class::Background, executor::timeout(TELL_WAIT, call));
}
