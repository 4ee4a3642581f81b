//! The client handle, its background tasks, and the retry policy of unary calls.

use std::rc::Rc;
use std::time::Duration;

use executor::{Class, Task};
use net::{Channel, ChannelConfig};
use proto::pdpb::{self, ErrorType};
use proto::rpc::{CallContext, Code, Status};

use crate::members::{Members, Route};
use crate::{PdClientError, PdOptions, Watermarks, heartbeat, tso};

pub(crate) type Stub = pdpb::PdClient<Channel>;
/// Extracts the header from a response of type `R`.
type HeaderOf<R> = fn(&R) -> &Option<pdpb::ResponseHeader>;

/// Timeout of one attempt, as in TiKV.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one attempt if PD has other members to fail over to.
const FAILOVER_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts before a call fails. They take about four seconds, enough for three elections.
pub(crate) const ATTEMPTS_MAX: u32 = 8;
/// Backoff before the second attempt. It doubles up to [`BACKOFF_MAX`].
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long [`PdClient::connect`] searches for the leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A PD client. Clones share their connection and state.
#[derive(Clone, derive_more::Debug)]
#[debug("PdClient({:?})", _0.members.addresses())]
pub struct PdClient(pub(crate) Rc<Handle>);

/// The state that clones share. Dropping it cancels the background tasks.
#[derive(derive_more::Deref)]
pub(crate) struct Handle {
    #[deref(forward)]
    inner: Rc<Inner>,
    tasks: Vec<Task<()>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.tasks.drain(..).for_each(Task::cancel);
    }
}

pub(crate) struct Inner {
    pub(crate) members: Members,
    pub(crate) tso: tso::Queue,
    pub(crate) heartbeats: heartbeat::Outbox,
}

