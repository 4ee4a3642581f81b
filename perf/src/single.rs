//! `basalt perf run`: one workload against a running TiKV-compatible cluster.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::codec::decode_memcomparable;
use bytes::Bytes;
use executor::{IoChoice, run_one};
use futures_util::future::{Either, select};
use proto::kvrpcpb::{RawScanRequest, ScanRequest};

use crate::bench;
use crate::case::{self, Case};
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::pace::{Pace, WaitMode};
use crate::report::tables::GENERATOR_LIMIT;
use crate::server::monitor::Monitor;
use crate::table::{Table, grouped, short};
use crate::workload::data;
use crate::workload::driver::{Driver, Workload};

/// Bounds the search for keys of the other kind.
const PROBED_REGIONS: usize = 64;
/// Outlasts an election in TiKV.
const STALL_MAX: Duration = Duration::from_secs(20);

/// Arguments of `basalt perf run`.
#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// The workload. Raw workloads write only keys that begin with `benchkey`. Transactional ones write only keys that
    /// begin with `txnkey-`, and split regions there. The keys stay in the cluster. Choose the kind that the cluster
    /// already holds, because raw and transactional keys must not be mixed.
    workload: Workload,
    /// PD endpoints of the cluster (comma-separated `host:port`).
    #[arg(long, default_value = "127.0.0.1:2379", env = "BASALT_PD", value_delimiter = ',')]
    pd: Vec<String>,
    /// Number of keys, of 16 bytes with values of 128 bytes. Transactional workloads load twice as many.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    keys: u64,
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
    in_flight: u16,
    offered_per_second: Option<f64>,
    seconds: f64,
    operations_per_second: f64,
    latency_micros: crate::load::latency::LatencySummary,
    /// CPU usage of all stores, where 1 is one CPU. `None` unless their metrics give it to within 5%.
    server_cpus: Option<f64>,
    server_cpu_micros_per_operation: Option<f64>,
    generator_cpus: f64,
}

pub(crate) fn run(args: RunArgs, security: net::TlsConfig) -> Result<()> {
    let is_partitioned = matches!(args.workload, Workload::OnePhase | Workload::TwoPhase);
    ensure!(!is_partitioned || args.keys >= args.in_flight.into(), "--keys must be at least --in-flight for commits");
    let json = args.json.clone();
    let summary =
        run_one(IoChoice::Epoll, async move || measure(&args, security).await.map(|case| Summary::of(&args, &case)))?;
    print!("{}", summary.render());
    json.map_or(Ok(()), |path| bench::write(&path, &serde_json::to_string(&summary)?))
}

async fn measure(args: &RunArgs, security: net::TlsConfig) -> Result<Case> {
    let tls = security.load()?;
    let client = Tikv::connect(&args.pd, tls.clone(), args.connections.into()).await;
    let client = Rc::new(client.with_context(|| format!("failed to connect to PD at {}", args.pd.join(",")))?);
    match select(Box::pin(load_and_observe(args, client.clone(), tls)), Box::pin(client.watch_for_stall(STALL_MAX)))
        .await
    {
        Either::Left((case, _)) => case,
        Either::Right((stall, _)) => Err(stall),
    }
}

async fn load_and_observe(args: &RunArgs, client: Rc<Tikv>, tls: Option<net::Tls>) -> Result<Case> {
    ensure!(
        !(args.workload.is_raw() && client.has_tidb().await?),
        "TiDB uses this cluster, so raw keys must not be written to it; choose a transactional workload"
    );
    if args.workload.is_raw() {
        client.check_raw_writes().await?;
    }
    let other = if args.workload.is_raw() { "transactional" } else { "raw" };
    ensure!(
        args.allow_mixed || !has_keys(&client, !args.workload.is_raw()).await?,
        "the cluster holds {other} keys, and the two kinds must not be mixed; choose a {other} workload"
    );
    let monitor = Monitor::of_cluster(&client, tls).await;
    let mut driver = Driver::new(client, args.keys);
    if !args.no_load {
        eprintln!("loading {}", data::describe(args.keys));
        driver.load(&[args.workload]).await?;
    } else if !args.workload.is_raw() {
        driver.snapshot = driver.client.timestamp().await?;
    }
    let pace = args.rate.map_or(Pace::Closed, |rate| Pace::open(rate.into(), None, WaitMode::Sleep));
    let load = driver.start(args.workload, args.in_flight.into(), pace);
    case::interval(load, &monitor, Duration::from_secs(args.seconds.into())).await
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
    fn of(args: &RunArgs, case: &Case) -> Summary {
        let is_cpu_known = case.server_cpus > 0.0;
        Summary {
            workload: args.workload.name(),
            keys: args.keys,
            in_flight: args.in_flight,
            offered_per_second: case.offered_per_second,
            seconds: case.seconds,
            operations_per_second: case.operations_per_second,
            latency_micros: case.latency,
            server_cpus: is_cpu_known.then_some(case.server_cpus),
            server_cpu_micros_per_operation: is_cpu_known.then_some(case.per_operation.cpu_micros),
            generator_cpus: case.generator_cpus,
        }
    }

    fn render(&self) -> String {
        let offered = self.offered_per_second.map(|rate| format!("{}/s with at most ", grouped(rate)));
        let load = format!("{}{} in flight for {} s", offered.unwrap_or_default(), self.in_flight, short(self.seconds));
        let latency = &self.latency_micros;
        let [p50, p99, p999, max] = [latency.p50, latency.p99, latency.p999, latency.max].map(|us| short(us / 1e3));
        let server = match self.server_cpus.zip(self.server_cpu_micros_per_operation) {
            Some((cpus, micros)) => format!("{} CPUs, {} µs per operation", short(cpus), short(micros)),
            None => "unknown: the stores' metrics lack it, or are too coarse for a run this short".to_owned(),
        };
        let warning = if self.generator_cpus >= GENERATOR_LIMIT { "; the generator limits the throughput" } else { "" };
        let mut table = Table::new(&["Workload", &self.workload], 2);
        for (name, value) in [
            ("Data", data::describe(self.keys)),
            ("Load", load),
            ("Throughput", format!("{} operations/s", grouped(self.operations_per_second))),
            ("Latency, ms", format!("p50 {p50}, p99 {p99}, p99.9 {p999}, max {max}")),
            ("Server CPU", server),
            ("Generator CPU", format!("{} of its one CPU{warning}", short(self.generator_cpus))),
        ] {
            table.row(vec![name.to_owned(), value]);
        }
        table.render()
    }
}
