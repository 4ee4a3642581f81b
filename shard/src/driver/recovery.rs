//! Opens a shard: loads the engine's state, replays the log on top of it, and restores the peers.

use std::path::Path;
use std::rc::Rc;

use base::{PeerId, RegionId, ShardId, StoreId};
use engine::{Engine, EngineError, WriteMode};
use futures_util::future::LocalBoxFuture;
use raftlog::{LifecycleKind, LogConfig, LogCorruption, RaftLog};
use raftstore::{InitError, LogPosition, PeerInit};

use crate::context::ShardContext;
use crate::driver::log_repair::{RepairContext, inspect_corruption};
use crate::driver::raft_loop::RaftLoop;
use crate::driver::replay::{Loaded, OpenError, RecoveringPeer, Replay, load_shard, open_failed};
use crate::gc::worker::GcWorker;
use crate::lifecycle::record::removal_record;
use crate::maintenance::compaction::Maintenance;
use crate::maintenance::encryption::encrypt_plain_ssts;
use crate::maintenance::engine_monitor::watch_engine;
use crate::maintenance::gaps::erase_gaps;
use crate::maintenance::recompression::run_recompression;
use crate::maintenance::scrub::run_scrub;
use crate::peer::{PeerMeta, PeerState, Phase, no_vote_ticks};
use crate::raft::{queue_recovered, retry_on_no_space};
use crate::router::region_map::{Claim, Placement};
use crate::shared::Presence;
use crate::state::{Environment, PeerInput, PeerTable, RunState, Shard};
use crate::types::{InjectedBug, ShardConfig, ShardMetrics, Tombstones, put_event};

/// A recovered shard that does not serve yet.
pub struct Opened {
    /// The shard. Its peers are inactive until [`Opened::start`].
    pub shard: Rc<Shard>,
    /// The regions that it holds, for the region map.
    pub claims: Vec<Claim>,
    /// Its tombstones, for the region map.
    pub tombstones: Tombstones,
    /// The corruption found in its log, if any.
    pub corruption: Option<LogCorruption>,
    /// Peers that only the corrupt log knows. Their votes and entries may be lost, so they must not be recreated.
    pub lost: Vec<(RegionId, PeerId)>,
    /// Number of replayed entries.
    pub replayed: u64,
    log: RaftLog,
    ahead_of: Option<u64>,
}

impl Opened {
    /// Erases the regions in `erase`, which the region map assigned to other shards, and all data outside any region.
    /// Then starts the Raft loop and the background tasks, and activates the peers.
    ///
    /// # Errors
    /// [`OpenError::Engine`] if the engine fails.
    pub fn start(self, erase: &[RegionId]) -> LocalBoxFuture<'_, Result<Rc<Shard>, OpenError>> {
        Box::pin(async move {
            let Opened { shard, log, corruption, ahead_of, .. } = self;
            let engine_failed = |error: EngineError| OpenError::Engine { shard: shard.ctx.id, why: error.to_string() };
            let mut batch = shard.ctx.engine.batch();
            let removed: Vec<PeerState> = erase.iter().filter_map(|region| shard.peers.remove(*region)).collect();
            if corruption.is_some() {
                executor::spawn_local(executor::Class::Raft, RaftLoop::run(shard.clone(), log, ahead_of));
                return Ok(shard);
            }
            if !removed.is_empty() {
                // As after a migration, the engine must be flushed before the log drops the entries.
                let engine = shard.ctx.engine.clone();
                retry_on_no_space(move || engine.flush()).await.map_err(engine_failed)?;
                for peer in &removed {
                    let record = removal_record(shard.peers.next_event(), LifecycleKind::MigratedOut, &peer.meta);
                    log.append(record).map_err(|error| open_failed(shard.ctx.id, &error))?;
                }
                log.commit().await.map_err(|error| open_failed(shard.ctx.id, &error))?;
                put_event(&mut batch, shard.peers.last_event());
            }
            removed.iter().for_each(|peer| peer.meta.erase(&mut batch));
            erase_gaps(&shard, &mut batch);
            if batch.count() > 0 {
                let engine = shard.ctx.engine.clone();
                let write = move || engine.write(batch, WriteMode::Blocking);
                let written = executor::blocking(executor::Class::Background, write).await;
                written.map_err(|error| engine_failed(error.into()))?;
                // Without a flush, a replay of the erased peers' entries would bring their data back.
                let engine = shard.ctx.engine.clone();
                retry_on_no_space(move || engine.flush()).await.map_err(engine_failed)?;
            }
            let regions: Vec<RegionId> = shard.region_ids();
            if shard.ctx.resources.log_loss.is_open() {
                let mut peers = shard.peers.borrow_mut();
                peers
                    .values_mut()
                    .filter(|it| it.raft.is_sole_voter())
                    .for_each(|it| it.repair.was_alone_at_loss = true);
            }
            if log.encryption().is_enabled() {
                executor::spawn_local(executor::Class::Background, encrypt_plain_ssts(shard.clone()));
            }
            executor::spawn_local(executor::Class::Raft, RaftLoop::run(shard.clone(), log, ahead_of));
            executor::spawn_local(executor::Class::Background, GcWorker::new(shard.clone()).run());
            executor::spawn_local(executor::Class::Background, Maintenance::new(shard.clone()).run());
            executor::spawn_local(executor::Class::Background, watch_engine(shard.clone()));
            executor::spawn_local(executor::Class::Background, run_scrub(shard.clone()));
            executor::spawn_local(executor::Class::Background, run_recompression(shard.clone()));
            for region in regions {
                shard.inbox.push(PeerInput::Activate(region));
            }
            Ok(shard)
        })
    }
}

