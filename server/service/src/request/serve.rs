//! The steps around every command's handler: decoding, errors, metrics and encoding.

use std::pin::pin;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use executor::Class;
use proto::rpc::LocalFuture;
use shard::{RegionError, RemoteResponse};

use super::{DECODED_ON_CORE_MAX, Request, cost};
use crate::state::metrics::count;
use crate::state::tikv_metrics::Failure;
use crate::types::details::Details;
use crate::types::errors::region_error;
use crate::types::response::{CommandError, Encode, ErrorResponse, Outcome};
use crate::types::response_quota::{COUNTED_MIN, RESPONSE_BYTES_MAX};
use crate::types::undetermined;

/// How long a request waits for its region to finish merging. Most merges take milliseconds. A rejected client would
/// back off for longer or give up, as client-rust does after ten errors.
const MERGE_WAIT: Duration = Duration::from_millis(800);

/// How long a request that has hit a corrupt SST waits for another leader, so that its error can name that leader.
const REPAIR_WAIT: Duration = Duration::from_millis(800);

/// See [`Refusal::hold_ms`].
const HOLD_MS_MAX: u64 = 500;

/// A larger response is encoded in the blocking pool.
const ENCODED_ON_CORE_MAX: u64 = 2 << 20;

/// What the client is told of a failed command.
enum Refusal {
    Region(Box<proto::errorpb::Error>),
    Request(String),
    Read(String),
    Key(Box<proto::kvrpcpb::KeyError>),
}

impl Refusal {
    /// Returns how long to hold the refusal of a large request back, which would be costly to receive again at once.
    fn hold_ms(&self) -> u32 {
        match self {
            Refusal::Region(error) => {
                error.server_is_busy.as_ref().map_or(0, |busy| busy.backoff_ms.min(HOLD_MS_MAX) as u32)
            }
            _ => 0,
        }
    }

    #[cold]
    fn into_response<R: ErrorResponse>(self, response: &mut Option<R>) {
        *response = Some(match self {
            Refusal::Region(error) => R::region(*error),
            Refusal::Request(error) => R::request(error),
            Refusal::Read(error) => R::read(error),
            Refusal::Key(error) => R::key(*error),
        });
    }
}

impl Request {
    /// Returns the future that serves the request. Each command has its own future type, so reads allocate half as much
    /// as transactional writes.
    pub(crate) fn serve<M, R>(
        mut self,
        tag: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<R> + 'static,
    ) -> LocalFuture<RemoteResponse>
    where
        M: prost::Message + Default + 'static,
        R: ErrorResponse,
    {
        // Allocate first. Otherwise the whole future is built on the stack and then copied.
        let future = Box::write(Box::new_uninit(), async move { self.handle(tag, body, handler).await });
        Box::into_pin(future)
    }

    async fn handle<M, R>(
        &mut self,
        tag: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<R>,
    ) -> RemoteResponse
    where
        M: prost::Message + Default + 'static,
        R: ErrorResponse,
    {
        self.body_bytes = body.len();
        let is_large = body.len() > DECODED_ON_CORE_MAX;
        // A response has over a kilobyte, most of it for its errors, so it stays in this place.
        let mut response = None;
        let decode = move || M::decode(body);
        let decoded = if is_large { Box::pin(self.in_pool(Class::Foreground, decode)).await } else { decode() };
        let message = match decoded {
            Ok(message) => message,
            Err(error) => {
                self.service.metrics.count_failed_call(tag);
                return RemoteResponse::Malformed(error.to_string());
            }
        };
        self.tracker.started = executor::now();
        let (outcome, suspended) = {
            let mut work = pin!(handler(self, message));
            let keep = |outcome: Outcome<R>| outcome.map(|done| response = Some(done));
            cost::with_suspended_time(pin!(futures_util::FutureExt::map(&mut work, keep))).await
        };
        self.tracker.suspended = suspended;
        let now = executor::now();
        self.service.admission.record_replication(1, &self.tracker);
        let mut hold_ms = 0;
        let details = match outcome.map_err(|error| self.fail(tag, error, now)) {
            Ok(()) => R::DETAILS_FIELD.map_or(Details::NONE, |field| Details::new(field, &self.tracker, now)),
            Err(Ok(refusal)) => {
                hold_ms = if self.body_bytes >= COUNTED_MIN { refusal.hold_ms() } else { 0 };
                refusal.into_response(&mut response);
                Details::NONE
            }
            Err(Err(other)) => return other,
        };
        self.observe(tag, 1, now);
        // Most responses are known to be small without being measured.
        let expected = self.reservation.bytes().max(self.tracker.bytes);
        let response = if is_large || self.oversize.is_some() || expected > ENCODED_ON_CORE_MAX {
            let class = if tag == proto::shallow::tag::COPROCESSOR { Class::Scan } else { Class::Foreground };
            let response = Box::new(response.take().expect("the handler or its error has set it"));
            Box::pin(self.encode_large(class, response, details)).await
        } else {
            let response = response.as_mut().expect("the handler or its error has set it");
            self.service.response_quota.track(
                response.encode_with(details.as_bytes()),
                &mut self.reservation,
                &self.origin,
            )
        };
        if hold_ms > 0 { RemoteResponse::Rejected { response, hold_ms } } else { RemoteResponse::Bytes(response) }
    }

