//! A first copy to a standby that takes longer for a file than a call may last.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use engine::RawFormat;
use shard::ApiMode;

use super::site::{Site, endpoints};
use super::{LIMIT, operator};
use crate::client::{CallResult, Client, KeyCodec};
use crate::sim::{Cluster, Feature, Focus, Plan};

/// A file needs more blocking jobs than fit into a call. A write of few rows needs none.
const JOB_DELAY: Duration = Duration::from_millis(2500);
const ROWS: usize = 40;
const ROW_BYTES: usize = 500;

/// Copies rows that fill many files, and returns the virtual time until the standby has caught up.
///
/// # Panics
/// If it does not catch up, or differs from its primary.
pub fn copy_to_a_slow_standby(seed: u64) -> Duration {
    let features = [Feature::Raw, Feature::ApiV2].into_iter().collect();
    let mut cluster = Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, features, ..Plan::default() });
    for node in &mut cluster.nodes {
        node.engines.expire_values(RawFormat::V2);
        let shard = &mut node.config.shard;
        (node.config.api, shard.versioned_raw_keys) = (ApiMode::V2, true);
        (shard.region_max_keys, shard.region_max_bytes) = (u64::MAX, u64::MAX);
        shard.advance_ts_interval = Duration::from_millis(100);
    }
    cluster.make_links_reliable();
    cluster.start_pd();
    (0..cluster.nodes.len()).for_each(|index| cluster.start_node(index));
    let mut prng = Prng::new(seed);
    let standby = Site::start(&cluster, 1, false, &mut prng);
    cluster.block_on(LIMIT, async {
        let (client, value) = (Client::new(&endpoints(0)).with_codec(KeyCodec::V2), Bytes::from(vec![7; ROW_BYTES]));
        for row in 0..ROWS {
            while client.put(&format!("row-{row:02}").into(), &value).await.result != CallResult::Done(()) {}
        }
    });
    cluster.run_for(Duration::from_secs(30));

    let mut operator = operator(&cluster, [0, 1], (None, Rc::default()), &mut prng);
    let options = &mut Rc::get_mut(&mut operator).expect("the operator is not shared yet").commands.options;
    (options.concurrency, options.page_bytes, options.file_bytes) = (1, ROW_BYTES, ROW_BYTES);
    (options.bytes_per_second, options.copy_step) = (0, Duration::from_secs(10));
    operator.has_faults.set(false);
    let [starter, runner, watcher] = [(); 3].map(|()| operator.clone());
    cluster.block_on(LIMIT, async move { starter.start().await });

    standby.machines().take(cluster.nodes.len()).for_each(|node| cluster.sim.slow_pool(node, JOB_DELAY));
    let began = cluster.sim.now();
    cluster.sim.spawn_on(cluster.client, async move {
        runner.commands.keep_running(runner.sites, &runner.has_faults, &runner.is_over).await;
    });
    cluster.block_on(LIMIT, async move { watcher.settle().await });
    let elapsed = cluster.sim.now().since(began);

    standby.machines().for_each(|machine| cluster.sim.slow_pool(machine, Duration::ZERO));
    assert_eq!(cluster.block_on(LIMIT, async move { Box::pin(operator.compare()).await }), Ok(()));
    elapsed
}
