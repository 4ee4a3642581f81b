//! Workloads for etcd and Redis. Each runs in its own process on the server's CPU, and the same generator drives it
//! through its native protocol.

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use base::Prng;
use bytes::Bytes;
use proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use proto::rpc;

use crate::case::{self, Case, CaseName, Section, Settings};
use crate::client::connection::Connection;
use crate::client::http2::{self, GrpcConnection, Http2};
use crate::client::redis::{self, RedisConnection, Resp};
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::pace::Pace;
use crate::load::{self, Completion, Worker};
use crate::server::child::Child;
use crate::server::cpus::Cpus;
use crate::server::monitor::Monitor;
use crate::suite::SystemUnderTest;
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};
use crate::workload::raw::{self, RawOperation};

const IN_FLIGHT: usize = 64;
/// Limits the load phase to a few seconds on etcd.
pub(crate) const KEYS_MAX: u64 = 10_000;
/// Connection attempts while a server starts.
const ATTEMPTS: u32 = 200;
const PAUSE: Duration = Duration::from_millis(50);

/// A server to compare with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Competitor {
    /// The name in tables.
    pub(crate) name: &'static str,
    /// The executable.
    pub(crate) program: &'static str,
    /// The matching RPC mode for Basalt: etcd uses one call per request, and Redis pipelines.
    pub(crate) mode: RpcMode,
    /// Redis persistence flags.
    log: &'static [&'static str],
}

pub(crate) const DURABLE_REDIS: Competitor = Competitor {
    name: "redis, each write durable",
    program: "redis-server",
    mode: RpcMode::Batched,
    log: &["--appendonly", "yes", "--appendfsync", "always"],
};

pub(crate) const COMPETITORS: [Competitor; 4] = [
    Competitor { name: "etcd", program: "etcd", mode: RpcMode::Unary, log: &[] },
    DURABLE_REDIS,
    Competitor {
        name: "redis, log without sync",
        program: "redis-server",
        mode: RpcMode::Batched,
        log: &["--appendonly", "yes", "--appendfsync", "no"],
    },
    Competitor { name: "redis, no log", program: "redis-server", mode: RpcMode::Batched, log: &["--appendonly", "no"] },
];

impl Competitor {
    /// Returns whether the program is on `PATH`.
    pub(crate) fn is_installed(&self) -> bool {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&paths).any(|dir| dir.join(self.program).is_file())
    }

    /// Starts the server in `dir` on the server's CPU and connects to it.
    pub(crate) async fn launch(&self, dir: &Path, cpus: Cpus, connections: usize) -> Result<(Child, ComparisonSide)> {
        std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        let (address, peer_address) = (free_address()?, free_address()?);
        cpus.pin_to_server();
        let child = self.start(dir, address, peer_address);
        cpus.pin_to_generator();
        let child = child?;
        let monitor = Monitor { pids: vec![child.id()], ..Monitor::default() };
        let clients = match self.program {
            "etcd" => retry(|| connect_etcd(address, connections)).await?,
            _ => retry(|| connect_redis(address, connections)).await?,
        };
        Ok((child, ComparisonSide { name: self.name.to_owned(), monitor, clients }))
    }

    fn start(&self, dir: &Path, address: SocketAddr, peer_address: SocketAddr) -> Result<Child> {
        let (log, dir) = (dir.join("log"), dir.display().to_string());
        let (client, peer_url, port) =
            (format!("http://{address}"), format!("http://{peer_address}"), address.port().to_string());
        let cluster = format!("default={peer_url}");
        let etcd = [
            ["--data-dir", &dir],
            ["--listen-client-urls", &client],
            ["--advertise-client-urls", &client],
            ["--listen-peer-urls", &peer_url],
            ["--initial-advertise-peer-urls", &peer_url],
            ["--initial-cluster", &cluster],
        ];
        let redis = [["--bind", "127.0.0.1"], ["--port", &port], ["--dir", &dir], ["--save", ""]];
        let arguments = if self.program == "etcd" { etcd.concat() } else { [&redis.concat()[..], self.log].concat() };
        Child::launch_program(self.program, &arguments, &log)
    }
}

/// One side of a comparison: a running server and its clients.
pub(crate) struct ComparisonSide {
    pub(crate) name: String,
    monitor: Monitor,
    clients: Vec<KvClient>,
}

impl ComparisonSide {
    /// Returns the side for a TiKV-compatible cluster.
    pub(crate) fn of(system: &SystemUnderTest, mode: RpcMode) -> ComparisonSide {
        let client = |number| KvClient::Tikv(Rc::clone(&system.client), (number, mode));
        let clients = (0..system.settings.connections).map(client).collect();
        ComparisonSide { name: format!("{}, {}", system.name, mode.name()), monitor: system.monitor.clone(), clients }
    }

