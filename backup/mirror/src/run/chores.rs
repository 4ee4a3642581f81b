//! The periodic work of a session, none of which the frontier waits for.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use base::TimeStamp;
use pd_client::{MirrorDoubt, MirrorRecord, MirrorRole};

use super::claim::HEARTBEAT_INTERVAL;
use super::session::Session;
use crate::{Error, Result, Side, pd_state};

/// How long the checkpoint stands still before the record says why.
const STALL_TIME: Duration = Duration::from_secs(5);
const HOLD_INTERVAL: Duration = Duration::from_secs(1);
/// Every node of a standby reads the record many times a second.
const OBSTACLE_BYTES_MAX: usize = 500;

pub(super) fn shorten(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(OBSTACLE_BYTES_MAX));
    text
}

/// Keeps the claim, and shows what holds the checkpoint up. `obstacle` has what holds the feeds up.
pub(super) async fn beat(session: &Session<'_>, obstacle: &RefCell<Option<String>>) -> Result<!> {
    loop {
        executor::sleep(HEARTBEAT_INTERVAL).await;
        let change = |record: MirrorRecord| {
            // The failure of an earlier session says more than the step that it has failed in.
            let slow = || session.slow_step(STALL_TIME).filter(|_| record.obstacle.is_empty());
            let obstacle = obstacle.borrow().clone().or_else(slow).map_or(record.obstacle.clone(), shorten);
            MirrorRecord { heartbeat: record.heartbeat.wrapping_add(1), obstacle, ..record }
        };
        session.update(change).await?;
    }
}

/// Carries out the removals that the record lists, while the frontier moves on.
pub(super) async fn remove(session: &Session<'_>) -> Result<!> {
    loop {
        let record = session.record();
        if record.removals.is_empty() {
            session.updated.notified().await;
            continue;
        }
        session.doing("the standby has not finished the removal of a range", session.writer.remove(&record)).await?;
        session.update(|record| MirrorRecord { removals: Vec::new(), ..record }).await?;
    }
}

/// Holds GC back at `ts` until that is as old as the record allows. Returns false if GC is past it.
pub(super) async fn hold(side: &Side, record: &MirrorRecord, ts: u64, now: u64) -> Result<bool> {
    match record.gc_hold_s.saturating_sub(TimeStamp(now.saturating_sub(ts)).millis() / 1000) {
        0 => Ok(true),
        seconds => side.hold_gc(ts, seconds).await,
    }
}

/// Moves the GC holds, and tells the primary of the progress. A hold is renewed only when it moves, so that one of a
/// mirror that stands still expires.
pub(super) async fn hold_gc(session: &Session<'_>) -> Result<!> {
    let (source, target, mut held) = (session.source, session.writer.side, (0, 0));
    loop {
        let (now, record) = (source.timestamp().await?, session.record());
        if record.checkpoint != held.0 {
            hold(source, &record, record.checkpoint, now).await?;
        }
        if own_position(target, &record) != held.1 {
            target.hold_gc(own_position(target, &record), record.gc_hold_s).await?;
        }
        held = (record.checkpoint, own_position(target, &record));
        tell_primary(session).await?;
        if !target.is_tikv {
            session.loss.set(target.loss().await?);
        }
        executor::sleep(HOLD_INTERVAL).await;
    }
}

/// Gives the primary's record a copy of the progress.
pub(super) async fn tell_primary(session: &Session<'_>) -> Result<()> {
    let (record, primary) = (session.record(), session.primary.borrow().clone());
    let brief = |doubt: &MirrorDoubt| MirrorDoubt { ranges: Vec::new(), pending: Vec::new(), ..doubt.clone() };
    let copy = |primary| MirrorRecord {
        frontier: record.frontier,
        checkpoint: record.checkpoint,
        obstacle: record.obstacle.clone(),
        doubts: record.doubts.iter().map(brief).collect(),
        foreign: record.foreign,
        is_peer_in_trial: false,
        peer: session.writer.side.as_peer(),
        ..primary
    };
    // A switch needs the record for itself.
    if primary.role != MirrorRole::Primary || copy(primary.clone()) == primary {
        return Ok(());
    }
    match session.source.update(&primary, copy).await {
        Ok(_) | Err(Error::Superseded) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the standby's own timestamp of its last published state. A TiKV also keeps the commits of other clients.
fn own_position(target: &Side, record: &MirrorRecord) -> u64 {
    let unexported = record.foreign.map_or(record.watched_until, |foreign| foreign.first - 1);
    if target.is_tikv { record.own_ts.min(unexported) } else { record.position() }
}

/// Copies PD's state and the safe points. A failure is only reported, since the data does not depend on it.
pub(super) async fn copy_pd_state(session: &Session<'_>) -> Result<!> {
    let (source, target, mut reported) = (session.source, session.writer.side, BTreeSet::new());
    loop {
        let round = async {
            let mut has_tidb = session.record().has_tidb;
            for side in [source, target] {
                has_tidb = has_tidb || side.retry("look for TiDB", async || Ok(side.pd.has_tidb().await?)).await?;
            }
            let warnings = Box::pin(pd_state::copy(source, target)).await?;
            let collected = pd_state::copy_safe_points(source, target, own_position(target, &session.record())).await?;
            session
                .update(|record| super::frontier::forget_below(MirrorRecord { has_tidb, ..record }, collected))
                .await?;
            Ok::<_, Error>(warnings)
        };
        let warnings = match Box::pin(round).await {
            Err(Error::Superseded) => return Err(Error::Superseded),
            outcome => BTreeSet::from_iter(outcome.unwrap_or_else(|error| vec![error.to_string()])),
        };
        warnings.difference(&reported).for_each(|warning| session.progress.note(&format!("warning: {warning}")));
        reported = warnings;
        executor::sleep(session.options.pd_interval).await;
    }
}
