//! Polls PD for the GC safe points and the cleared points, and broadcasts them to all cores.
//!
//! The client that moved a safe point may have resolved only its own locks. The first node that sees a safe point above
//! its cleared point therefore resolves all locks below it. That node claims the work in the record, only to spare the
//! others the same scan. A failed request changes nothing.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, Instant};
use engine::SafePoints;
use futures_util::FutureExt as _;
use pd_client::{Clearance, GcPoints, PdClient, PdClientError};
use shard::{ApiMode, CoreHost, InjectedBug, ShardMessage};

use super::clearing::clear;
use super::review::Review;
use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;

/// How often a resolver rewrites the record, and after what silence another node takes over.
const CLAIM_RENEWAL: Duration = Duration::from_secs(2);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between attempts at the same safe points doubles this often, because a scan wakes hibernating regions.
const DOUBLINGS_MAX: u32 = 6;

/// Follows the safe points until the node stops.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let mut watcher = Watcher {
        node: &node,
        host: &host,
        pd: &pd,
        newest_ts: 0,
        sent: None,
        floor: 0,
        stop_revision: 0,
        seen: (0, executor::now()),
    };
    let mut review = Review::default();
    loop {
        let step = async {
            let (safe_points, record) = Box::pin(watcher.poll()).await?;
            Box::pin(review.update(&node, &coordinator, &pd, &safe_points, &record)).await
        };
        if let Err(error) = step.await {
            tracing::debug!(%error, "failed to follow the GC safe point");
        }
        // Add jitter, so that nodes that started together do not poll and run GC at the same time.
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        pause(&node, &coordinator, |settings| settings.shard.gc.poll_interval * percent as u32 / 100).await;
    }
}

struct Watcher<'a> {
    node: &'a Node,
    host: &'a Rc<CoreHost>,
    pd: &'a PdClient,
    /// A timestamp that PD has allocated.
    newest_ts: u64,
    /// The safe points and the cleared points that the cores have.
    sent: Option<(GcPoints, GcPoints)>,
    /// The cluster's safe point that the cores have, or 0 if it was in the future and so awaits a reset.
    floor: u64,
    stop_revision: i64,
    /// The record's revision, and when this node first saw it.
    seen: (i64, Instant),
}

impl Watcher<'_> {
    /// Returns PD's safe points and the record.
    async fn poll(&mut self) -> Result<(GcPoints, Clearance), PdClientError> {
        let config = &self.node.config;
        let safe_points = self.pd.gc_safe_points(config.api == ApiMode::V2).await?;
        Box::pin(super::switch::follow(self.host, self.pd, &mut self.stop_revision)).await?;
        let (mut record, revision) = self.pd.clearance().await?;
        if revision != self.seen.0 {
            self.seen = (revision, executor::now());
        }
        if safe_points.highest().max(record.cleared.highest()) > self.newest_ts {
            self.newest_ts = self.pd.timestamps(1).await?;
        }
        // The stock PD accepts a safe point in the future.
        let unless_ahead = |ts| if ts > self.newest_ts { 0 } else { ts };
        let targets = safe_points.map(unless_ahead);
        // API V1 with TTL has no transactions.
        let ignores_locks = config.api == ApiMode::V1Ttl || config.shard.is_injected(InjectedBug::GcTrustsClient);
        record.cleared = if ignores_locks { targets.clone() } else { record.cleared.map(unless_ahead) };
        self.broadcast(&safe_points, &record.cleared);

        let pending = record.pending(&targets);
        if pending.highest() > 0 && self.claim(record.clone(), &targets).await? {
            record = Box::pin(self.clear_claimed(&pending)).await?;
            self.broadcast(&safe_points, &record.cleared);
        }
        Ok((safe_points, record))
    }

    fn broadcast(&mut self, safe_points: &GcPoints, cleared: &GcPoints) {
        let next = (safe_points.map(|ts| ts.min(self.newest_ts)), cleared.clone());
        // A recovered PD may have forgotten keyspaces. Without their own safe points, they would be collected up to the
        // cluster's, which the engines never lower.
        if self.sent.as_ref() == Some(&next) || next.0.cluster < self.floor {
            return;
        }
        let resources = &self.host.node.resources;
        let lowest_sent = self
            .sent
            .as_ref()
            .and_then(|(points, cleared)| points.iter().chain(cleared.iter()).map(|(_, ts)| ts).min());
        if resources.mirror.view().is_some_and(|view| view.is_standby() || lowest_sent.unwrap_or(0) < view.opened_at) {
            // A mirror may write a Put after the Delete that hides it, so a replica must catch up before it collects.
            resources.gc_stops.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        }
        tracing::info!(safe_point = safe_points.cluster, cleared = cleared.cluster, "updated the GC safe point");
        let convert = |points: &GcPoints| SafePoints { cluster: points.cluster, keyspaces: points.keyspaces.clone() };
        for core in (0..self.host.node.mailboxes.len()).map(|core| CoreId(core as u16)) {
            self.host.control(core, ShardMessage::ClearedPoints(convert(&next.1)));
            self.host.control(core, ShardMessage::SafePoint(convert(&next.0)));
        }
        self.floor = if safe_points.cluster > self.newest_ts { 0 } else { safe_points.cluster };
        self.sent = Some(next);
    }

    /// Makes this node the resolver, unless another is at work or the last attempt is too recent.
    async fn claim(&self, mut record: Clearance, targets: &GcPoints) -> Result<bool, PdClientError> {
        let (store, hash) = (self.host.node.store.0, targets.iter().map(|(_, ts)| ts).fold(0, base::hash::fold));
        let attempts = if record.attempted == hash { record.attempts } else { 0 };
        let pause = match record.resolver {
            Some(other) if other != store => CLAIM_TIMEOUT,
            None if attempts > 0 => {
                self.node.settings().shard.gc.poll_interval * (1_u32 << attempts.min(DOUBLINGS_MAX)) / 2
            }
            _ => Duration::ZERO,
        };
        if executor::now().since(self.seen.1) < pause {
            return Ok(false);
        }
        (record.resolver, record.attempted, record.attempts) = (Some(store), hash, attempts.saturating_add(1));
        self.pd.swap_clearance(self.seen.0, &record).await
    }

    async fn clear_claimed(&self, pending: &GcPoints) -> Result<Clearance, PdClientError> {
        let mut work = Box::pin(clear(self.node, self.pd, pending)).fuse();
        loop {
            let renewal = async {
                executor::sleep(CLAIM_RENEWAL).await;
                self.pd.update_clearance(|_| {}).await
            };
            futures_util::select_biased! {
                result = work => break result.map(drop)?,
                _ = Box::pin(renewal).fuse() => {}
            }
        }
        let store = self.host.node.store.0;
        self.pd.update_clearance(|record| record.resolver = record.resolver.filter(|other| *other != store)).await
    }
}
