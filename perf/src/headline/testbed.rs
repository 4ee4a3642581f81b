//! One data set in a cluster of each build, and in a bare RocksDB that provides the base costs of the limits.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use engine::rocks::RocksOptions;

use super::{IO, Plan};
use crate::calibrate::disk;
use crate::calibrate::rocks::Bench;
use crate::case::{self, Case, CaseName, Section, Settings};
use crate::client::tikv::RpcMode;
use crate::load::Load;
use crate::load::pace::Pace;
use crate::report::limits::{CostModel, Limit};
use crate::scenarios::replicas;
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::monitor::Monitor;
use crate::server::multi_node::MultiNode;
use crate::server::page_cache;
use crate::suite::{Echo, PEAK_IN_FLIGHT, SystemUnderTest, TXN_CONCURRENCY};
use crate::table::short;
use crate::workload::data::{self, KEY_BYTES, VALUE_BYTES};
use crate::workload::driver::{Driver, Workload};
use crate::workload::raw::{self, EchoWorker};

/// Time limits for the compactions after a load, and after an interval of writes.
pub(super) const LOAD_SETTLE_MAX: Duration = Duration::from_secs(120);
const INTERVAL_SETTLE_MAX: Duration = Duration::from_secs(2);
/// Data that is beyond the block cache is this many times its size.
const DATA_PER_CACHE: u64 = 10;

/// The cache that serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cache {
    Row,
    /// The row cache is disabled.
    Block,
    /// The block cache holds a tenth of the data.
    Page,
}

/// Starts a cluster of `nodes` single-core nodes for each build.
pub(super) async fn start_clusters<'a>(
    plan: &'a Plan,
    cpus: Cpus,
    nodes: usize,
    settings: impl Fn(usize) -> String,
) -> Result<Vec<MultiNode<'a>>> {
    let mut clusters = Vec::new();
    for (side, run) in plan.builds.iter().enumerate() {
        let config = ClusterConfig { settings: settings(side), ..run.cluster_config(IO, &format!("build-{side}")) };
        let cluster = MultiNode::start(config, cpus, nodes).await?;
        if nodes > 1 {
            cluster.replicate().await?;
        }
        clusters.push(cluster);
    }
    Ok(clusters)
}

/// Returns a node's configuration file, which ends in the `[basalt]` table.
pub(super) fn node_settings(block_cache_bytes: u64) -> String {
    format!("{}[storage.block-cache]\ncapacity = {block_cache_bytes}\n[basalt]\n", replicas::SETTINGS)
}

/// The cluster of one build.
pub(super) struct Side<'a> {
    pub(super) cluster: MultiNode<'a>,
    driver: Driver,
}

/// Dropping a testbed kills its nodes.
pub(super) struct Testbed<'a> {
    pub(super) plan: &'a Plan,
    pub(super) sides: Vec<Side<'a>>,
    echo: &'a Echo<'a>,
    /// `None` until [`Testbed::serve_from`] has chosen a cache size.
    bare: Option<Bench>,
    keys: u64,
    cache: Cache,
    is_replicated: bool,
}

