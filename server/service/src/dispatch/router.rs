//! Routes each request to the core of its region.
//!
//! ```text
//!  connection's core                          region's core
//!  shallow parse ── local region ───────────▶ execute ──▶ response
//!        └──────── other core: one message ─▶ execute ──▶ one message back
//! ```
//!
//! If the region is migrating between shards, the request is routed again after a short backoff.

use std::rc::Rc;
use std::time::Duration;

use base::{CancelOnDrop, Cancellation, CoreId, Instant};
use bytes::Bytes;
use executor::Class;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use proto::rpc::{LocalFuture, Status};
use proto::shallow::tag;

use super::batch;
use super::burst::Burst;
use crate::TikvService;
use crate::request::{CANCELLATION_POLL, Request};
use crate::state::metrics::count;
use crate::state::tikv_metrics::Failure;
use crate::types::header::Header;
use crate::types::response::encode_region_error;
use crate::types::tracker::Tracker;
use crate::types::{command, errors, undetermined};
use shard::{Origin, RegionError, RemoteRequest, RemoteResponse, RequestTimes};

/// How long a request is retried while its region migrates or the target mailbox is full.
const REROUTE_LIMIT: Duration = Duration::from_secs(1);
/// A larger request may have so many fields that the blocking pool searches it for its header.
const SCANNED_ON_CORE_MAX: usize = 1 << 20;

impl TikvService {
    /// Serves a request on this core. The caller may drop the future at any time.
    fn execute(self: &Rc<Self>, tag: u32, body: Bytes, times: RequestTimes) -> LocalFuture<RemoteResponse> {
        let work = super::metered::execute(self.request(times), tag, body);
        if command::must_finish(tag) { Box::pin(executor::spawn_local(Class::Foreground, work)) } else { work }
    }

    /// Serves a request on this core to its end, and calls `respond`. It gets a task only if it has to wait.
    pub(super) fn start(
        self: &Rc<Self>,
        (tag, body, header): (u32, Bytes, &Header),
        times: RequestTimes,
        cancellation: Option<Cancellation>,
        respond: impl FnOnce(RemoteResponse) + 'static,
    ) {
        let mut request = self.request(times);
        (request.cancellation, request.is_detached) = (cancellation, true);
        let mut work = super::metered::execute(request, tag, body);
        if let Some(response) = (&mut work).now_or_never() {
            return respond(response);
        }
        let in_flight = self.admission.track(tag, header, 1);
        executor::spawn_local(Class::Foreground, async move {
            let response = work.await;
            drop(in_flight);
            respond(response);
        });
    }

    #[inline]
    fn request(self: &Rc<Self>, RequestTimes { arrived, deadline, origin, .. }: RequestTimes) -> Request {
        let mut request =
            Request::new(self.clone(), deadline, Tracker { arrived, started: arrived, ..Default::default() });
        request.origin = origin;
        request
    }

    /// Returns the response to a request that admission control rejects, and the milliseconds for which to hold it.
    pub(super) fn reject(
        &self,
        tag: u32,
        body: &[u8],
        header: &Header,
        queued: Instant,
        now: Instant,
    ) -> Option<(Bytes, u32)> {
        let rejection = self.admission.reject(tag, body, header, queued, now)?;
        self.metrics.tikv().count_failure(tag, Failure::Busy, &Tracker::default());
        Some(rejection)
    }

    /// Admits and serves a request on this core.
    async fn serve(self: &Rc<Self>, tag: u32, body: Bytes, header: &Header, times: RequestTimes) -> RemoteResponse {
        let now = executor::now();
        if let Some((response, hold_ms)) = self.reject(tag, &body, header, times.queued, now) {
            return RemoteResponse::Rejected { response, hold_ms };
        }
        if matches!(tag, tag::RAW_GET | tag::GET)
            && !is_expired(&times, now)
            && let Some(get) = batch::RequestGroup::of_one(&body)
            && let Some(Some(response)) =
                self.get_group(tag, &get, |body| (body, times.arrived), |_| times.origin, &Burst::new(now, 1)).pop()
        {
            return RemoteResponse::Bytes(response);
        }
        let mut work = self.execute(tag, body, times);
        if let Some(response) = (&mut work).now_or_never() {
            return response;
        }
        let _in_flight = self.admission.track(tag, header, 1);
        work.await
    }