    /// Writes each key once.
    pub(crate) async fn load(&self, settings: &Settings) -> Result<()> {
        let fill = async |(first, mut work): (u64, KvWorker)| {
            for number in (first..work.keys).step_by(IN_FLIGHT) {
                work.run_on_key(number).await?;
            }
            Ok(())
        };
        load::all((0..).zip(self.workers(RawOperation::Put, settings)).map(fill)).await
    }

    /// Measures gets or puts in a closed loop.
    pub(crate) async fn measure(&self, operation: RawOperation, settings: &Settings) -> Result<Case> {
        let name = CaseName {
            section: Section::Competitors,
            server: &self.name,
            workload: operation.name(),
            in_flight: IN_FLIGHT,
        };
        case::measure(name, &self.monitor, self.workers(operation, settings), Pace::Closed, settings).await
    }

    fn workers(&self, operation: RawOperation, settings: &Settings) -> Vec<KvWorker> {
        let (mut prng, keys) = (Prng::new(settings.seed), settings.keys.min(KEYS_MAX));
        let values = Values::new(&mut prng, VALUE_BYTES);
        let worker = |client| KvWorker { client, operation, keys, values: values.clone(), prng: prng.fork() };
        self.clients.iter().cycle().take(IN_FLIGHT).cloned().map(worker).collect()
    }
}

/// Returns a loopback address with a currently unused port.
fn free_address() -> Result<SocketAddr> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Retries `attempt` for as long as a server may take to start.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
        executor::sleep(PAUSE).await;
    }
    attempt().await
}

async fn connect_etcd(address: SocketAddr, count: usize) -> Result<Vec<KvClient>> {
    // etcd has no batch stream, so the batch path is unused.
    let clients: Vec<KvClient> =
        Http2::connect(address, None, "", count).await?.into_iter().map(KvClient::Etcd).collect();
    clients[0].get(key(RAW, 0)).await.map(|_| clients)
}

async fn connect_redis(address: SocketAddr, count: usize) -> Result<Vec<KvClient>> {
    let mut clients = Vec::with_capacity(count);
    for _ in 0..count {
        clients.push(KvClient::Redis(Rc::new(Connection::open(address, None, Resp::default()).await?)));
    }
    Ok(clients)
}

/// A client of any of the compared stores.
#[derive(Clone)]
enum KvClient {
    Etcd(Rc<GrpcConnection>),
    Redis(Rc<RedisConnection>),
    Tikv(Rc<Tikv>, (usize, RpcMode)),
}

impl KvClient {
    /// Returns the length of the value.
    async fn get(&self, key: Bytes) -> Result<usize> {
        match self {
            KvClient::Etcd(connection) => {
                let request = rpc::encode(&RangeRequest { key, ..Default::default() });
                let response = http2::call(connection, "/etcdserverpb.KV/Range", request).await?;
                let response = rpc::decode::<RangeResponse>(response)?;
                Ok(response.kvs.first().map_or(0, |pair| pair.value.len()))
            }
            KvClient::Redis(connection) => Ok(redis::command(connection, &[b"GET", &key]).await?.unwrap_or(0)),
            KvClient::Tikv(client, route) => Ok(raw::get(client, *route, key).await?.value.len()),
        }
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            KvClient::Etcd(connection) => {
                let request = rpc::encode(&PutRequest { key, value, ..Default::default() });
                http2::call(connection, "/etcdserverpb.KV/Put", request).await.map(drop)
            }
            KvClient::Redis(connection) => redis::command(connection, &[b"SET", &key, &value]).await.map(drop),
            KvClient::Tikv(client, route) => raw::put(client, *route, key, value).await,
        }
    }
}

struct KvWorker {
    client: KvClient,
    operation: RawOperation,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl KvWorker {
    async fn run_on_key(&mut self, number: u64) -> Result<()> {
        let key = key(RAW, number);
        match self.operation {
            RawOperation::Get => match self.client.get(key).await? {
                VALUE_BYTES => Ok(()),
                _ => Err(anyhow!("get returned a missing or wrong-sized value")),
            },
            RawOperation::Put => self.client.put(key, self.values.value(&mut self.prng, VALUE_BYTES)).await,
        }
    }
}

impl Worker for KvWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        let number = self.prng.below(self.keys);
        self.run_on_key(number).await.map(|()| Completion::now(1))
    }
}