impl<'a> Testbed<'a> {
    /// Starts `nodes` nodes of each build, and loads `keys` keys everywhere. Call [`Testbed::serve_from`] next.
    pub(super) async fn load(plan: &'a Plan, echo: &'a Echo<'a>, nodes: usize, keys: u64) -> Result<Testbed<'a>> {
        eprintln!("loading {}", data::describe(keys));
        let (sides, is_replicated) = (Vec::new(), nodes > 1);
        let mut testbed = Testbed { plan, sides, echo, bare: None, keys, cache: Cache::Row, is_replicated };
        let (dir, cpus) = (testbed.bare_dir(), plan.run().cpus);
        cpus.on_server(move || {
            let mut bare = Bench::open(&dir, 1 << 20, keys, 1)?;
            bare.load()?;
            bare.compact()?;
            bare.close()
        })
        .await?;
        for cluster in start_clusters(plan, cpus, nodes, |side| testbed.settings(side)).await? {
            let mut driver = Driver::new(cluster.client().await?, keys);
            driver.load(&[Workload::BatchedPut]).await?;
            testbed.sides.push(Side { cluster, driver });
        }
        Ok(testbed)
    }

    /// Restarts everything with cache sizes at which `cache` serves the reads, and warms the caches.
    pub(super) async fn serve_from(&mut self, cache: Cache) -> Result<()> {
        self.cache = cache;
        let (old, dir, bytes, keys) = (self.bare.take(), self.bare_dir(), self.block_cache_bytes(), self.keys);
        let opened = self.plan.run().cpus.on_server(move || {
            old.map_or(Ok(()), Bench::close)?;
            Bench::open(&dir, usize::try_from(bytes)?, keys, 1)
        });
        let mut bare = opened.await?;
        // Only writes are measured with replicas, and a restart would leave their leaders in different places.
        for at in (0..self.sides.len()).filter(|_| !self.is_replicated) {
            let settings = self.settings(at);
            let side = &mut self.sides[at];
            side.cluster.restart(settings).await?;
            side.driver.client = side.cluster.client().await?;
        }
        // A compaction would replace the cached blocks with cold ones.
        self.settle(LOAD_SETTLE_MAX).await?;
        self.bare = Some(self.plan.run().cpus.on_server(move || bare.warm().map(|()| bare)).await?);
        for Side { driver, .. } in &self.sides {
            match cache {
                Cache::Row => raw::read_all(&driver.client, keys).await?,
                Cache::Block | Cache::Page => raw::read_blocks(&driver.client, keys).await?,
            }
        }
        Ok(())
    }

    fn bare_dir(&self) -> PathBuf {
        self.plan.run().dir.join("rocks")
    }

    fn block_cache_bytes(&self) -> u64 {
        let bytes = self.keys * (KEY_BYTES + VALUE_BYTES) as u64;
        match self.cache {
            // The row cache is an eighth of the block cache, and has some overhead per row.
            Cache::Row => (64 * bytes).min(4 << 30),
            Cache::Block => (2 * bytes).max(64 << 20),
            Cache::Page => bytes / DATA_PER_CACHE,
        }
    }

    fn settings(&self, side: usize) -> String {
        let rows = if self.cache == Cache::Block { "row-cache = 0\n" } else { "" };
        // The baseline may be a release that lacks this key.
        let ranges = if self.cache == Cache::Block && side == 0 { "range-cache = 0\n" } else { "" };
        let target = self.plan.args.latency_target_ms.filter(|_| side == 0);
        let target = target.map(|millis| format!("latency-target = \"{millis}ms\"\n")).unwrap_or_default();
        format!("{}{rows}{ranges}{target}", node_settings(self.block_cache_bytes()))
    }

    /// Describes the size of the data and of the block cache.
    pub(super) fn describe(&self) -> String {
        let rows = if self.cache == Cache::Block { ", no row or range cache" } else { "" };
        format!(
            "{}, block cache of {} MB{rows}",
            data::describe(self.keys),
            short(self.block_cache_bytes() as f64 / 1e6)
        )
    }

    /// Waits until the nodes and the bare RocksDB are idle, so that their compactions slow no other interval.
    async fn settle(&self, timeout: Duration) -> Result<()> {
        let mut pids = vec![std::process::id()];
        for side in &self.sides {
            pids.extend(side.cluster.monitor()?.pids);
        }
        Monitor { pids, ..Monitor::default() }.wait_until_idle(timeout).await;
        Ok(())
    }

    /// Waits for the compactions that an interval may have left.
    pub(super) async fn settle_after_interval(&self) -> Result<()> {
        self.settle(INTERVAL_SETTLE_MAX).await
    }

    /// Reads a build's SSTs into the page cache, unless the block cache holds all of them.
    pub(super) fn fill_page_cache(&self, side: usize) -> Result<()> {
        if self.cache == Cache::Page { page_cache::fill(self.sides[side].cluster.dir()) } else { Ok(()) }
    }

    /// Returns a build's cluster as a system under test whose cases take `window`.
    pub(super) fn system(&self, side: usize, window: Duration, seed: u64) -> Result<SystemUnderTest> {
        let Side { cluster, driver } = &self.sides[side];
        Ok(SystemUnderTest {
            name: if side == 0 { "measured" } else { "baseline" }.to_owned(),
            monitor: cluster.monitor()?,
            pd_monitor: Monitor::default(),
            client: Rc::clone(&driver.client),
            settings: Settings { warm_up: window / 4, window, keys: self.keys, seed, ..self.plan.run().settings },
        })
    }

    /// Measures a batched workload of one build in a closed loop.
    pub(super) async fn interval(&mut self, side: usize, workload: Workload, window: Duration) -> Result<Case> {
        let in_flight = if workload == Workload::BatchedScan { TXN_CONCURRENCY } else { PEAK_IN_FLIGHT };
        let Side { cluster, driver } = &mut self.sides[side];
        let case = case::interval(driver.start(workload, in_flight, Pace::Closed), &cluster.monitor()?, window).await?;
        let section = if self.is_replicated { Section::Replicas } else { Section::Raw };
        Ok(case.named(CaseName { section, server: IO, workload: &workload.name(), in_flight }))
    }

    /// Measures the base costs of `case`, with RocksDB's calls for `window`, and returns its limit.
    pub(super) async fn limit(&mut self, workload: Workload, case: &Case, window: Duration) -> Result<Limit> {
        let mut echoes = Vec::new();
        for (in_flight, window) in [(case.in_flight, self.plan.interval() / 2), (1, self.plan.interval() / 8)] {
            let size = raw::spread(RpcMode::Batched, in_flight);
            let load = Load::start(EchoWorker::workers(&self.echo.connections, RpcMode::Batched, size), Pace::Closed);
            let name = CaseName { section: Section::Raw, server: IO, workload: "echo, batched", in_flight };
            echoes.push(case::interval(load, &self.echo.monitor, window).await?.named(name));
        }
        if self.cache == Cache::Page {
            page_cache::fill(&self.bare_dir())?;
        }
        let mut bare = self.bare.take().context("the bare RocksDB is not open")?;
        let measured = self.plan.run().cpus.on_server(move || {
            let calls = match workload {
                Workload::BatchedPut => bare.batched_puts(window).map(|puts| vec![puts]),
                Workload::BatchedScan => bare.scans(window / 2),
                _ => bare.gets("SSTs", window / 2),
            };
            calls.map(|calls| (bare, calls))
        });
        let (bare, rocks) = measured.await?;
        self.bare = Some(bare);
        let model = CostModel { calibration: &self.plan.calibration, rocks: &rocks, cases: &echoes };
        model.limit(case).with_context(|| format!("the cost model has no limit for {}", case.workload))
    }

    /// Returns the gets per second that the device allows if each miss of the block cache reads one block.
    pub(super) async fn device_limit(&self, window: Duration) -> Result<f64> {
        let (files, block_bytes) = (page_cache::sst_files(&self.bare_dir()), RocksOptions::default().block_bytes);
        let reads = self.plan.run().cpus.on_server(move || disk::random_reads(&files, block_bytes, window));
        let reads = reads.await.context("failed to measure random reads")?;
        Ok(reads / (1.0 - 1.0 / DATA_PER_CACHE as f64))
    }
}
