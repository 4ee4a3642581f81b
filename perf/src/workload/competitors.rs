//! What a user would take instead, where it is installed: etcd and Redis, as processes of their own on the same CPU, asked
//! in their own protocols by the same generator.

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use proto::kvrpcpb::RawGetRequest;
use proto::rpc;

use crate::case::{self, Cell, Name, Section, Settings};
use crate::client::connection::Connection;
use crate::client::http2::{self, GrpcConnection, Http2};
use crate::client::redis::{self, RedisConnection, Resp};
use crate::client::tikv::{Carriage, Tikv};
use crate::load::pace::Pace;
use crate::load::{self, Done, Work};
use crate::server::child::Child;
use crate::server::cpus::Cpus;
use crate::server::monitor::Watched;
use crate::suite::Subject;
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};
use crate::workload::raw::{self, RawOperation};

/// Requests at a time.
const IN_FLIGHT: usize = 64;
/// etcd takes so many keys within seconds.
const KEYS_MAX: u64 = 10_000;
/// Attempts until a server that was started answers.
const ATTEMPTS: u32 = 200;
const PAUSE: Duration = Duration::from_millis(50);

/// A server to compare with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    /// Its name in tables, and that of its program.
    pub(crate) name: &'static str,
    pub(crate) program: &'static str,
    /// How ours is asked beside it: etcd takes a call for each request, Redis takes all that are ready in one piece.
    pub(crate) carriage: Carriage,
    /// Redis: what it does with its log.
    log: &'static [&'static str],
}

/// All that are known here.
pub(crate) const PEERS: [Peer; 4] = [
    Peer { name: "etcd", program: "etcd", carriage: Carriage::Unary, log: &[] },
    Peer {
        name: "redis, each write durable",
        program: "redis-server",
        carriage: Carriage::Batched,
        log: &["--appendonly", "yes", "--appendfsync", "always"],
    },
    Peer {
        name: "redis, log without sync",
        program: "redis-server",
        carriage: Carriage::Batched,
        log: &["--appendonly", "yes", "--appendfsync", "no"],
    },
    Peer { name: "redis, no log", program: "redis-server", carriage: Carriage::Batched, log: &["--appendonly", "no"] },
];

impl Peer {
    /// Whether it is installed.
    pub(crate) fn is_there(&self) -> bool {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&paths).any(|folder| folder.join(self.program).is_file())
    }

    /// Starts it in `folder`, on the server's CPU.
    ///
    /// # Errors
    /// Why it does not start or answer.
    pub(crate) async fn launch(
        &self,
        folder: &Path,
        cpus: Cpus,
        connections: usize,
    ) -> Result<(Child, Contender), String> {
        std::fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let (address, other) = (free_address()?, free_address()?);
        cpus.pin_to_server();
        let child = self.start(folder, address, other);
        cpus.pin_to_generator();
        let child = child?;
        let watched = Watched { pids: vec![child.id()], ..Watched::default() };
        let lines = match self.program {
            "etcd" => patiently(|| connect_etcd(address, connections)).await?,
            _ => patiently(|| connect_redis(address, connections)).await?,
        };
        Ok((child, Contender { name: self.name.to_owned(), watched, lines }))
    }

    fn start(&self, folder: &Path, address: SocketAddr, other: SocketAddr) -> Result<Child, String> {
        let (log, folder) = (folder.join("log"), folder.display().to_string());
        let (client, peer, port) = (format!("http://{address}"), format!("http://{other}"), address.port().to_string());
        let cluster = format!("default={peer}");
        let etcd = [
            ["--data-dir", &folder],
            ["--listen-client-urls", &client],
            ["--advertise-client-urls", &client],
            ["--listen-peer-urls", &peer],
            ["--initial-advertise-peer-urls", &peer],
            ["--initial-cluster", &cluster],
        ];
        let redis = [["--bind", "127.0.0.1"], ["--port", &port], ["--dir", &folder], ["--save", ""]];
        let arguments = if self.program == "etcd" { etcd.concat() } else { [&redis.concat()[..], self.log].concat() };
        Child::other(self.program, &arguments, &log)
    }
}

/// A server that runs, ours or another, and the ways to it.
pub(crate) struct Contender {
    pub(crate) name: String,
    watched: Watched,
    lines: Vec<Line>,
}

impl Contender {
    /// A cluster that speaks TiKV's protocol.
    pub(crate) fn of(subject: &Subject, carriage: Carriage) -> Contender {
        let line = |number| Line::Tikv(Rc::clone(&subject.client), (number, carriage));
        let lines = (0..subject.settings.connections).map(line).collect();
        Contender { name: format!("{}, {}", subject.name, carriage.name()), watched: subject.watched.clone(), lines }
    }

