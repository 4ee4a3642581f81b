//! Imports: replicates the ingestion of staged files. See docs/internals/import.md.
//!
//! `propose` runs on the leader, and waits for a `quorum` to `confirm` the files. `ingest` applies the entry on every
//! replica, and `lost` recovers those that lack its files. `collect` deletes the files that are no longer needed.
//!
//! The public functions may be called on any core.

mod announce;
mod collect;
mod confirm;
pub(crate) mod ingest;
mod lost;
mod mirror_gap;
mod propose;
mod quorum;
mod shared_part;
mod unlogged;
mod visibility;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::RegionId;
use engine::{Engine, EngineError};
use executor::Class;
use mvcc::Cf;
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

pub use announce::{Announced, announce};
pub use collect::collect_if_due;
pub use confirm::confirm;
pub use lost::give_up;
pub use mirror_gap::unmirrored;
pub use propose::{ImportError, ingest, write_versions};
pub use shared_part::SharedPart;
pub use unlogged::{OpenGap, checkpoint_log, unlogged};

use crate::read::wait_for_lease;
use crate::router::core::CoreHost;
use crate::state::{RegionRead, Shard};
use crate::types::RegionError;

/// How long a request waits for its region to finish a migration, an election or a merge.
const TRANSITION_WAIT: Duration = Duration::from_secs(1);

/// How long an import or an admin command waits for the earlier imports of its region.
const IMPORT_WAIT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `work` with the shard of `region`, on that shard's core. Runs it again while the region is in transition.
///
/// # Errors
/// `closed` if the core stopped, perhaps after it started the work.
pub async fn on_shard<T: Send + 'static>(
    host: &CoreHost,
    region: RegionId,
    closed: RegionError,
    work: impl AsyncFnOnce(Rc<Shard>) -> Result<T, RegionError> + Clone + Send + 'static,
) -> Result<T, RegionError> {
    let started = executor::now();
    loop {
        let (core, work) = (host.route(region), work.clone());
        let result = host.run_on(core, async move |host: Rc<CoreHost>| work(host.local(region)?).await).await;
        match result.ok_or_else(|| closed.clone())? {
            Err(RegionError::NeedsReroute(_) | RegionError::Merging(_)) => {}
            Err(RegionError::RegionNotFound(_)) if host.route(region) != core => {}
            result => return result,
        }
        if executor::now().since(started) > TRANSITION_WAIT {
            return Err(RegionError::NotLeader { region, leader: None });
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for a while if `region` is ingesting an import, during which its leader refuses admin commands.
pub(crate) async fn wait_for_import(shard: &Shard, region: RegionId) {
    let deadline = executor::now() + IMPORT_WAIT;
    while shard.peers.find(region).is_ok_and(|peer| peer.has_unfinished_import()) && executor::now() < deadline {
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Returns `region` as its local peer knows it, and an engine that can stage files.
///
/// # Errors
/// [`RegionError::RegionNotFound`] if the node has no such peer.
pub async fn locate(host: &CoreHost, region: RegionId) -> Result<(Arc<metapb::Region>, Engine), RegionError> {
    let find = async move |shard: Rc<Shard>| {
        Ok((shard.region_by_id(region).ok_or(RegionError::RegionNotFound(region))?, shard.ctx.engine.clone()))
    };
    on_shard(host, region, RegionError::Closing, find).await
}

/// Returns an engine that can stage files, for a region that has no local peer; `None` if the node is stopping.
pub async fn any_engine(host: &CoreHost) -> Option<Engine> {
    let first = async |host: Rc<CoreHost>| host.shards().first().map(|shard| shard.ctx.engine.clone());
    host.run_on(base::CoreId(0), first).await?
}

/// Takes a snapshot of the region of `context` under its leader's lease.
///
/// # Errors
/// Those of [`Shard::read`].
pub async fn leader_read(host: &CoreHost, context: kvrpcpb::Context) -> Result<RegionRead, RegionError> {
    let region = RegionId(context.region_id);
    let read = async move |shard: Rc<Shard>| {
        wait_for_lease(&shard, region).await?;
        shard.read(&context, TimeStamp::MAX)
    };
    on_shard(host, region, RegionError::Closing, read).await
}

/// Compacts the engine keys `[start, end)` of all shards of the node, one at a time. An empty bound is open.
///
/// # Errors
/// The first failure of an engine.
pub async fn compact(host: &CoreHost, start: Vec<u8>, end: Vec<u8>) -> Result<(), EngineError> {
    for core in 0..host.node.mailboxes.len() {
        let engines = async |host: Rc<CoreHost>| host.shards().iter().map(|shard| shard.ctx.engine.clone()).collect();
        let engines: Vec<Engine> = host.run_on(base::CoreId(core as u16), engines).await.ok_or(EngineError::Closed)?;
        for (index, engine) in engines.into_iter().enumerate() {
            let (resources, start, end) = (host.node.resources.clone(), start.clone(), end.clone());
            // Spawned, so that the permit is held until the compaction ends even if the caller leaves.
            let task = executor::spawn_local(Class::Background, async move {
                let _permit = loop {
                    if let Some(permit) = resources.storage.try_start_compaction() {
                        break permit;
                    }
                    executor::sleep(TRANSITION_WAIT).await;
                };
                let work = move || Cf::DATA.into_iter().try_for_each(|cf| engine.compact(cf, &start, &end));
                executor::blocking_wait(work).await
            });
            // A drained shard may have been removed meanwhile.
            task.await.or_else(|error| if error == EngineError::Closed && index > 0 { Ok(()) } else { Err(error) })?;
        }
    }
    Ok(())
}
