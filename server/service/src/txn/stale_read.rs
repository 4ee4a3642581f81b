//! Stale reads: reads at a past timestamp on any peer, usually without contacting the leader.
//!
//! A peer gets a read index for the whole region at a timestamp and applies up to it. After that, only transactions
//! whose locks the peer has can commit at or below that timestamp, which becomes the peer's *safe timestamp*. Reads up
//! to it are served locally; reads above it ask the leader. While a region has stale reads, its safe timestamp advances
//! to a PD timestamp once a second.
//!
//! Clients derive the timestamp of a stale read from their own clocks. A read at a timestamp that PD has not allocated
//! yet gets `DataIsNotReady`. Serving it would raise `max_ts` above PD's clock. An async commit or 1PC could then get a
//! commit timestamp above the `start_ts` of a transaction that begins later, which would miss that commit.
//!
//! A peer has no safe timestamp after a restart, split, merge or migration.
//!
//! Without readers, the safe timestamp follows `resolved_ts`, which advances less often and stops at the oldest lock.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use mvcc::txn::{ReadOptions, TimeStamp};
use proto::kvrpcpb::{self as kv, Context};

use super::fault::has_bug;
use super::replica_read::request_read_index;
use crate::TikvService;
use crate::request::Request;
use crate::state::pd_clock::{PD_TIMEOUT, SHORT_PD_TIMEOUT};
use crate::types::response::{CommandError, Outcome};
use shard::read::{read_applied, remote_leader, safe_ts};
use shard::{InjectedBug, RegionError, RegionRead, Shard};

/// Interval at which safe timestamps advance.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a region's safe timestamp keeps advancing after its last stale read.
const ACTIVE_FOR: Duration = Duration::from_secs(30);
/// Maximum number of regions per core whose safe timestamps advance. Reads of other regions ask the leader.
const REGIONS_MAX: usize = 10_000;

/// A region's resolved timestamp, as its leader sent it with CheckLeader.
struct LeaderReadState {
    shard: Rc<Shard>,
    region: RegionId,
    version: u64,
    applied_index: u64,
    ts: TimeStamp,
}

/// Checks that a read at `ts` may raise `max_ts`, on this core or at the leader. A stale read fails with
/// `DataIsNotReady` if PD has not allocated `ts` yet, or if PD is unreachable and cannot confirm that it has.
pub(super) async fn admit_read(request: &mut Request, context: &Context, ts: TimeStamp) -> Outcome<()> {
    let service = request.service.clone();
    let (concurrency, host) = (&service.concurrency, &service.host);
    if !context.stale_read || has_bug(request, context, InjectedBug::StaleReadRaisesMaxTs) {
        return Ok(concurrency.validate_ts(host, ts).await?);
    }
    let (shard, region) = (request.shard(context)?, RegionId(context.region_id));
    if ts.is_max() || ts <= safe_ts(&shard, region) {
        return Ok(());
    }
    let is_leader = remote_leader(&shard, context)?.is_none();
    let raises_nothing = is_leader && ts <= concurrency.max_ts();
    if raises_nothing
        || concurrency.clock.confirm(host, ts, SHORT_PD_TIMEOUT).await.is_ok_and(|allocated| ts <= allocated)
    {
        return Ok(());
    }
    let peer = context.peer.map_or(0, |peer| peer.id).into();
    Err(RegionError::DataIsNotReady { region, peer }.into())
}

/// Takes a snapshot for a stale read of `ranges`. Returns `None` at the leader, which serves it as a normal read.
pub(super) async fn stale_snapshot(
    request: &mut Request,
    context: &Context,
    options: &ReadOptions,
    ranges: impl FnOnce() -> Vec<kv::KeyRange>,
) -> Outcome<Option<RegionRead>> {
    let shard = request.shard(context)?;
    let region = RegionId(context.region_id);
    let leader = remote_leader(&shard, context);
    if matches!(leader, Ok(None)) {
        return Ok(None);
    }
    if !options.ts.is_max() {
        mark_active(&request.service, region);
    }
    let safe_ts = safe_ts(&shard, region);
    if safe_ts >= options.ts && request.service.host.node.resources.mirror.is_final(safe_ts) {
        return Ok(Some(read_applied(&shard, context, 0, options.ts).await?));
    }
    let Some(leader) = leader? else { return Ok(None) };
    let index = request_read_index(&shard, leader, context, options.ts, ranges()).await?;
    Ok(Some(read_applied(&shard, context, index, options.ts).await?))
}

