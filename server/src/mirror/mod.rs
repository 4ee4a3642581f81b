//! The node's part in a mirror: it follows the cluster's role, and records the gaps of a primary.
//!
//! The role changes by a push, so an open node polls rarely. It reads the record before it accepts connections.

pub(crate) mod gaps;
mod lost_record;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::KeyRange;
use base::{CoreId, Instant, TimeStamp};
use bytes::Bytes;
use pd_client::{MirrorHole, MirrorRecord, MirrorRole, StoredRange};
use shard::{Access, CoreHost, Hole, InjectedBug, MirrorView};

use crate::Node;
use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// The interval of polls on a node that is not open. Reads of the latest data are older by up to this much.
const CLOSED_INTERVAL: Duration = Duration::from_millis(100);
const OPEN_INTERVAL: Duration = Duration::from_secs(5);
/// The least pause between polls, however many reads wait for the frontier.
const POLL_PAUSE: Duration = Duration::from_millis(2);
/// A store with less than this share of its disk free ends the GC hold of a mirror that is behind.
const FREE_SHARE_MIN: f64 = 0.1;
/// The lag from which it does, unless an eighth of the hold is less. GC would keep as much without a mirror.
const HARMLESS_LAG: Duration = Duration::from_secs(600);

/// Reads the record from PD, and publishes it to all cores.
pub(crate) async fn reload(coordinator: &Coordinator) -> Result<(), NodeError> {
    let (state, pd, host) = (&coordinator.mirror, coordinator.pd()?, coordinator.host()?);
    let _turn = state.reading.lock().await;
    let read_at = executor::now();
    let found = Box::pin(pd.poll_mirror_record()).await.map_err(pd_error)?;
    let known = state.record();
    if let Some(known) =
        known.as_ref().filter(|known| known.generation > found.as_ref().map_or(0, |found| found.generation))
    {
        Box::pin(lost_record::restore(&pd, known, found)).await.map_err(pd_error)?;
        return Err(NodeError::Pd("PD had lost the mirror's record".into()));
    }
    let Some(record) = found else { return Ok(()) };
    if host.node.resources.mirror.frontier().is_some() && !record.is_standby() {
        // PD's timestamps have jumped above those of the former primary.
        for core in 0..host.node.mailboxes.len() {
            host.run_on(CoreId(core as u16), async |host: Rc<CoreHost>| host.invalidate_all_timestamps()).await;
        }
    }
    let mut view = view_of(&record, read_at);
    let has_bug = |bug| host.shards().iter().any(|shard| shard.ctx.config.is_injected(bug));
    if view.access == Access::Fenced && record.fence_ms > 0 && has_bug(InjectedBug::MirrorFenceAdmitsWrites) {
        view.access = Access::Open;
    }
    view.is_mirrored &= !has_bug(InjectedBug::MirrorOmitsGaps);
    host.node.resources.mirror.publish(view);
    if known.is_none_or(|known| known.generation != record.generation) {
        tracing::info!(role = %record.role, record.generation, "the cluster has this role in its mirror");
        state.changed_at.set(read_at);
        state.wake.notify();
    }
    state.known.replace(Some(Rc::new(record)));
    Ok(())
}

fn view_of(record: &MirrorRecord, read_at: Instant) -> MirrorView {
    MirrorView {
        access: match record.role {
            MirrorRole::Independent | MirrorRole::Primary | MirrorRole::Trial => Access::Open,
            MirrorRole::Fenced => Access::Fenced,
            MirrorRole::Standby => Access::Standby,
            MirrorRole::Rewinding => Access::Rewinding,
        },
        generation: record.generation,
        frontier: record.frontier,
        readable_from: record.readable_from,
        skipped: record.skipped.clone(),
        holes: holes_of(record),
        removals: record.removals.iter().map(encoded).collect(),
        removals_ts: record.removals_ts,
        closed_at: record.closed_at,
        opened_at: record.opened_at,
        is_mirrored: record.role != MirrorRole::Independent,
        peer: record.peer.endpoints.clone(),
        read_at,
    }
}

fn encoded(StoredRange { start, end }: &StoredRange) -> (Bytes, Bytes) {
    let KeyRange { start, end } = KeyRange::new(start, end).encode();
    (start, end)
}

