//! The cells of a run, part by part, against one cluster.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::case::{self, Cell, Name, Section, Settings};
use crate::client::http2::GrpcConnection;
use crate::client::tikv::{Carriage, Tikv};
use crate::load::capacity::Search;
use crate::load::pace::{Pace, Waiting};
use crate::load::{Load, Work};
use crate::server::cluster::Cluster;
use crate::server::monitor::Watched;
use crate::workload::calls::{self, CallWork, RawCall, TimestampWork};
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::raw::{self, EchoWork, RawOperation, RawWork};
use crate::workload::txn::{self, Kind, TxnWork};
use crate::workload::ycsb::{self, Parameters, Records, YcsbWork};

/// Operations in flight of the cells of each raw path.
pub(crate) const IN_FLIGHT: [usize; 4] = [1, 16, 64, 256];
/// Commands in a message of the echo, besides the usual 32.
const OTHER_BATCHES: [usize; 3] = [1, 8, 128];
/// Operations in flight with several replicas.
const REPLICATED_IN_FLIGHT: [usize; 3] = [16, 64, 256];
/// Nodes that have a replica each, where there are several.
pub(crate) const REPLICAS: usize = 3;
/// Transactions in flight, and requests of many keys: one for latency, many for what they cost.
const TXN_IN_FLIGHT: [usize; 2] = [1, TXN_MANY];
pub(crate) const TXN_MANY: usize = 64;
/// Those who wait for a timestamp.
const TIMESTAMPS_IN_FLIGHT: [usize; 3] = [1, 64, 1024];
/// Operations in flight of YCSB.
const YCSB_IN_FLIGHT: usize = 64;
/// Most operations in flight at a fixed rate.
pub(crate) const OPEN_IN_FLIGHT: usize = 512;
/// Shares of the capacity at which latencies are measured.
const SHARES: [f64; 3] = [0.5, 0.75, 0.9];
/// How long a user waits for a free client at overload.
const PATIENCE: Duration = Duration::from_millis(1);
/// Longest that a server may take to be as fast again as before an overload.
const RECOVERY_MAX: Duration = Duration::from_secs(10);

pub(crate) const CARRIAGES: [Carriage; 2] = [Carriage::Unary, Carriage::Batched];
/// Operations in flight at which a server gives all that it has.
pub(crate) const MANY: usize = 256;

pub(crate) const RAW_PATHS: [(RawOperation, Carriage); 4] = [
    (RawOperation::Get, Carriage::Unary),
    (RawOperation::Get, Carriage::Batched),
    (RawOperation::Put, Carriage::Unary),
    (RawOperation::Put, Carriage::Batched),
];

/// A server, and how to speak to it.
#[derive(Clone)]
pub(crate) struct Subject {
    pub(crate) name: String,
    pub(crate) watched: Watched,
    /// Its placement driver.
    pub(crate) driver: Watched,
    pub(crate) client: Rc<Tikv>,
    pub(crate) settings: Settings,
}

/// The highest rate that a path sustains.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Capacity {
    pub(crate) server: String,
    pub(crate) path: String,
    pub(crate) operations_per_second: f64,
    /// What its 99th percentile had to stay below, in microseconds.
    pub(crate) p99_max: f64,
}

/// What twice the capacity does to a server.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Overload {
    pub(crate) server: String,
    pub(crate) path: String,
    pub(crate) offered_per_second: f64,
    pub(crate) operations_per_second: f64,
    /// Of what was answered, in microseconds: at half of the capacity, and at twice.
    pub(crate) p99_before: f64,
    pub(crate) p99: f64,
    /// Until the latency was no more than twice that of before.
    pub(crate) recovery_seconds: f64,
}

/// The bare echo, and how to speak to it.
pub(crate) struct Echo<'a> {
    pub(crate) server: &'a str,
    pub(crate) watched: Watched,
    pub(crate) connections: Vec<Rc<GrpcConnection>>,
    pub(crate) settings: Settings,
}

