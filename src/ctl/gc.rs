//! `basalt ctl gc`: shows what holds GC back, and repairs it. The commands use only etcd keys and stock RPCs, so they work
//! with every PD.

use std::cell::{Cell, RefCell};

use anyhow::{Context as _, Result, bail, ensure};
use client::{Client, Extent, LockPolicy};
use pd_client::{GcKey, GcKeyKind, GcPoints, PdClient};
use proto::kvrpcpb::{ApiVersion, LockInfo};
use serde_json::json;

use super::cluster::Cluster;
use super::console::Console;
use super::output::table;

#[derive(clap::Subcommand)]
pub(super) enum GcCommand {
    /// Show the safe points, how far locks are resolved, and what holds GC back.
    Show,
    /// Finish all locks of a transaction as its primary key decides. Aborts the transaction if it is running.
    Resolve {
        /// Start timestamp of the transaction.
        start_ts: u64,
        /// Outcome for the locks that their primary key cannot decide. It may leave a part of the transaction applied.
        #[arg(long, value_name = "OUTCOME")]
        force: Option<Outcome>,
    },
    /// Remove the service safe points and GC barriers of a service that has ended.
    Release {
        /// ID of the service or barrier.
        service: String,
        /// `cluster` or the ID of a keyspace. Required if several have a service with this ID.
        #[arg(long)]
        scope: Option<String>,
    },
    /// Move all safe points that are in the future back. Changes no other safe point.
    ResetSafePoint,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Outcome {
    /// Commit them at a new timestamp.
    Commit,
    /// Discard their changes.
    Rollback,
}

pub(super) async fn run(command: Option<GcCommand>, cluster: &Cluster, console: &Console) -> Result<()> {
    let mut client = cluster.store_client().await?;
    match command.unwrap_or(GcCommand::Show) {
        GcCommand::Show => show(&client.pd, console).await,
        GcCommand::Resolve { start_ts, force } => {
            client.api = if cluster.is_api_v2().await? { ApiVersion::V2 } else { ApiVersion::V1 };
            Box::pin(resolve(&client, start_ts, force, console)).await
        }
        GcCommand::Release { service, scope } => release(&client.pd, &service, scope.as_deref(), console).await,
        GcCommand::ResetSafePoint => reset_safe_points(&client.pd, console).await,
    }
}

fn scope(keyspace: Option<u32>) -> String {
    keyspace.map_or("cluster".into(), |id| format!("keyspace {id}"))
}

async fn show(pd: &PdClient, console: &Console) -> Result<()> {
    let (keys, (record, _), now) = (pd.gc_keys().await?, pd.clearance().await?, pd.timestamps(1).await?);
    let live = keys.iter().filter(|key| !key.has_expired(now)).map(|key| (key.keyspace, key.ts, key.kind.to_string()));
    let cleared = record.cleared.iter().map(|(keyspace, ts)| (keyspace, ts, "cleared point".to_owned()));
    let mut points: Vec<_> = live.chain(cleared).collect();
    points.sort();
    points.dedup();
    let age = |ts| match now.checked_sub(ts) {
        _ if ts == 0 => "-".into(),
        Some(age) => format!("{} s", base::TimeStamp(age).millis() / 1000),
        None => "in the future".to_owned(),
    };
    let rows = points.iter().map(|(keyspace, ts, name)| vec![scope(*keyspace), ts.to_string(), age(*ts), name.clone()]);
    let mut text = table(&["scope", "timestamp", "age", "name"], rows);
    text.extend(record.obstacles.iter().map(|held| format!("{} is held: {}\n", scope(held.keyspace), held.cause)));
    let points =
        points.iter().map(|(keyspace, ts, name)| json!({ "keyspace": keyspace, "timestamp": ts, "name": name }));
    console.result(&json!({ "now": now, "points": Vec::from_iter(points), "obstacles": record.obstacles }), &text)
}

async fn resolve(client: &Client, start_ts: u64, force: Option<Outcome>, console: &Console) -> Result<()> {
    let now = client.timestamp().await?;
    // The stores refuse to check the status of such a transaction.
    let is_future = start_ts >= now;
    ensure!(
        !is_future || force == Some(Outcome::Rollback),
        "timestamp {start_ts} is in the future, so its locks can only be discarded; add `--force rollback`"
    );
    let (resolved, forced, failure) = (Cell::new(0), Cell::new(0), RefCell::new(None));
    let visit = async |mut locks: Vec<LockInfo>| {
        locks.retain(|lock| lock.lock_version == start_ts);
        if !is_future && Box::pin(client.resolve_locks(&locks, LockPolicy::Force, Extent::Keys)).await.is_ok() {
            return resolved.set(resolved.get() + locks.len());
        }
        // One lock fails its whole batch, and only that lock may be forced.
        for lock in &locks {
            match Box::pin(finish(client, lock, force, now)).await {
                Ok(false) => resolved.set(resolved.get() + 1),
                Ok(true) => forced.set(forced.get() + 1),
                Err(error) => {
                    failure.replace(Some(error.context(format!("the lock on {} stays", console.key(&lock.key)))));
                    return;
                }
            }
        }
    };
    let targets = GcPoints { cluster: if is_future { u64::MAX } else { start_ts + 1 }, ..GcPoints::default() };
    let missed = Box::pin(server::scan_locks(client, &targets, &visit)).await;
    failure.take().map_or(Ok(()), Err)?;
    if let Some(missed) = missed.first() {
        bail!("{}; repeat the command when the region is available", missed.cause);
    }
    let resume = client.pd.update_clearance(|record| {
        record.obstacles.retain(|obstacle| obstacle.start_ts != Some(start_ts));
        record.attempts = 0;
    });
    resume.await.context("the locks are gone, but GC notices that only in its next round")?;
    let (resolved, forced) = (resolved.get(), forced.get());
    let text = format!("transaction {start_ts} has no locks now: {resolved} resolved, {forced} forced\n");
    console.result(&json!({ "start_ts": start_ts, "resolved": resolved, "forced": forced }), &text)
}

/// Removes one lock, and returns whether that took force.
async fn finish(client: &Client, lock: &LockInfo, force: Option<Outcome>, now: u64) -> Result<bool> {
    if lock.lock_version >= now {
        client.force_lock(lock, 0).await?;
        return Ok(true);
    }
    match (client.resolve_locks(std::slice::from_ref(lock), LockPolicy::Force, Extent::Keys).await, force) {
        (Ok(_), _) => Ok(false),
        (Err(client::Error::Refused { .. }), Some(outcome)) => {
            client.force_lock(lock, if outcome == Outcome::Commit { now } else { 0 }).await?;
            Ok(true)
        }
        (Err(error @ client::Error::Refused { .. }), None) => {
            bail!("{error}; decide it with `--force commit` or `--force rollback`")
        }
        (Err(error), _) => Err(error.into()),
    }
}

async fn release(pd: &PdClient, service: &str, only: Option<&str>, console: &Console) -> Result<()> {
    let mut keys = pd.gc_keys().await?;
    keys.retain(|key| matches!(&key.kind, GcKeyKind::Barrier(id) | GcKeyKind::GlobalBarrier(id) if id == service));
    let name = |key: &GcKey| key.keyspace.map_or("cluster".into(), |id| id.to_string());
    keys.retain(|key| only.is_none_or(|only| name(key) == only));
    // Tenants that run the same program have the same service ID.
    let scopes = Vec::from_iter(keys.iter().map(name).collect::<std::collections::BTreeSet<String>>());
    ensure!(
        scopes.len() < 2,
        "several services have the ID `{service}`; add --scope with one of: {}",
        scopes.join(", ")
    );
    ensure!(!keys.is_empty(), "no service safe point or GC barrier has the ID `{service}`; see `basalt ctl gc`");
    for key in &keys {
        ensure!(pd.rewrite_gc_key(key, None).await?, "the {} was just renewed; stop its service first", key.kind);
    }
    console
        .result(&json!({ "service": service, "removed": keys.len() }), &format!("{service} no longer holds GC back\n"))
}

/// Returns the value for a safe point in the future, from the GC safe point and the cleared point of its scope.
///
/// The nodes have kept all versions above the cleared point. Without one, nodes of release 0.3.0 or older may have
/// collected up to the present.
fn repaired(gc_safe_point: u64, cleared: u64, now: u64) -> u64 {
    match cleared {
        _ if gc_safe_point <= now => gc_safe_point,
        0 => now,
        _ => cleared.min(now),
    }
}

async fn reset_safe_points(pd: &PdClient, console: &Console) -> Result<()> {
    let (keys, now) = (pd.gc_keys().await?, pd.timestamps(1).await?);
    let cleared = pd.clearance().await?.0.cleared;
    let (mut text, mut changes) = (String::new(), Vec::new());
    for key @ GcKey { kind, keyspace, ts, .. } in keys.iter().filter(|key| key.is_ahead(now)) {
        let collected = keys.iter().find(|other| other.kind == GcKeyKind::GcSafePoint && other.keyspace == *keyspace);
        let new = collected.map_or(0, |collected| repaired(collected.ts, cleared.of(*keyspace), now));
        ensure!(pd.rewrite_gc_key(key, Some(new)).await?, "a client has just moved the {kind}; stop it, and try again");
        text += &format!("{}: moved the {kind} from {ts} back to {new}\n", scope(*keyspace));
        changes.push(json!({ "keyspace": keyspace, "name": kind.to_string(), "old": ts, "new": new }));
    }
    if changes.is_empty() {
        text += "no safe point is in the future\n";
    }
    console.result(&json!({ "changes": changes }), &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_keeps_the_versions_that_the_nodes_have_kept() {
        let cases = [(900, 40), (900, 0), (900, 900), (50, 40)];
        assert_eq!(cases.map(|(safe_point, cleared)| repaired(safe_point, cleared, 100)), [40, 100, 100, 50]);
    }
}
