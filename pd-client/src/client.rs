//! The client handle, its background tasks, and the retry policy of unary calls.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use executor::{Class, Task};
use net::{Channel, ChannelConfig};
use proto::pdpb::{self, ErrorType};
use proto::rpc::{CallContext, Code, Status};

use crate::members::{Members, Route};
use crate::{PdClientError, PdOptions, heartbeat, tso};

pub(crate) type Stub = pdpb::PdClient<Channel>;

/// How long one try of a call may take: as TiKV's stores wait.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The same where there are other members to turn to.
const CALL_TIMEOUT_OF_MANY: Duration = Duration::from_secs(1);
/// Tries of a call before its error goes to the caller: about four seconds, three elections' time.
pub(crate) const TRIES: u32 = 8;
/// Wait before the second try; it doubles up to [`BACKOFF_MAX`].
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Longest wait between tries.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long [`PdClient::connect`] searches for the leader.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The placement driver's client.
#[derive(Clone)]
pub struct PdClient(pub(crate) Rc<Handle>);

/// What the clones share. With the last of them the client's tasks end.
pub(crate) struct Handle {
    inner: Rc<Inner>,
    tasks: Vec<Task<()>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.tasks.drain(..).for_each(Task::cancel);
    }
}

impl std::ops::Deref for Handle {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.inner
    }
}

pub(crate) struct Inner {
    pub(crate) members: Members,
    pub(crate) tso: tso::Queue,
    pub(crate) heartbeats: heartbeat::Outbox,
}

/// Answers that carry a header.
pub(crate) trait Headed {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

macro_rules! headed {
    ($($answer:ident),* $(,)?) => {
        $(impl Headed for pdpb::$answer {
            fn header(&self) -> Option<&pdpb::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}

headed!(
    AllocIdResponse,
    AskBatchSplitResponse,
    BootstrapResponse,
    GetAllGcSafePointV2Response,
    GetAllStoresResponse,
    GetGcSafePointResponse,
    GetRegionResponse,
    ScanRegionsResponse,
    GetStoreResponse,
    IsBootstrappedResponse,
    PutStoreResponse,
    ReportBatchSplitResponse,
    SplitRegionsResponse,
    UpdateGcSafePointV2Response,
    UpdateServiceSafePointV2Response,
    ReportMinResolvedTsResponse,
    StoreHeartbeatResponse,
    UpdateGcSafePointResponse,
    UpdateServiceGcSafePointResponse,
);

/// The error in an answer's header.
pub(crate) fn check(header: Option<&pdpb::ResponseHeader>) -> Result<(), PdClientError> {
    match header.and_then(|header| header.error.as_ref()) {
        Some(error) if error.r#type() != ErrorType::Ok => {
            Err(PdClientError::Refused { kind: error.r#type(), message: error.message.clone() })
        }
        _ => Ok(()),
    }
}

impl PdClient {
    /// Finds the leader by way of `endpoints` (`host:port`, a scheme is allowed), with the default options. All connections
    /// are made as `channels` says.
    ///
    /// # Errors
    /// [`PdClientError::NoLeader`] if none is found within half a minute.
    pub async fn connect(endpoints: &[String], channels: ChannelConfig) -> Result<PdClient, PdClientError> {
        PdClient::connect_with(endpoints, channels, PdOptions::default(), None).await
    }

    /// As [`connect`](Self::connect). It skips the members of other clusters than `cluster_id`; without one, the first endpoint
    /// that answers decides the cluster.
    ///
    /// # Errors
    /// Also [`PdClientError::OtherCluster`], if every endpoint belongs to another cluster.
    pub async fn connect_with(
        endpoints: &[String],
        channels: ChannelConfig,
        options: PdOptions,
        cluster_id: Option<u64>,
    ) -> Result<PdClient, PdClientError> {
        let members = Members::new(endpoints, channels, options, cluster_id.unwrap_or(0));
        let searched = executor::timeout(CONNECT_TIMEOUT, members.search()).await;
        searched.map_err(|_| PdClientError::NoLeader(endpoints.to_vec()))??;
        let inner = Rc::new(Inner { members, tso: tso::Queue::default(), heartbeats: heartbeat::Outbox::default() });
        let shared = Rc::clone(&inner);
        let tasks = vec![
            executor::spawn_local(Class::Foreground, async move { shared.members.maintain().await }),
            executor::spawn_local(Class::Foreground, tso::run(Rc::clone(&inner))),
            executor::spawn_local(Class::Background, heartbeat::run(Rc::clone(&inner))),
        ];
        Ok(PdClient(Rc::new(Handle { inner, tasks })))
    }

    /// The cluster that the members belong to.
    pub fn cluster_id(&self) -> u64 {
        self.0.members.cluster_id()
    }
}

impl Inner {
    pub(crate) fn header(&self) -> Option<pdpb::RequestHeader> {
        self.members.header()
    }

    /// Calls until an answer comes, a refusal, or the tries are used up.
    pub(crate) async fn call<Answer: Headed, F>(
        &self,
        one: impl Fn(Stub, CallContext) -> F,
    ) -> Result<Answer, PdClientError>
    where
        F: Future<Output = Result<Answer, Status>>,
    {
        let mut wait = BACKOFF_MIN;
        for _ in 1..TRIES {
            match self.call_once(&one).await {
                Err(PdClientError::Call(status)) if may_pass(&status) => back_off(&mut wait).await,
                // The try has waited for a route already.
                Err(PdClientError::NoLeader(_)) => {}
                done => return done,
            }
        }
        self.call_once(&one).await
    }

    pub(crate) async fn call_once<Answer: Headed, F>(
        &self,
        one: &impl Fn(Stub, CallContext) -> F,
    ) -> Result<Answer, PdClientError>
    where
        F: Future<Output = Result<Answer, Status>>,
    {
        let route = self.members.route().await?;
        let answer = self.attempt(&route, one(route.stub(), self.call_context())).await?;
        check(answer.header())?;
        Ok(answer)
    }

    /// Runs one exchange on `route`, until it times out or the route is replaced. A failure starts a search for the leader.
    pub(crate) async fn attempt<T>(
        &self,
        route: &Rc<Route>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let done = executor::timeout(self.call_timeout(), self.members.while_on(route, work)).await;
        let late = |_| Err(Status::deadline_exceeded(format!("{} does not answer", route.leader())));
        done.unwrap_or_else(late).inspect_err(|_| self.members.failed(route))
    }

    pub(crate) fn call_context(&self) -> CallContext {
        CallContext::with_deadline(executor::now() + self.call_timeout())
    }

    /// How long one try may take.
    pub(crate) fn call_timeout(&self) -> Duration {
        if self.members.are_several() { CALL_TIMEOUT_OF_MANY } else { CALL_TIMEOUT }
    }
}

impl std::fmt::Debug for PdClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PdClient({:?})", self.0.members.addresses())
    }
}

/// Sleeps for `wait`, and doubles it.
pub(crate) async fn back_off(wait: &mut Duration) {
    executor::sleep(*wait).await;
    *wait = (*wait * 2).min(BACKOFF_MAX);
}

/// Whether repeating may help: the member is away, slow or does not lead, or another cluster has taken its address.
pub(crate) fn may_pass(status: &Status) -> bool {
    match status.code {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => true,
        Code::FailedPrecondition => status.message.contains("mismatch cluster id"),
        _ => false,
    }
}
