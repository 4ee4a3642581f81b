//! Restart time of a node that is killed with unflushed writes in its Raft log.

use anyhow::{Result, ensure};
use base::Prng;

use crate::client::tikv::RpcMode;
use crate::load::Load;
use crate::load::pace::Pace;
use crate::results::Report;
use crate::results::outcomes::Restart;
use crate::scenarios::Run;
use crate::server::cluster::ClusterConfig;
use crate::server::multi_node::MultiNode;
use crate::suite::PEAK_IN_FLIGHT;
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::raw::{self, RawOperation, RawWorker};

/// The amount of unflushed log to accumulate, and settings that delay flushes beyond it.
pub(crate) const UNFLUSHED_BYTES: u64 = 256 << 20;
const SETTINGS: &str = "[basalt]\nreplay-cap = \"576MiB\"\nflush-min-size = \"576MiB\"\n";
/// Maximum duration of the write load, in windows: one minute by default.
const WINDOWS: u32 = 30;
/// Polls of the unflushed log size per window.
const POLLS_PER_WINDOW: u32 = 20;

/// Writes to a new node, kills it and restarts it.
pub(crate) async fn run(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let config = ClusterConfig { settings: SETTINGS.into(), ..run.cluster_config(io, "restart") };
    let mut cluster = MultiNode::start(config, run.cpus, 1).await?;
    let result = measure(run, io, &mut cluster).await;
    cluster.stop().await;
    result.map(|restart| report.restarts.push(restart))
}

async fn measure(run: &Run, io: &str, cluster: &mut MultiNode<'_>) -> Result<Restart> {
    let unflushed_bytes = fill(run, cluster).await?;
    eprintln!("{io}: killing the node with {} MiB unflushed", unflushed_bytes >> 20);
    cluster.kill(0).await;
    let started = executor::now();
    cluster.launch(0).await?;
    let ready_seconds = executor::now().since(started).as_secs_f64();
    let client = cluster.client().await?;
    let response_seconds = executor::now().since(started).as_secs_f64();
    let response = raw::get(&client, (0, RpcMode::Unary), key(RAW, 0)).await?;
    ensure!(response.value.len() == VALUE_BYTES, "a key is missing after a restart: {response:?}");
    Ok(Restart { server: io.to_owned(), unflushed_bytes, ready_seconds, response_seconds })
}

/// Writes until the log holds [`UNFLUSHED_BYTES`] or time runs out. Returns the unflushed size.
async fn fill(run: &Run, cluster: &MultiNode<'_>) -> Result<u64> {
    let (client, monitor, settings) = (cluster.client().await?, cluster.monitor()?, run.settings);
    let mut prng = Prng::new(settings.seed);
    raw::write_all(&client, settings.keys, VALUE_BYTES, |number| key(RAW, number), &mut prng).await?;
    let op_mode = (RawOperation::Put, RpcMode::Batched);
    let workers =
        RawWorker::workers(&client, op_mode, raw::spread(op_mode.1, PEAK_IN_FLIGHT), settings.keys, &mut prng);
    let load = Load::start(workers, Pace::Closed);
    let mut unflushed = 0;
    for _ in 0..WINDOWS * POLLS_PER_WINDOW {
        executor::sleep(settings.window / POLLS_PER_WINDOW).await;
        unflushed = monitor.counters().await?.value("basalt_shard_log_unflushed_bytes") as u64;
        if unflushed >= UNFLUSHED_BYTES || load.has_failed() {
            break;
        }
    }
    load.stop().await?;
    Ok(unflushed)
}
