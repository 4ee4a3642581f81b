//! `basalt perf backup`: backup and restore against their baselines, at several data sizes.
//!
//! One single-core node holds raw keys with random values. It and the bare RocksDB run on the server's CPU. The load
//! generator and the measured commands run on the other one.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use executor::{IoChoice, run_one};
use futures_util::future::{Either, select};
use serde_json::Value;

use crate::bench;
use crate::calibrate::rocks::Bench;
use crate::load::pace::{Pace, WaitMode};
use crate::server::child::{Child, TempDir};
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::multi_node::MultiNode;
use crate::table::{Table, short};
use crate::workload::data::{self, KEY_BYTES, VALUE_BYTES};
use crate::workload::driver::{Driver, Workload};

/// The foreground load: so many gets per second, and as many puts.
const FOREGROUND_PER_SECOND: f64 = 1000.0;
const FOREGROUND_IN_FLIGHT: usize = 256;
/// The bounds of the time for which the foreground load runs alone. Between them, it takes as long as the backup.
const ALONE_SECONDS: (f64, f64) = (1.0, 30.0);
/// Small enough to be full at every size, so that it does not hide the growth of other memory.
const BLOCK_CACHE_BYTES: usize = 128 << 20;
const SETTLE_MAX: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments of `basalt perf backup`.
#[derive(clap::Args)]
pub(crate) struct BackupArgs {
    /// Comma-separated sizes of the keys and values, in GB. The disk needs about three times the largest.
    #[arg(long, value_name = "GB", value_delimiter = ',', default_value = "0.5,5")]
    sizes: Vec<f64>,
    /// Also write the results as JSON to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Parent of the temporary directory for the data and the backups.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
    /// Allow a filesystem without O_DIRECT, such as tmpfs. For tests.
    #[arg(long)]
    allow_buffered: bool,
}

/// The results at one size.
#[derive(serde::Serialize)]
struct Row {
    data_bytes: u64,
    bare_scan_seconds: f64,
    batch_put_seconds: f64,
    backup: Usage,
    restore: Usage,
    /// The p99 latencies of gets and of puts in microseconds, alone and during a backup at the default rate limit.
    p99_alone_micros: [f64; 2],
    p99_during_micros: [f64; 2],
}

/// What one command has taken. Memory is the resident set.
#[derive(Default, serde::Serialize)]
struct Usage {
    seconds: f64,
    file_bytes: u64,
    node_bytes_before: u64,
    node_bytes_peak: u64,
    command_bytes_peak: u64,
}

/// The measurement of one size.
struct Trial<'a> {
    args: &'a BackupArgs,
    security: &'a net::TlsConfig,
    cpus: Cpus,
    dir: TempDir,
    keys: u64,
}

pub(crate) fn run(args: BackupArgs, security: net::TlsConfig) -> Result<()> {
    ensure!(args.sizes.iter().all(|size| (0.001..=10_000.0).contains(size)), "--sizes must be from 0.001 to 10000");
    let (cpus, json) = (Cpus::choose()?, args.json.clone());
    let rows = run_one(IoChoice::Epoll, async move || {
        let mut rows = Vec::new();
        for size in &args.sizes {
            let keys = (size * 1e9) as u64 / (KEY_BYTES + VALUE_BYTES) as u64;
            let trial = Trial { args: &args, security: &security, cpus, dir: TempDir::create(&args.data_dir)?, keys };
            rows.push(Box::pin(trial.measure()).await?);
        }
        anyhow::Ok(rows)
    })?;
    print!("{}", render(&rows));
    json.map_or(Ok(()), |path| bench::write(&path, &serde_json::to_string(&rows)?))
}

