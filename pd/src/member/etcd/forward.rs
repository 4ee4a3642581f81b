//! Executes etcd's KV and Lease requests and region queries on the leader, whichever member receives them.
//!
//! A request waits through an election. It is sent again only if it is known to have had no effect, or is idempotent.

use crate::leader::etcd_leases::renew_lease;
use crate::member::Member;
use crate::member::dispatch::method_path;
use crate::member::term::Term;
use bytes::Bytes;
use futures_util::FutureExt as _;
use proto::etcdserverpb::{KV_NAME, LEASE_NAME, Lease, LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use proto::rpc::{self, CallContext, Channel as _, Code, Inbound, LocalFuture, Outbound, Status};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The method that renews leases. Each renewal is forwarded as a call with one request and one response.
pub(super) const KEEP_ALIVE: &str = "LeaseKeepAlive";
/// The method of `pdpb.PD` whose requests are forwarded like renewals.
pub(in crate::member) const QUERY_REGION: &str = "QueryRegion";
/// The methods that may be executed twice.
const IDEMPOTENT: [&str; 5] = ["Range", "LeaseTimeToLive", "LeaseLeases", KEEP_ALIVE, QUERY_REGION];
/// Metadata that marks a request from another member, which must not be forwarded again.
const FORWARDED: &str = "basalt-forwarded";
/// The response to a forwarded request that was not started, and is therefore safe to send again. The sender matches on
/// the exact text. A plain "not leader" gives no such guarantee: a request that is in progress when the term ends gets
/// that error too.
const NOT_STARTED: &str = "not leader: the request was not started";
/// A request times out after `REQUEST_TIMEOUT` plus `REQUEST_ELECTIONS` election timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_ELECTIONS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns whether [`execute`] handles the unary methods of this service.
pub(in crate::member) fn is_forwarded_service(name: &str) -> bool {
    matches!(name, KV_NAME | LEASE_NAME)
}

/// Executes a request on the leader and returns the encoded response.
pub(in crate::member) fn execute(
    member: &Rc<Member>,
    service: &'static str,
    method: &str,
    cx: CallContext,
    request: Bytes,
) -> LocalFuture<Result<Bytes, Status>> {
    let call = Call { member: Rc::clone(member), service, method: method.to_owned(), cx, request };
    Box::pin(async move {
        if call.cx.metadata.get(FORWARDED).is_some() {
            let term = call.member.serving_term().ok_or_else(|| Status::unavailable(NOT_STARTED))?;
            return call.run_locally(&term).await;
        }
        let timeout = REQUEST_TIMEOUT + call.member.election_timeout() * REQUEST_ELECTIONS;
        let timed_out = |_| Status::unavailable("etcdserver: request timed out");
        executor::timeout(timeout, call.run()).await.map_err(timed_out)?
    })
}

struct Call {
    member: Rc<Member>,
    service: &'static str,
    method: String,
    cx: CallContext,
    request: Bytes,
}

impl Call {
    async fn run(&self) -> Result<Bytes, Status> {
        loop {
            match self.attempt().await {
                None => {}
                Some(Err(status)) if self.may_repeat_after(&status) => {}
                Some(Err(status)) if status.code == Code::Unavailable => return Err(unknown_outcome()),
                Some(result) => return result,
            }
            self.member.check_available(&self.cx)?;
            executor::sleep(RETRY_INTERVAL).await;
        }
    }

    fn may_repeat_after(&self, status: &Status) -> bool {
        status.code == Code::Unavailable
            && (status.message == NOT_STARTED || IDEMPOTENT.contains(&self.method.as_str()))
    }

    /// Sends the request to the leader. Returns `None` if there is no leader within reach.
    async fn attempt(&self) -> Option<Result<Bytes, Status>> {
        if let Some(term) = self.member.serving_term() {
            return Some(self.run_locally(&term).await);
        }
        let leader = self.member.live_leader().filter(|_| !self.member.is_stopping())?;
        // Send only on an open connection: a failure to connect would look like a lost response, and a write could not
        // be retried. The Raft client reopens the connection with its next message.
        let channel = self.member.raft_client.channel(leader).filter(net::Channel::is_connected)?;
        Some(self.forward(leader, &channel).await)
    }

    async fn run_locally(&self, term: &Term) -> Result<Bytes, Status> {
        if self.method == KEEP_ALIVE {
            return Ok(rpc::encode(&renew_lease(&term.leader_state, rpc::decode(self.request.clone())?).await?));
        }
        let service = term.service(self.service).ok_or_else(|| Status::no_method(self.service, &self.method))?;
        term.requests.run(service.unary(&self.method, self.cx.clone(), self.request.clone())).await
    }

    /// Sends the request to another member, and gives up soon after that member has ceased to be the leader.
    async fn forward(&self, leader: u64, channel: &net::Channel) -> Result<Bytes, Status> {
        let mut cx = CallContext { deadline: self.cx.deadline, ..CallContext::default() };
        cx.metadata.push(FORWARDED, "true");
        net::Caller::of(&self.cx).iter().for_each(|caller| caller.delegate(&mut cx));
        let mut response = channel.unary(method_path(self.service, &self.method)?, cx, self.request.clone()).fuse();
        let member = &self.member;
        let deposed = async {
            while member.node.borrow().leader() == Some(leader) {
                executor::sleep(member.config.raft_tick).await;
            }
            // The response of a leader that has stepped down may still be on its way.
            executor::sleep(member.election_timeout()).await;
        };
        let mut deposed = pin!(deposed.fuse());
        futures_util::select_biased! {
            result = response => result,
            () = deposed => Err(unknown_outcome()),
        }
    }
}

/// Returns etcd's error for a request that may or may not take effect. Clients do not repeat a write after it.
fn unknown_outcome() -> Status {
    Status::unavailable("etcdserver: request timed out, possibly due to previous leader failure")
}

/// Serves keep-alive streams. A stream outlives leader changes, since each renewal goes to the current leader.
pub(super) struct KeepAliveHandler(pub(super) Rc<Member>);

impl Lease for KeepAliveHandler {
    async fn lease_keep_alive(
        &self,
        cx: CallContext,
        mut requests: Inbound<LeaseKeepAliveRequest>,
        responses: Outbound<LeaseKeepAliveResponse>,
    ) -> Result<(), Status> {
        let renew = async {
            while let Some(request) = requests.next().await? {
                let response = execute(&self.0, LEASE_NAME, KEEP_ALIVE, cx.clone(), rpc::encode(&request)).await?;
                responses.send_encoded(response).await?;
            }
            Ok(())
        };
        self.0.while_available(&cx, renew).await
    }
}
