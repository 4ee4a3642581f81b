//! PD member discovery: which members there are, which one leads, and how to reach it.
//!
//! One task per client alternates between two states. While it has no route it polls all known members and the configured
//! endpoints concurrently, so a member that hangs delays nobody. A route is direct once the leader has named itself, and goes
//! through a follower if forwarding is enabled and only that works. While it has a route, it refreshes the member list and
//! watches for the route to fail.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::{Future, pending};
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use net::{Channel, ChannelConfig};
use proto::pdpb::{self, GetMembersResponse};
use proto::rpc::{CallContext, Status};

use crate::PdClientError;
use crate::client::{BACKOFF_MAX, BACKOFF_MIN, CALL_TIMEOUT, Stub};

/// Metadata that tells a member to forward a call to the member with this URL.
const FORWARDED_HOST: &str = "pd-forwarded-host";
/// The `git_hash` of Basalt's own PD.
const OURS: &str = "basalt";

/// How long one try of a call waits for a route.
const ROUTE_WAIT: Duration = Duration::from_millis(500);
/// Longest pause between two polls of one address during a search.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Head start of each endpoint over the next while the cluster id is unknown: the first endpoint that answers decides it.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a follower must have named a leader that does not answer before calls are forwarded.
const FORWARD_AFTER: Duration = Duration::from_millis(500);
/// Pause between two probes of a route, and the timeout of one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two tries of the direct path while calls are forwarded.
const DIRECT_RETRY: Duration = Duration::from_secs(1);

/// The `pd` section of a node's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PdOptions {
    /// `pd.update-interval`: time between refreshes of the member list. 10 s where TiKV has 10 min, because a node that has
    /// not heard of new members loses PD together with the old ones.
    pub update_interval: Duration,
    /// `pd.enable-forwarding`: whether calls go through a follower while the leader is unreachable. Off, as in TiKV.
    pub enable_forwarding: bool,
}

impl Default for PdOptions {
    fn default() -> PdOptions {
        PdOptions { update_interval: Duration::from_secs(10), enable_forwarding: false }
    }
}

/// Where calls go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Path {
    /// The leader's client URL.
    leader: String,
    /// The follower that forwards the calls.
    via: Option<String>,
}

/// A connection that reaches the leader.
pub(super) struct Route {
    path: Path,
    pub(super) channel: Channel,
    /// Whether HTTP/2 pings notice within a second that the leader hangs.
    is_pinged: bool,
}

impl Route {
    pub(super) fn stub(&self) -> Stub {
        Stub::new(self.channel.clone())
    }

    /// The leader's URL.
    pub(super) fn leader(&self) -> &str {
        &self.path.leader
    }
}

/// What one client knows of PD's members.
pub(super) struct Members {
    /// The configured addresses. Every search includes them.
    endpoints: Vec<String>,
    /// The members as the leader listed them last.
    listed: RefCell<Vec<pdpb::Member>>,
    /// Addresses that were logged as belonging to another cluster.
    foreign: RefCell<BTreeSet<String>>,
    /// 0 until it is known.
    cluster_id: Cell<u64>,
    /// `None` during a search.
    route: RefCell<Option<Rc<Route>>>,
    /// The path of the latest route. It stays during a search, which may find the same one.
    path: RefCell<Path>,
    /// Notified when `route` changes.
    changed: executor::Notify,
    channels: ChannelConfig,
    options: PdOptions,
}

/// An address that a search polls.
struct Candidate {
    address: String,
    channel: Channel,
    /// The leader that it names, and since when.
    follows: Option<(String, Instant)>,
    /// Pause after its next poll.
    pause: Duration,
}

/// The result of one poll.
enum Polled {
    /// The leader answers on this path.
    Leader(Path, GetMembersResponse),
    /// A member of the cluster that gives no path to the leader.
    Member(GetMembersResponse),
    /// A member of the cluster with this id.
    Foreign(u64),
    /// No answer, or none with a cluster id.
    Silent,
}

