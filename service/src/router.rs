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

use base::{CoreId, Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use futures_channel::oneshot;
use proto::rpc::{LocalFuture, Status};
use proto::shallow;

use crate::metrics::count;
use crate::request::Request;
use crate::response::encode_region_error;
use crate::tracker::Tracker;
use crate::{TikvService, batch, errors, txn, undetermined};
use shard::{RegionError, RemoteRequest, RemoteResponse};

/// How long a request is retried while its region migrates or the target mailbox is full.
const REROUTE_LIMIT: Duration = Duration::from_secs(1);

impl TikvService {
    /// Serves a request on this core.
    pub(crate) fn execute(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> LocalFuture<RemoteResponse> {
        let tracker = Tracker { arrived, started: arrived, ..Default::default() };
        txn::execute(Request::new(self.clone(), deadline, tracker), tag, body)
    }

    /// Sends a request to the core of its region and returns the response, retrying while the region migrates.
    pub(crate) async fn call(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> Result<Bytes, Status> {
        let region = region_of(&body)?;
        let mut backoff = Duration::from_millis(1);
        loop {
            let core = self.host.route(region);
            let mut is_full = false;
            let result = if core == self.host.core {
                self.execute(tag, body.clone(), arrived, deadline).await
            } else {
                count(&self.metrics.hops);
                let (sender, receiver) = oneshot::channel();
                // The send fails if the client has disconnected.
                let on_response = |result| drop(sender.send(result));
                match self.host.forward(core, (tag, body.clone()), arrived, deadline, on_response) {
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
                RemoteResponse::Undetermined => return undetermined::response(tag),
                RemoteResponse::Malformed(reason) => return Err(Status::internal(format!("request: {reason}"))),
                RemoteResponse::NeedsReroute(_) => {}
            }
            let now = executor::now();
            let is_expired = deadline.is_some_and(|deadline| now + backoff >= deadline);
            if is_expired || now.since(arrived) >= REROUTE_LIMIT {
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
            backoff = (backoff * 2).min(Duration::from_millis(20));
        }
    }
}

pub(crate) fn region_of(body: &Bytes) -> Result<RegionId, Status> {
    shallow::region_id(body).map(RegionId).map_err(|error| Status::internal(format!("request: {error}")))
}

/// Serves requests that another core sent.
pub fn serve_remote(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    let group_by_context = |requests: Vec<RemoteRequest>, tag| {
        batch::group_by_context(requests, |request| {
            (request.tag == tag && request.deadline.is_none()).then_some(&request.body)
        })
    };
    let (groups, singles) = group_by_context(requests, shallow::tag::RAW_PUT);
    for puts in groups {
        let service = service.clone();
        executor::spawn_local(Class::Foreground, async move {
            let arrived = puts.requests[0].arrived;
            match service.put_group(&puts, |request| &request.body, arrived).await {
                Some(response) => {
                    for request in &puts.requests {
                        service.host.reply(from, request.token, RemoteResponse::Bytes(response.clone()));
                    }
                }
                None => serve_each(&service, from, puts.requests),
            }
        });
    }
    let (groups, mut singles) = group_by_context(singles, shallow::tag::RAW_GET);
    for gets in groups {
        let responses = service.get_group(&gets, |request| &request.body, gets.requests[0].arrived);
        for (request, response) in gets.requests.into_iter().zip(responses) {
            match response {
                Some(response) => service.host.reply(from, request.token, RemoteResponse::Bytes(response)),
                None => singles.push(request),
            }
        }
    }
    serve_each(service, from, singles);
}

fn serve_each(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    use futures_util::FutureExt as _;
    for RemoteRequest { token, tag, deadline, arrived, body } in requests {
        let mut work = service.execute(tag, body, arrived, deadline);
        if let Some(response) = (&mut work).now_or_never() {
            service.host.reply(from, token, response);
            continue;
        }
        let service = service.clone();
        executor::spawn_local(Class::Foreground, async move { service.host.reply(from, token, work.await) });
    }
}