impl Trial<'_> {
    async fn measure(&self) -> Result<Row> {
        eprintln!("scanning a bare RocksDB with {}", data::describe(self.keys));
        let bare_scan_seconds = self.bare_scan().await?;
        eprintln!("loading by batch puts");
        let source = self.start("source").await?;
        let (mut driver, started) = (Driver::new(source.client().await?, self.keys), executor::now());
        driver.load(&[Workload::BatchedPut]).await?;
        let batch_put_seconds = executor::now().since(started).as_secs_f64();
        source.monitor()?.wait_until_idle(SETTLE_MAX).await;

        eprintln!("backing up without a rate limit");
        let backup = self.command(&source, &["backup", "--rate-limit", "0"], "unlimited").await?;
        eprintln!("backing up at the default rate limit, under load");
        let (limited, p99_during_micros) =
            under_load(&mut driver, self.command(&source, &["backup"], "limited")).await?;
        remove(&self.dir.join("limited"))?;
        let alone = async {
            executor::sleep(Duration::from_secs_f64(limited.seconds.clamp(ALONE_SECONDS.0, ALONE_SECONDS.1))).await;
            Ok(())
        };
        let ((), p99_alone_micros) = under_load(&mut driver, alone).await?;
        source.stop().await;
        remove(&self.dir.join("source"))?;

        eprintln!("restoring");
        let target = self.start("target").await?;
        let restore = self.command(&target, &["restore"], "unlimited").await?;
        target.stop().await;
        let data_bytes = self.keys * (KEY_BYTES + VALUE_BYTES) as u64;
        Ok(Row {
            data_bytes,
            bare_scan_seconds,
            batch_put_seconds,
            backup,
            restore,
            p99_alone_micros,
            p99_during_micros,
        })
    }

    /// Returns the seconds that RocksDB alone takes to copy the same keys into backup SSTs.
    async fn bare_scan(&self) -> Result<f64> {
        let (dir, keys) = (self.dir.join("bare"), self.keys);
        let work = move || {
            std::fs::create_dir(&dir)?;
            let mut bare = Bench::open(&dir.join("rocks"), BLOCK_CACHE_BYTES, keys, 1)?;
            bare.load()?;
            let elapsed = bare.scan_into_ssts(&dir)?;
            bare.close()?;
            remove(&dir).map(|()| elapsed.as_secs_f64())
        };
        self.cpus.on_server(work).await
    }

    async fn start(&self, name: &str) -> Result<MultiNode<'_>> {
        let config = ClusterConfig {
            build: None,
            io: "auto",
            cores: 1,
            dir: self.dir.join(name),
            allow_buffered: self.args.allow_buffered,
            connections: 4,
            security: self.security,
            settings: format!("[storage.block-cache]\ncapacity = {BLOCK_CACHE_BYTES}\n"),
        };
        MultiNode::start(config, self.cpus, 1).await
    }

    /// Runs a backup or a restore of all keys with the directory `storage`, and samples the memory meanwhile.
    async fn command(&self, cluster: &MultiNode<'_>, words: &[&str], storage: &str) -> Result<Usage> {
        let (storage, log) = (self.dir.join(storage).display().to_string(), self.dir.join("command.log"));
        let tls: Vec<String> = self.security.flags().iter().map(|flag| flag.display().to_string()).collect();
        let mut arguments = [words, &["--json", "--pd", cluster.pd(), "--storage", &storage]].concat();
        arguments.extend(tls.iter().map(String::as_str));
        let node = *cluster.monitor()?.pids.first().context("the node is not running")?;
        let mut usage = Usage { node_bytes_before: resident_bytes(node), ..Usage::default() };
        let started = executor::now();
        let child = Child::launch_program(&std::env::current_exe()?.display().to_string(), &arguments, &log)?;
        let (command, mut finished) = (child.id(), pin!(child.finish(COMMAND_TIMEOUT)));
        let has_succeeded = loop {
            usage.node_bytes_peak = usage.node_bytes_peak.max(resident_bytes(node));
            usage.command_bytes_peak = usage.command_bytes_peak.max(resident_bytes(command));
            if let Either::Left((result, _)) = select(&mut finished, pin!(executor::sleep(SAMPLE_INTERVAL))).await {
                break result;
            }
        };
        usage.seconds = executor::now().since(started).as_secs_f64();
        let output = std::fs::read_to_string(&log)?;
        ensure!(has_succeeded, "basalt {} failed:\n{output}", words.join(" "));
        let summary: Value = output.lines().find_map(|line| serde_json::from_str(line).ok()).unwrap_or_default();
        let is_whole = summary["keys"] == self.keys && summary["verified_ranges"] == summary["ranges"];
        ensure!(is_whole, "basalt {} has not copied and checked all {} keys:\n{output}", words.join(" "), self.keys);
        Ok(Usage { file_bytes: summary["file_bytes"].as_u64().unwrap_or(0), ..usage })
    }
}