impl Members {
    /// `cluster_id` is 0 if the caller belongs to no cluster yet.
    pub(super) fn new(endpoints: &[String], channels: ChannelConfig, options: PdOptions, cluster_id: u64) -> Members {
        let second = Duration::from_secs(1);
        Members {
            endpoints: endpoints.to_vec(),
            listed: RefCell::default(),
            foreign: RefCell::default(),
            cluster_id: Cell::new(cluster_id),
            route: RefCell::default(),
            path: RefCell::default(),
            changed: executor::Notify::new(),
            channels: ChannelConfig { connect_timeout: second, backoff_max: second, ..channels },
            options,
        }
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.get()
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id(), sender_id: 0 })
    }

    /// Whether another member could take over from the leader.
    pub(super) fn are_several(&self) -> bool {
        self.listed.borrow().len() > 1
    }

    /// The configured endpoints, then the other members.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let listed = self.listed.borrow();
        let all = self.endpoints.iter().chain(listed.iter().flat_map(|member| &member.client_urls));
        all.filter(|address| seen.insert(bare(address))).cloned().collect()
    }

    /// The route to the leader. During a search it waits for up to [`ROUTE_WAIT`].
    pub(super) async fn route(&self) -> Result<Rc<Route>, PdClientError> {
        let found = async {
            loop {
                if let Some(route) = self.route.borrow().clone() {
                    return route;
                }
                self.changed.notified().await;
            }
        };
        executor::timeout(ROUTE_WAIT, found).await.map_err(|_| PdClientError::NoLeader(self.addresses()))
    }

    /// Starts a search, unless `route` has been replaced already.
    pub(super) fn failed(&self, route: &Rc<Route>) {
        if self.route.borrow_mut().take_if(|current| Rc::ptr_eq(current, route)).is_some() {
            self.changed.notify();
        }
    }

    /// Whether calls now go elsewhere than on `route`.
    pub(super) fn has_left(&self, route: &Route) -> bool {
        *self.path.borrow() != route.path
    }

    /// Runs `work`, which uses `route`, and abandons it when calls begin to go elsewhere.
    pub(super) async fn while_on<T>(
        &self,
        route: &Route,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let left = async {
            while !self.has_left(route) {
                self.changed.notified().await;
            }
        };
        futures_util::select_biased! {
            done = work.fuse() => done,
            () = left.fuse() => Err(Status::unavailable(format!("the route to PD at {} was replaced", route.leader()))),
        }
    }

    /// Keeps a route for as long as there is a client.
    pub(super) async fn maintain(&self) {
        loop {
            let route = self.route.borrow().clone();
            if let Some(route) = route {
                // A leader that names itself but fails every call must not cause searches without a pause.
                let next_search = executor::now() + BACKOFF_MIN;
                self.watch(&route).await;
                self.failed(&route);
                executor::sleep_until(next_search).await;
            } else if self.search().await.is_err() {
                executor::sleep(BACKOFF_MAX).await;
            }
        }
    }

    /// Polls until there is a route.
    ///
    /// # Errors
    /// [`PdClientError::OtherCluster`] if every address belongs to another cluster.
    pub(super) async fn search(&self) -> Result<(), PdClientError> {
        let mut polls = FuturesUnordered::new();
        let mut polled = BTreeSet::new();
        let mut foreign = BTreeSet::new();
        let head_start = if self.cluster_id() == 0 { HEAD_START } else { Duration::ZERO };
        for (place, address) in (0..).zip(self.addresses()) {
            polled.insert(bare(&address).to_owned());
            polls.push(self.poll_after(head_start * place, self.candidate(address)));
        }
        while let Some((mut candidate, result)) = polls.next().await {
            foreign.remove(&candidate.address);
            match result {
                Polled::Leader(path, answer) => {
                    self.adopt(path, answer);
                    return Ok(());
                }
                Polled::Member(answer) => {
                    let urls = answer.leader.iter().chain(&answer.members).flat_map(|member| &member.client_urls);
                    for url in urls.filter(|url| polled.insert(bare(url).to_owned())) {
                        polls.push(self.poll_after(Duration::ZERO, self.candidate(url.clone())));
                    }
                }
                Polled::Foreign(theirs) => {
                    let (address, ours) = (candidate.address.clone(), self.cluster_id());
                    if self.foreign.borrow_mut().insert(address.clone()) {
                        tracing::warn!(address, theirs, ours, "skipping a PD member of another cluster");
                    }
                    foreign.insert(address.clone());
                    if foreign.len() == polled.len() {
                        return Err(PdClientError::OtherCluster { address, theirs, ours });
                    }
                }
                // Its connection may hang where a new one would not.
                Polled::Silent => candidate.channel = self.connect(&candidate.address),
            }
            let pause = candidate.pause;
            candidate.pause = (pause * 2).min(POLL_PAUSE_MAX);
            polls.push(self.poll_after(pause, candidate));
        }
        Err(PdClientError::NoLeader(self.addresses()))
    }

    fn connect(&self, address: &str) -> Channel {
        Channel::new(address.to_owned(), self.channels.clone())
    }

    fn candidate(&self, address: String) -> Candidate {
        Candidate { channel: self.connect(&address), address, follows: None, pause: BACKOFF_MIN }
    }

    async fn poll_after(&self, pause: Duration, mut candidate: Candidate) -> (Candidate, Polled) {
        if !pause.is_zero() {
            executor::sleep(pause).await;
        }
        let polled = match self.get_members(&candidate.address, &candidate.channel).await {
            Polled::Member(answer) if self.options.enable_forwarding => self.try_forward(&mut candidate, answer).await,
            polled => polled,
        };
        (candidate, polled)
    }

    /// Asks the member at `address`. Only the leader's own answer counts as a direct path: followers go on naming a
    /// leader that hangs, or that this node cannot reach.
    async fn get_members(&self, address: &str, channel: &Channel) -> Polled {
        let cx = CallContext::with_deadline(executor::now() + CALL_TIMEOUT);
        let answer = Stub::new(channel.clone()).get_members(cx, &pdpb::GetMembersRequest::default()).await;
        let Ok(answer) = answer else { return Polled::Silent };
        match (answer.header.as_ref().map_or(0, |header| header.cluster_id), self.cluster_id()) {
            (0, _) => return Polled::Silent,
            (theirs, 0) => self.cluster_id.set(theirs),
            (theirs, ours) if theirs != ours => return Polled::Foreign(theirs),
            _ => {}
        }
        let own_url =
            answer.leader.iter().flat_map(|leader| &leader.client_urls).find(|url| bare(url) == bare(address));
        match own_url.cloned() {
            Some(leader) => Polled::Leader(Path { leader, via: None }, answer),
            None => Polled::Member(answer),
        }
    }

    /// Tries the path through `follower`, once the leader that it names has had time to answer directly.
    async fn try_forward(&self, follower: &mut Candidate, answer: GetMembersResponse) -> Polled {
        let named = answer.leader.as_ref().and_then(|leader| leader.client_urls.first());
        let Some(leader) = named.cloned() else { return Polled::Member(answer) };
        follower.follows.take_if(|(before, _)| *before != leader);
        let since = follower.follows.get_or_insert_with(|| (leader.clone(), executor::now())).1;
        if executor::now().since(since) >= FORWARD_AFTER && self.probe(&follower.channel, Some(&leader)).await {
            return Polled::Leader(Path { leader, via: Some(follower.address.clone()) }, answer);
        }
        Polled::Member(answer)
    }

    /// Whether a leader of this cluster answers on `channel`. IsBootstrapped is the cheapest call that only a leader answers.
    async fn probe(&self, channel: &Channel, forward_to: Option<&str>) -> bool {
        let mut cx = CallContext::with_deadline(executor::now() + PROBE_INTERVAL);
        if let Some(leader) = forward_to {
            cx.metadata.push(FORWARDED_HOST, leader.to_owned());
        }
        let request = pdpb::IsBootstrappedRequest { header: self.header() };
        Stub::new(channel.clone()).is_bootstrapped(cx, &request).await.is_ok()
    }

    /// Sends all further calls on `path`, over a new connection.
    fn adopt(&self, path: Path, answer: GetMembersResponse) {
        let is_ours = answer.leader.is_some_and(|leader| leader.git_hash == OURS);
        self.listed.replace(answer.members);
        let mut config = self.channels.clone();
        // A stock PD closes connections that are pinged more often than every five seconds. Ours elects another leader after
        // about half a second of silence; a single member has no successor, and may be busy for longer.
        if is_ours {
            let interval = Duration::from_millis(if self.are_several() { 250 } else { 1000 });
            (config.keepalive_interval, config.keepalive_timeout) = (Some(interval), 2 * interval);
        }
        if path.via.is_some() {
            config.metadata.push(FORWARDED_HOST, path.leader.clone());
        }
        let before = self.path.replace(path.clone());
        if before != path && (before != Path::default() || path.via.is_some()) {
            tracing::info!(leader = path.leader, forwarded_by = path.via, "switched the route to the PD leader");
        }
        let channel = Channel::new(path.via.as_ref().unwrap_or(&path.leader).clone(), config);
        let is_pinged = is_ours && self.are_several() && path.via.is_none();
        self.route.replace(Some(Rc::new(Route { path, channel, is_pinged })));
        self.changed.notify();
    }

    /// Returns when `route` has failed or was replaced.
    async fn watch(&self, route: &Route) {
        let reported = async {
            while self.route.borrow().is_some() {
                self.changed.notified().await;
            }
        };
        futures_util::select_biased! {
            () = reported.fuse() => {}
            () = self.refresh_members(route).fuse() => {}
            () = self.keep_probing(route).fuse() => {}
            () = self.return_to_direct(route).fuse() => {}
        }
    }

    /// Replaces the member list periodically. Returns when an answer is missing or names another leader.
    async fn refresh_members(&self, route: &Route) {
        loop {
            executor::sleep(self.options.update_interval).await;
            let Polled::Leader(_, answer) = self.get_members(route.leader(), &route.channel).await else { return };
            self.listed.replace(answer.members);
        }
    }

    /// Returns when the leader fails a probe. Without probes, an idle stream would stay with a leader that hangs.
    async fn keep_probing(&self, route: &Route) {
        if route.is_pinged {
            return pending().await;
        }
        loop {
            executor::sleep(PROBE_INTERVAL).await;
            if self.are_several() && !self.probe(&route.channel, None).await {
                return;
            }
        }
    }

    /// Replaces a forwarded route when the leader answers directly again.
    async fn return_to_direct(&self, route: &Route) {
        if route.path.via.is_none() {
            return pending().await;
        }
        loop {
            executor::sleep(DIRECT_RETRY).await;
            if let Polled::Leader(path, answer) = self.get_members(route.leader(), &self.connect(route.leader())).await
            {
                return self.adopt(path, answer);
            }
        }
    }
}

/// An address without its scheme.
fn bare(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}
