//! The last round of a mixed run, after the clients have stopped. Most data of a real cluster is idle: no request finds
//! its damage first, wakes its peers, or overwrites what a background task has got wrong.

use std::time::Duration;

use base::Prng;

use super::progress::LIMIT;
use super::rebuilds;
use crate::client::Client;
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::{Cluster, Feature, Plan, operators};

const SPLITS: usize = 6;
/// The time in which most splits reach PD.
const SPLIT_PAUSE: Duration = Duration::from_millis(100);

impl Cluster {
    pub(super) fn run_silent_round(&mut self) {
        if self.plan.has(Feature::Rebuilds) {
            let mut prng = self.prng.fork();
            self.block_on(RECOVERY_LIMIT, async move { drop(rebuilds::rebuild_some(&mut prng).await) });
        }
        self.undo_unrepairable_damage();
        if !self.plan.has(Feature::SstCorruption) || self.is_log_corrupted.get() {
            return;
        }
        if self.plan.merges {
            self.limit_merges(0);
            let splits = split_and_move_leaders(self.prng.fork(), self.plan);
            self.block_on(LIMIT, splits);
        }
        self.wait_election_percent(200, 500);
        self.corrupt_some_ssts();
        if self.plan.merges {
            let merges = merge_some(self.prng.fork());
            self.block_on(LIMIT, merges);
            self.limit_merges(8);
        }
        self.undo_unrepairable_damage();
    }

    fn limit_merges(&self, limit: u64) {
        self.call_pd("POST", "/pd/api/v1/config".into(), format!(r#"{{"merge-schedule-limit":{limit}}}"#));
    }
}

/// Makes small regions whose leaders are on different nodes.
async fn split_and_move_leaders(mut prng: Prng, plan: Plan) {
    let client = Client::new(PD_ENDPOINTS);
    for _ in 0..SPLITS {
        let key = plan.draw_bound(&mut prng);
        if let Ok((region, _)) = client.pd.region(&key).await
            && region.start_key != key
            && operators::submit(&operators::split(region.id, &key)).await
        {
            executor::sleep(SPLIT_PAUSE).await;
        }
    }
    for region in client.pd.regions().await.unwrap_or_default() {
        let Some(peer) = prng.pick(&region.peers) else { continue };
        operators::submit(&operators::transfer_leader(region.id, peer.store_id)).await;
    }
}

/// Requests merges of neighbours. PD refuses a region that is busy with the previous merge.
async fn merge_some(mut prng: Prng) {
    for pair in Client::new(PD_ENDPOINTS).pd.regions().await.unwrap_or_default().windows(2) {
        let source = prng.below(2) as usize;
        operators::submit(&operators::merge(pair[source].id, pair[1 - source].id)).await;
    }
}
