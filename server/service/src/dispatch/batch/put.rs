//! Raw puts that share one write. If any put or the region fails a check, nothing is written.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use base::Instant;
use bytes::Bytes;
use prost::Message as _;
use proto::kvrpcpb::Context;
use proto::shallow::tag;
use proto::shallow::wire::Fields;

use super::RequestGroup;
use crate::TikvService;
use crate::raw::check_raw_request;
use crate::raw::order::take_stamp;
use crate::raw::write::put_change;
use crate::raw::write::{check_raw_write, expiry_from_ttl, write_with};
use crate::request::Request;
use crate::shared::Usage;
use crate::state::meter::{Marks, Timer};
use crate::state::metrics::count;
use crate::types::response::{CommandError, Outcome};
use crate::types::tracker::Tracker;
use crate::types::undetermined;
use shard::{Origin, RegionError};

/// A `kvrpcpb.RawPutRequest` without its context, which is decoded once per group.
#[derive(Debug, Default, PartialEq)]
struct Put<'a> {
    key: Bytes,
    value: Bytes,
    cf: &'a str,
    ttl: u64,
}

impl Put<'_> {
    /// Returns `None` if the put is malformed, has an unknown field, or needs a latch (`for_cas`).
    fn decode(body: &Bytes) -> Option<Put<'_>> {
        let mut put = Put::default();
        for field in Fields::new(body) {
            match field.ok()? {
                (number @ 2, key) => put.key = body.slice_ref(key.message(number).ok()?),
                (number @ 3, value) => put.value = body.slice_ref(value.message(number).ok()?),
                (number @ 4, cf) => put.cf = str::from_utf8(cf.message(number).ok()?).ok()?,
                (number @ 5, ttl) => put.ttl = ttl.varint(number).ok()?,
                (number @ 6, for_cas) if for_cas.varint(number) == Ok(0) => {}
                (1, _) => {}
                _ => return None,
            }
        }
        Some(put)
    }
}

impl TikvService {
    /// Writes the group in one proposal and returns the response that all its puts share. Returns `None` if nothing was
    /// written; the caller then serves each put individually. `put` extracts the body of a request, and `origin`
    /// its client.
    pub(crate) async fn put_group<T>(
        self: &Rc<Self>,
        puts: &RequestGroup<T>,
        put: impl Fn(&T) -> &Bytes,
        origin: impl Fn(&T) -> Origin,
        arrived: Instant,
    ) -> Option<Bytes> {
        let context = Context::decode(puts.context.clone()).ok()?;
        let mut decoded = Vec::with_capacity(puts.requests.len());
        for request in &puts.requests {
            decoded.push(Put::decode(put(request))?);
        }
        let tracker = Tracker { arrived, started: executor::now(), ..Tracker::default() };
        let mut request = Request::new(self.clone(), None, tracker);
        let mut cpu_nanos = 0;
        let written = {
            let mut write = pin!(put_all(&mut request, &context, &decoded));
            poll_fn(|cx| {
                let (timer, poll) = (self.meter.start_timer(), write.as_mut().poll(cx));
                cpu_nanos += timer.map_or(0, Timer::stop);
                poll
            })
            .await
        };
        let response = match written {
            // A successful response has no fields set.
            Ok(()) => Bytes::new(),
            Err(CommandError::Region(RegionError::Undetermined)) => {
                puts.requests.iter().for_each(|_| count(&self.metrics.undetermined));
                undetermined::non_retryable_response()
            }
            Err(_) => return None,
        };
        self.admission.record_replication(puts.requests.len(), &request.tracker);
        request.observe(tag::RAW_PUT, puts.requests.len(), executor::now());
        if self.meter.is_on() {
            let (requests, request_bytes) = (decoded.len() as u64, puts.bytes as u64);
            let write_bytes = decoded.iter().map(|put| (put.key.len() + put.value.len()) as u64).sum();
            let usage =
                Usage { cpu_nanos, requests, write_keys: requests, write_bytes, request_bytes, ..Usage::default() };
            let marks = Marks::of(tag::RAW_PUT, &context);
            self.meter.charge_group((marks, put(&puts.requests[0])), &puts.requests, origin, &usage);
        }
        Some(response)
    }
}

async fn put_all(request: &mut Request, context: &Context, puts: &[Put<'_>]) -> Outcome<()> {
    let reader = check_raw_request(request, context, "", [])?;
    let stamp = take_stamp(request, context, reader).await?.without_turn();
    let mut changes = Vec::with_capacity(puts.len());
    for put in puts {
        let reader = check_raw_write(request, context, put.cf, [&put.key])?;
        changes.push(put_change(reader, &put.key, &put.value, expiry_from_ttl(request, reader, put.ttl)?, stamp.ts));
    }
    let options = shard::WriteOptions { grouped: (puts.len() as u32).saturating_sub(1), ..stamp.options() };
    write_with(request, context, changes, options, stamp).await
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::RawPutRequest;
    use proto::rpc::encode;

    use super::*;

    #[test]
    fn decodes_all_fields_except_the_context() {
        let context = Some(Context { region_id: 1, ..Context::default() });
        let sent =
            RawPutRequest { context, key: "k".into(), value: "v".into(), cf: "write".into(), ttl: 5, for_cas: false };
        let body = encode(&sent);
        assert_eq!(Put::decode(&body), Some(Put { key: "k".into(), value: "v".into(), cf: "write", ttl: 5 }));
        assert_eq!(Put::decode(&body.slice(..body.len() - 1)), None);
        assert_eq!(Put::decode(&encode(&RawPutRequest { for_cas: true, ..sent })), None);
    }
}
