//! `basalt perf run`: one workload against a running TiKV-compatible cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::codec::decode_memcomparable;
use bytes::Bytes;
use executor::{IoChoice, run_one};
use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use proto::kvrpcpb::{RawScanRequest, ScanRequest};

use crate::bench;
use crate::case;
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::Access;
use crate::load::latency::LatencySummary;
use crate::load::pace::{Pace, WaitMode};
use crate::load::pauses::{PauseWatcher, Pauses};
use crate::report::tables::GENERATOR_LIMIT;
use crate::server::monitor::Monitor;
use crate::table::{Table, grouped, short};
use crate::workload::clean_up::clean_up;
use crate::workload::data::{self, DataSet};
use crate::workload::driver::{Driver, Workload};

/// Bounds the search for keys of the other kind.
const PROBED_REGIONS: usize = 64;
/// Outlasts an election in TiKV.
const STALL_MAX: Duration = Duration::from_secs(20);

const DEFAULT_KEYS: u64 = 100_000;
/// Large values alone must not fill a user's disks.
const DEFAULT_BYTES_MAX: u64 = 1 << 30;
/// Bounds the generator's memory.
const BYTES_IN_FLIGHT_MAX: usize = 1 << 30;

/// How often each key is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum Distribution {
    /// All keys equally.
    Uniform,
    /// With YCSB's exponent of 0.99. The popular keys are scattered.
    Zipfian,
}

/// Arguments of `basalt perf run`.
#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// The workload. Raw workloads write only keys that begin with `benchkey`. Transactional ones write only keys that
    /// begin with `txnkey-`, and split regions there. Choose the kind that the cluster
    /// already holds, because raw and transactional keys must not be mixed.
    workload: Workload,
    /// PD endpoints of the cluster (comma-separated `host:port`).
    #[arg(long, default_value = "127.0.0.1:2379", env = "BASALT_PD", value_delimiter = ',')]
    pd: Vec<String>,
    /// Number of keys, of 16 bytes; default 100000, or fewer if the load would exceed 1 GiB. Transactional workloads load
    /// twice as many.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=data::KEYS_MAX))]
    keys: Option<u64>,
    /// Size of each value, up to 4 MiB; default 128. Values do not compress.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=4 << 20))]
    value_bytes: Option<u32>,
    /// How often each key is used. A commit takes a nearby key that no other operation in flight writes, so none conflicts.
    #[arg(long, default_value = "uniform")]
    distribution: Distribution,
    /// Share of the operations of `mixed` and `txn-mixed` that read; default 50.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    read_percent: Option<u8>,
    /// Delete the keys afterwards, also after a failure or Ctrl-C. This includes those of earlier runs of the same kind, raw or
    /// transactional. By default the keys stay.
    #[arg(long)]
    clean_up: bool,
    /// Use the keys of an earlier run instead of loading them.
    #[arg(long)]
    no_load: bool,
    /// Run although the cluster holds keys of the other kind. Use this only if its data can be thrown away.
    #[arg(long)]
    allow_mixed: bool,
    /// Duration of the measurement. A warm-up of a quarter of it comes first.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Operations in flight; with --rate, their maximum.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Send this many operations per second, and count latency from their scheduled times. By default, each response
    /// is followed by the next request.
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Number of connections to each store.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Also write the results as JSON to this file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The results of `perf run`. JSON field names are a stable format.
#[derive(Debug, serde::Serialize)]
struct Summary {
    workload: String,
    keys: u64,
    value_bytes: usize,
    distribution: Distribution,
    /// This and the latencies of reads and writes are `None` unless the workload is mixed.
    read_percent: Option<u8>,
    in_flight: u16,
    offered_per_second: Option<f64>,
    /// Requests of `--rate` that found no free slot until the end. The latencies include their wait.
    unsent_requests: u64,
    seconds: f64,
    operations_per_second: f64,
    latency_micros: LatencySummary,
    read_latency_micros: Option<LatencySummary>,
    write_latency_micros: Option<LatencySummary>,
    /// Those of the generator's machine. The latencies include them.
    host_pauses: Pauses,
    /// CPU usage of all stores, where 1 is one CPU. `None` unless their metrics give it to within 5%.
    server_cpus: Option<f64>,
    server_cpu_micros_per_operation: Option<f64>,
    generator_cpus: f64,
}

impl RunArgs {
    fn data(&self) -> DataSet {
        let value_bytes = self.value_bytes.map_or(data::VALUE_BYTES, |bytes| bytes as usize);
        let keys_max = DEFAULT_BYTES_MAX / self.workload.copies() / value_bytes as u64;
        let keys = self.keys.unwrap_or(DEFAULT_KEYS.min(keys_max));
        let data = DataSet::from(keys).with_value_bytes(value_bytes);
        if self.distribution == Distribution::Zipfian { data.zipfian() } else { data }
    }

    fn describe_data(&self) -> String {
        let copies = if self.workload.copies() > 1 { " in each of two ranges" } else { "" };
        data::describe(self.data()) + copies
    }

    fn is_mixed(&self) -> bool {
        matches!(self.workload, Workload::Mixed | Workload::TxnMixed)
    }

