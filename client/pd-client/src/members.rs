//! Discovers PD's members and its leader, and maintains a route to the leader.
//!
//! One task per client alternates between two states. Without a route, it searches: it polls all known members and
//! configured endpoints concurrently, so a hung member causes no delay. A member that reports itself as the leader gets
//! a direct route. If forwarding is enabled and the leader does not respond directly, the route goes through a
//! follower. With a route, the task refreshes the member list and watches for failure.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use net::{Channel, ChannelConfig};
use proto::pdpb::{self, GetMembersResponse};
use proto::rpc::{CallContext, Status};

use crate::client::{BACKOFF_MAX, BACKOFF_MIN, CALL_TIMEOUT, Stub};
use crate::{PdClientError, Watermarks, watermarks};

/// Metadata that tells a member to forward a call to the member with this URL.
const FORWARDED_HOST: &str = "pd-forwarded-host";
/// The `git_hash` of Basalt's own PD.
const BASALT_GIT_HASH: &str = "basalt";

/// How long one attempt of a call waits for a route.
const ROUTE_WAIT: Duration = Duration::from_millis(500);
/// Longest pause between two polls of one address during a search.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Head start of each endpoint over the next while the cluster id is unknown. The first response determines the id.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a follower must keep reporting a leader that does not respond directly before calls go through that
/// follower.
const FORWARD_AFTER: Duration = Duration::from_millis(500);
/// Pause between two probes of a route, and the timeout of one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two attempts at the direct path while calls are forwarded.
const DIRECT_RETRY: Duration = Duration::from_secs(1);

/// The `pd` section of a node's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct PdOptions {
    /// `pd.update-interval`: time between refreshes of the member list. The default is 10 s (TiKV: 10 min), because a
    /// node that does not know the new members loses PD when the old ones are removed.
    #[default(Duration::from_secs(10))]
    pub update_interval: Duration,
    /// `pd.enable-forwarding`: whether calls go through a follower while the leader is unreachable. Off, as in TiKV.
    pub enable_forwarding: bool,
}

/// The destination of calls.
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
    /// Whether HTTP/2 pings detect a hung leader within a second.
    is_pinged: bool,
}

impl Route {
    pub(super) fn stub(&self) -> Stub {
        Stub::new(self.channel.clone())
    }

    pub(super) fn leader(&self) -> &str {
        &self.path.leader
    }
}

/// One client's view of PD's members.
#[derive(Default)]
pub(super) struct Members {
    /// The configured addresses. Every search includes them.
    endpoints: Vec<String>,
    /// The member list that the leader last returned.
    listed: RefCell<Vec<pdpb::Member>>,
    /// Addresses that were logged as belonging to another cluster, or to a replaced PD.
    foreign: RefCell<BTreeSet<String>>,
    pub(super) watermarks: Cell<Watermarks>,
    /// 0 until it is known.
    cluster_id: Cell<u64>,
    /// `None` during a search.
    route: RefCell<Option<Rc<Route>>>,
    /// The path of the latest route. It is kept during a search, which may find the same path.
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
    /// The leader that this member names, and since when.
    follows: Option<(String, Instant)>,
    /// Pause after the next poll.
    pause: Duration,
}

/// The result of one poll.
enum PollResult {
    /// The leader responds on this path.
    Leader(Path, GetMembersResponse),
    /// A member of the cluster that gives no path to the leader.
    Member(GetMembersResponse),
    /// A member of another cluster, with that cluster's id.
    Foreign(u64),
    /// No response, or one without a cluster id.
    Unresponsive,
}

