//! Start-up and shutdown of a PD member.

use crate::config::PdConfig;
use crate::error::{GroupError, PdError};
use crate::member::{
    InitialCluster, LocalInfo, Member, RestHandler, facts, fetch_member_urls, force_new_group, join, legacy_group_id,
    member_names, new_cluster_id, scheme, single_member_group_id, with_scheme,
};
use crate::metrics::PdMetrics;
use crate::storage::{FileJournal, Recovered};
use base::ClusterId;
use executor::net::TcpListener;
use executor::{Class, LocalFuture, Task};
use net::{Health, NetMetrics, Router, Server, Serving};
use pd_core::raft::{MemberRecord, MemberRole, Membership, Node, NodeConfig, PersistentState, Stage};
use pd_core::state::State;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The delay after an accept error, which usually means that file descriptors have run out.
const ACCEPT_ERROR_WAIT: Duration = Duration::from_millis(50);
/// How long in-flight requests may run after shutdown starts.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Bytes of applied entries kept for lagging members: a quarter of a journal file.
const KEEP_BYTES: usize = 1 << 20;

/// A running member. Shut it down with [`PdServer::stop`]. Dropping it releases the lock on its data directory, but
/// leaves its tasks running until their core stops.
#[derive(derive_more::Debug)]
#[debug("PdServer({url} on {addr})")]
pub struct PdServer {
    addr: SocketAddr,
    url: String,
    member: Rc<Member>,
    server: Server,
    health: Rc<Health>,
    metrics: Rc<NetMetrics>,
    run: Option<Task<Result<(), PdError>>>,
    tasks: Vec<Task<()>>,
    _lock: executor::fs::DirLock,
}

impl PdServer {
    /// Reads the journal, binds the port and serves on the current core. Clients can connect once this returns. A sole
    /// voter is the leader by then. Other members may still be electing one or, in a new group, waiting for all initial
    /// members. A member found to have lost its data stops later; see [`PdServer::failed`].
    pub fn start(mut config: PdConfig) -> LocalFuture<Result<PdServer, PdError>> {
        // The box has the member's tasks compiled in this crate, and not in each caller's.
        Box::pin(async move {
            loop {
                match Box::pin(PdServer::open_and_serve(config.clone())).await {
                    Err(PdError::Inherits(inherited)) => facts::inherit(&mut config, &inherited)?,
                    started => return started,
                }
            }
        })
    }