impl TikvService {
    /// Returns the lowest safe timestamp of this core's peers that overlap the encoded range `[start, end)`.
    pub fn min_safe_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        self.host.shards().iter().filter_map(|shard| shard::read::min_safe_ts(shard, start, end)).min()
    }

    /// Returns the regions of `leaders` whose peers on this core agree on the leader, term and epoch. Each such peer
    /// adopts the leader's resolved timestamp once it reaches the leader's applied index.
    pub fn confirm_leaders(self: &Rc<Self>, leaders: &[kv::LeaderInfo]) -> Vec<u64> {
        let (mut confirmed, mut states) = (Vec::new(), Vec::new());
        for leader in leaders {
            let region = RegionId(leader.region_id);
            let Ok(shard) = self.host.local(region) else { continue };
            let Some(version) = shard::read::version_if_following(&shard, leader) else { continue };
            confirmed.push(leader.region_id);
            if let Some(kv::ReadState { applied_index, safe_ts: ts @ 1.. }) = leader.read_state
                && !TimeStamp(ts).is_max()
            {
                states.push(LeaderReadState { shard, region, version, applied_index, ts: TimeStamp(ts) });
            }
        }
        if !states.is_empty() {
            executor::spawn_local(Class::Background, self.clone().adopt_resolved_ts(states));
        }
        confirmed
    }

    /// Adopts the leaders' resolved timestamps. Ignores one that PD has not allocated yet, because no correct leader
    /// sends it. If PD is unreachable, accepts those within the allowed drift of PD's clock.
    async fn adopt_resolved_ts(self: Rc<Self>, states: Vec<LeaderReadState>) {
        let highest = states.iter().map(|state| state.ts).max().unwrap_or_default();
        let allocated = self.concurrency.clock.confirm(&self.host, highest, SHORT_PD_TIMEOUT).await;
        for LeaderReadState { shard, region, version, applied_index, ts } in states {
            let is_valid =
                allocated.as_ref().map_or_else(|_| self.concurrency.clock.is_plausible(ts), |newest| ts <= *newest);
            if is_valid && !shard::read::try_set_resolved_ts(&shard, region, version, applied_index, ts) {
                executor::spawn_local(Class::Background, async move {
                    // After a failure the next round brings a newer one.
                    let _ = shard::read::set_resolved_ts(&shard, region, version, applied_index, ts).await;
                });
            }
        }
    }
}

/// Keeps the region's safe timestamp advancing for [`ACTIVE_FOR`].
fn mark_active(service: &Rc<TikvService>, region: RegionId) {
    let stale = &service.stale_reads;
    let mut active = stale.active.borrow_mut();
    if active.len() < REGIONS_MAX || active.contains_key(&region) {
        active.insert(region, executor::now());
    }
    if !stale.is_running.replace(true) {
        let service = service.clone();
        executor::spawn_local(Class::Background, async move {
            while advance_all(&service).await {
                executor::sleep(ADVANCE_INTERVAL).await;
            }
            service.stale_reads.is_running.set(false);
        });
    }
}

/// Advances the safe timestamps of all active regions. Returns false if there are none.
async fn advance_all(service: &Rc<TikvService>) -> bool {
    let now = executor::now();
    service.stale_reads.active.borrow_mut().retain(|_, last| now.since(*last) < ACTIVE_FOR);
    let regions: Vec<RegionId> = service.stale_reads.active.borrow().keys().copied().collect();
    if regions.is_empty() {
        return false;
    }
    let Ok(ts) = service.concurrency.clock.fetch(&service.host, PD_TIMEOUT).await else { return true };
    for region in regions {
        let Ok(shard) = service.host.local(region) else { continue };
        executor::spawn_local(Class::Background, async move {
            // After a failure, the next round tries again.
            let _ = advance_region(&shard, region, ts).await;
        });
        executor::yield_now().await;
    }
    true
}

async fn advance_region(shard: &Rc<Shard>, region: RegionId, ts: TimeStamp) -> Outcome<()> {
    let Some((context, version)) = shard.context_of(region) else { return Ok(()) };
    let Some(leader) = remote_leader(shard, &context)? else { return Ok(()) };
    let request_index = || request_read_index(shard, leader, &context, ts, vec![kv::KeyRange::default()]);
    let index = match request_index().await {
        // A memory lock blocked the request: a busy region always has a commit in flight. The request has raised the
        // leader's `max_ts`, so later commits are above `ts` and do not block a second request.
        Err(CommandError::Key(_)) => {
            executor::sleep(ADVANCE_INTERVAL / 10).await;
            request_index().await?
        }
        response => response?,
    };
    shard::read::set_safe_ts(shard, region, version, index, ts).await?;
    Ok(())
}
