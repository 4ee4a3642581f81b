//! Splits regions at keys given by a client. PD sends the split to each region's leader on its heartbeat stream.

use super::LeaderState;
use bytes::Bytes;
use pd_core::schedule::Request;
use proto::pdpb::*;
use proto::rpc::Status;
use std::collections::BTreeMap;
use std::time::Duration;

/// The default and the maximum number of attempts.
const ROUNDS: u64 = 5;
const ROUNDS_MAX: u64 = 20;
/// The interval and the number of progress checks per attempt.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_PER_ROUND: usize = 20;

impl LeaderState {
    pub(super) async fn split_regions(&self, request: SplitRegionsRequest) -> Result<SplitRegionsResponse, Status> {
        let (finished_percentage, regions_id) = self.split_at(&request.split_keys, request.retry_limit).await;
        // An API V2 node is starting, and waits for the bounds of all keyspaces.
        if request.split_keys == base::keyspace::bounds(0) {
            self.split_all_keyspaces().await;
        }
        Ok(SplitRegionsResponse { header: self.header(), finished_percentage, regions_id })
    }

    pub(super) async fn split_and_scatter_regions(
        &self,
        request: SplitAndScatterRegionsRequest,
    ) -> Result<SplitAndScatterRegionsResponse, Status> {
        let (split_finished_percentage, regions_id) = self.split_at(&request.split_keys, request.retry_limit).await;
        let scattered = self.scatter_regions(&regions_id, &request.group, request.retry_limit).await?;
        Ok(SplitAndScatterRegionsResponse {
            header: self.header(),
            split_finished_percentage,
            scatter_finished_percentage: scattered.percentage,
            regions_id,
        })
    }

    /// Splits until each key starts a region or the attempts run out. Returns the percentage of keys that start a
    /// region, and the ids of those regions.
    pub(crate) async fn split_at(&self, keys: &[Bytes], retry_limit: u64) -> (u64, Vec<u64>) {
        let rounds = if retry_limit == 0 { ROUNDS } else { retry_limit.min(ROUNDS_MAX) };
        'rounds: for _ in 0..rounds {
            let missing = self.not_yet_split(keys);
            for (region, keys) in missing {
                self.request_split(region, keys).await;
            }
            for _ in 0..POLLS_PER_ROUND {
                if self.not_yet_split(keys).is_empty() {
                    break 'rounds;
                }
                executor::sleep(POLL_INTERVAL).await;
            }
        }
        let region_tree = self.region_tree.borrow();
        let starting_at = |key: &Bytes| region_tree.by_key(key).filter(|region| region.meta.start_key == *key);
        let done: Vec<u64> = keys.iter().filter_map(starting_at).map(|region| region.meta.id).collect();
        let percentage = if keys.is_empty() { 100 } else { done.len() * 100 / keys.len() };
        (percentage as u64, done)
    }

    /// Returns the keys that do not start a region, grouped by the region that contains them.
    fn not_yet_split(&self, keys: &[Bytes]) -> BTreeMap<u64, Vec<Bytes>> {
        let region_tree = self.region_tree.borrow();
        let mut missing: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            if let Some(region) = region_tree.by_key(key).filter(|region| region.meta.start_key != *key) {
                missing.entry(region.meta.id).or_default().push(key.clone());
            }
        }
        missing
    }

    async fn request_split(&self, region: u64, mut keys: Vec<Bytes>) {
        keys.sort();
        keys.dedup();
        let split = Request::Split(CheckPolicy::Usekey, keys);
        if let Err(error) = self.add_operator(region, &split).await {
            tracing::debug!(region, %error, "failed to request a region split");
        }
    }
}