    async fn open_and_serve(config: PdConfig) -> Result<PdServer, PdError> {
        let dir_error = |source| PdError::DataDir { path: config.data_dir.clone(), source };
        executor::fs::create_dir_all(&config.data_dir).await.map_err(dir_error)?;
        let lock = executor::fs::lock_dir(&config.data_dir).await.map_err(dir_error)?;
        let (journal, recovered) = FileJournal::open(&config.data_dir, config.journal.clone()).await?;

        let listen = |source| PdError::Listen { addr: config.listen, source };
        let listener = TcpListener::bind(config.listen).await.map_err(listen)?;
        let addr = listener.local_addr().map_err(listen)?;
        let mut listeners = vec![listener];
        for &addr in &config.also_listen {
            listeners.push(TcpListener::bind(addr).await.map_err(|source| PdError::Listen { addr, source })?);
        }
        let url = advertised_url(&config, addr)?;
        config.server.tls.iter().for_each(|tls| tls.advertise(&[&url]));
        let (local, persisted) = load(&config, &recovered, &url).await?;
        Box::pin(facts::admit_member(&config, &persisted)).await?;
        let node_config = NodeConfig {
            tick: config.raft_tick,
            raft: raftstore::RaftConfig {
                election_ticks: config.raft_election_ticks,
                election_margin_ticks: 2,
                election_delay_ticks: config.election_delay.div_duration_f64(config.raft_tick) as u32,
                ..Default::default()
            },
            keep_bytes: KEEP_BYTES,
            seed: executor::with_rng(base::Prng::next_u64),
            faults: config.faults,
        };
        let node = Node::new(node_config, persisted)?;
        let is_sole_voter = node.is_sole_voter();
        let server_config = config.server.clone();
        let member = Rc::new(Member::new(config, local, node, journal));

        let health = Health::new();
        let router = member.routes(Router::new().add(health.service()));
        let metrics = Rc::new(NetMetrics::default());
        let http_handler = Rc::new(RestHandler { member: Rc::clone(&member), net: Rc::clone(&metrics) });
        let http_handler = net::guarded_http(auth::table::Port::Pd, http_handler);
        let server_config = net::ServerConfig { passes_user_agent: true, ..server_config };
        let server = Server::new(Rc::new(router), Some(http_handler), server_config, Rc::clone(&metrics));
        let serve = |listener| executor::spawn_local(Class::Foreground, accept(listener, server.clone()));
        let mut tasks: Vec<Task<()>> = listeners.into_iter().map(serve).collect();
        let run = executor::spawn_local(Class::Foreground, Rc::clone(&member).run());
        let publishing = Rc::clone(&member);
        let publish = executor::spawn_local(Class::Background, async move {
            publishing.bootstrap().await;
            publishing.publish_attributes().await;
        });
        let watching = Rc::clone(&member);
        let watch = executor::spawn_local(Class::Background, async move { watching.watch_for_successor().await });
        tasks.extend([publish, watch]);
        let mut server = PdServer { addr, url, member, server, health, metrics, run: Some(run), tasks, _lock: lock };
        if is_sole_voter {
            server.member.until_serving().await;
        }
        if server.member.is_stopping() {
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
        self.member.cluster_id()
    }

    /// Returns whether this member is serving as the leader.
    pub fn is_leader(&self) -> bool {
        self.member.serving_term().is_some()
    }

    /// Returns the member's counters.
    pub fn metrics(&self) -> &Rc<PdMetrics> {
        &self.member.metrics
    }

    /// Waits until the cluster has authorization, and this member would inherit it by a restart.
    pub fn outdated(&self) -> impl Future<Output = ()> + use<> {
        let member = Rc::clone(&self.member);
        async move { facts::until_inheritance(&member).await }
    }

    /// Waits until the member fails and returns the cause. It cannot serve afterwards and should be stopped.
    pub async fn failed(&mut self) -> PdError {
        self.member.until_stopped().await;
        if let Some(run) = self.run.take()
            && let Err(error) = run.await
        {
            return error;
        }
        std::future::pending().await
    }

    /// Stops gracefully: transfers leadership if possible, rejects new requests, drains those in flight, and persists
    /// pending changes.
    ///
    /// # Errors
    /// [`PdError`] if the pending changes cannot be persisted.
    pub async fn stop(mut self) -> Result<(), PdError> {
        self.health.set("", Serving::No);
        self.member.transfer_leader(None).await;
        self.member.stop();
        self.server.drain();
        let idle = async {
            while self.metrics.connections.get() > 0 {
                executor::sleep(Duration::from_millis(5)).await;
            }
        };
        // Streams that clients keep open are cancelled with the connection tasks below.
        let _ = executor::timeout(DRAIN_TIME, idle).await;
        self.tasks.drain(..).for_each(Task::cancel);
        match self.run.take() {
            Some(run) => run.await,
            None => Ok(()),
        }
    }
}

/// Serves until the process receives a shutdown signal or the member fails.
pub async fn run(config: PdConfig) -> Result<(), PdError> {
    use futures_util::future::{Either, select};
    let mut server = PdServer::start(config).await?;
    let outcome = match select(pin!(executor::shutdown_signal()), pin!(server.failed())).await {
        Either::Left(_) => Ok(()),
        Either::Right((error, _)) => Err(error),
    };
    outcome?;
    server.stop().await
}

async fn accept(listener: TcpListener, server: Server) {
    // Cancelling this task cancels the connections too.
    let mut connections = DropGuard::new(Vec::<Task<()>>::new(), |tasks| tasks.into_iter().for_each(Task::cancel));
    let mut prune_at = 0;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                if connections.len() >= prune_at {
                    connections.retain(|connection| !connection.is_done());
                    prune_at = 2 * connections.len();
                }
                let server = server.clone();
                connections.push(executor::spawn_local(Class::Foreground, async move { server.serve(stream).await }));
            }
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                executor::sleep(ACCEPT_ERROR_WAIT).await;
            }
        }
    }
}

