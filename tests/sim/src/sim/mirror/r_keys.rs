//! A mirror from a TiKV whose clients keep ending its subscriptions, by writing keys that start with `r`.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use executor::sim::Link;

use super::site::{Site, endpoints};
use super::{LIMIT, Operator, operator};
use crate::sim::txn::Teller;
use crate::sim::{Cluster, Feature, Focus, Plan};

const WRITERS: usize = 4;
/// Delays the first resolved timestamp of a subscription, for which TiKV takes up to a second.
const PD_LATENCY: Duration = Duration::from_millis(100);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts a TiKV with one region and a distant PD, a standby, and their mirror, which nothing runs yet.
fn start_mirror(prng: &mut Prng, seed: u64, stall_before_split: Option<Duration>) -> (Cluster, Site, Rc<Operator>) {
    let features = [Feature::Transactions].into_iter().collect();
    let mut cluster = Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, features, ..Plan::default() });
    for node in &mut cluster.nodes {
        let shard = &mut node.config.shard;
        (shard.region_max_keys, shard.region_max_bytes) = (u64::MAX, u64::MAX);
    }
    let [tikv, _standby] = [1, 2].map(|number| Site::start(&cluster, number, number == 1, prng));
    let machines: Vec<_> = tikv.machines().collect();
    let (pd, nodes) = machines.split_last().expect("a site has a PD");
    for node in nodes {
        cluster.sim.set_link(*node, *pd, Link { latency: PD_LATENCY, jitter: Duration::ZERO, reset_rate: 0.0 });
    }
    cluster.run_for(Duration::from_secs(30));

    let mut operator = operator(&cluster, [1, 2], (Some(1), Rc::default()), prng);
    let options = &mut Rc::get_mut(&mut operator).expect("the operator is not shared yet").commands.options;
    *options = mirror::Options::default();
    options.stall_before_split = stall_before_split.unwrap_or(options.stall_before_split);
    operator.has_faults.set(false);
    let starter = operator.clone();
    cluster.block_on(LIMIT, async move { starter.start().await });
    (cluster, tikv, operator)
}

fn spawn_run(cluster: &Cluster, runner: Rc<Operator>) {
    cluster.sim.spawn_on(cluster.client, async move {
        runner.commands.keep_running(runner.sites, &runner.has_faults, &runner.is_over).await;
    });
}

/// Returns whether the standby catches up in time. `stall_before_split` replaces the default.
///
/// # Panics
/// If it differs from its primary once the writers have stopped.
pub fn follow_a_tikv_under_writes_of_r_keys(seed: u64, stall_before_split: Option<Duration>) -> bool {
    let mut prng = Prng::new(seed);
    let (cluster, _tikv, operator) = start_mirror(&mut prng, seed, stall_before_split);
    let is_writing = Rc::new(Cell::new(true));
    let tellers: [Teller; WRITERS] = operator.bank.tellers((1, &endpoints(1)), &Rc::default(), &mut prng);
    for teller in tellers {
        let is_writing = is_writing.clone();
        cluster.sim.spawn_on(cluster.client, async move {
            while is_writing.get() {
                Box::pin(teller.put_scratch("r")).await;
                executor::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    spawn_run(&cluster, operator.clone());
    let watcher = operator.clone();
    let has_caught_up = cluster
        .block_on(LIMIT, async move { executor::timeout(CATCH_UP_TIMEOUT, Box::pin(watcher.settle())).await.is_ok() });

    is_writing.set(false);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.block_on(LIMIT, async move { Box::pin(operator.compare()).await }), Ok(()));
    has_caught_up
}

/// Cuts a TiKV's nodes off from their PD, which stalls the feeds and fails every split. Returns what `run` says in 30 s.
pub fn follow_a_tikv_that_cannot_split(seed: u64) -> Vec<String> {
    let (cluster, tikv, operator) = start_mirror(&mut Prng::new(seed), seed, None);
    spawn_run(&cluster, operator.clone());
    let watcher = operator.clone();
    cluster.block_on(LIMIT, async move { Box::pin(watcher.settle()).await });

    let machines: Vec<_> = tikv.machines().collect();
    let (pd, nodes) = machines.split_last().expect("a site has a PD");
    nodes.iter().for_each(|node| cluster.sim.partition(*node, *pd));
    let mut messages = Vec::new();
    for _ in 0..300 {
        cluster.run_for(Duration::from_millis(100));
        messages.extend(Some(operator.commands.last_words.take()).filter(|message| !message.is_empty()));
    }
    messages
}