    /// Like [`TikvService::route`], for a request that has not waited for a core since it `arrived`.
    pub(crate) async fn call(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
        origin: Origin,
    ) -> Result<Bytes, Status> {
        let header = parse_header(&body).await?;
        self.route(tag, body, &header, RequestTimes { arrived, queued: executor::now(), deadline, origin }).await
    }

    /// Sends a request to the core of its region and returns the response, retrying while the region migrates.
    pub(crate) async fn route(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        header: &Header,
        mut times: RequestTimes,
    ) -> Result<Bytes, Status> {
        let (region, RequestTimes { arrived, deadline, .. }) = (header.region, times);
        let mut backoff = Duration::from_millis(1);
        loop {
            let core = self.host.route(region);
            let mut is_full = false;
            let result = if core == self.host.core {
                self.serve(tag, body.clone(), header, times).await
            } else {
                count(&self.metrics.hops);
                let (sender, receiver) = oneshot::channel();
                // The send fails if the client has disconnected.
                let on_response = |result| drop(sender.send(result));
                let client = command::is_long_read(tag).then(CancelOnDrop::default);
                let cancellation = client.as_ref().map(|client| client.0.clone());
                match self.host.forward(core, (tag, body.clone()), times, cancellation, on_response) {
                    // A core that has stopped may have executed the request.
                    Ok(()) => receiver.await.unwrap_or(RemoteResponse::Undetermined),
                    Err(_full) => {
                        is_full = true;
                        RemoteResponse::NeedsReroute(region)
                    }
                }
            };
            match result {
                RemoteResponse::Bytes(response) => return Ok(response),
                RemoteResponse::Rejected { response, hold_ms: 0 } => return Ok(response),
                RemoteResponse::Rejected { response, hold_ms } => {
                    let left = deadline.map_or(Duration::MAX, |deadline| deadline.since(executor::now()));
                    executor::sleep(Duration::from_millis(hold_ms.into()).min(left / 2)).await;
                    return Ok(response);
                }
                RemoteResponse::Undetermined => return undetermined::response(tag),
                RemoteResponse::Malformed(reason) => return Err(Status::internal(format!("request: {reason}"))),
                RemoteResponse::NeedsReroute(_) => {}
            }
            let now = executor::now();
            let is_expired = deadline.is_some_and(|deadline| now + backoff >= deadline);
            if is_expired || now.since(arrived) >= REROUTE_LIMIT + self.host.node.resources.handover_time() {
                let error = if is_expired {
                    RegionError::DeadlineExceeded
                } else if self.host.node.mailboxes[usize::from(core.0)].is_closed() {
                    RegionError::RegionNotFound(region)
                } else if is_full {
                    RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 50 }
                } else {
                    // Clients retry `NotLeader`, whereas some pass `ServerIsBusy` on to the application.
                    RegionError::NotLeader { region, leader: None }
                };
                return Ok(encode_region_error(tag, &errors::region_error(error)));
            }
            count(&self.metrics.retries);
            executor::sleep(backoff).await;
            times.queued = executor::now();
            backoff = (backoff * 2).min(Duration::from_millis(20));
        }
    }
}

/// Awaits routed `work`, or drops it soon after a `cancellation`.
pub(super) async fn unless_cancelled<T>(
    cancellation: Option<Cancellation>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = Box::pin(work);
    let Some(cancellation) = cancellation else { return Some(work.await) };
    while !cancellation.is_cancelled() {
        if let Ok(done) = executor::timeout(CANCELLATION_POLL, work.as_mut()).await {
            return Some(done);
        }
    }
    None
}

pub(crate) async fn parse_header(body: &Bytes) -> Result<Header, Status> {
    let header = if body.len() > SCANNED_ON_CORE_MAX {
        let body = body.clone();
        Box::pin(executor::blocking(Class::Foreground, move || Header::parse(&body))).await
    } else {
        Header::parse(body)
    };
    header.map_err(|error| Status::internal(format!("request: {error}")))
}

/// A group of gets never waits, so it can serve any get whose deadline has not passed.
fn is_expired(times: &RequestTimes, now: Instant) -> bool {
    times.deadline.is_some_and(|deadline| now >= deadline)
}

/// A request from another core, with its header.
type Remote = (RemoteRequest, Header);

