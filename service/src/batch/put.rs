//! Puts that share a write. If anything is wrong with one of them, or with their region, nothing is written.

use std::rc::Rc;

use base::Instant;
use bytes::Bytes;
use prost::Message as _;
use proto::kvrpcpb::Context;
use proto::shallow::tag;
use proto::shallow::wire::Fields;

use super::Together;
use crate::metrics::count;
use crate::raw::write::put_change;
use crate::request::Request;
use crate::response::{Outcome, Refusal};
use crate::tracker::Ledger;
use crate::{TikvService, undetermined};
use shard::RegionError;

/// A `kvrpcpb.RawPutRequest` without its context, which is read once for all.
#[derive(Debug, Default, PartialEq)]
struct Put<'a> {
    key: Bytes,
    value: Bytes,
    cf: &'a str,
    ttl: u64,
}

impl Put<'_> {
    /// Nothing if it is malformed, or is to wait for the latch of a compare-and-swap.
    fn read(body: &Bytes) -> Option<Put<'_>> {
        let mut put = Put::default();
        for field in Fields::of(body) {
            match field.ok()? {
                (at @ 2, key) => put.key = body.slice_ref(key.message(at).ok()?),
                (at @ 3, value) => put.value = body.slice_ref(value.message(at).ok()?),
                (at @ 4, cf) => put.cf = str::from_utf8(cf.message(at).ok()?).ok()?,
                (at @ 5, ttl) => put.ttl = ttl.varint(at).ok()?,
                (at @ 6, for_cas) if for_cas.varint(at) != Ok(0) => return None,
                _ => {}
            }
        }
        Some(put)
    }
}

impl TikvService {
    /// Writes these puts as one. The answer to each of them, or nothing if nothing was written: then each is to be served by
    /// itself. `put`: the body of a request.
    pub(crate) async fn put_together<T>(
        self: &Rc<Self>,
        puts: &Together<T>,
        put: impl Fn(&T) -> &Bytes,
        arrived: Instant,
    ) -> Option<Bytes> {
        let context = Context::decode(puts.context.clone()).ok()?;
        let mut decoded = Vec::with_capacity(puts.requests.len());
        for request in &puts.requests {
            decoded.push(Put::read(put(request))?);
        }
        let _entered = self.requests.enter(puts.bytes).await.ok()?;
        let ledger = Ledger { arrived, started: executor::now(), ..Ledger::default() };
        let mut request = Request::new(self.clone(), None, ledger);
        let answer = match request.put_all(&context, &decoded).await {
            // An answer without a field.
            Ok(()) => Bytes::new(),
            Err(Refusal::Region(RegionError::Undetermined)) => {
                puts.requests.iter().for_each(|_| count(&self.metrics.undetermined));
                undetermined::error_text()
            }
            Err(_) => return None,
        };
        self.metrics.done(tag::RAW_PUT, puts.requests.len(), &request.ledger, executor::now());
        Some(answer)
    }
}

impl Request {
    async fn put_all(&mut self, context: &Context, puts: &[Put<'_>]) -> Outcome<()> {
        let ts = self.timestamp(context, self.reader(context, "", [])?).await?;
        let mut changes = Vec::with_capacity(puts.len());
        for put in puts {
            let reader = self.writer(context, put.cf, [&put.key])?;
            changes.push(put_change(reader, &put.key, &put.value, self.expires(reader, put.ttl)?, ts));
        }
        self.write(context, changes).await
    }
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::RawPutRequest;
    use proto::rpc::encode;

    use super::*;

    #[test]
    fn a_put_is_what_was_sent_but_for_its_context() {
        let context = Some(Context { region_id: 1, ..Context::default() });
        let sent =
            RawPutRequest { context, key: "k".into(), value: "v".into(), cf: "write".into(), ttl: 5, for_cas: false };
        let body = encode(&sent);
        assert_eq!(Put::read(&body), Some(Put { key: "k".into(), value: "v".into(), cf: "write", ttl: 5 }));
        assert_eq!(Put::read(&body.slice(..body.len() - 1)), None);
        assert_eq!(Put::read(&encode(&RawPutRequest { for_cas: true, ..sent })), None);
    }
}
