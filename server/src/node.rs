//! The node handle that all cores share, and the messages that start and stop them.
//!
//! ```text
//!  core 0                                     every core
//!  identity, PD ──── Begin{shared, shards} ──▶ open shards, replay
//!  settle claims ◀── Opened{claims} ───────────┘
//!      └──────────── Serve{erase, routes} ───▶ erase, start, read mail
//!  register at PD ◀─ Started ──────────────────┘
//!  listen, heartbeats, balance
//! ```

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base::{CoreId, PeerId, RegionId, ShardId};
use engine::Engine;
use executor::{MailReceiver, MailSender};
use shard::directory::{Claim, Tombstones};
use shard::{CoreMail, NodeShared};

use crate::{NodeConfig, NodeIdent};

/// Opens the engine of a shard in its folder.
pub trait EngineSource: Send + Sync + 'static {
    /// Opens or creates; runs on a helper.
    ///
    /// # Errors
    /// What the engine said.
    fn open(&self, shard: ShardId, dir: &Path) -> Result<Engine, String>;
    /// Told the wall clock every now and then, for values that expire.
    fn tick(&self, _unix_seconds: u64) {}
    /// Told of each peer that begins to lead, with its term: for tests, which compare them.
    fn leads(&self, _region: RegionId, _peer: PeerId, _term: u64) {}
}

/// What a running node tells whoever started it.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct NodeReady {
    /// The store id.
    pub store_id: u64,
    /// Where clients connect.
    pub address: String,
    /// Where the status page is.
    pub status: String,
    /// Cores.
    pub cores: usize,
    /// Shards.
    pub shards: u32,
    /// The I/O backend, and why it was chosen.
    pub io: String,
}

pub(crate) enum ToCore {
    Begin { shared: Arc<NodeShared>, shards: u32, ident: NodeIdent },
    Serve { erase: Vec<(ShardId, RegionId)>, routes: Vec<(RegionId, Option<ShardId>)> },
    Close,
}

pub(crate) enum FromCore {
    Opened {
        claims: Vec<Claim>,
        buried: Tombstones,
        /// Shards whose logs take no records.
        damaged: Vec<ShardId>,
        /// Peers that only those logs know.
        lost: Vec<(RegionId, PeerId)>,
    },
    Started,
    Failed,
    /// The core leads nothing any more that another node could lead, or has no time left for it.
    HandedOver(CoreId),
    /// The core has no calls under way any more, or has ended.
    Drained(CoreId),
}

pub(crate) struct CoreStart {
    pub(crate) begin: MailReceiver<ToCore>,
    pub(crate) mail: MailReceiver<CoreMail>,
}

/// A node between its cores: what is handed to each of them once.
pub struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) source: Arc<dyn EngineSource>,
    pub(crate) io: executor::Io,
    pub(crate) mail: Vec<MailSender<CoreMail>>,
    pub(crate) begin: Vec<MailSender<ToCore>>,
    pub(crate) up: MailSender<FromCore>,
    starts: Mutex<Vec<Option<CoreStart>>>,
    pub(crate) from_cores: Mutex<Option<MailReceiver<FromCore>>>,
    pub(crate) ready: Box<dyn Fn(NodeReady) + Send + Sync>,
    failure: Mutex<Option<String>>,
    pub(crate) connections: Vec<net::ConnectionCounter>,
}

impl Node {
    /// A node that has not started. `ready` is called once, when clients can connect.
    pub fn new(
        config: NodeConfig,
        source: Arc<dyn EngineSource>,
        io: executor::Io,
        ready: impl Fn(NodeReady) + Send + Sync + 'static,
    ) -> Arc<Node> {
        let cores = config.cores.max(1);
        let (mail, mail_in): (Vec<_>, Vec<_>) = (0..cores).map(|_| executor::mailbox(config.mailbox_letters)).unzip();
        let (begin, begin_in): (Vec<_>, Vec<_>) = (0..cores).map(|_| executor::mailbox(4)).unzip();
        let (up, from_cores) = executor::mailbox(cores * 4);
        let starts = mail_in.into_iter().zip(begin_in).map(|(mail, begin)| Some(CoreStart { begin, mail })).collect();
        Arc::new(Node {
            config,
            source,
            io,
            mail,
            begin,
            up,
            starts: Mutex::new(starts),
            from_cores: Mutex::new(Some(from_cores)),
            ready: Box::new(ready),
            failure: Mutex::new(None),
            connections: (0..cores).map(|_| net::ConnectionCounter::new()).collect(),
        })
    }

    /// What stopped the node, if anything did.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn fail(&self, why: String) {
        tracing::error!(%why, "node stops");
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(why);
        executor::request_shutdown();
    }

    pub(crate) fn take_start(&self, core: CoreId) -> Option<CoreStart> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner)[usize::from(core.0)].take()
    }
}

/// The folder of a shard.
pub fn shard_dir(data_dir: &Path, shard: ShardId) -> PathBuf {
    data_dir.join(format!("shard-{:03}", shard.0))
}