/// Opens shard `id` of `store` on `engine`, with its log in `log_dir` and its snapshot SSTs in `snap_dir`.
///
/// A corrupt log leaves the shard unmodified, with the engine's peers closed. See [`crate::inspect_corruption`].
#[allow(clippy::too_many_arguments, reason = "the parts of a shard, passed once")]
pub fn open<'a>(
    id: ShardId,
    store: StoreId,
    engine: Engine,
    log_dir: &'a Path,
    snap_dir: &'a Path,
    config: ShardConfig,
    log_config: LogConfig,
    environment: Environment,
    seed: u64,
) -> LocalBoxFuture<'a, Result<Opened, OpenError>> {
    open_or_rebuild(
        id,
        store,
        engine,
        log_dir,
        snap_dir,
        config,
        log_config,
        environment,
        seed,
        Box::pin(async { false }),
    )
}

/// Like [`open`], but awaits `may_rebuild` if the log is corrupt. If that is true, the log is made writable, and its
/// peers stay closed until snapshots replace them. The node must then have recorded a [`LogLoss`](crate::LogLoss).
#[allow(clippy::too_many_arguments, reason = "the parts of a shard, passed once")]
pub fn open_or_rebuild<'a>(
    id: ShardId,
    store: StoreId,
    engine: Engine,
    log_dir: &'a Path,
    snap_dir: &'a Path,
    config: ShardConfig,
    log_config: LogConfig,
    environment: Environment,
    seed: u64,
    may_rebuild: LocalBoxFuture<'a, bool>,
) -> LocalBoxFuture<'a, Result<Opened, OpenError>> {
    Box::pin(async move {
        let load =
            || load_shard(id, store, &engine, log_dir, snap_dir, log_config.clone(), config.testing.injected_bug);
        let mut loaded = load().await?;
        if let Some(corruption) = loaded.corruption.clone()
            && may_rebuild.await
        {
            let LogCorruption { evidence, peers } = corruption;
            tracing::error!(shard = id.0, ?evidence, "the Raft log is corrupt, so other replicas rebuild this shard's");
            base::rare::reached("corrupt log rebuilt");
            drop(loaded);
            // No peer gets a tombstone, and none is reopened.
            let context = RepairContext { elsewhere: peers.into_iter().collect(), shared: vec![Default::default()] };
            inspect_corruption(id, store, &engine, log_dir, snap_dir, log_config.clone(), Some(&context)).await?;
            loaded = load().await?;
        }
        let Loaded { log, mut replay, lifecycle, last_logged, corruption, ahead_of } = loaded;
        replay.batch_bytes = config.replay_batch_bytes;
        if corruption.is_none() {
            replay.run(lifecycle).await?;
            remove_snapshot_ssts(id, &engine, snap_dir).await?;
        }
        let Replay { peers, tombstones, last_event, replayed, logged, .. } = replay;
        let lost = match corruption {
            Some(_) => logged.iter().map(|(region, peer)| (*region, peer.peer)).collect(),
            None => Vec::new(),
        };
        // An uninitialized peer that has voted has no entries, and a split may still create it.
        for (region, peer) in logged.iter().filter(|(_, peer)| corruption.is_some() && peer.truncated.index > 0) {
            environment.resources.peers.record(*region, peer.peer, Presence::Lost);
        }
        let claims = peers.values().map(|peer| claim(id, &peer.meta)).collect();
        let gc = (!config.is_injected(InjectedBug::GcOvertakesFlashback)).then(|| engine.gc_context());
        let table =
            PeerTable::new(tombstones.clone(), last_event.max(last_logged), gc, environment.resources.peers.clone());
        for (region, peer) in peers {
            let peer = RecoveringPeer { is_corrupt: peer.is_corrupt || corruption.is_some(), ..peer };
            let peer = restore_peer(peer, &config, seed)
                .map_err(|error| OpenError::Inconsistent { shard: id, why: format!("region {region}: {error}") })?;
            table.insert(peer);
        }
        queue_recovered(&config, &table);
        let Environment { transport, on_event, resources, latches } = environment;
        let (snap_dir, metrics, links) = (snap_dir.to_owned(), ShardMetrics::default(), Default::default());
        let ctx = ShardContext {
            id,
            store,
            engine,
            settings: Rc::new(config.clone()).into(),
            config,
            snap_dir,
            metrics,
            transport,
            resources,
            on_event,
            seed,
            links,
            follower_limits: Default::default(),
            verdicts: Default::default(),
        };
        let shard = Rc::new(Shard::new(ctx, table, RunState::new(corruption.is_some()), latches));
        Ok(Opened { shard, claims, tombstones, corruption, lost, replayed, log, ahead_of })
    })
}