    fn check(&self) -> Result<()> {
        let is_partitioned = matches!(self.workload, Workload::OnePhase | Workload::TwoPhase | Workload::TxnMixed);
        ensure!(
            !is_partitioned || self.data().keys >= self.in_flight.into(),
            "--keys must be at least --in-flight for commits"
        );
        ensure!(self.is_mixed() || self.read_percent.is_none(), "--read-percent needs the workload mixed or txn-mixed");
        ensure!(
            self.workload != Workload::Pushdown || self.value_bytes.is_none(),
            "--value-bytes does not apply to pushdown, whose rows have a fixed size"
        );
        let in_flight_max = BYTES_IN_FLIGHT_MAX / (self.data().value_bytes * self.workload.values_per_operation());
        ensure!(
            usize::from(self.in_flight) <= in_flight_max,
            "more than 1 GiB of values would be in flight; use --in-flight {in_flight_max} or less"
        );
        self.json.as_deref().map_or(Ok(()), check_writable)
    }

    /// Lets Ctrl-C or SIGTERM end only `work` if a clean-up is to follow.
    async fn unless_interrupted<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        if !self.clean_up {
            return work.await;
        }
        match select(Box::pin(executor::shutdown_signal()), Box::pin(work)).await {
            Either::Left(_) => bail!("interrupted"),
            Either::Right((result, _)) => result,
        }
    }
}

/// Leaves an existing file as it is, and no new one.
fn check_writable(path: &Path) -> Result<()> {
    let checked = match fs::File::create_new(path) {
        Ok(_) => fs::remove_file(path),
        // Closing a pipe would end its reader.
        Err(_) if path.exists() && !path.is_file() && !path.is_dir() => Ok(()),
        Err(_) => fs::File::options().append(true).create(true).open(path).map(drop),
    };
    checked.with_context(|| format!("failed to write {}", path.display()))
}

pub(crate) fn run(args: RunArgs, security: net::TlsConfig) -> Result<()> {
    args.check()?;
    run_one(IoChoice::Epoll, async move || {
        let tls = security.load()?;
        let client = Tikv::connect(&args.pd, tls.clone(), args.connections.into()).await;
        let client = Rc::new(client.with_context(|| format!("failed to connect to PD at {}", args.pd.join(",")))?);
        unless_stalled(&client, check_cluster(&args, &client)).await?;
        let reported = unless_stalled(&client, measure(&args, client.clone(), tls)).await.and_then(|summary| {
            print!("{}", summary.render(args.describe_data()));
            args.json.as_ref().map_or(Ok(()), |path| bench::write(path, &serde_json::to_string(&summary)?))
        });
        if !args.clean_up {
            return reported;
        }
        // A failure may have broken the connections.
        let client = client.with_connections(1);
        let deleted = unless_stalled(&client, clean_up(&client, args.workload.is_raw())).await;
        match &deleted {
            Ok(count) => eprintln!("deleted {} keys", grouped(*count as f64)),
            Err(error) if reported.is_err() => eprintln!("failed to delete the benchmark's keys: {error:#}"),
            Err(_) => {}
        }
        reported.and(deleted.map(drop).context("failed to delete the benchmark's keys"))
    })
}

async fn unless_stalled<T>(client: &Tikv, work: impl Future<Output = Result<T>>) -> Result<T> {
    match select(Box::pin(work), Box::pin(client.watch_for_stall(STALL_MAX))).await {
        Either::Left((result, _)) => result,
        Either::Right((stall, _)) => Err(stall),
    }
}

/// Refuses a cluster whose data the workload could harm.
async fn check_cluster(args: &RunArgs, client: &Tikv) -> Result<()> {
    ensure!(
        !(args.workload.is_raw() && client.has_tidb().await?),
        "TiDB uses this cluster, so raw keys must not be written to it; choose a transactional workload"
    );
    if args.workload.is_raw() {
        client.check_raw_writes().await?;
    }
    let other = if args.workload.is_raw() { "transactional" } else { "raw" };
    ensure!(
        args.allow_mixed || !has_keys(client, !args.workload.is_raw()).await?,
        "the cluster holds {other} keys, and the two kinds must not be mixed; choose a {other} workload"
    );
    Ok(())
}

