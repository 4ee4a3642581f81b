//! Stale reads: reads of the past at any peer, most of them without a word to the leader.
//!
//! Once a peer has asked its leader for a read of the whole region at a timestamp, and has applied what it was told, nothing
//! commits at or below that timestamp any more but what has locks here. So every read up to there is served here alone: that
//! is the peer's *safe timestamp*. While a region is read so, it is moved on once a second, to a timestamp of the placement
//! driver. A read above it asks the leader.
//!
//! Clients compute the timestamp of a stale read from their own clocks. One that PD has not allocated yet gets DataIsNotReady:
//! serving it would raise `max_ts`, and commits would then lie above the start of later transactions.
//!
//! A peer that begins to follow anew (a restart, a split, a merge, a move) has none.
//!
//! Without any reader it moves on as well, but seldom, and no further than the oldest lock: by what leaders tell (`resolved.rs`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use executor::Class;
use mvcc::txn::{ReadOptions, TimeStamp};
use proto::kvrpcpb::{self as kv, Context};

use super::replica_read::ask_leader;
use crate::TikvService;
use crate::request::Request;
use crate::response::{Outcome, Refusal};
use shard::{PlantedFault, RegionError, RegionRead, Shard};

/// How often safe timestamps move on.
const PERIOD: Duration = Duration::from_secs(1);
/// For how long a region's does so after its last stale read.
const WANTED_FOR: Duration = Duration::from_secs(30);
/// Regions of a core whose safe timestamps are kept; reads of others ask their leaders.
const REGIONS_MAX: usize = 10_000;

/// The regions of one core that are read in the past, and when they last were.
#[derive(Default)]
pub(crate) struct StaleReads {
    wanted: RefCell<BTreeMap<RegionId, Instant>>,
    is_running: Cell<bool>,
}

/// A region's resolved timestamp, as its leader sent it with CheckLeader.
struct Told {
    shard: Rc<Shard>,
    region: RegionId,
    version: u64,
    applied_index: u64,
    ts: TimeStamp,
}

impl Request {
    /// Checks that a read at `ts` may raise `max_ts`, here or at the leader.
    ///
    /// # Errors
    /// [`RegionError::DataIsNotReady`] for a stale read that is ahead of PD, or may be while PD does not answer.
    pub(super) async fn admit_read(&mut self, context: &Context, ts: TimeStamp) -> Outcome<()> {
        let service = self.service.clone();
        let (memory, host) = (&service.memory, &service.host);
        if !context.stale_read || self.is_planted(context, PlantedFault::StaleReadRaisesMaxTs) {
            return Ok(memory.allow(host, ts).await?);
        }
        let (shard, region) = (self.shard(context)?, RegionId(context.region_id));
        if ts.is_max() || ts <= shard.safe_ts(region) {
            return Ok(());
        }
        let leads = shard.leader_beside(context)?.is_none();
        let raises_nothing = leads && ts <= memory.max_ts();
        if raises_nothing || memory.allocated(host, ts).await.is_ok_and(|allocated| ts <= allocated) {
            return Ok(());
        }
        let peer = context.peer.map_or(0, |peer| peer.id).into();
        Err(RegionError::DataIsNotReady { region, peer }.into())
    }

    /// A view for a stale read of `ranges`; `None` at the leader, which reads as always.
    pub(super) async fn view_of_past(
        &mut self,
        context: &Context,
        options: &ReadOptions,
        ranges: impl FnOnce() -> Vec<kv::KeyRange>,
    ) -> Outcome<Option<RegionRead>> {
        let shard = self.shard(context)?;
        let region = RegionId(context.region_id);
        let leader = shard.leader_beside(context);
        if matches!(leader, Ok(None)) {
            return Ok(None);
        }
        if !options.ts.is_max() {
            want(&self.service, region);
        }
        if shard.safe_ts(region) >= options.ts {
            return Ok(Some(shard.read_applied(context, 0, options.ts).await?));
        }
        let Some(leader) = leader? else { return Ok(None) };
        let index = ask_leader(&shard, leader, context, options.ts, ranges()).await?;
        Ok(Some(shard.read_applied(context, index, options.ts).await?))
    }
}

