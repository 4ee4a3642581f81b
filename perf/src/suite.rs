//! The benchmark cases that run against one cluster or echo server.

use std::rc::Rc;

use anyhow::Result;
use base::Prng;

use strum::IntoEnumIterator;

use crate::case::{self, Case, CaseName, Section, Settings};
use crate::client::http2::GrpcConnection;
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::capacity::Search;
use crate::load::pace::{Pace, WaitMode};
use crate::load::{Load, Worker};
use crate::server::cluster::Cluster;
use crate::server::monitor::Monitor;
use crate::workload::calls::{CallWorker, DELETED, RawCall, TimestampWorker};
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::raw::{self, EchoWorker, RawOperation, RawWorker, RawWorkload, raw_workload_name};
use crate::workload::txn::{self, Kind, TxnWorker};
use crate::workload::ycsb::{self, Parameters, Records, YcsbWorker};

/// Concurrency levels for each raw workload.
pub(crate) const IN_FLIGHT: [usize; 4] = [1, 16, 64, 256];
/// Echo batch sizes to measure in addition to the default of 32.
const OTHER_BATCHES: [usize; 3] = [1, 8, 128];
/// Number of nodes, and of replicas per region, in a replicated cluster.
pub(crate) const REPLICAS: usize = 3;
/// Concurrency levels for transactions and multi-key requests: one measures latency, the other CPU cost.
const TXN_IN_FLIGHT: [usize; 2] = [1, TXN_CONCURRENCY];
pub(crate) const TXN_CONCURRENCY: usize = 64;
const TIMESTAMPS_IN_FLIGHT: [usize; 3] = [1, 64, 1024];
const YCSB_IN_FLIGHT: usize = 64;
/// Maximum operations in flight in an open loop.
pub(crate) const OPEN_IN_FLIGHT: usize = 512;
/// Fractions of the capacity at which latency is measured.
const CAPACITY_SHARES: [f64; 3] = [0.5, 0.75, 0.9];

pub(crate) const RPC_MODES: [RpcMode; 2] = [RpcMode::Unary, RpcMode::Batched];
/// Concurrency that saturates a server.
pub(crate) const PEAK_IN_FLIGHT: usize = 256;

pub(crate) const RAW_WORKLOADS: [RawWorkload; 4] = [
    (RawOperation::Get, RpcMode::Unary),
    (RawOperation::Get, RpcMode::Batched),
    (RawOperation::Put, RpcMode::Unary),
    (RawOperation::Put, RpcMode::Batched),
];

/// The cluster under test, with its client and monitors.
#[derive(Clone)]
pub(crate) struct SystemUnderTest {
    pub(crate) name: String,
    pub(crate) monitor: Monitor,
    pub(crate) pd_monitor: Monitor,
    pub(crate) client: Rc<Tikv>,
    pub(crate) settings: Settings,
}

/// The highest rate that a workload sustains.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Capacity {
    pub(crate) server: String,
    /// The name of the measured requests, such as `raw get, unary`.
    #[serde(rename = "path")]
    pub(crate) workload: String,
    pub(crate) operations_per_second: f64,
    /// The p99 limit in microseconds.
    pub(crate) p99_max: f64,
}

/// The echo server under test, with its connections.
pub(crate) struct Echo<'a> {
    pub(crate) server: &'a str,
    pub(crate) monitor: Monitor,
    pub(crate) connections: Vec<Rc<GrpcConnection>>,
    pub(crate) settings: Settings,
}

