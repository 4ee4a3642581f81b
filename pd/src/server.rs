//! Start-up and shutdown of a PD member.

use crate::config::PdConfig;
use crate::member::{
    GroupError, InitialCluster, LocalInfo, Member, RestHandler, RunError, fetch_member_urls, join, legacy_group_id,
    member_names, new_cluster_id, scheme, single_member_group_id, with_scheme,
};
use crate::metrics::PdMetrics;
use crate::raft::{
    MemberRecord, MemberRole, Membership, Node, NodeConfig, NodeError, PersistentState, PersistentStateError, Stage,
};
use crate::state::{LoadError, State};
use crate::storage::{FileJournal, JournalError, Recovered};
use base::ClusterId;
use executor::net::{TcpListener, TcpStream};
use executor::{Class, Task};
use net::{Health, NetMetrics, Router, Server, Serving};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// The delay after an accept error, which usually means that file descriptors have run out.
const ACCEPT_ERROR_WAIT: Duration = Duration::from_millis(50);
/// How long in-flight requests may run after shutdown starts.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Bytes of applied entries kept for lagging members: a quarter of a journal file.
const KEEP_BYTES: usize = 1 << 20;

/// The reason a PD member fails to start or stops running.
#[derive(Debug, thiserror::Error)]
pub enum PdError {
    /// The data directory cannot be created or locked.
    #[error("failed to open the data directory {path}")]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The journal cannot be read or written.
    #[error("failed to read or write the journal")]
    Journal(#[from] JournalError),
    /// The journal is intact, but the state in it is invalid.
    #[error("the state in the journal is invalid")]
    State(#[from] LoadError),
    /// The Raft state in the journal is invalid.
    #[error("the Raft log in the journal is invalid")]
    PersistentState(#[from] PersistentStateError),
    /// The Raft state machine failed.
    #[error("the member's Raft state machine failed")]
    Node(#[from] NodeError),
    /// The group configuration is invalid or does not match the data directory.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The group to join rejected this member or is unreachable.
    #[error("cannot join the group: {0}")]
    Join(proto::rpc::Status),
    /// The member was removed while running.
    #[error("this member was removed from its group and has stopped serving")]
    Removed,
    /// The listen address cannot be bound.
    #[error("failed to listen on {addr}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The advertised URL has an empty or unspecified host.
    #[error("clients cannot connect to {0}; set --advertise-url")]
    Advertise(String),
}

/// A running member. Dropping it cancels its tasks; [`PdServer::stop`] shuts it down gracefully.
#[derive(Debug)]
pub struct PdServer {
    addr: SocketAddr,
    url: String,
    inner: Inner,
}

struct Inner {
    member: Rc<Member>,
    server: Server,
    health: Rc<Health>,
    metrics: Rc<NetMetrics>,
    run: Option<Task<Result<(), RunError>>>,
    tasks: Vec<Task<()>>,
    _lock: executor::fs::DirLock,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl PdServer {
    /// Reads the journal, binds the port and serves on the current core. Clients can connect once this returns. A sole
    /// voter is the leader by then. Other members may still be electing one or, in a new group, waiting for all initial
    /// members. A member found to have lost its data stops later; see [`PdServer::failed`].
    ///
    /// # Errors
    /// [`PdError`] if the data directory, the journal, the group or the port is unusable.
    pub async fn start(config: PdConfig) -> Result<PdServer, PdError> {
        let dir_error = |source| PdError::DataDir { path: config.data_dir.clone(), source };
        executor::fs::create_dir_all(&config.data_dir).await.map_err(dir_error)?;
        let lock = executor::fs::lock_dir(&config.data_dir).await.map_err(dir_error)?;
        let (journal, recovered) = FileJournal::open(&config.data_dir, config.journal.clone()).await?;

        let listen = |source| PdError::Listen { addr: config.listen, source };
        let listener = TcpListener::bind(config.listen).await.map_err(listen)?;
        let addr = listener.local_addr().map_err(listen)?;
        let url = advertised_url(&config, addr)?;
        let (local, persisted) = load(&config, &recovered, &url).await?;
        let node_config = NodeConfig {
            tick: config.raft_tick,
            raft: raftstore::RaftConfig {
                election_ticks: config.raft_election_ticks,
                election_margin_ticks: 2,
                ..Default::default()
            },
            keep_bytes: KEEP_BYTES,
            seed: executor::with_rng(base::Prng::next_u64),
            faults: config.faults,
        };
        let node = Node::new(node_config, persisted)?;
        let is_alone = node.is_sole_voter();
        let server_config = config.server.clone();
        let member = Rc::new(Member::new(config, local, node, journal));

        let health = Health::new();
        let router = member.routes(Router::new().add(health.service()));
        let metrics = Rc::new(NetMetrics::default());
        let http_handler = Rc::new(RestHandler { member: Rc::clone(&member), net: Rc::clone(&metrics) });
        let server = Server::new(Rc::new(router), Some(http_handler), server_config, Rc::clone(&metrics));
        let accept = executor::spawn_local(Class::Foreground, accept(listener, server.clone()));
        let run = executor::spawn_local(Class::Foreground, Rc::clone(&member).run());
        let publishing = Rc::clone(&member);
        let publish = executor::spawn_local(Class::Background, async move {
            publishing.bootstrap().await;
            publishing.publish_attributes().await;
        });
        let tasks = vec![accept, publish];
        let inner = Inner { member, server, health, metrics, run: Some(run), tasks, _lock: lock };
        let mut server = PdServer { addr, url, inner };
        if is_alone {
            server.inner.member.until_serving().await;
        }
        if server.inner.member.is_stopping() {
            return Err(server.failed().await);
        }
        tracing::info!(cluster_id = %server.cluster_id(), %addr, url = server.url, "PD is serving");
        Ok(server)
    }

    /// Returns the bound address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the URL advertised to clients.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the cluster id, or 0 until a new group has committed one.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.member.cluster_id()
    }

    /// Returns whether this member is serving as the leader.
    pub fn is_leader(&self) -> bool {
        self.inner.member.serving().is_some()
    }

    /// Returns the member's counters.
    pub fn metrics(&self) -> &Rc<PdMetrics> {
        &self.inner.member.metrics
    }

    /// Returns the network counters.
    pub fn net_metrics(&self) -> &Rc<NetMetrics> {
        &self.inner.metrics
    }

    /// Waits until the member fails. It cannot serve afterwards and should be stopped.
    ///
    /// # Errors
    /// Always returns the cause of the failure.
    pub async fn failed(&mut self) -> PdError {
        self.inner.member.until_stopped().await;
        match self.inner.run.take() {
            Some(run) => match run.await {
                Err(error) => error.into(),
                Ok(()) => std::future::pending().await,
            },
            None => std::future::pending().await,
        }
    }

    /// Stops gracefully: transfers leadership if possible, rejects new requests, drains those in flight, and persists
    /// pending changes.
    ///
    /// # Errors
    /// [`PdError`] if the pending changes cannot be persisted.
    pub async fn stop(mut self) -> Result<(), PdError> {
        self.inner.health.set("", Serving::No);
        self.inner.member.transfer_leader(None).await;
        self.inner.member.stop();
        self.inner.server.drain();
        let idle = async {
            while self.inner.metrics.connections.get() > 0 {
                executor::sleep(Duration::from_millis(5)).await;
            }
        };
        // Streams that clients keep open are cancelled with the connection tasks below.
        let _ = executor::timeout(DRAIN_TIME, idle).await;
        for task in self.inner.tasks.drain(..) {
            task.cancel();
        }
        match self.inner.run.take() {
            Some(run) => Ok(run.await?),
            None => Ok(()),
        }
    }
}

/// Serves until the process receives a shutdown signal or the member fails.
///
/// # Errors
/// [`PdError`], as [`PdServer::start`] and [`PdServer::failed`].
pub async fn run(config: PdConfig) -> Result<(), PdError> {
    run_with(config, |_| {}).await
}

/// Like [`run`], but calls `ready` once clients can connect.
///
/// # Errors
/// [`PdError`], as [`PdServer::start`] and [`PdServer::failed`].
pub async fn run_with(config: PdConfig, ready: impl FnOnce(&PdServer)) -> Result<(), PdError> {
    use futures_util::future::{Either, select};
    let mut server = PdServer::start(config).await?;
    ready(&server);
    let outcome = {
        let stop = std::pin::pin!(executor::shutdown_signal());
        let failed = std::pin::pin!(server.failed());
        match select(stop, failed).await {
            Either::Left(_) => Ok(()),
            Either::Right((error, _)) => Err(error),
        }
    };
    match outcome {
        Ok(()) => server.stop().await,
        Err(error) => Err(error),
    }
}

async fn accept(listener: TcpListener, server: Server) {
    // Cancelling this task cancels the connections too.
    let connections: RefCell<Vec<Task<()>>> = RefCell::default();
    let _abort = Abort(&connections);
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let mut connections = connections.borrow_mut();
                connections.retain(|connection| !connection.is_done());
                connections.push(executor::spawn_local(Class::Foreground, serve(server.clone(), stream)));
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                executor::sleep(ACCEPT_ERROR_WAIT).await;
            }
        }
    }
}

async fn serve(server: Server, stream: TcpStream) {
    server.serve(stream).await;
}

/// Cancels the tasks on drop.
struct Abort<'a>(&'a RefCell<Vec<Task<()>>>);

