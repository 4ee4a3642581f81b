//! The `BatchCommands` stream, and the grouping of raw puts into one write and of gets into one read.
//!
//! One read of a stream, or a message from another core, brings many requests. Each needs a decoded context, region
//! checks, a future and, for a put, a task and a proposal. This overhead costs several times more than handling the key
//! and value, so requests with byte-identical contexts share it. A request that its group cannot serve is served
//! individually.

mod get;
mod held;
mod put;
mod start;
pub(crate) mod stream;

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::shallow;

/// Maximum size of a group's requests, small enough for one Raft entry.
const BYTES_MAX: usize = 64 << 10;

/// Requests of one command type with identical contexts.
pub(crate) struct RequestGroup<T> {
    context: Bytes,
    pub(super) requests: Vec<T>,
    bytes: usize,
}

impl RequestGroup<Bytes> {
    /// Returns a group of one request, or `None` if it is too large or its context is malformed.
    pub(super) fn of_one(body: &Bytes) -> Option<RequestGroup<Bytes>> {
        let context = body.slice_ref(context_of(body)?);
        Some(RequestGroup { context, requests: vec![body.clone()], bytes: body.len() })
    }
}

/// Returns the context of a request that may join a group.
fn context_of(body: &Bytes) -> Option<&[u8]> {
    shallow::context(body).filter(|_| body.len() <= BYTES_MAX)
}

/// Splits `requests` into groups and single requests. `body` returns `None` for a request that must not be grouped.
pub(super) fn group_by_context<T>(
    requests: Vec<T>,
    body: impl Fn(&T) -> Option<&Bytes>,
) -> (Vec<RequestGroup<T>>, Vec<T>) {
    if requests.iter().filter_map(&body).nth(1).is_none() {
        return (Vec::new(), requests);
    }
    let (mut groups, mut singles) = group_gets(requests, body);
    groups.retain_mut(|group| {
        let is_one = group.requests.len() == 1;
        if is_one {
            singles.append(&mut group.requests);
        }
        !is_one
    });
    (groups, singles)
}

/// Like [`group_by_context`], but keeps groups of one request. Even a single get is cheaper as a group, which needs no
/// future and copies the value once.
pub(super) fn group_gets<T>(requests: Vec<T>, body: impl Fn(&T) -> Option<&Bytes>) -> (Vec<RequestGroup<T>>, Vec<T>) {
    let (mut groups, mut singles, len) = (Vec::<RequestGroup<T>>::new(), Vec::new(), requests.len());
    // The latest group of each context. The very last group is not listed, so a single context needs no map.
    let mut earlier = BTreeMap::<Bytes, usize>::new();
    for request in requests {
        let Some((body, context)) = body(&request).and_then(|body| Some((body, context_of(body)?))) else {
            singles.push(request);
            continue;
        };
        let bytes = body.len();
        let last = groups.len().checked_sub(1);
        let found = last.filter(|last| groups[*last].context == context).or_else(|| earlier.get(context).copied());
        if let Some(group) = found.map(|index| &mut groups[index]).filter(|group| group.bytes + bytes <= BYTES_MAX) {
            group.requests.push(request);
            group.bytes += bytes;
            continue;
        }
        earlier.extend(last.map(|last| (groups[last].context.clone(), last)));
        let context = body.slice_ref(context);
        // Often all requests join the first group.
        let mut requests = Vec::with_capacity(if groups.is_empty() { len } else { 4 });
        requests.push(request);
        groups.push(RequestGroup { context, requests, bytes });
    }
    (groups, singles)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::kvrpcpb::{Context, RawPutRequest};

    use super::*;

    fn put(region_id: u64, key: &'static str, bytes: usize) -> Bytes {
        let context = Some(Context { region_id, ..Context::default() });
        let value = vec![7; bytes].into();
        RawPutRequest { context, key: key.into(), value, cf: "write".into(), ttl: 5, for_cas: true }
            .encode_to_vec()
            .into()
    }

    fn keys(requests: &[Bytes]) -> Vec<Bytes> {
        requests.iter().map(|body| RawPutRequest::decode(body.clone()).expect("a put").key).collect()
    }

    #[test]
    fn puts_are_grouped_by_context_up_to_the_size_limit() {
        let half = BYTES_MAX / 2 - 100;
        let requests = vec![
            put(1, "a", 9),
            put(2, "b", half),
            put(1, "c", 9),
            put(2, "d", half),
            put(3, "alone", 9),
            put(2, "e", half),
            put(1, "large", BYTES_MAX),
            put(2, "f", 9),
        ];
        let (groups, singles) = group_by_context(requests, |body| Some(body));
        let groups: Vec<Vec<Bytes>> = groups.iter().map(|group| keys(&group.requests)).collect();
        assert_eq!(groups, [vec!["a", "c"], vec!["b", "d"], vec!["e", "f"]]);
        assert_eq!(keys(&singles), ["large", "alone"]);
        let (groups, singles) = group_by_context(vec![put(1, "a", 1), put(1, "b", 1)], |_| None);
        assert_eq!((groups.len(), keys(&singles)), (0, vec!["a".into(), "b".into()]));
    }

    #[test]
    fn interleaved_requests_of_many_regions_are_grouped() {
        let requests = (0..128).map(|number| put(number % 32, "k", 1)).collect();
        let (groups, _) = group_by_context(requests, |body| Some(body));
        assert_eq!(groups.iter().map(|group| group.requests.len()).collect::<Vec<_>>(), [4; 32]);
    }
}