impl Members {
    /// `cluster_id` is 0 if the caller belongs to no cluster yet.
    pub(super) fn new(endpoints: &[String], channels: ChannelConfig, options: PdOptions, cluster_id: u64) -> Members {
        let second = Duration::from_secs(1);
        Members {
            endpoints: endpoints.to_vec(),
            cluster_id: Cell::new(cluster_id),
            channels: ChannelConfig { connect_timeout: second, backoff_max: second, ..channels },
            options,
            ..Default::default()
        }
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.get()
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id(), sender_id: 0 })
    }

    /// Returns whether another member could take over from the leader.
    pub(super) fn has_several(&self) -> bool {
        self.listed.borrow().len() > 1
    }

    /// Returns the configured endpoints, followed by the other members.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let listed = self.listed.borrow();
        let all = self.endpoints.iter().chain(listed.iter().flat_map(|member| &member.client_urls));
        all.filter(|address| seen.insert(strip_scheme(address))).cloned().collect()
    }

    /// Returns the route to the leader. During a search, waits for up to [`ROUTE_WAIT`].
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
    pub(super) fn report_failure(&self, route: &Rc<Route>) {
        if self.route.borrow_mut().take_if(|current| Rc::ptr_eq(current, route)).is_some() {
            self.changed.notify();
        }
    }

    /// Returns whether calls use a different path than `route`.
    pub(super) fn is_replaced(&self, route: &Route) -> bool {
        *self.path.borrow() != route.path
    }

    /// Runs `work`, which uses `route`, and cancels it if the route is replaced.
    pub(super) async fn run_on<T>(
        &self,
        route: &Route,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let replaced = async {
            while !self.is_replaced(route) {
                self.changed.notified().await;
            }
        };
        futures_util::select_biased! {
            done = work.fuse() => done,
            () = replaced.fuse() => Err(Status::unavailable(format!("the route to PD at {} was replaced", route.leader()))),
        }
    }

    /// Maintains a route for the lifetime of the client.
    pub(super) async fn maintain(&self) {
        loop {
            let route = self.route.borrow().clone();
            if let Some(route) = route {
                // A leader that names itself but fails every call must not cause searches without a pause.
                let next_search = executor::now() + BACKOFF_MIN;
                self.watch(&route).await;
                self.report_failure(&route);
                executor::sleep_until(next_search).await;
            } else if self.search().await.is_err() {
                executor::sleep(BACKOFF_MAX).await;
            }
        }
    }

    /// Polls until there is a route. Fails if every address belongs to another cluster.
    pub(super) async fn search(&self) -> Result<(), PdClientError> {
        let mut polls = FuturesUnordered::new();
        let mut polled = BTreeSet::new();
        let mut foreign = BTreeSet::new();
        let head_start = if self.cluster_id() == 0 { HEAD_START } else { Duration::ZERO };
        for (index, address) in (0..).zip(self.addresses()) {
            polled.insert(strip_scheme(&address).to_owned());
            polls.push(self.poll_after(head_start * index, self.candidate(address)));
        }
        while let Some((mut candidate, result)) = polls.next().await {
            foreign.remove(&candidate.address);
            match result {
                PollResult::Leader(path, response) => {
                    self.adopt(path, response);
                    return Ok(());
                }
                PollResult::Member(response) => {
                    let urls = response.leader.iter().chain(&response.members).flat_map(|member| &member.client_urls);
                    for url in urls.filter(|url| polled.insert(strip_scheme(url).to_owned())) {
                        polls.push(self.poll_after(Duration::ZERO, self.candidate(url.clone())));
                    }
                }
                PollResult::Foreign(theirs) => {
                    let (address, ours) = (candidate.address.clone(), self.cluster_id());
                    if self.foreign.borrow_mut().insert(address.clone()) {
                        let remedy = "if PD has lost its data, run `basalt ctl recover-pd`";
                        tracing::warn!(address, theirs, ours, "skipping a PD member of another cluster; {remedy}");
                    }
                    foreign.insert(address.clone());
                    if foreign.len() == polled.len() {
                        return Err(PdClientError::OtherCluster { address, theirs, ours });
                    }
                }
                // The connection may be hung, so the next poll uses a new one.
                PollResult::Unresponsive => candidate.channel = self.connect(&candidate.address),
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

    async fn poll_after(&self, pause: Duration, mut candidate: Candidate) -> (Candidate, PollResult) {
        if !pause.is_zero() {
            executor::sleep(pause).await;
        }
        let polled = match self.get_members(&candidate.address, &candidate.channel).await {
            PollResult::Member(response) if self.options.enable_forwarding => {
                self.try_forward(&mut candidate, response).await
            }
            polled => polled,
        };
        (candidate, polled)
    }

    /// Polls the member at `address`. Only the leader's own response yields a direct path, because followers keep
    /// naming a leader that is hung or unreachable from this node.
    async fn get_members(&self, address: &str, channel: &Channel) -> PollResult {
        let cx = CallContext::with_deadline(executor::now() + CALL_TIMEOUT);
        let response = Stub::new(channel.clone()).get_members(cx, &pdpb::GetMembersRequest::default()).await;
        let Ok(response) = response else { return PollResult::Unresponsive };
        match (response.header.as_ref().map_or(0, |header| header.cluster_id), self.cluster_id()) {
            (0, _) => return PollResult::Unresponsive,
            (theirs, 0) => self.cluster_id.set(theirs),
            (theirs, ours) if theirs != ours => return PollResult::Foreign(theirs),
            _ => {}
        }
        let is_basalt = response.leader.as_ref().is_some_and(|leader| leader.git_hash == BASALT_GIT_HASH);
        if is_basalt && !self.is_current_incarnation(address, channel).await {
            return PollResult::Unresponsive;
        }
        let mut leader_urls = response.leader.iter().flat_map(|leader| &leader.client_urls);
        match leader_urls.find(|url| strip_scheme(url) == strip_scheme(address)).cloned() {
            Some(leader) => PollResult::Leader(Path { leader, via: None }, response),
            None => PollResult::Member(response),
        }
    }

    /// Returns whether the member at `address` is known not to belong to a PD that a recovery has replaced.
    async fn is_current_incarnation(&self, address: &str, channel: &Channel) -> bool {
        let ours = self.watermarks.get().incarnation;
        if ours == 0 {
            return true;
        }
        let Ok(Watermarks { incarnation: theirs, .. }) = watermarks::fetch(channel, self.cluster_id()).await else {
            return false;
        };
        if theirs < ours && self.foreign.borrow_mut().insert(address.to_owned()) {
            let remedy = "stop it or, if it is the only PD left, run `basalt ctl recover-pd`";
            tracing::warn!(address, theirs, ours, "skipping a PD member from before the last recovery; {remedy}");
        }
        theirs >= ours
    }

    /// Tries the path through `follower`, once the leader that it names has had time to respond directly.
    async fn try_forward(&self, follower: &mut Candidate, response: GetMembersResponse) -> PollResult {
        let named = response.leader.as_ref().and_then(|leader| leader.client_urls.first());
        let Some(leader) = named.cloned() else { return PollResult::Member(response) };
        follower.follows.take_if(|(before, _)| *before != leader);
        let since = follower.follows.get_or_insert_with(|| (leader.clone(), executor::now())).1;
        if executor::now().since(since) >= FORWARD_AFTER && self.probe(&follower.channel, Some(&leader)).await {
            return PollResult::Leader(Path { leader, via: Some(follower.address.clone()) }, response);
        }
        PollResult::Member(response)
    }

    /// Returns whether this cluster's leader responds on `channel`. `IsBootstrapped` is the cheapest leader-only RPC.
    async fn probe(&self, channel: &Channel, forward_to: Option<&str>) -> bool {
        let mut cx = CallContext::with_deadline(executor::now() + PROBE_INTERVAL);
        if let Some(leader) = forward_to {
            cx.metadata.push(FORWARDED_HOST, leader.to_owned());
        }
        let request = pdpb::IsBootstrappedRequest { header: self.header() };
        Stub::new(channel.clone()).is_bootstrapped(cx, &request).await.is_ok()
    }

    /// Sends all further calls on `path`, over a new connection.
    fn adopt(&self, path: Path, response: GetMembersResponse) {
        let is_basalt = response.leader.is_some_and(|leader| leader.git_hash == BASALT_GIT_HASH);
        self.listed.replace(response.members);
        let mut config = self.channels.clone();
        // Upstream PD closes connections that are pinged more often than every five seconds. Basalt's PD elects a new
        // leader after about half a second of silence. A single member has no successor and may be busy for longer.
        if is_basalt {
            let interval = Duration::from_millis(if self.has_several() { 250 } else { 1000 });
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
        let is_pinged = is_basalt && self.has_several() && path.via.is_none();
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

    /// Refreshes the member list periodically. Returns when a response is missing or names another leader.
    async fn refresh_members(&self, route: &Route) {
        loop {
            executor::sleep(self.options.update_interval).await;
            let PollResult::Leader(_, response) = self.get_members(route.leader(), &route.channel).await else {
                return;
            };
            self.listed.replace(response.members);
        }
    }

    /// Returns when the leader fails a probe. Without probes, an idle stream would stay with a hung leader.
    async fn keep_probing(&self, route: &Route) {
        if route.is_pinged {
            return pending().await;
        }
        loop {
            executor::sleep(PROBE_INTERVAL).await;
            if self.has_several() && !self.probe(&route.channel, None).await {
                return;
            }
        }
    }

    /// Replaces a forwarded route when the leader responds directly again.
    async fn return_to_direct(&self, route: &Route) {
        if route.path.via.is_none() {
            return pending().await;
        }
        loop {
            executor::sleep(DIRECT_RETRY).await;
            if let PollResult::Leader(path, response) =
                self.get_members(route.leader(), &self.connect(route.leader())).await
            {
                return self.adopt(path, response);
            }
        }
    }
}

fn strip_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/')
}