impl TikvService {
    /// The lowest safe timestamp of this core's peers that have keys of encoded `[start, end)`.
    pub fn least_safe_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        self.host.shards().iter().filter_map(|shard| shard.least_safe_ts(start, end)).min()
    }

    /// The regions of `leaders` whose peers on this core see the same leader in the same term and epoch. Those take over up to when
    /// it says that nothing will change any more, once they have applied as much as it had.
    pub fn confirm_leaders(self: &Rc<Self>, leaders: &[kv::LeaderInfo]) -> Vec<u64> {
        let (mut confirmed, mut states) = (Vec::new(), Vec::new());
        for leader in leaders {
            let region = RegionId(leader.region_id);
            let Ok(shard) = self.host.local(region) else { continue };
            let Some(version) = shard.version_under(leader) else { continue };
            confirmed.push(leader.region_id);
            if let Some(kv::ReadState { applied_index, safe_ts: ts @ 1.. }) = leader.read_state
                && !TimeStamp(ts).is_max()
            {
                states.push(Told { shard, region, version, applied_index, ts: TimeStamp(ts) });
            }
        }
        if !states.is_empty() {
            executor::spawn_local(Class::Background, self.clone().take_over(states));
        }
        confirmed
    }

    /// Takes over resolved timestamps, except those ahead of PD, which no leader sends. Without PD, plausible ones are trusted.
    async fn take_over(self: Rc<Self>, states: Vec<Told>) {
        let highest = states.iter().map(|told| told.ts).max().unwrap_or_default();
        let allocated = self.memory.allocated(&self.host, highest).await;
        for Told { shard, region, version, applied_index, ts } in states {
            if allocated.as_ref().map_or_else(|_| self.memory.is_plausible(ts), |allocated| ts <= *allocated) {
                executor::spawn_local(Class::Background, async move {
                    // After a failure the next round brings a newer one.
                    let _ = shard.set_resolved_ts(region, version, applied_index, ts).await;
                });
            }
        }
    }
}

/// Has the safe timestamp of a region move on for a while.
fn want(service: &Rc<TikvService>, region: RegionId) {
    let stale = &service.stale;
    let mut wanted = stale.wanted.borrow_mut();
    if wanted.len() < REGIONS_MAX || wanted.contains_key(&region) {
        wanted.insert(region, executor::now());
    }
    if !stale.is_running.replace(true) {
        let service = service.clone();
        executor::spawn_local(Class::Background, async move {
            while move_on(&service).await {
                executor::sleep(PERIOD).await;
            }
            service.stale.is_running.set(false);
        });
    }
}

/// Moves all safe timestamps on that are wanted; false if there are none.
async fn move_on(service: &Rc<TikvService>) -> bool {
    let now = executor::now();
    service.stale.wanted.borrow_mut().retain(|_, last| now.since(*last) < WANTED_FOR);
    let regions: Vec<RegionId> = service.stale.wanted.borrow().keys().copied().collect();
    if regions.is_empty() {
        return false;
    }
    let Ok(ts) = service.memory.timestamp(&service.host).await else { return true };
    for region in regions {
        let Ok(shard) = service.host.local(region) else { continue };
        executor::spawn_local(Class::Background, async move {
            // The next one may get further.
            let _ = move_one_on(&shard, region, ts).await;
        });
        executor::yield_now().await;
    }
    true
}

async fn move_one_on(shard: &Rc<Shard>, region: RegionId, ts: TimeStamp) -> Outcome<()> {
    let Some((context, version)) = shard.context_of(region) else { return Ok(()) };
    let Some(leader) = shard.leader_beside(&context)? else { return Ok(()) };
    let ask = || ask_leader(shard, leader, &context, ts, vec![kv::KeyRange::default()]);
    let index = match ask().await {
        // A busy region always has a commit on its way. Those that begin after the first question lie above `ts`.
        Err(Refusal::Key(_)) => {
            executor::sleep(PERIOD / 10).await;
            ask().await?
        }
        answer => answer?,
    };
    shard.set_safe_ts(region, version, index, ts).await?;
    Ok(())
}