impl Echo<'_> {
    /// A closed loop.
    ///
    /// # Errors
    /// What went wrong.
    pub(crate) async fn cell(&self, carriage: Carriage, in_flight: usize) -> Result<Cell, String> {
        let crew = EchoWork::crew(&self.connections, carriage, raw::spread(carriage, in_flight));
        self.measure(&format!("echo, {}", carriage.name()), in_flight, crew).await
    }

    /// The same with all loads, and with other numbers of commands in a message.
    pub(crate) async fn cells(&self) -> Result<Vec<Cell>, String> {
        let mut cells = Vec::new();
        for carriage in CARRIAGES {
            for in_flight in IN_FLIGHT {
                cells.push(self.cell(carriage, in_flight).await?);
            }
        }
        for commands in OTHER_BATCHES {
            self.connections.iter().for_each(|connection| connection.look(|http| http.batch = commands));
            let crew = EchoWork::crew(&self.connections, Carriage::Batched, (MANY / commands, commands));
            cells.push(self.measure(&format!("echo, {commands} to a message"), MANY, crew).await?);
        }
        Ok(cells)
    }

    async fn measure(&self, path: &str, in_flight: usize, crew: Vec<EchoWork>) -> Result<Cell, String> {
        let name = Name { section: Section::Raw, server: self.server, path, in_flight };
        case::measure(name, &self.watched, crew, Pace::Closed, &self.settings).await
    }
}

/// The name of a path in tables.
pub(crate) fn raw_path((operation, carriage): (RawOperation, Carriage)) -> String {
    format!("raw {}, {}", operation.name(), carriage.name())
}

fn waiting(operation: RawOperation) -> Waiting {
    if operation == RawOperation::Get { Waiting::Spins } else { Waiting::Rests }
}

fn replicated_path((operation, carriage): (RawOperation, Carriage)) -> String {
    format!("raw {}, {REPLICAS} replicas, {}", operation.name(), carriage.name())
}

impl Subject {
    /// The node of a cluster of ours.
    pub(crate) fn of(cluster: &Cluster, name: &str, settings: Settings) -> Subject {
        let (watched, driver) = (cluster.watched.clone(), cluster.driver.clone());
        Subject { name: name.to_owned(), watched, driver, client: Rc::clone(&cluster.client), settings }
    }

    fn prng(&self) -> Prng {
        Prng::new(self.settings.seed)
    }

    fn name<'a>(&'a self, section: Section, path: &'a str, in_flight: usize) -> Name<'a> {
        Name { section, server: &self.name, path, in_flight }
    }

    /// Writes the keys of the raw paths, and reads each once.
    ///
    /// # Errors
    /// What the server complains about, as for all parts.
    pub(crate) async fn load_raw(&self) -> Result<(), String> {
        eprintln!("{}: loading {} keys", self.name, self.settings.keys);
        raw::write_all(&self.client, self.settings.keys, VALUE_BYTES, |number| key(RAW, number), &mut self.prng())
            .await?;
        raw::read_all(&self.client, self.settings.keys).await
    }

    /// Raw get and put in closed loops.
    pub(crate) async fn raw(&self) -> Result<Vec<Cell>, String> {
        self.raw_loops(Section::Raw, &IN_FLIGHT).await
    }

    /// The same, where [`REPLICAS`] nodes have a replica each.
    pub(crate) async fn replicated(&self) -> Result<Vec<Cell>, String> {
        self.raw_loops(Section::Replicas, &REPLICATED_IN_FLIGHT).await
    }

    async fn raw_loops(&self, section: Section, loads: &[usize]) -> Result<Vec<Cell>, String> {
        let (mut cells, mut prng) = (Vec::new(), self.prng());
        for way in RAW_PATHS {
            for in_flight in loads {
                cells.push(self.raw_cell(section, way, *in_flight, &mut prng).await?);
            }
        }
        Ok(cells)
    }

    /// One of those closed loops.
    pub(crate) async fn raw_cell(
        &self,
        section: Section,
        way: (RawOperation, Carriage),
        in_flight: usize,
        prng: &mut Prng,
    ) -> Result<Cell, String> {
        let path = if section == Section::Replicas { replicated_path(way) } else { raw_path(way) };
        let crew = RawWork::crew(&self.client, way, raw::spread(way.1, in_flight), self.settings.keys, prng);
        case::measure(self.name(section, &path, in_flight), &self.watched, crew, Pace::Closed, &self.settings).await
    }

    /// Raw requests of many keys, and deletes.
    pub(crate) async fn calls(&self) -> Result<Vec<Cell>, String> {
        let (mut cells, mut prng, keys) = (Vec::new(), self.prng(), self.settings.keys);
        calls::prepare(&self.client, keys, &mut prng).await?;
        for call in RawCall::ALL {
            for (carriage, in_flight) in
                [(Carriage::Unary, 1), (Carriage::Unary, TXN_MANY), (Carriage::Batched, TXN_MANY)]
            {
                let path = format!("{}, {}", call.name(), carriage.name());
                let crew = CallWork::crew(&self.client, (call, carriage), in_flight, keys, &mut prng);
                let name = self.name(Section::Calls, &path, in_flight);
                cells.push(case::measure(name, &self.watched, crew, Pace::Closed, &self.settings).await?);
            }
        }
        Ok(cells)
    }