/// Runs `work` under the foreground load. Returns its result, and the p99 latencies of the gets and of the puts.
async fn under_load<T>(driver: &mut Driver, work: impl Future<Output = Result<T>>) -> Result<(T, [f64; 2])> {
    let [gets, puts] = [Workload::BatchedGet, Workload::BatchedPut].map(|workload| {
        driver.start(workload, FOREGROUND_IN_FLIGHT, Pace::open(FOREGROUND_PER_SECOND, None, WaitMode::Sleep))
    });
    let measure = gets.run_during(async |gets| {
        let measure = puts.run_during(async |puts| {
            gets.recorder.resume();
            puts.recorder.resume();
            let result = work.await?;
            Ok((result, [gets.drain().await?.quantile(0.99), puts.drain().await?.quantile(0.99)]))
        });
        measure.await
    });
    Box::pin(measure).await
}

/// Returns 0 for a process that has ended.
fn resident_bytes(pid: u32) -> u64 {
    let pages = procfs::process::Process::new(pid.cast_signed()).and_then(|process| process.statm());
    pages.map_or(0, |pages| pages.resident * procfs::page_size())
}

fn remove(dir: &Path) -> Result<()> {
    std::fs::remove_dir_all(dir).with_context(|| format!("failed to remove {}", dir.display()))
}

fn render(rows: &[Row]) -> String {
    let megabytes = |bytes: u64| short(bytes as f64 / 1e6);
    let rate =
        |row: &Row, seconds: f64| format!("{} in {} s", short(row.data_bytes as f64 / 1e6 / seconds), short(seconds));
    let node =
        |usage: &Usage| format!("{} to {}", megabytes(usage.node_bytes_before), megabytes(usage.node_bytes_peak));
    let p99 = |row: &Row, kind: usize| {
        let (alone, during) = (row.p99_alone_micros[kind], row.p99_during_micros[kind]);
        format!("{} to {} ({}×)", short(alone / 1e3), short(during / 1e3), short(during / alone))
    };
    let head: Vec<String> = rows.iter().map(|row| format!("{} MB", megabytes(row.data_bytes))).collect();
    let mut table = Table::new(&["Data"].into_iter().chain(head.iter().map(String::as_str)).collect::<Vec<_>>(), 1);
    let mut line = |name: &str, cell: &dyn Fn(&Row) -> String| {
        table.row([name.to_owned()].into_iter().chain(rows.iter().map(cell)).collect());
    };
    line("Backup files, MB", &|row| megabytes(row.backup.file_bytes));
    line("Bare scan into SSTs, MB/s", &|row| rate(row, row.bare_scan_seconds));
    line("Backup, MB/s", &|row| rate(row, row.backup.seconds));
    line("Backup ÷ bare scan", &|row| short(row.bare_scan_seconds / row.backup.seconds));
    line("Batch puts, MB/s", &|row| rate(row, row.batch_put_seconds));
    line("Restore, MB/s", &|row| rate(row, row.restore.seconds));
    line("Restore ÷ batch puts", &|row| short(row.batch_put_seconds / row.restore.seconds));
    line("Backup: node's memory, MB", &|row| node(&row.backup));
    line("Backup: command's memory, MB", &|row| megabytes(row.backup.command_bytes_peak));
    line("Restore: node's memory, MB", &|row| node(&row.restore));
    line("Restore: command's memory, MB", &|row| megabytes(row.restore.command_bytes_peak));
    line("Get p99, alone to during a backup, ms", &|row| p99(row, 0));
    line("Put p99, alone to during a backup, ms", &|row| p99(row, 1));
    table.render()
}