/// Serves requests that another core sent.
pub fn serve_remote(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    let (now, len) = (executor::now(), requests.len());
    let (mut puts, mut gets, mut txn_gets, mut singles) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for request in requests {
        if request.body.len() > SCANNED_ON_CORE_MAX {
            executor::spawn_local(Class::Foreground, serve_large(service.clone(), from, request));
            continue;
        }
        // The sending core has parsed the header, so this cannot fail.
        let header = Header::parse(&request.body).unwrap_or_default();
        let group = match request.tag {
            tag::RAW_PUT if request.times.deadline.is_none() => &mut puts,
            tag::RAW_GET if !is_expired(&request.times, now) => &mut gets,
            tag::GET if !is_expired(&request.times, now) => &mut txn_gets,
            _ => &mut singles,
        };
        group.reserve(len - group.len());
        group.push((request, header));
    }
    for requests in [&mut puts, &mut gets, &mut txn_gets] {
        requests.retain(|request| admit_remote(service, from, request, now));
    }
    let (groups, puts) = batch::group_by_context(puts, |(put, _)| Some(&put.body));
    groups.into_iter().for_each(|puts| serve_puts(service, from, puts));
    let burst = Burst::new(now, gets.len() + txn_gets.len());
    let (groups, gets) = batch::group_gets(gets, |(get, _)| Some(&get.body));
    let (txn_groups, txn_gets) = batch::group_gets(txn_gets, |(get, _)| Some(&get.body));
    groups.into_iter().chain(txn_groups).for_each(|gets| serve_gets(service, from, gets, &burst));
    for request in puts.into_iter().chain(gets).chain(txn_gets) {
        burst.start(service, move |service, _| serve_single(service, from, request));
    }
    for request in singles {
        burst.start(service, move |service, now| admit_and_serve(service, from, request, now));
    }
}

async fn serve_large(service: Rc<TikvService>, from: CoreId, request: RemoteRequest) {
    let header = parse_header(&request.body).await.unwrap_or_default();
    admit_and_serve(&service, from, (request, header), executor::now());
}

fn admit_and_serve(service: &Rc<TikvService>, from: CoreId, request: Remote, now: Instant) {
    if admit_remote(service, from, &request, now) {
        serve_single(service, from, request);
    }
}

/// Returns whether a request may start. Otherwise responds with the rejection.
fn admit_remote(service: &TikvService, from: CoreId, (request, header): &Remote, now: Instant) -> bool {
    let rejection = service.reject(request.tag, &request.body, header, request.times.queued, now);
    let rejection = rejection.map(|(response, hold_ms)| RemoteResponse::Rejected { response, hold_ms });
    rejection.map(|rejection| service.host.reply(from, request.token, rejection)).is_none()
}

fn serve_puts(service: &Rc<TikvService>, from: CoreId, puts: batch::RequestGroup<Remote>) {
    let (first, header) = &puts.requests[0];
    let (arrived, in_flight) = (first.times.arrived, service.admission.track(first.tag, header, puts.requests.len()));
    let service = service.clone();
    executor::spawn_local(Class::Foreground, async move {
        let response = service.put_group(&puts, |(put, _)| &put.body, |(put, _)| put.times.origin, arrived).await;
        drop(in_flight);
        for put in puts.requests {
            match &response {
                Some(response) => service.host.reply(from, put.0.token, RemoteResponse::Bytes(response.clone())),
                None => serve_single(&service, from, put),
            }
        }
    });
}

fn serve_gets(service: &Rc<TikvService>, from: CoreId, gets: batch::RequestGroup<Remote>, burst: &Burst) {
    let (first, _) = &gets.requests[0];
    let origin = |(get, _): &Remote| get.times.origin;
    let responses = service.get_group(first.tag, &gets, |(get, _)| (&get.body, get.times.arrived), origin, burst);
    for (get, response) in gets.requests.into_iter().zip(responses) {
        match response {
            Some(response) => service.host.reply(from, get.0.token, RemoteResponse::Bytes(response)),
            None => burst.start(service, move |service, _| serve_single(service, from, get)),
        }
    }
}

fn serve_single(service: &Rc<TikvService>, from: CoreId, (request, header): Remote) {
    let RemoteRequest { token, tag, times, body, cancellation } = request;
    let host = service.host.clone();
    service.start((tag, body, &header), times, cancellation, move |response| host.reply(from, token, response));
}