impl Echo<'_> {
    /// Measures one closed-loop case.
    pub(crate) async fn case(&self, mode: RpcMode, in_flight: usize) -> Result<Case> {
        let workers = EchoWorker::workers(&self.connections, mode, raw::spread(mode, in_flight));
        self.measure(&format!("echo, {}", mode.name()), in_flight, workers).await
    }

    /// Measures every concurrency level and batch size.
    pub(crate) async fn cases(&self) -> Result<Vec<Case>> {
        let mut cases = Vec::new();
        for mode in RPC_MODES {
            for in_flight in IN_FLIGHT {
                cases.push(self.case(mode, in_flight).await?);
            }
        }
        for commands in OTHER_BATCHES {
            self.connections.iter().for_each(|connection| connection.inspect(|http| http.batch = commands));
            let workers =
                EchoWorker::workers(&self.connections, RpcMode::Batched, (PEAK_IN_FLIGHT / commands, commands));
            cases.push(self.measure(&format!("echo, {commands} to a message"), PEAK_IN_FLIGHT, workers).await?);
        }
        Ok(cases)
    }

    async fn measure(&self, workload: &str, in_flight: usize, workers: Vec<EchoWorker>) -> Result<Case> {
        let name = CaseName { section: Section::Raw, server: self.server, workload, in_flight };
        case::measure(name, &self.monitor, workers, Pace::Closed, &self.settings).await
    }
}

fn wait_mode(operation: RawOperation) -> WaitMode {
    if operation == RawOperation::Get { WaitMode::Spin } else { WaitMode::Sleep }
}

impl SystemUnderTest {
    /// Returns the system under test for the node of a local cluster.
    pub(crate) fn of(cluster: &Cluster, name: &str, settings: Settings) -> SystemUnderTest {
        let (monitor, pd_monitor) = (cluster.monitor.clone(), cluster.pd_monitor.clone());
        SystemUnderTest { name: name.to_owned(), monitor, pd_monitor, client: Rc::clone(&cluster.client), settings }
    }

    pub(crate) fn prng(&self) -> Prng {
        Prng::new(self.settings.seed)
    }

    fn name<'a>(&'a self, section: Section, workload: &'a str, in_flight: usize) -> CaseName<'a> {
        CaseName { section, server: &self.name, workload, in_flight }
    }

    /// Measures `workers` in a closed loop.
    pub(crate) async fn closed_loop(
        &self,
        section: Section,
        workload: &str,
        in_flight: usize,
        workers: Vec<impl Worker>,
    ) -> Result<Case> {
        case::measure(self.name(section, workload, in_flight), &self.monitor, workers, Pace::Closed, &self.settings)
            .await
    }

    /// Returns raw workers on this system's keys. `size` is the number of workers and the operations per worker.
    pub(crate) fn raw_workers(&self, op_mode: RawWorkload, size: (usize, usize), prng: &mut Prng) -> Vec<RawWorker> {
        RawWorker::workers(&self.client, op_mode, size, self.settings.keys, prng)
    }

    /// Writes the keys of the raw workloads, and reads each once.
    pub(crate) async fn load_raw(&self) -> Result<()> {
        eprintln!("{}: loading {} keys", self.name, self.settings.keys);
        raw::write_all(&self.client, self.settings.keys, VALUE_BYTES, |number| key(RAW, number), &mut self.prng())
            .await?;
        raw::read_all(&self.client, self.settings.keys).await
    }

    /// Measures raw get and put in closed loops, with each of `loads` operations in flight.
    pub(crate) async fn raw_loops(&self, section: Section, loads: &[usize]) -> Result<Vec<Case>> {
        let (mut cases, mut prng) = (Vec::new(), self.prng());
        for op_mode in RAW_WORKLOADS {
            for in_flight in loads {
                cases.push(self.raw_case(section, op_mode, *in_flight, &mut prng).await?);
            }
        }
        Ok(cases)
    }

    /// Measures one raw workload in a closed loop.
    pub(crate) async fn raw_case(
        &self,
        section: Section,
        op_mode: RawWorkload,
        in_flight: usize,
        prng: &mut Prng,
    ) -> Result<Case> {
        let workload = match section {
            Section::Replicas => format!("raw {}, {REPLICAS} replicas, {}", op_mode.0.name(), op_mode.1.name()),
            _ => raw_workload_name(op_mode),
        };
        let workers = self.raw_workers(op_mode, raw::spread(op_mode.1, in_flight), prng);
        self.closed_loop(section, &workload, in_flight, workers).await
    }