async fn measure(args: &RunArgs, client: Rc<Tikv>, tls: Option<net::Tls>) -> Result<Summary> {
    let monitor = Monitor::of_cluster(&client, tls).await;
    let mut driver = Driver::new(client, args.data());
    driver.read_percent = args.read_percent.unwrap_or(driver.read_percent);
    if !args.no_load {
        eprintln!("loading {}", args.describe_data());
        args.unless_interrupted(driver.load(&[args.workload])).await?;
    } else if !args.workload.is_raw() {
        driver.snapshot = driver.client.timestamp().await?;
    }
    let pace = args.rate.map_or(Pace::Closed, |rate| Pace::open(rate.into(), None, WaitMode::Sleep));
    let (load, window) =
        (driver.start(args.workload, args.in_flight.into(), pace), Duration::from_secs(args.seconds.into()));
    load.unsent.set(Some(0));
    load.run_during(async |load| {
        args.unless_interrupted(executor::sleep(window / 4).map(Ok)).await?;
        let watcher = PauseWatcher::start()?;
        let case = args.unless_interrupted(case::observe(load, &monitor, window)).await?;
        let latency_of = |access| load.recorder.latency_of(access).map(|latency| latency.summary());
        let is_cpu_known = case.server_cpus > 0.0;
        Ok(Summary {
            workload: args.workload.name(),
            keys: args.data().keys,
            value_bytes: args.data().value_bytes,
            distribution: args.distribution,
            read_percent: args.is_mixed().then_some(driver.read_percent),
            in_flight: args.in_flight,
            offered_per_second: case.offered_per_second,
            unsent_requests: load.unsent.get().unwrap_or(0),
            seconds: case.seconds,
            operations_per_second: case.operations_per_second,
            latency_micros: case.latency,
            read_latency_micros: latency_of(Access::Read),
            write_latency_micros: latency_of(Access::Write),
            host_pauses: watcher.finish(),
            server_cpus: is_cpu_known.then_some(case.server_cpus),
            server_cpu_micros_per_operation: is_cpu_known.then_some(case.per_operation.cpu_micros),
            generator_cpus: case.generator_cpus,
        })
    })
    .await
}

/// Returns whether one of the first regions begins with a key of this kind.
async fn has_keys(client: &Tikv, is_raw: bool) -> Result<bool> {
    // Transactions store long values under an encoded key with a timestamp, where raw scans see them.
    let is_version = |key: &[u8]| decode_memcomparable(key).is_ok_and(|(_, length)| length + 8 == key.len());
    let (route, mut start) = ((0, RpcMode::Unary), Bytes::new());
    for _ in 0..PROBED_REGIONS {
        let is_found = if is_raw {
            let request = RawScanRequest { start_key: start.clone(), limit: 1, key_only: true, ..Default::default() };
            let pairs = client.send(route, &start, request).await?.kvs;
            pairs.iter().any(|pair| pair.error.is_none() && !is_version(&pair.key))
        } else {
            let request = ScanRequest { limit: 1, key_only: true, version: u64::MAX, ..Default::default() };
            let pairs = client.send(route, &start, request).await?.pairs;
            pairs.iter().any(|pair| pair.error.as_ref().is_none_or(|error| error.locked.is_some()))
        };
        start = client.region_end(&start).await?;
        if is_found || start.is_empty() {
            return Ok(is_found);
        }
    }
    Ok(false)
}

impl Summary {
    fn render(&self, data: String) -> String {
        let offered = self.offered_per_second.map(|rate| format!("{}/s with at most ", grouped(rate)));
        let load = format!("{}{} in flight for {} s", offered.unwrap_or_default(), self.in_flight, short(self.seconds));
        let reads = self.read_percent.map(|percent| format!(", {percent}% reads")).unwrap_or_default();
        let skew = if self.distribution == Distribution::Zipfian { ", zipfian" } else { "" };
        let latency = |latency: LatencySummary| {
            let [p50, p99, p999, max] = [latency.p50, latency.p99, latency.p999, latency.max].map(|us| short(us / 1e3));
            format!("p50 {p50}, p99 {p99}, p99.9 {p999}, max {max}")
        };
        let Pauses { count, share, longest_micros, steal_share } = self.host_pauses;
        let pauses = match count {
            0 => "none on this machine".to_owned(),
            _ => format!(
                "{count} on this machine, included in the latency: {:.1}% of the time, max {} ms",
                share * 100.0,
                short(longest_micros / 1e3)
            ),
        };
        let server = match self.server_cpus.zip(self.server_cpu_micros_per_operation) {
            Some((cpus, micros)) => format!("{} CPUs, {} µs per operation", short(cpus), short(micros)),
            None => "unknown: the stores' metrics lack it, or are too coarse for a run this short".to_owned(),
        };
        let warning = if self.generator_cpus >= GENERATOR_LIMIT { "; the generator limits the throughput" } else { "" };
        let unsent = (self.unsent_requests > 0).then(|| {
            format!(
                "{} requests above the capacity, so the latency is a lower bound",
                grouped(self.unsent_requests as f64)
            )
        });
        let mut table = Table::new(&["Workload", &self.workload], 2);
        for (name, value) in [
            ("Data", Some(data + skew)),
            ("Load", Some(load + &reads)),
            ("Throughput", Some(format!("{} operations/s", grouped(self.operations_per_second)))),
            ("Not sent", unsent),
            ("Latency, ms", Some(latency(self.latency_micros))),
            ("Of reads", self.read_latency_micros.map(latency)),
            ("Of writes", self.write_latency_micros.map(latency)),
            ("Host pauses", Some(format!("{pauses}; steal time {:.1}%", steal_share * 100.0))),
            ("Server CPU", Some(server)),
            ("Generator CPU", Some(format!("{} of its one CPU{warning}", short(self.generator_cpus)))),
        ] {
            if let Some(value) = value {
                table.row(vec![name.to_owned(), value]);
            }
        }
        table.render()
    }
}
