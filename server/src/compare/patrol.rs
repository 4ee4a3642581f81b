//! The background passes over a node's regions, one region at a time and in the order of their ids.
//!
//! Of a region's stores, a hash picks the one that starts its comparisons, so a moving leader cannot evade a pass. A
//! region that cannot be compared is postponed, and tried again after the others. The position is kept on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId, hash};
use proto::metapb;
use serde::{Deserialize, Serialize};
use shard::CoreHost;

use super::{CompareError, Comparer, review};
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;
use crate::{Node, state_file};

const FILE: &str = "compare-progress.json";
/// The longest wait for a node's first pass, and before a postponed region or a failed store is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(600);
/// The pause after each comparison, which bounds the requests for small regions.
const REGION_PAUSE: Duration = Duration::from_millis(50);
/// The most progress that a restart loses, besides the current region.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The position of a node's passes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Progress {
    /// When the last pass started, in Unix seconds.
    started_at_s: u64,
    /// The lowest region id that the pass has yet to visit; `None` between passes.
    next_region: Option<u64>,
    postponed: BTreeSet<u64>,
}

struct Patrol<'a> {
    node: &'a Node,
    coordinator: &'a Coordinator,
    host: &'a CoreHost,
    comparer: &'a Comparer,
    progress: Progress,
    saved: Progress,
    next_save: Instant,
    /// The stores that are down or too old, each with the time until which its regions are postponed without a call.
    failed_stores: BTreeMap<u64, Instant>,
}

/// Runs the passes and the review of recorded differences until the node stops.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let comparer = Comparer::new(pd, node.config.channel_config());
    let patrol = Patrol {
        node: &node,
        coordinator: &coordinator,
        host: &host,
        comparer: &comparer,
        progress: Progress::default(),
        saved: Progress::default(),
        next_save: executor::now(),
        failed_stores: BTreeMap::new(),
    };
    let review = review::run(&node, &coordinator, &comparer);
    futures_util::join!(Box::pin(patrol.run()), Box::pin(review));
}

/// Returns the store that starts the comparisons of `region`, or `None` if it has only one replica.
fn starting_store(region: &metapb::Region) -> Option<u64> {
    let stores = region.peers.iter().map(|peer| peer.store_id);
    stores.max_by_key(|store| hash::fold(hash::mix64(region.id), *store)).filter(|_| region.peers.len() > 1)
}

impl Patrol<'_> {
    async fn run(mut self) {
        match state_file::load::<Progress>(&self.node.config.data_dir.join(FILE)).await {
            Some(stored) => (self.progress, self.saved) = (stored.clone(), stored),
            None => self.pause().await,
        }
        loop {
            let interval = self.interval();
            if interval.is_zero() {
                self.pause().await;
                continue;
            }
            // A start in the future shows that the clock has been set back.
            let now_s = executor::unix_time().seconds();
            if self.progress.next_region.is_none() && now_s.abs_diff(self.progress.started_at_s) >= interval.as_secs() {
                (self.progress.started_at_s, self.progress.next_region) = (now_s, Some(0));
            }
            self.finish_pass().await;
            for region in self.progress.postponed.clone() {
                self.visit(region, true).await;
            }
            self.save().await;
            self.pause().await;
        }
    }

    fn interval(&self) -> Duration {
        self.node.settings().shard.compare.interval
    }

    fn retry_pause(&self) -> Duration {
        self.interval().min(RETRY_PAUSE)
    }

    /// Waits until the next retry, and while passes are disabled.
    async fn pause(&self) {
        pause(self.node, self.coordinator, |_| self.retry_pause()).await;
    }

    /// Regions that split off during the pass have higher ids, so it visits them too.
    async fn finish_pass(&mut self) {
        while let Some(next) = self.progress.next_region {
            let regions: Vec<u64> = self.host.routes().iter().map(|(id, _)| id.0).filter(|id| *id >= next).collect();
            if regions.is_empty() {
                self.progress.next_region = None;
                self.coordinator.compare_metrics.passes_total.update(|passes| passes + 1);
            }
            for region in regions {
                if self.interval().is_zero() {
                    return;
                }
                self.progress.next_region = Some(region + 1);
                self.visit(region, false).await;
            }
        }
    }

    /// Compares a region if this node starts its comparisons, or did so when it postponed the region.
    async fn visit(&mut self, id: u64, is_retry: bool) {
        let region = RegionId(id);
        let find = async move |host: Rc<CoreHost>| host.local(region).ok()?.region_by_id(region);
        let is_own = |store| is_retry || store == self.host.node.store.0;
        let is_done = match self.host.run_on(self.host.route(region), find).await.flatten() {
            Some(region) if starting_store(&region).is_some_and(is_own) => self.compare(&region).await,
            Some(_) => true,
            // The peer is migrating or installing a snapshot, unless it has left the node.
            None => self.coordinator.shard_of(region).is_none(),
        };
        if is_done {
            self.progress.postponed.remove(&id);
        } else {
            self.progress.postponed.insert(id);
        }
        self.coordinator.compare_metrics.postponed_regions.set(self.progress.postponed.len() as u64);
        if executor::now() >= self.next_save {
            self.save().await;
        }
    }

    /// Returns whether the comparison has a result.
    async fn compare(&mut self, region: &metapb::Region) -> bool {
        self.failed_stores.retain(|_, until| executor::now() < *until);
        if region.peers.iter().any(|peer| self.failed_stores.contains_key(&peer.store_id)) {
            return false;
        }
        let result = Box::pin(self.comparer.compare(region, false)).await.map(drop);
        match &result {
            Ok(()) => self.coordinator.compare_metrics.regions_total.update(|regions| regions + 1),
            Err(error @ CompareError::Unreachable(store, _)) => {
                tracing::info!(%error, "postponed the comparison of a store's regions");
                self.failed_stores.insert(*store, executor::now() + self.retry_pause());
            }
            Err(error) => tracing::debug!(region = region.id, %error, "postponed the comparison of a region"),
        }
        executor::sleep(REGION_PAUSE).await;
        result.is_ok()
    }

    async fn save(&mut self) {
        if self.progress != self.saved && state_file::save(&self.node.config.data_dir.join(FILE), &self.progress).await
        {
            self.saved = self.progress.clone();
        }
        self.next_save = executor::now() + SAVE_INTERVAL.min(self.retry_pause());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_progress_is_read() {
        let format_1 = r#"{"format":1,"state":{"started_at_s":9,"next_region":70,"postponed":[2]}}"#;
        let expected = Progress { started_at_s: 9, next_region: Some(70), postponed: BTreeSet::from([2]) };
        assert_eq!(state_file::parse(format_1.as_bytes()).ok(), Some(expected));
        assert!(state_file::parse::<Progress>(format_1.replace('1', "2").as_bytes()).is_err());
    }
}