    /// Measures multi-key raw requests and deletes.
    pub(crate) async fn calls(&self) -> Result<Vec<Case>> {
        let (mut cases, mut prng, keys) = (Vec::new(), self.prng(), self.settings.keys);
        raw::write_all(&self.client, keys, VALUE_BYTES, |number| key(DELETED, number), &mut prng).await?;
        for call in RawCall::ALL {
            for (mode, in_flight) in
                [(RpcMode::Unary, 1), (RpcMode::Unary, TXN_CONCURRENCY), (RpcMode::Batched, TXN_CONCURRENCY)]
            {
                let workload = format!("{}, {}", call.name(), mode.name());
                let workers = CallWorker::workers(&self.client, (call, mode), in_flight, keys, &mut prng);
                cases.push(self.closed_loop(Section::Calls, &workload, in_flight, workers).await?);
            }
        }
        Ok(cases)
    }

    /// Searches for each raw workload's capacity, starting from `estimate`, and measures latency at fractions of it.
    pub(crate) async fn open(&self, estimate: impl Fn(&str) -> f64) -> Result<(Vec<Capacity>, Vec<Case>)> {
        raw::read_all(&self.client, self.settings.keys).await?;
        let (mut capacities, mut cases) = (Vec::new(), Vec::new());
        for op_mode in RAW_WORKLOADS {
            let workload = raw_workload_name(op_mode);
            let p99_max = if op_mode.0 == RawOperation::Get { 1000.0 } else { 5000.0 };
            let mut search = Search::new(estimate(&workload) * CAPACITY_SHARES[2]);
            while let Some(rate) = search.next() {
                search.record(self.sustains(op_mode, rate, p99_max).await?);
            }
            let capacity = search.found();
            eprintln!("{}: {workload}: capacity {capacity:.0}/s with p99 under {p99_max:.0} µs", self.name);
            let server = self.name.clone();
            capacities.push(Capacity { server, workload: workload.clone(), operations_per_second: capacity, p99_max });
            for share in CAPACITY_SHARES.into_iter().filter(|_| capacity > 0.0) {
                let workload = format!("{workload}, {:.0}% of capacity", share * 100.0);
                let name = self.name(Section::Open, &workload, OPEN_IN_FLIGHT);
                let pace = Pace::open(capacity * share, None, wait_mode(op_mode.0));
                let workers = self.open_loop_workers(op_mode);
                cases.push(case::measure(name, &self.monitor, workers, pace, &self.settings).await?);
            }
        }
        Ok((capacities, cases))
    }

    /// Returns open-loop workers with one operation each. Batched requests that are due together share a message.
    fn open_loop_workers(&self, op_mode: RawWorkload) -> Vec<RawWorker> {
        self.raw_workers(op_mode, (OPEN_IN_FLIGHT, 1), &mut self.prng())
    }

    /// Briefly runs [`PEAK_IN_FLIGHT`] workers in a closed loop and returns half of their throughput.
    pub(crate) async fn half_load<W: Worker>(&self, workload: &str, workers: Vec<W>) -> Result<f64> {
        let settings = Settings { window: self.settings.window / 4, ..self.settings };
        let name = self.name(Section::Mixed, workload, PEAK_IN_FLIGHT);
        let case = case::measure(name, &self.monitor, workers, Pace::Closed, &settings).await?;
        Ok(case.operations_per_second / 2.0)
    }

    /// Measures [`OPEN_IN_FLIGHT`] workers in an open loop of `rate` operations per second.
    pub(crate) async fn paced(
        &self,
        workload: &str,
        workers: Vec<impl Worker>,
        rate: f64,
        wait: WaitMode,
    ) -> Result<Case> {
        let name = self.name(Section::Mixed, workload, OPEN_IN_FLIGHT);
        case::measure(name, &self.monitor, workers, Pace::open(rate, None, wait), &self.settings).await
    }

