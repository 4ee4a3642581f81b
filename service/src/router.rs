//! Routes each request to the core of its region.
//!
//! ```text
//!  connection's core                          region's core
//!  shallow parse ── region here ────────────▶ execute ──▶ answer
//!        └──────── elsewhere: one letter ───▶ execute ──▶ one letter back
//! ```
//!
//! A region that is on its way between shards answers "moving": then the route is looked up again after a moment.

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
use crate::response::refusal;
use crate::tracker::Ledger;
use crate::{TikvService, batch, errors, txn, undetermined};
use shard::{Answered, RegionError, RemoteRequest};

/// How long a request waits for its region to arrive somewhere, or for room in a mailbox.
const REROUTE_LIMIT: Duration = Duration::from_secs(1);

impl TikvService {
    /// Serves a request on this core.
    pub(crate) fn execute(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> LocalFuture<Answered> {
        let ledger = Ledger { arrived, started: arrived, ..Default::default() };
        txn::execute(Request::new(self.clone(), deadline, ledger), tag, body)
    }

    /// Sends a request to the core of its region until it is answered.
    pub(crate) async fn call(
        self: &Rc<Self>,
        tag: u32,
        body: Bytes,
        arrived: Instant,
        deadline: Option<Instant>,
    ) -> Result<Bytes, Status> {
        let region = region_of(&body)?;
        let mut pause = Duration::from_millis(1);
        loop {
            let core = self.host.route(region);
            let mut is_full = false;
            let answered = if core == self.host.core {
                self.execute(tag, body.clone(), arrived, deadline).await
            } else {
                count(&self.metrics.hops);
                let (give, answer) = oneshot::channel();
                // The client may have hung up.
                match self.host.ask(core, (tag, body.clone()), arrived, deadline, |answer| drop(give.send(answer))) {
                    // A core that is gone may have carried the request out.
                    Ok(()) => answer.await.unwrap_or(Answered::Undetermined),
                    Err(_full) => {
                        is_full = true;
                        Answered::Moving(region)
                    }
                }
            };
            match answered {
                Answered::Bytes(answer) => return Ok(answer),
                Answered::Undetermined => return undetermined::response(tag),
                Answered::Malformed(why) => return Err(Status::internal(format!("request: {why}"))),
                Answered::Moving(_) => {}
            }
            let now = executor::now();
            let late = deadline.is_some_and(|deadline| now + pause >= deadline);
            if late || now.since(arrived) >= REROUTE_LIMIT {
                let error = if late {
                    RegionError::DeadlineExceeded
                } else if self.host.node.mail[usize::from(core.0)].is_closed() {
                    RegionError::RegionNotFound(region)
                } else if is_full {
                    RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 50 }
                } else {
                    // Clients come again on this one; of a busy server some would tell their user.
                    RegionError::NotLeader { region, leader: None }
                };
                return Ok(refusal(&errors::region_error(error)));
            }
            count(&self.metrics.retries);
            executor::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(20));
        }
    }
}

/// The region that a request names.
pub(crate) fn region_of(body: &Bytes) -> Result<RegionId, Status> {
    shallow::region_id(body).map(RegionId).map_err(|error| Status::internal(format!("request: {error}")))
}

/// Serves requests that another core sent.
pub fn serve_remote(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    let gather = |requests: Vec<RemoteRequest>, tag| {
        batch::gather(requests, |request| (request.tag == tag && request.deadline.is_none()).then_some(&request.body))
    };
    let (groups, alone) = gather(requests, shallow::tag::RAW_PUT);
    for puts in groups {
        let service = service.clone();
        executor::spawn_local(Class::Foreground, async move {
            let arrived = puts.requests[0].arrived;
            match service.put_together(&puts, |request| &request.body, arrived).await {
                Some(answer) => {
                    for request in &puts.requests {
                        service.host.reply(from, request.token, Answered::Bytes(answer.clone()));
                    }
                }
                None => serve_each(&service, from, puts.requests),
            }
        });
    }
    let (groups, mut alone) = gather(alone, shallow::tag::RAW_GET);
    for gets in groups {
        let answers = service.get_together(&gets, |request| &request.body, gets.requests[0].arrived);
        for (request, answer) in gets.requests.into_iter().zip(answers) {
            match answer {
                Some(answer) => service.host.reply(from, request.token, Answered::Bytes(answer)),
                None => alone.push(request),
            }
        }
    }
    serve_each(service, from, alone);
}

fn serve_each(service: &Rc<TikvService>, from: CoreId, requests: Vec<RemoteRequest>) {
    use futures_util::FutureExt as _;
    for request in requests {
        let RemoteRequest { token, tag, deadline, arrived, body } = request;
        let mut work = service.execute(tag, body, arrived, deadline);
        match (&mut work).now_or_never() {
            Some(answer) => service.host.reply(from, token, answer),
            None => {
                let service = service.clone();
                executor::spawn_local(Class::Foreground, async move {
                    let answer = work.await;
                    service.host.reply(from, token, answer);
                });
            }
        }
    }
}