    /// Writes each key once.
    ///
    /// # Errors
    /// What the server complains about.
    pub(crate) async fn load(&self, settings: &Settings) -> Result<(), String> {
        let fill = async |(first, mut work): (u64, LineWork)| {
            for number in (first..work.keys).step_by(IN_FLIGHT) {
                work.on(number).await?;
            }
            Ok(())
        };
        load::all((0..).zip(self.crew(RawOperation::Put, settings)).map(fill)).await
    }

    /// Gets or puts in a closed loop.
    ///
    /// # Errors
    /// What the server complains about.
    pub(crate) async fn measure(&self, operation: RawOperation, settings: &Settings) -> Result<Cell, String> {
        let name = Name { section: Section::Peers, server: &self.name, path: operation.name(), in_flight: IN_FLIGHT };
        case::measure(name, &self.watched, self.crew(operation, settings), Pace::Closed, settings).await
    }

    fn crew(&self, operation: RawOperation, settings: &Settings) -> Vec<LineWork> {
        let (mut prng, keys) = (Prng::new(settings.seed), settings.keys.min(KEYS_MAX));
        let values = Values::new(&mut prng);
        let worker = |line| LineWork { line, operation, keys, values: values.clone(), prng: prng.fork() };
        self.lines.iter().cycle().take(IN_FLIGHT).cloned().map(worker).collect()
    }
}

/// An address on this machine that nobody uses now.
fn free_address() -> Result<SocketAddr, String> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0");
    listener.and_then(|listener| listener.local_addr()).map_err(|error| error.to_string())
}

/// Tries until it succeeds or a server should have been ready.
async fn patiently<T>(mut attempt: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    let mut last = String::new();
    for _ in 0..ATTEMPTS {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => last = error,
        }
        executor::sleep(PAUSE).await;
    }
    Err(last)
}

async fn connect_etcd(address: SocketAddr, count: usize) -> Result<Vec<Line>, String> {
    // It has no method for commands that travel together, and none is called.
    let lines: Vec<Line> = Http2::connect(address, None, "", count).await?.into_iter().map(Line::Etcd).collect();
    lines[0].get(key(RAW, 0)).await.map(|_| lines)
}

async fn connect_redis(address: SocketAddr, count: usize) -> Result<Vec<Line>, String> {
    let mut lines = Vec::with_capacity(count);
    for _ in 0..count {
        lines.push(Line::Redis(Rc::new(Connection::open(address, None, Resp::default()).await?)));
    }
    Ok(lines)
}

/// A connection to a key-value store.
#[derive(Clone)]
enum Line {
    Etcd(Rc<GrpcConnection>),
    Redis(Rc<RedisConnection>),
    Tikv(Rc<Tikv>, (usize, Carriage)),
}

impl Line {
    /// Returns how long the value is.
    async fn get(&self, key: Bytes) -> Result<usize, String> {
        match self {
            Line::Etcd(connection) => {
                let request = rpc::encode(&RangeRequest { key, ..Default::default() });
                let answer = http2::call(connection, "/etcdserverpb.KV/Range", request).await?;
                let answer = rpc::decode::<RangeResponse>(answer).map_err(|status| status.to_string())?;
                Ok(answer.kvs.first().map_or(0, |pair| pair.value.len()))
            }
            Line::Redis(connection) => Ok(redis::command(connection, &[b"GET", &key]).await?.unwrap_or(0)),
            Line::Tikv(client, way) => {
                let request = RawGetRequest { key: key.clone(), ..Default::default() };
                Ok(client.ask(*way, &key, request).await?.value.len())
            }
        }
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), String> {
        match self {
            Line::Etcd(connection) => {
                let request = rpc::encode(&PutRequest { key, value, ..Default::default() });
                http2::call(connection, "/etcdserverpb.KV/Put", request).await.map(drop)
            }
            Line::Redis(connection) => redis::command(connection, &[b"SET", &key, &value]).await.map(drop),
            Line::Tikv(client, way) => raw::put(client, *way, key, value).await,
        }
    }
}

struct LineWork {
    line: Line,
    operation: RawOperation,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl LineWork {
    async fn on(&mut self, number: u64) -> Result<(), String> {
        let key = key(RAW, number);
        match self.operation {
            RawOperation::Get => match self.line.get(key).await? {
                VALUE_BYTES => Ok(()),
                _ => Err("a get without its value".into()),
            },
            RawOperation::Put => self.line.put(key, self.values.value(&mut self.prng, VALUE_BYTES)).await,
        }
    }
}

impl Work for LineWork {
    async fn once(&mut self) -> Result<Done, String> {
        let number = self.prng.below(self.keys);
        self.on(number).await.map(|()| Done::now(1))
    }
}