    /// The capacity of each raw path, from an estimate of each; and latencies at shares of it.
    pub(crate) async fn open(&self, estimate: impl Fn(&str) -> f64) -> Result<(Vec<Capacity>, Vec<Cell>), String> {
        raw::read_all(&self.client, self.settings.keys).await?;
        let (mut capacities, mut cells) = (Vec::new(), Vec::new());
        for way in RAW_PATHS {
            let path = raw_path(way);
            let p99_max = if way.0 == RawOperation::Get { 1000.0 } else { 5000.0 };
            let mut search = Search::new(estimate(&path) * SHARES[2]);
            while let Some(rate) = search.next() {
                search.tell(self.sustains(way, rate, p99_max).await?);
            }
            let capacity = search.found();
            eprintln!("{}: {path}: capacity {capacity:.0}/s with p99 under {p99_max:.0} µs", self.name);
            let server = self.name.clone();
            capacities.push(Capacity { server, path: path.clone(), operations_per_second: capacity, p99_max });
            for share in SHARES.into_iter().filter(|_| capacity > 0.0) {
                let path = format!("{path}, {:.0}% of capacity", share * 100.0);
                let name = self.name(Section::Open, &path, OPEN_IN_FLIGHT);
                let pace = Pace::open(capacity * share, None, waiting(way.0));
                cells.push(case::measure(name, &self.watched, self.singles(way), pace, &self.settings).await?);
            }
        }
        Ok((capacities, cells))
    }

    /// Workers of one operation each, for fixed rates: what is due together travels together.
    fn singles(&self, way: (RawOperation, Carriage)) -> Vec<RawWork> {
        RawWork::crew(&self.client, way, (OPEN_IN_FLIGHT, 1), self.settings.keys, &mut self.prng())
    }

    /// Half of what a crew of [`MANY`] workers does a second in a closed loop, from a short look.
    pub(crate) async fn half_load<W: Work>(&self, path: &str, crew: Vec<W>) -> Result<f64, String> {
        let settings = Settings { window: self.settings.window / 4, ..self.settings };
        let name = self.name(Section::Mixed, path, MANY);
        let cell = case::measure(name, &self.watched, crew, Pace::Closed, &settings).await?;
        Ok(cell.operations_per_second / 2.0)
    }

    /// What a crew of [`OPEN_IN_FLIGHT`] workers does so many times a second, whatever the server does.
    pub(crate) async fn paced<W: Work>(
        &self,
        path: &str,
        crew: Vec<W>,
        per_second: f64,
        waiting: Waiting,
    ) -> Result<Cell, String> {
        let name = self.name(Section::Mixed, path, OPEN_IN_FLIGHT);
        case::measure(name, &self.watched, crew, Pace::open(per_second, None, waiting), &self.settings).await
    }

    /// Whether the server keeps up with a rate: it answers as much as it is asked, soon enough.
    async fn sustains(&self, way: (RawOperation, Carriage), rate: f64, p99_max: f64) -> Result<bool, String> {
        let load = Load::start(self.singles(way), Pace::open(rate, None, waiting(way.0)));
        let pace = Rc::clone(&load.pace);
        let window = self.settings.window / 3;
        let observed = pace.keep(async {
            executor::sleep(window / 2).await;
            case::observe(&load, &self.watched, window).await
        });
        let observed = observed.await;
        load.stop().await?;
        // A backlog that grows by a hundredth is a second late after two minutes. Without any answer there is no cell.
        Ok(observed.is_ok_and(|cell| cell.latency.p99 <= p99_max && cell.operations_per_second >= rate * 0.99))
    }

