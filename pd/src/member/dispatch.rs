//! Decides which member handles a gRPC request.
//!
//! ```text
//!   `pd-forwarded-host` names another member  ─▶ forwarded to that member
//!   GetMembers and GetClusterInfo             ─▶ any member
//!   etcd's KV, Lease and Watch                ─▶ any member; see `etcd`
//!   QueryRegion                               ─▶ any member; see `region_queries`
//!   everything else                           ─▶ the leader's services; "not leader" on other members
//! ```

use super::region_queries::QueryHandler;
use super::{Member, etcd};
use crate::grpc::SERVICES;
use crate::leader::{LeaderState, not_leader};
use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use proto::pdpb::{PD_NAME, PdService};
use proto::rpc::{self, CallContext, Channel as _, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use std::pin::pin;
use std::rc::Rc;
use std::sync::OnceLock;

/// Metadata that names the member to forward a request to.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// The paths of all served methods.
static PATHS: OnceLock<net::MethodPaths> = OnceLock::new();

/// Dispatches the requests of one service.
pub(super) struct Dispatcher {
    name: &'static str,
    methods: &'static [(&'static str, Shape)],
    member: Rc<Member>,
}

pub(super) fn dispatchers(member: &Rc<Member>) -> Vec<Rc<dyn Service>> {
    let dispatcher = |&(name, methods)| Rc::new(Dispatcher { name, methods, member: Rc::clone(member) }) as _;
    SERVICES.iter().map(dispatcher).collect()
}

enum CallKind {
    Unary,
    Scan,
    Stream,
}

impl Dispatcher {
    /// Starts a call on the leader's service, after any short lapse of the lease. A stream ends with its client.
    fn serve<T: 'static>(
        &self,
        kind: CallKind,
        start: impl FnOnce(&dyn Service) -> LocalFuture<Result<T, Status>> + 'static,
    ) -> LocalFuture<Result<T, Status>> {
        let (member, name) = (Rc::clone(&self.member), self.name);
        Box::pin(async move {
            let lapsed = member.term.borrow().clone().filter(|term| term.leader_state.has_lease_lapsed());
            if let Some(term) = lapsed {
                term.leader_state.wait_for_lease().await;
            }
            let term = member.serving_term().ok_or_else(not_leader)?;
            let service = term.service(name).ok_or_else(|| Status::no_method(name, ""))?;
            let work = start(&**service);
            match kind {
                CallKind::Stream => until_term_ends(&term.leader_state, work).await,
                CallKind::Scan => term.requests.read(Class::Scan, work).await,
                CallKind::Unary => term.requests.run(work).await,
            }
        })
    }
}

/// The target of a forwarded request.
struct Forward {
    channel: net::Channel,
    path: &'static str,
    cx: CallContext,
}

/// Returns where to forward a request, or `None` to handle it locally.
fn forward_target(
    member: &Member,
    name: &'static str,
    method: &str,
    cx: &CallContext,
) -> Result<Option<Forward>, Status> {
    let Some(host) = cx.metadata.get_str(FORWARDED_HOST).filter(|host| !host.is_empty()) else { return Ok(None) };
    let group = member.group();
    let target = group.find_by_url(host);
    let target =
        target.ok_or_else(|| Status::unavailable(format!("not leader: {host} is not a member of this cluster")))?;
    let Some(channel) = member.raft_client.channel(target.id) else { return Ok(None) };
    let path = method_path(name, method)?;
    Ok(Some(Forward { channel, path, cx: net::forwarded_context(cx, FORWARDED_HOST) }))
}

/// Returns the path by which another member serves a method.
pub(super) fn method_path(name: &str, method: &str) -> Result<&'static str, Status> {
    let path = PATHS.get_or_init(|| net::MethodPaths::new(SERVICES)).find(name, method);
    path.ok_or_else(|| Status::no_method(name, method))
}

/// Runs `work`, and fails with "not leader" if the term ends first.
pub(super) async fn until_term_ends<T>(
    leader_state: &LeaderState,
    work: LocalFuture<Result<T, Status>>,
) -> Result<T, Status> {
    let mut closed = pin!(leader_state.proposals.until_closed().fuse());
    futures_util::select_biased! {
        result = work.fuse() => result,
        () = closed => Err(not_leader()),
    }
}

impl Service for Dispatcher {
    fn name(&self) -> &'static str {
        self.name
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.methods.iter().find(|(known, _)| *known == method).map(|(_, shape)| *shape)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        match forward_target(&self.member, self.name, method, &cx) {
            Err(status) => return rpc::refuse(status),
            Ok(Some(target)) => return target.channel.unary(target.path, target.cx, request),
            Ok(None) => {}
        }
        if etcd::is_forwarded_service(self.name) {
            return etcd::execute(&self.member, self.name, method, cx, request);
        }
        if let Some(response) = self.member.handle_local_method(self.name, method) {
            return response;
        }
        let method = method.to_owned();
        let kind = if method.ends_with("ScanRegions") { CallKind::Scan } else { CallKind::Unary };
        self.serve(kind, move |service| service.unary(&method, cx, request))
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        match forward_target(&self.member, self.name, method, &cx) {
            Err(status) => return rpc::refuse(status),
            Ok(Some(target)) => {
                return Box::pin(async move {
                    let streams = target.channel.stream(target.path, target.cx).await?;
                    net::relay(streams, inbound, outbound).await
                });
            }
            Ok(None) => {}
        }
        if let Some(service) = etcd::stream_service(&self.member, self.name, method) {
            return service.stream(method, cx, inbound, outbound);
        }
        if (self.name, method) == (PD_NAME, etcd::QUERY_REGION) {
            return PdService::new(Rc::new(QueryHandler(Rc::clone(&self.member))))
                .stream(method, cx, inbound, outbound);
        }
        let method = method.to_owned();
        self.serve(CallKind::Stream, move |service| service.stream(&method, cx, inbound, outbound))
    }
}