impl Drop for Abort<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().drain(..).for_each(Task::cancel);
    }
}

impl From<RunError> for PdError {
    fn from(error: RunError) -> PdError {
        match error {
            RunError::Journal(error) => PdError::Journal(error),
            RunError::Node(error) => PdError::Node(error),
            RunError::Removed => PdError::Removed,
            RunError::LostData => GroupError::LostData.into(),
        }
    }
}

/// Loads or creates the persistent state, and collects the member URLs known from other sources.
async fn load(config: &PdConfig, recovered: &Recovered, url: &str) -> Result<(LocalInfo, PersistentState), PdError> {
    if let Some((path, offset)) = &recovered.torn_tail {
        tracing::warn!(path = %path.display(), offset, "discarded a torn, unacknowledged record at the end of the journal");
    }
    let initial = (config.initial_cluster.len() > 1).then(|| InitialCluster::from_config(config)).transpose()?;
    let is_new = recovered.image.is_none() && recovered.records.is_empty();
    let persisted = if is_new && !config.join.is_empty() {
        join(config, url).await.map_err(PdError::Join)?
    } else if is_new || recovered.is_first_version {
        bootstrap(config, recovered, url, initial.as_ref())?
    } else {
        resume(recovered, initial.as_ref())?
    };
    let at_start = |id: u64| persisted.membership.find(id).map(|member| member.url.clone()).unwrap_or_default();
    let configured = initial.iter().flat_map(|initial| &initial.members);
    let mut hints: BTreeMap<u64, (String, String)> =
        configured.map(|(id, _, url)| (*id, (url.clone(), at_start(*id)))).collect();
    // The initial members may not have published their URLs yet, either in the local log or in the coming snapshot.
    let lacks_url = |member: &MemberRecord| member.id != persisted.own_id && member.url.is_empty();
    let discovered = if persisted.membership.members().iter().any(lacks_url) {
        fetch_member_urls(config, url, &persisted.membership).await
    } else {
        persisted.membership.members().iter().map(|member| (member.id, member.url.clone())).collect()
    };
    for (id, url) in discovered.into_iter().filter(|(_, url)| !url.is_empty()) {
        hints.entry(id).or_insert((url, String::new()));
    }
    let local =
        LocalInfo { own_id: persisted.own_id, name: config.name.clone(), url: url.to_owned(), url_hints: hints };
    Ok((local, persisted))
}