/// Removes leftover snapshot SSTs. After the replay, every ingestion that needed them is durable.
async fn remove_snapshot_ssts(shard: ShardId, engine: &Engine, dir: &Path) -> Result<(), OpenError> {
    let (engine, dir) = (engine.clone(), dir.to_owned());
    let work = move || engine.external_ssts(&dir)?.iter().try_for_each(|sst| engine.remove_external_sst(sst));
    executor::blocking(executor::Class::Background, work)
        .await
        .map_err(|error: EngineError| OpenError::Engine { shard, why: error.to_string() })
}

/// Describes a recovered peer for the region map, which picks one copy if several shards hold the region.
fn claim(shard: ShardId, meta: &PeerMeta) -> Claim {
    Claim {
        region: meta.region_id(),
        peer: meta.peer_id(),
        placement: Placement {
            shard,
            migration_number: meta.migration_number,
            version: meta.version(),
            start: meta.region.start_key.clone(),
            end: meta.region.end_key.clone(),
            bytes: meta.approximate_bytes,
        },
    }
}

/// Creates the Raft node of a recovered peer. Entries that were not replayed are applied when Raft commits them.
fn restore_peer(recovering: RecoveringPeer, config: &ShardConfig, seed: u64) -> Result<PeerState, InitError> {
    let RecoveringPeer { meta, entries, hard_state, is_corrupt } = recovering;
    let applied = LogPosition { index: meta.applied_index, term: meta.applied_term };
    let mut init = PeerInit {
        seed,
        hard_state,
        truncated: applied,
        applied,
        entries: entries.into(),
        no_vote_ticks: no_vote_ticks(config),
        ..PeerInit::for_new_region((*meta.region).clone(), meta.peer)
    };
    if is_corrupt {
        // A corrupt peer keeps only its term and vote.
        init.entries.clear();
        init.hard_state.commit = meta.applied_index;
    }
    let raft = raftstore::Peer::new(init, &config.raft)?;
    Ok(PeerState::new(meta, raft, if is_corrupt { Phase::Corrupt } else { Phase::Serving }))
}