    /// Unary gets at twice what a closed loop has reached just before, between two spells at half of that.
    pub(crate) async fn overload(&self) -> Result<Overload, String> {
        let way = RAW_PATHS[0];
        raw::read_all(&self.client, self.settings.keys).await?;
        let name = self.name(Section::Open, "raw get at full load", OPEN_IN_FLIGHT);
        let full = case::measure(name, &self.watched, self.singles(way), Pace::Closed, &self.settings).await?;
        let peak = full.operations_per_second;
        let load = Load::start(self.singles(way), Pace::open(peak / 2.0, Some(PATIENCE), waiting(way.0)));
        let (pace, window) = (Rc::clone(&load.pace), self.settings.window);
        let observed = pace.keep(async {
            executor::sleep(self.settings.warm_up).await;
            let before = case::observe(&load, &self.watched, window).await?;
            pace.change(peak * 2.0);
            executor::sleep(self.settings.warm_up).await;
            let during = case::observe(&load, &self.watched, window).await?;
            pace.change(peak / 2.0);
            let begin = executor::now();
            while executor::now().since(begin) < RECOVERY_MAX {
                load.recorder.resume();
                executor::sleep(Duration::from_millis(50)).await;
                let latency = load.recorder.pause();
                if latency.count() > 0 && latency.quantile(0.99) <= before.latency.p99 * 2.0 {
                    break;
                }
            }
            Ok((before, during, executor::now().since(begin)))
        });
        let observed: Result<_, String> = observed.await;
        load.stop().await?;
        let (before, during, recovery) = observed?;
        Ok(Overload {
            server: self.name.clone(),
            path: raw_path(way),
            offered_per_second: peak * 2.0,
            operations_per_second: during.operations_per_second,
            p99_before: before.latency.p99,
            p99: during.latency.p99,
            recovery_seconds: recovery.as_secs_f64(),
        })
    }

    /// Transactions of all kinds; those that read come first, while each key has one version.
    pub(crate) async fn transactions(&self) -> Result<Vec<Cell>, String> {
        let (mut cells, mut prng, keys) = (Vec::new(), self.prng(), self.settings.keys);
        eprintln!("{}: loading {keys} keys for transactions into each of two regions", self.name);
        let snapshot = txn::prepare(&self.client, keys, &mut prng).await?;
        for kind in Kind::ALL {
            for in_flight in TXN_IN_FLIGHT {
                cells.push(self.txn_cell(kind, in_flight, snapshot, &mut prng).await?);
            }
        }
        Ok(cells)
    }

    /// One kind in a closed loop, on keys that were prepared before `snapshot`. Sums that it must keep are checked.
    pub(crate) async fn txn_cell(
        &self,
        kind: Kind,
        in_flight: usize,
        snapshot: u64,
        prng: &mut Prng,
    ) -> Result<Cell, String> {
        let name = self.name(Section::Transactions, kind.name(), in_flight);
        let crew = TxnWork::crew(&self.client, kind, in_flight, (self.settings.keys, snapshot), prng);
        let ledger = crew[0].ledger();
        let before = if kind == Kind::Counter { txn::counted(&self.client).await? } else { 0 };
        let cell = case::measure(name, &self.watched, crew, Pace::Closed, &self.settings).await?;
        match kind {
            Kind::Counter => txn::check_counters(&self.client, before + ledger.get()).await?,
            Kind::Transfer => txn::check_accounts(&self.client).await?,
            _ => {}
        }
        Ok(cell)
    }

    /// Timestamps, of which the placement driver does the work.
    pub(crate) async fn timestamps(&self) -> Result<Vec<Cell>, String> {
        let mut cells = Vec::new();
        for in_flight in TIMESTAMPS_IN_FLIGHT {
            let name = self.name(Section::Timestamps, "timestamp", in_flight);
            let crew = TimestampWork::crew(&self.client, in_flight);
            cells.push(case::measure(name, &self.driver, crew, Pace::Closed, &self.settings).await?);
        }
        Ok(cells)
    }

    /// YCSB's workloads, one after another on the same records.
    pub(crate) async fn ycsb(&self, workloads: &[(char, Parameters)]) -> Result<Vec<Cell>, String> {
        let (mut cells, mut prng) = (Vec::new(), self.prng());
        let Some((_, first)) = workloads.first() else {
            return Ok(cells);
        };
        eprintln!("{}: loading {} records of {} bytes", self.name, first.recordcount, first.record_bytes());
        raw::write_all(&self.client, first.recordcount, first.record_bytes(), ycsb::key, &mut prng).await?;
        let records = Records::new(first.recordcount);
        for (letter, parameters) in workloads {
            let path = format!("YCSB {letter}");
            let name = self.name(Section::Ycsb, &path, YCSB_IN_FLIGHT);
            let crew = YcsbWork::crew(&self.client, *parameters, &records, YCSB_IN_FLIGHT, &mut prng);
            cells.push(case::measure(name, &self.watched, crew, Pace::Closed, &self.settings).await?);
        }
        Ok(cells)
    }
}