/// Creates the state of a new group, or upgrades a version 1 data directory, which had no group.
fn bootstrap(
    config: &PdConfig,
    recovered: &Recovered,
    url: &str,
    initial: Option<&InitialCluster>,
) -> Result<PersistentState, PdError> {
    let is_new = recovered.image.is_none() && recovered.records.is_empty();
    let load = || State::load(recovered.image.iter().chain(&recovered.records));
    let alone = |cluster_id: ClusterId| {
        let id = single_member_group_id(cluster_id);
        let (name, url) = (config.name.clone(), url.to_owned());
        Membership::new(id, vec![MemberRecord { id, role: MemberRole::Voter, name, url }], Vec::new())
    };
    if let Some(initial) = initial {
        if !is_new {
            initial.check(0, &alone(load()?.cluster_id()))?;
        }
        return Ok(PersistentState::bootstrapping(initial.own_id, initial.membership()));
    }
    let state = if is_new { State::create(new_cluster_id()) } else { load()? };
    let membership = alone(state.cluster_id());
    Ok(PersistentState::initial(state, membership.group, membership))
}

/// Loads an existing data directory. The flags of the first start stay valid after membership changes.
fn resume(recovered: &Recovered, initial: Option<&InitialCluster>) -> Result<PersistentState, PdError> {
    let mut persisted = PersistentState::read(recovered.image.as_ref(), &recovered.records)?;
    if persisted.membership.group == 0 {
        persisted.membership.group = legacy_group_id(&persisted.membership, persisted.state.cluster_id());
    }
    if let Some(initial) = initial {
        initial.check(persisted.own_id, &persisted.membership)?;
    }
    if persisted.stage == Stage::Removed {
        return Err(GroupError::Removed.into());
    }
    let has_url = |member: &MemberRecord| member.id == persisted.own_id || !member.url.is_empty();
    if initial.is_none() && !persisted.membership.members().iter().all(has_url) {
        let members = member_names(&persisted.membership);
        tracing::warn!(members, "the data directory lacks the URLs of some PD members; set --initial-cluster");
    }
    Ok(persisted)
}

fn advertised_url(config: &PdConfig, addr: SocketAddr) -> Result<String, PdError> {
    let named = config.initial_cluster.iter().find(|(name, _)| *name == config.name).map(|(_, url)| url);
    let url = match config.advertise_url.as_ref().or(named) {
        Some(url) => with_scheme(url, config),
        None => format!("{}://{addr}", scheme(config)),
    };
    let host = url.split("://").nth(1).unwrap_or_default();
    if host.is_empty() || host.starts_with("0.0.0.0") || host.starts_with("[::]") {
        return Err(PdError::Advertise(url));
    }
    Ok(url)
}