pub(crate) fn check_header(header: Option<&pdpb::ResponseHeader>) -> Result<(), PdClientError> {
    match header.and_then(|header| header.error.as_ref()) {
        Some(error) if error.r#type() != ErrorType::Ok => {
            Err(PdClientError::Refused { kind: error.r#type(), message: error.message.clone() })
        }
        _ => Ok(()),
    }
}

impl PdClient {
    /// Connects to the leader through `endpoints` (`host:port`, with an optional scheme), using the default options.
    /// `channels` configures all connections.
    ///
    /// # Errors
    /// [`PdClientError::NoLeader`] if no leader is found within 30 seconds.
    pub async fn connect(endpoints: &[String], channels: ChannelConfig) -> Result<PdClient, PdClientError> {
        PdClient::connect_with(endpoints, channels, PdOptions::default(), None).await
    }

    /// Like [`connect`](Self::connect), but skips members of clusters other than `cluster_id`. Without an id, the first
    /// endpoint that responds determines the cluster.
    ///
    /// # Errors
    /// Also [`PdClientError::OtherCluster`], if every endpoint belongs to another cluster.
    pub async fn connect_with(
        endpoints: &[String],
        channels: ChannelConfig,
        options: PdOptions,
        cluster_id: Option<u64>,
    ) -> Result<PdClient, PdClientError> {
        PdClient::resume(endpoints, channels, options, cluster_id, Watermarks::default()).await
    }

    /// Like [`connect_with`](Self::connect_with), for a store that has saved `watermarks`.
    pub async fn resume(
        endpoints: &[String],
        channels: ChannelConfig,
        options: PdOptions,
        cluster_id: Option<u64>,
        watermarks: Watermarks,
    ) -> Result<PdClient, PdClientError> {
        // Under TLS, PD may admit only nodes to the heartbeat stream, so a tool must not open it.
        let has_tls = channels.tls.is_some();
        let members = Members::new(endpoints, channels, options, cluster_id.unwrap_or(0));
        members.watermarks.set(watermarks);
        let searched = executor::timeout(CONNECT_TIMEOUT, members.search()).await;
        searched.map_err(|_| PdClientError::NoLeader(endpoints.to_vec()))??;
        let inner = Rc::new(Inner { members, tso: tso::Queue::default(), heartbeats: heartbeat::Outbox::default() });
        let shared = Rc::clone(&inner);
        let tasks = vec![
            executor::spawn_local(Class::Foreground, async move { shared.members.maintain().await }),
            executor::spawn_local(Class::Foreground, tso::run(Rc::clone(&inner))),
            executor::spawn_local(Class::Background, heartbeat::run(Rc::clone(&inner), has_tls)),
        ];
        Ok(PdClient(Rc::new(Handle { inner, tasks })))
    }

    /// Returns the id of the cluster.
    pub fn cluster_id(&self) -> u64 {
        self.0.members.cluster_id()
    }

    /// Returns the endpoints that it was given, followed by PD's other current members.
    pub fn endpoints(&self) -> Vec<String> {
        self.0.members.addresses()
    }
}

impl Inner {
    pub(crate) fn header(&self) -> Option<pdpb::RequestHeader> {
        self.members.header()
    }

    /// Calls `rpc` until it succeeds, fails permanently, or has used all attempts.
    pub(crate) async fn call<R, F>(
        &self,
        rpc: impl Fn(Stub, CallContext) -> F,
        header: HeaderOf<R>,
    ) -> Result<R, PdClientError>
    where
        F: Future<Output = Result<R, Status>>,
    {
        let mut wait = BACKOFF_MIN;
        for _ in 1..ATTEMPTS_MAX {
            match self.call_once(&rpc, header).await {
                Err(PdClientError::Call(status)) if is_retryable(&status) => back_off(&mut wait).await,
                // The attempt has already waited for a route.
                Err(PdClientError::NoLeader(_)) => {}
                done => return done,
            }
        }
        self.call_once(&rpc, header).await
    }

    pub(crate) async fn call_once<R, F>(
        &self,
        rpc: impl Fn(Stub, CallContext) -> F,
        header: HeaderOf<R>,
    ) -> Result<R, PdClientError>
    where
        F: Future<Output = Result<R, Status>>,
    {
        self.call_within(self.call_timeout(), rpc, header).await
    }

    pub(crate) async fn call_within<R, F: Future<Output = Result<R, Status>>>(
        &self,
        timeout: Duration,
        rpc: impl Fn(Stub, CallContext) -> F,
        header: HeaderOf<R>,
    ) -> Result<R, PdClientError> {
        let route = self.members.route().await?;
        let context = CallContext::with_deadline(executor::now() + timeout);
        let response = self.attempt_within(timeout, &route, rpc(route.stub(), context)).await?;
        check_header(header(&response).as_ref())?;
        Ok(response)
    }

    /// Runs `work` until it completes, times out or `route` is replaced. A failure starts a search for the leader.
    pub(crate) async fn attempt<T>(
        &self,
        route: &Rc<Route>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.attempt_within(self.call_timeout(), route, work).await
    }

    async fn attempt_within<T>(
        &self,
        timeout: Duration,
        route: &Rc<Route>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let done = executor::timeout(timeout, self.members.run_on(route, work)).await;
        let timed_out = |_| Err(Status::deadline_exceeded(format!("{} did not respond in time", route.leader())));
        done.unwrap_or_else(timed_out).inspect_err(|_| self.members.report_failure(route))
    }

    pub(crate) fn call_context(&self) -> CallContext {
        CallContext::with_deadline(executor::now() + self.call_timeout())
    }

    pub(crate) fn call_timeout(&self) -> Duration {
        if self.members.has_several() { FAILOVER_CALL_TIMEOUT } else { CALL_TIMEOUT }
    }
}

/// Sleeps for `wait`, and doubles it.
pub(crate) async fn back_off(wait: &mut Duration) {
    executor::sleep(*wait).await;
    *wait = (*wait * 2).min(BACKOFF_MAX);
}

/// A retry may help if the member is down, slow or not the leader, or if another cluster has taken its address.
pub(crate) fn is_retryable(status: &Status) -> bool {
    match status.code {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => true,
        Code::FailedPrecondition => status.message.contains("mismatch cluster id"),
        _ => false,
    }
}
