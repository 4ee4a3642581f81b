//! Brings up the cluster of a mixed run, and starts its clients.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::codec::memcomparable;
use futures_util::FutureExt as _;

use super::progress::EMPTY_REGIONS;
use crate::sim::backup_client::{StorageFaults, reset_storage};
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::hot_keys::{self, ClientMode};
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::txn::{TABLES, broken_rules, careless, queue};
use crate::sim::workload::{History, Worker};
use crate::sim::{Cluster, Feature, change_feeds, log_backup, operators};

const RAW_WORKERS: u64 = 2;
const TXN_WORKERS: u64 = 3;
/// The keyspaces that get the ids 1 and 2.
const KEYSPACES: [(&str, &str); 2] = [("own", "keyspace_level"), ("shared", "unified")];

impl Cluster {
    pub(super) fn set_up(&mut self) {
        let (delay_max, error_rate) =
            (Duration::from_millis(1 << self.prng.below(7)), self.prng.below(2) as f64 / 50.0);
        reset_storage(self.seed, StorageFaults { delay_max, error_rate });
        self.start_pd();
        for index in 0..self.nodes.len() {
            self.interrupt_set_up(index);
            self.start_node(index);
        }
        self.run_until_ok(RECOVERY_LIMIT, |_| Ok(()));
        // The default of 15 peers a minute would allow hardly any move in a run.
        self.call_pd("POST", "/pd/api/v1/stores/limit".into(), r#"{"rate":600}"#.into());
        if self.plan.has(Feature::Learners) {
            self.add_learner_rule();
        }
        if self.plan.has(Feature::Keyspaces) {
            KEYSPACES.into_iter().for_each(|(name, gc)| self.create_keyspace(name, gc));
        }
        if self.plan.has(Feature::LogBackup) {
            self.block_on(RECOVERY_LIMIT, log_backup::start(Duration::from_millis(self.seed % 7 * 300 + 200)));
        }
        if self.plan.merges {
            self.retry_until_some("split the last region", async |client| {
                let bounds = EMPTY_REGIONS.map(memcomparable);
                let (region, _) = client.pd.region(&bounds[0]).await.ok()?;
                let is_split = region.start_key == bounds[0];
                (is_split || operators::post(&operators::split_at_all(region.id, &bounds)).await.ok()?).then_some(())
            });
        }
    }

    fn create_keyspace(&self, name: &'static str, gc: &'static str) {
        self.retry_until_some("create a keyspace", async move |_| {
            let body = format!(r#"{{"name":"{name}","config":{{"gc_management_type":"{gc}"}}}}"#);
            operators::http_request("POST /pd/api/v2/keyspaces", &body).await.ok()?;
            operators::http_request(&format!("GET /pd/api/v2/keyspaces/{name}"), "").await.ok()?.then_some(())
        });
    }

    /// Starts the client tasks and returns their number.
    pub(super) fn start_mixed_clients(&mut self, history: &Rc<History>, stop: &Rc<Cell<bool>>) -> u64 {
        let (plan, prng, mut tasks) = (self.plan, &mut self.prng, Vec::new());
        if let Some(txns) = &self.txns {
            if let Some(gc) = txns.gc_task(PD_ENDPOINTS, history, stop) {
                self.sim.spawn_on(self.client, gc);
                assert!(self.sim.run_until(RECOVERY_LIMIT, || !txns.awaits_hold()), "PD accepts no service safe point");
            }
            if plan.txn {
                tasks.extend(
                    (0..TXN_WORKERS).map(|number| txns.worker(number, PD_ENDPOINTS, prng, history, stop).boxed_local()),
                );
            }
            if plan.has(Feature::Tables) {
                tasks.extend((0..TABLES).map(|number| txns.table_task(number, prng, history, stop).boxed_local()));
            }
            tasks.extend(txns.delete_range_task(PD_ENDPOINTS, history, stop).map(|task| task.boxed_local()));
        }
        if plan.has(Feature::LogBackup) {
            self.sim.spawn_on(self.client, log_backup::reader(history.clone(), prng.fork()));
        }
        for range in change_feeds::ranges(history).into_iter().filter(|_| plan.has(Feature::ChangeFeeds)) {
            self.sim.spawn_on(self.client, change_feeds::subscriber(history.clone(), range, prng.fork()));
        }
        let (history, stop) = (|| history.clone(), || stop.clone());
        tasks.extend(queue::task(history(), stop(), prng).map(|task| task.boxed_local()));
        if plan.has(Feature::Raw) {
            tasks.extend(
                (0..RAW_WORKERS)
                    .map(|number| Worker::new(number, prng.next_u64(), history(), stop()).run().boxed_local()),
            );
            let mode = ClientMode::Mixed(Duration::from_millis(prng.range(200, 800)));
            tasks.extend((0..2).map(|_| hot_keys::run(prng.next_u64(), history(), stop(), mode).boxed_local()));
        }
        if plan.has(Feature::CarelessGc) {
            let tenant =
                |is_careless| super::careless_gc::run(is_careless, prng.fork(), history(), stop()).boxed_local();
            tasks.extend([false, true].map(tenant));
        }
        if plan.has(Feature::CarelessClient) {
            tasks.push(careless::run(prng.fork(), history(), stop()).boxed_local());
            tasks.push(broken_rules::run(self.seed, history(), stop()).boxed_local());
        }
        if plan.has(Feature::Operators) {
            let pause = Duration::from_millis(prng.range(300, 2000));
            tasks.push(operators::run(prng.next_u64(), history(), stop(), pause, plan).boxed_local());
        }
        if plan.has(Feature::Rebuilds) {
            tasks.push(super::rebuilds::run(prng.fork(), history(), stop()).boxed_local());
        }
        if plan.has(Feature::RangeJobs) {
            tasks.push(super::range_jobs::run(self.seed, history(), stop(), plan).boxed_local());
        }
        if plan.has(Feature::Runbooks) {
            tasks.push(super::runbooks::run(self.seed, history(), stop(), plan).boxed_local());
        }
        if plan.has(Feature::SettingChanges) {
            let nodes = self.nodes.iter().map(|node| node.config.status_listen.to_string()).collect();
            tasks.push(super::setting_changes::run(self.seed, nodes, history(), stop()).boxed_local());
        }
        let count = tasks.len() as u64 + u64::from(plan.has(Feature::Gc));
        tasks.into_iter().for_each(|task| self.sim.spawn_on(self.client, task));
        count + self.start_rule_changes(history(), stop())
    }
}