    /// Counts a failure. Returns what to respond, or what the caller must do instead.
    #[cold]
    fn fail(&self, tag: u32, error: CommandError, now: Instant) -> Result<Refusal, RemoteResponse> {
        let (host, metrics, waited) = (&self.service.host, &self.service.metrics, now.since(self.tracker.arrived));
        let failure = Failure::of(&error);
        let refusal = match error {
            CommandError::Region(RegionError::NeedsReroute(region)) => {
                return Err(RemoteResponse::NeedsReroute(region));
            }
            CommandError::Region(RegionError::Merging(region))
                if waited < MERGE_WAIT + host.node.resources.handover_time() =>
            {
                return Err(RemoteResponse::NeedsReroute(region));
            }
            // The region migrated to another core after it was routed. Nothing was proposed.
            CommandError::Region(RegionError::RegionNotFound(region)) if host.route(region) != host.core => {
                return Err(RemoteResponse::NeedsReroute(region));
            }
            CommandError::Region(RegionError::Undetermined) => {
                count(&metrics.undetermined);
                if undetermined::response(tag).is_err() {
                    metrics.count_failed_call(tag);
                }
                self.observe(tag, 1, now);
                return Err(RemoteResponse::Undetermined);
            }
            CommandError::Region(error) => Refusal::Region(Box::new(region_error(error))),
            CommandError::Relayed(error) => Refusal::Region(error),
            CommandError::Request(error) => Refusal::Request(error),
            CommandError::Read(error) => Refusal::Read(error),
            CommandError::Corrupt(message) => match self.start_repair() {
                Some(RegionError::NotLeader { region, leader: None })
                    if waited < REPAIR_WAIT + host.node.resources.handover_time() =>
                {
                    return Err(RemoteResponse::NeedsReroute(region));
                }
                Some(error) => Refusal::Region(Box::new(proto::errorpb::Error { message, ..region_error(error) })),
                None => Refusal::Read(message),
            },
            CommandError::Key(error) => Refusal::Key(error),
        };
        if matches!(refusal, Refusal::Region(_)) {
            count(&metrics.region_errors);
        }
        metrics.tikv().count_failure(tag, failure, &self.tracker);
        Ok(refusal)
    }

    /// Measures and encodes a response in the blocking pool.
    async fn encode_large(&mut self, class: Class, response: Box<dyn Encode>, details: Details) -> Bytes {
        let measure = move || (response.bytes_to_encode() as u64, response);
        let (bytes, mut response) = self.in_pool(Class::Foreground, measure).await;
        let mut encode = move || response.encode_with(details.as_bytes());
        let encoded = if bytes > DECODED_ON_CORE_MAX as u64 {
            if self.oversize.is_none() {
                self.service.response_quota.reserve(&mut self.reservation, &self.origin, bytes);
            }
            self.in_pool(class, encode).await
        } else {
            encode()
        };
        match self.oversize.take() {
            Some(permit) if bytes > RESPONSE_BYTES_MAX => permit.track(encoded),
            _ => self.service.response_quota.track(encoded, &mut self.reservation, &self.origin),
        }
    }
}
