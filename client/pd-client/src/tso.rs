//! The TSO client. All waiting callers share one request on one stream.

use std::cell::{OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use proto::corepb::{ClockClient, WallClockRequest};
use proto::pdpb::{TsoRequest, TsoResponse};
use proto::rpc::{CallContext, Code, Inbound, Outbound, Status};

use crate::client::{ATTEMPTS_MAX, BACKOFF_MIN, Inner, back_off, check_header};
use crate::members::Route;
use crate::{PdClient, PdClientError};

/// Maximum timestamps per request, well below the 2^18 logical values of one millisecond.
const BATCH_MAX: u32 = 65_536;
/// Maximum number of waiting callers.
const WAITING_MAX: usize = 65_536;
/// An idle stream is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Observer = Box<dyn Fn(u64, Duration)>;

/// Callers that wait for timestamps.
#[derive(Default)]
pub(super) struct Queue {
    waiting: RefCell<VecDeque<Waiter>>,
    wake: executor::Notify,
    observer: OnceCell<Observer>,
}

struct Waiter {
    count: u32,
    sender: oneshot::Sender<Result<u64, PdClientError>>,
}

impl Queue {
    pub(super) async fn take(&self, count: u32) -> Result<u64, PdClientError> {
        if self.waiting.borrow().len() >= WAITING_MAX {
            return Err(PdClientError::Busy);
        }
        if count > BATCH_MAX {
            let text = format!("requested {count} timestamps; the limit is {BATCH_MAX}");
            return Err(PdClientError::Call(Status::invalid_argument(text)));
        }
        let (sender, receiver) = oneshot::channel();
        self.waiting.borrow_mut().push_back(Waiter { count, sender });
        self.wake.notify();
        receiver.await.unwrap_or_else(|_| Err(PdClientError::Call(Status::cancelled("the client is closed"))))
    }

    /// Dequeues as many callers as fit in one request, skipping those that have cancelled.
    fn batch(&self) -> Batch {
        let mut batch = Batch { count: 0, waiting: Vec::new() };
        let mut waiting = self.waiting.borrow_mut();
        while waiting.front().is_some_and(|next| batch.count + next.count <= BATCH_MAX) {
            let next = waiting.pop_front().expect("the queue has a front");
            if !next.sender.is_canceled() {
                batch.count += next.count;
                batch.waiting.push(next);
            }
        }
        batch
    }
}

struct Batch {
    count: u32,
    waiting: Vec<Waiter>,
}

impl Batch {
    /// Distributes the timestamps up to `largest` among the callers.
    fn complete(self, largest: u64) {
        let mut last = largest - u64::from(self.count);
        for waiter in self.waiting {
            last += u64::from(waiter.count);
            // A caller that has cancelled leaves a harmless gap.
            let _ = waiter.sender.send(Ok(last));
        }
    }

    fn fail(self, error: &PdClientError) {
        for waiter in self.waiting {
            let _ = waiter.sender.send(Err(error.clone()));
        }
    }
}

struct Stream {
    route: Rc<Route>,
    requests: Outbound<TsoRequest>,
    responses: Inbound<TsoResponse>,
}

impl PdClient {
    /// Calls `observe` with each timestamp that arrives and the duration of its request, before any caller gets it. A
    /// client takes one observer.
    pub fn observe_timestamps(&self, observe: impl Fn(u64, Duration) + 'static) {
        assert!(self.0.tso.observer.set(Box::new(observe)).is_ok(), "the client has an observer already");
    }

    /// Reads the leader's wall clock in milliseconds, or `None` if this PD does not show it. The call is not retried.
    pub async fn wall_clock(&self) -> Result<Option<u64>, PdClientError> {
        let stub = ClockClient::new(self.0.members.route().await?.channel.clone());
        match stub.wall_clock(self.0.call_context(), &WallClockRequest { header: self.0.header() }).await {
            Ok(response) => Ok(Some(response.unix_ms)),
            // With authorization, a PD refuses the calls that it does not know.
            Err(status) if matches!(status.code, Code::Unimplemented | Code::PermissionDenied) => Ok(None),
            Err(status) => Err(status.into()),
        }
    }
}

/// Serves the queue for the lifetime of the client.
pub(super) async fn run(inner: Rc<Inner>) {
    let mut stream = None;
    loop {
        let batch = inner.tso.batch();
        if batch.waiting.is_empty() {
            if executor::timeout(IDLE_TIMEOUT, inner.tso.wake.notified()).await.is_err() {
                stream = None;
            }
            continue;
        }
        let sent = executor::now();
        match fetch(&inner, batch.count, &mut stream).await {
            Ok(largest) => {
                inner.tso.observer.get().iter().for_each(|observe| observe(largest, executor::now().since(sent)));
                batch.complete(largest);
            }
            Err(error) => batch.fail(&error),
        }
    }
}

/// Fetches `count` timestamps with retries, reopening a broken stream. Timestamps in a lost response are never used.
async fn fetch(inner: &Rc<Inner>, count: u32, stream: &mut Option<Stream>) -> Result<u64, PdClientError> {
    let mut wait = BACKOFF_MIN;
    let mut attempts = 0;
    loop {
        attempts += 1;
        match fetch_once(inner, count, stream).await {
            Ok(largest) => return Ok(largest),
            Err(error) if attempts == ATTEMPTS_MAX => return Err(error),
            // The attempt has already waited for a route.
            Err(PdClientError::NoLeader(_)) => {}
            Err(_) => back_off(&mut wait).await,
        }
    }
}

/// Leaves the stream in `cached` only if the request succeeds.
async fn fetch_once(inner: &Rc<Inner>, count: u32, cached: &mut Option<Stream>) -> Result<u64, PdClientError> {
    let mut stream = match cached.take().filter(|stream| !inner.members.is_replaced(&stream.route)) {
        Some(stream) => stream,
        None => {
            let route = inner.members.route().await?;
            let (requests, responses) = inner.attempt(&route, route.stub().tso(CallContext::default())).await?;
            Stream { route, requests, responses }
        }
    };
    let exchange = async {
        stream.requests.send(&TsoRequest { header: inner.header(), count, dc_location: "global".into() }).await?;
        stream.responses.next().await?.ok_or_else(|| Status::unavailable("PD closed the TSO stream"))
    };
    let response = inner.attempt(&stream.route, exchange).await?;
    let largest = largest_of(&response, count).inspect_err(|_| inner.members.report_failure(&stream.route))?;
    *cached = Some(stream);
    Ok(largest)
}

fn largest_of(response: &TsoResponse, count: u32) -> Result<u64, PdClientError> {
    check_header(response.header.as_ref())?;
    let timestamp = response.timestamp.unwrap_or_default();
    let (physical, logical) = (timestamp.physical.unsigned_abs(), timestamp.logical.unsigned_abs());
    if response.count != count || logical < u64::from(count) {
        return Err(Status::internal(format!("invalid TSO response: requested {count}, got {}", response.count)).into());
    }
    // A timestamp has the physical milliseconds above an 18-bit logical counter.
    Ok((physical << base::LOGICAL_BITS) + logical)
}