fn holes_of(record: &MirrorRecord) -> Vec<Hole> {
    let listed = record.holes.iter().filter(|hole| record.is_standby() || !hole.is_removal);
    let hole = |MirrorHole { range, after, before, .. }: &MirrorHole| Hole {
        start: range.start.clone(),
        end: range.end.clone(),
        after: *after,
        before: *before,
    };
    let explained: BTreeSet<(u64, u64)> = record.holes.iter().map(|hole| (hole.after, hole.before)).collect();
    let others = record.skipped.iter().filter(|interval| !explained.contains(interval));
    listed.map(hole).chain(others.map(|&(after, before)| Hole { after, before, ..Hole::default() })).collect()
}

/// Records that an unsafe recovery may lose data, if the cluster is in a mirror.
pub(crate) async fn record_loss(coordinator: &Coordinator) -> Result<(), NodeError> {
    if coordinator.mirror.record().is_none_or(|record| record.role == MirrorRole::Independent) {
        return Ok(());
    }
    coordinator.pd()?.put_mirror_loss().await.map_err(pd_error)
}

/// Loads the record for the first time. The store must be registered, so that a later change of the role asks it.
pub(crate) async fn load(node: &Node, coordinator: &Coordinator) -> Result<(), NodeError> {
    if node.config.shard.testing.poses_as_tikv {
        return Ok(());
    }
    if coordinator.mirror.record().is_none() {
        coordinator.mirror.known.replace(lost_record::load(node).await.map(Rc::new));
        coordinator.mirror.changed_at.set(executor::now());
    }
    reload(coordinator).await
}

/// Polls the record until the node stops.
pub(crate) async fn follow(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), false) = (coordinator.host(), node.config.shard.testing.poses_as_tikv) else { return };
    let mut saved = 0;
    loop {
        let interval = if host.node.resources.mirror.is_open() { OPEN_INTERVAL } else { CLOSED_INTERVAL };
        let _ = executor::timeout(interval, coordinator.mirror.wake.notified()).await;
        let step = async {
            reload(&coordinator).await?;
            let Some(record) = coordinator.mirror.record() else { return Ok(()) };
            if saved != record.generation && !coordinator.mirror.is_saving.replace(true) {
                saved = record.generation;
                executor::spawn_local(
                    executor::Class::Background,
                    lost_record::save(node.clone(), coordinator.clone()),
                );
            }
            enforce_limits(&coordinator, &record).await
        };
        if let Err(error) = Box::pin(step).await {
            tracing::debug!(%error, "failed to follow the mirror's record");
        }
        executor::sleep(POLL_PAUSE).await;
    }
}

/// Keeps a dead command from stopping writes for long, and a forgotten mirror from filling the disk.
async fn enforce_limits(coordinator: &Coordinator, record: &MirrorRecord) -> Result<(), NodeError> {
    let (pd, age) = (coordinator.pd()?, executor::now().since(coordinator.mirror.changed_at.get()));
    if record.role == MirrorRole::Fenced
        && (1..age.as_millis() as u64).contains(&record.fence_ms)
        && pd.lift_mirror_fence(record).await.map_err(pd_error)?
    {
        tracing::warn!("the mirror's switch has not finished in time, so the cluster accepts writes again");
    }
    let harmless = HARMLESS_LAG.min(Duration::from_secs(record.gc_hold_s / 8));
    // A primary reports no lag during a trial, but keeps the versions since its position all the same.
    let held =
        Duration::from_millis(executor::unix_time().millis().saturating_sub(TimeStamp(record.position()).millis()));
    let is_behind = record.role != MirrorRole::Independent && record.position() > 0 && held > harmless;
    let is_short = |disk: crate::coordinator::metrics::DiskReport| {
        (disk.space.available as f64) < disk.space.capacity as f64 * FREE_SHARE_MIN
    };
    if is_behind && !record.is_standby() && coordinator.disk.get().is_some_and(is_short) {
        pd_client::GcHold::global(MirrorRecord::GC_BARRIER).release(&pd).await.map_err(pd_error)?;
        if coordinator.mirror.released_at.replace(record.position()) != record.position() {
            tracing::warn!("the disk is nearly full, so the mirror no longer holds GC back; it will compare all data");
        }
    }
    Ok(())
}