/// Refuses the settings of a group that a start would refuse.
pub fn check_group(config: &PdConfig) -> Result<(), GroupError> {
    initial_cluster(config).map(drop)
}

fn initial_cluster(config: &PdConfig) -> Result<Option<InitialCluster>, GroupError> {
    (config.initial_cluster.len() > 1).then(|| InitialCluster::from_config(config)).transpose()
}

/// Loads or creates the persistent state, and collects the member URLs known from other sources.
async fn load(config: &PdConfig, recovered: &Recovered, url: &str) -> Result<(LocalInfo, PersistentState), PdError> {
    if let Some((path, offset)) = &recovered.torn_tail {
        tracing::warn!(path = %path.display(), offset, "discarded a torn, unacknowledged record at the end of the journal");
    }
    let initial = initial_cluster(config)?;
    let is_new = recovered.image.is_none() && recovered.records.is_empty();
    if is_new && config.force_new_cluster.is_some() {
        return Err(GroupError::NothingToForce.into());
    }
    let mut persisted = if is_new && !config.join.is_empty() {
        Box::pin(join(config, url)).await?
    } else if is_new || recovered.is_first_version {
        bootstrap(config, recovered, url, initial.as_ref())?
    } else {
        resume(recovered, initial.as_ref())?
    };
    if let Some(named) = config.force_new_cluster {
        persisted = force_new_group(config, named, persisted, initial.as_ref(), url).await?;
    }
    let at_start = |id: u64| persisted.membership.find(id).map(|member| member.url.clone()).unwrap_or_default();
    let is_hint = |id: u64| !config.has_peer_urls || at_start(id).is_empty();
    let configured = initial.iter().flat_map(|initial| &initial.members).filter(|(id, _, _)| is_hint(*id));
    let mut url_hints: BTreeMap<u64, (String, String)> =
        configured.map(|(id, _, url)| (*id, (url.clone(), at_start(*id)))).collect();
    // A joining member may get a membership without the URLs of the initial members, which publish them only after an
    // election. The snapshot that it will receive may lack them too, so it asks a running member.
    let lacks_url = |member: &MemberRecord| member.id != persisted.own_id && member.url.is_empty();
    let discovered = if persisted.membership.members().iter().any(lacks_url) {
        fetch_member_urls(config, url, &persisted.membership).await
    } else {
        persisted.membership.members().iter().map(|member| (member.id, member.url.clone())).collect()
    };
    for (id, url) in discovered.into_iter().filter(|(_, url)| !url.is_empty()) {
        url_hints.entry(id).or_insert((url, String::new()));
    }
    let local = LocalInfo { own_id: persisted.own_id, name: config.name.clone(), url: url.to_owned(), url_hints };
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
    let single_member = |cluster_id: ClusterId| {
        let id = single_member_group_id(cluster_id);
        let (name, url) = (config.name.clone(), url.to_owned());
        Membership::new(id, vec![MemberRecord { id, role: MemberRole::Voter, name, url }], Vec::new())
    };
    if let Some(initial) = initial {
        if !is_new {
            // A version 1 directory cannot become part of an initial cluster. No member has the id 0, so this check
            // fails, with an error that names both groups.
            initial.check(0, &single_member(load()?.cluster_id()))?;
        }
        if initial.members.len().is_multiple_of(2) {
            tracing::warn!("an even number of PD members tolerates no more failures than one fewer; add a member");
        }
        return Ok(PersistentState::bootstrapping(initial.own_id, initial.membership()));
    }
    let state = if is_new { State::create(new_cluster_id()) } else { load()? };
    let membership = single_member(state.cluster_id());
    Ok(PersistentState::initial(state, membership.group, membership))
}

/// Loads an existing data directory. `initial` is checked against the group id and this member's id, not against the
/// current members, so the `--initial-cluster` of the first start stays valid after membership changes.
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
    let is_wildcard = host.parse().is_ok_and(|addr: SocketAddr| addr.ip().to_canonical().is_unspecified());
    if is_wildcard || host.is_empty() || host.starts_with("0.0.0.0") || host.starts_with("[::]") {
        return Err(PdError::Advertise(url));
    }
    Ok(url)
}
