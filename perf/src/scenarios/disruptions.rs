//! Put latency during disruptions: scaling out from one node to three, a slow disk and a paused node.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use base::Prng;

use crate::case::{Case, CaseName, Section};
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::pace::{Pace, WaitMode};
use crate::load::{Completion, Load, Worker};
use crate::results::Report;
use crate::scenarios::{Run, replicas};
use crate::server::cluster::ClusterConfig;
use crate::server::multi_node::{MultiNode, SLOW_DISK_FLAGS};
use crate::suite::{OPEN_IN_FLIGHT, REPLICAS};
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::{Session, raw};

/// Number of regions, and the initial value size.
const REGIONS: u64 = 24;
const LOADED_BYTES: usize = 1 << 10;
/// Puts per second. It is low enough that workers remain free while a third of the puts block for seconds.
const RATE: f64 = 400.0;
/// A put is retried after this time, at the region's current leader.
const PUT_TIMEOUT: Duration = Duration::from_millis(400);
const ATTEMPTS: u64 = 40;
/// Delays injected into each log write, one per case.
const DISK_DELAY_MILLIS: [u64; 3] = [10, 100, 1000];
/// Interval and maximum count of the polls for balanced leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_MAX: u32 = 1200;

pub(crate) async fn run(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let config = ClusterConfig { settings: replicas::SETTINGS.into(), ..run.cluster_config(io, "trouble") };
    let mut cluster = MultiNode::start(config, run.cpus, 0).await?;
    let result = run_cases(run, io, &mut cluster, &mut report.cases).await;
    cluster.stop().await;
    result
}

async fn run_cases(run: &Run, io: &str, cluster: &mut MultiNode<'_>, cases: &mut Vec<Case>) -> Result<()> {
    cluster.add(SLOW_DISK_FLAGS).await?;
    let (client, keys, mut prng) = (cluster.client().await?, run.settings.keys, Prng::new(run.settings.seed));
    raw::write_all(&client, keys, LOADED_BYTES, |number| key(RAW, number), &mut prng).await?;
    raw::split(&client, keys, REGIONS).await?;
    let mut writers = Writers { server: io, client, keys, prng };
    cases.push(scale_out(cluster, &mut writers).await?);
    let time = run.settings.window * 2;
    let baseline = async {
        executor::sleep(time).await;
        Ok(())
    };
    cases.push(writers.during("nothing happens", baseline).await?);
    for millis in DISK_DELAY_MILLIS {
        let slow = cluster.slow_down(wait_for_balance(cluster).await?, millis, time);
        cases.push(writers.during(&format!("a node's disk takes {millis} ms longer"), slow).await?);
    }
    let victim = wait_for_balance(cluster).await?;
    let pause = async {
        cluster.pause(victim, time).await;
        Ok(())
    };
    cases.push(writers.during("a node stands still", pause).await?);
    cluster.wait_for_replicas().await?;
    cluster.compare().await.map(drop)
}

/// Measures from the start of the second node until all regions are replicated and the leaders are balanced.
async fn scale_out(cluster: &mut MultiNode<'_>, writers: &mut Writers<'_>) -> Result<Case> {
    let joining = async {
        for _ in 1..REPLICAS {
            cluster.add(SLOW_DISK_FLAGS).await?;
        }
        cluster.lift_store_limits().await?;
        cluster.replicate().await?;
        wait_for_balance(cluster).await.map(drop)
    };
    let case = writers.during("two nodes join", joining).await?;
    let bytes = cluster.monitor()?.counters().await?.value("basalt_shard_snapshot_read_bytes_total");
    let mebibytes = bytes / f64::from(1 << 20);
    Ok(Case { note: format!("{mebibytes:.0} MiB copied, {:.1} MiB/s", mebibytes / case.seconds), ..case })
}

/// Waits until the nodes' leader counts differ by at most two. Returns the node with the most leaders.
async fn wait_for_balance(cluster: &MultiNode<'_>) -> Result<usize> {
    for _ in 0..POLLS_MAX {
        let leaders = cluster.leaders().await?;
        let most = (0..leaders.len()).max_by_key(|number| leaders[*number]).context("the cluster has no nodes")?;
        if leaders.iter().all(|count| count + 2 >= leaders[most]) {
            return Ok(most);
        }
        executor::sleep(POLL_INTERVAL).await;
    }
    Err(anyhow!("timed out waiting for balanced leaders; leaders per node: {:?}", cluster.leaders().await?))
}

/// The write load that runs during each disruption.
struct Writers<'a> {
    server: &'a str,
    client: Rc<Tikv>,
    keys: u64,
    prng: Prng,
}

impl Writers<'_> {
    /// Measures the puts scheduled while `event` runs.
    async fn during(&mut self, workload: &str, event: impl Future<Output = Result<()>>) -> Result<Case> {
        let sessions = Session::many(&self.client, RpcMode::Unary, OPEN_IN_FLIGHT, self.keys, &mut self.prng);
        let load = Load::start(sessions.map(RetryingPut).collect(), Pace::open(RATE, None, WaitMode::Sleep));
        let (recorder, started) = (Rc::clone(&load.recorder), executor::now());
        recorder.resume();
        let observed = load.run_during(async |load| {
            event.await?;
            Ok((executor::now().since(started).as_secs_f64(), load.drain().await?))
        });
        let (seconds, latency) = observed.await?;
        eprintln!("{}: {workload}: {seconds:.1} s, p99 {:.0} µs", self.server, latency.quantile(0.99));
        let case = Case {
            offered_per_second: Some(RATE),
            operations: latency.count(),
            seconds,
            operations_per_second: latency.count() as f64 / seconds,
            retries_per_operation: recorder.retries.get() as f64 / latency.count().max(1) as f64,
            latency: latency.summary(),
            tail: latency.tail(),
            ..Case::default()
        };
        Ok(case.named(CaseName {
            section: Section::Disruptions,
            server: self.server,
            workload,
            in_flight: OPEN_IN_FLIGHT,
        }))
    }
}

/// A worker that retries each put until it is acknowledged.
struct RetryingPut(Session);

impl Worker for RetryingPut {
    async fn run_once(&mut self) -> Result<Completion> {
        let session = &mut self.0;
        let (key, value) = (session.random_key(RAW), session.random_value(VALUE_BYTES));
        for retries in 0..ATTEMPTS {
            let put = raw::put(&session.client, session.route(), key.clone(), value.clone());
            match executor::timeout(PUT_TIMEOUT, put).await {
                Ok(done) => return done.map(|()| Completion { retries, ..Completion::now(1) }),
                Err(_) => session.client.invalidate(&key).await,
            }
        }
        Err(anyhow!("a put timed out after {ATTEMPTS} attempts"))
    }
}