    /// Returns whether the server completes requests at `rate` with a p99 of at most `p99_max`.
    async fn sustains(&self, op_mode: RawWorkload, rate: f64, p99_max: f64) -> Result<bool> {
        let load = Load::start(self.open_loop_workers(op_mode), Pace::open(rate, None, wait_mode(op_mode.0)));
        let window = self.settings.window / 3;
        let observed = load.run_during(async |load| {
            executor::sleep(window / 2).await;
            Ok(case::observe(load, &self.monitor, window).await)
        });
        let observed = observed.await?;
        // A 1% shortfall builds a one-second backlog in two minutes. A window without responses also counts as failed.
        Ok(observed.is_ok_and(|case| case.latency.p99 <= p99_max && case.operations_per_second >= rate * 0.99))
    }

    /// Measures every kind of transaction. Reads run first, while each key has only one version.
    pub(crate) async fn transactions(&self) -> Result<Vec<Case>> {
        let (mut cases, mut prng, keys) = (Vec::new(), self.prng(), self.settings.keys);
        eprintln!("{}: loading {keys} keys for transactions into each of two regions", self.name);
        let snapshot = txn::prepare(&self.client, keys, &mut prng).await?;
        for kind in Kind::iter() {
            for in_flight in TXN_IN_FLIGHT {
                cases.push(self.txn_case(kind, in_flight, snapshot, &mut prng).await?);
            }
        }
        Ok(cases)
    }

    /// Measures one kind in a closed loop on keys loaded before `snapshot`, then checks the workload's invariant.
    pub(crate) async fn txn_case(&self, kind: Kind, in_flight: usize, snapshot: u64, prng: &mut Prng) -> Result<Case> {
        let workers = TxnWorker::workers(&self.client, kind, in_flight, (self.settings.keys, snapshot), prng);
        let increments = workers[0].increments();
        let before = if kind == Kind::Counter { txn::counter_sum(&self.client).await? } else { 0 };
        let case = self.closed_loop(Section::Transactions, kind.name(), in_flight, workers).await?;
        match kind {
            Kind::Counter => txn::check_counters(&self.client, before + increments.get()).await?,
            Kind::Transfer => txn::check_accounts(&self.client).await?,
            _ => {}
        }
        Ok(case)
    }

    /// Measures TSO requests, with PD as the monitored server.
    pub(crate) async fn timestamps(&self) -> Result<Vec<Case>> {
        let mut cases = Vec::new();
        for in_flight in TIMESTAMPS_IN_FLIGHT {
            let name = self.name(Section::Timestamps, "timestamp", in_flight);
            let workers = TimestampWorker::workers(&self.client, in_flight);
            cases.push(case::measure(name, &self.pd_monitor, workers, Pace::Closed, &self.settings).await?);
        }
        Ok(cases)
    }

    /// Runs the YCSB workloads in order on the same records.
    pub(crate) async fn ycsb(&self, workloads: &[(char, Parameters)]) -> Result<Vec<Case>> {
        let (mut cases, mut prng) = (Vec::new(), self.prng());
        let Some((_, first)) = workloads.first() else {
            return Ok(cases);
        };
        eprintln!("{}: loading {} records of {} bytes", self.name, first.recordcount, first.record_bytes());
        raw::write_all(&self.client, first.recordcount, first.record_bytes(), ycsb::key, &mut prng).await?;
        let records = Records::new(first.recordcount);
        for (letter, parameters) in workloads {
            let workers = YcsbWorker::workers(&self.client, *parameters, &records, YCSB_IN_FLIGHT, &mut prng);
            cases.push(self.closed_loop(Section::Ycsb, &format!("YCSB {letter}"), YCSB_IN_FLIGHT, workers).await?);
        }
        Ok(cases)
    }
}
