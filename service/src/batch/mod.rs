//! Raw puts that came in one message are written as one, and raw gets are read as one.
//!
//! Busy clients send many requests in a message of BatchCommands, and cores many in a letter. Each by itself costs a decoded
//! context, the region's checks, a future, and for a put a task and a proposal: several times what its key and value do. Those
//! whose contexts are equal to the byte share all that. They stay what they are: whatever is not plain, and whatever is refused, is
//! served by itself, and gets its answer from there.

mod get;
mod put;
pub(crate) mod stream;

use bytes::Bytes;
use proto::shallow;

/// Bytes of requests that are served as one: one entry has room for them.
const BYTES_MAX: usize = 64 << 10;
/// Contexts that a request is compared with. A message may have tens of thousands, and to compare all would hold the core.
const LOOKS_BACK: usize = 8;

/// Requests of one kind and one context.
pub(super) struct Together<T> {
    context: Bytes,
    pub(super) requests: Vec<T>,
    bytes: usize,
}

/// Takes the requests apart that can be served as one with others, and those that go alone. `body`: that of a request, if it is of
/// the kind that is gathered.
pub(super) fn gather<T>(requests: Vec<T>, body: impl Fn(&T) -> Option<&Bytes>) -> (Vec<Together<T>>, Vec<T>) {
    if requests.iter().filter_map(&body).nth(1).is_none() {
        return (Vec::new(), requests);
    }
    let (mut groups, mut alone) = (Vec::<Together<T>>::new(), Vec::new());
    for request in requests {
        let small = body(&request).filter(|body| body.len() <= BYTES_MAX);
        let Some((body, context)) = small.and_then(|body| Some((body, shallow::context(body)?))) else {
            alone.push(request);
            continue;
        };
        let bytes = body.len();
        let has_room = |group: &&mut Together<T>| group.context == context && group.bytes + bytes <= BYTES_MAX;
        match groups.iter_mut().rev().take(LOOKS_BACK).find(has_room) {
            Some(group) => {
                group.requests.push(request);
                group.bytes += bytes;
            }
            None => groups.push(Together { context: body.slice_ref(context), requests: vec![request], bytes }),
        }
    }
    groups.retain_mut(|group| {
        let is_one = group.requests.len() == 1;
        if is_one {
            alone.append(&mut group.requests);
        }
        !is_one
    });
    (groups, alone)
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
    fn puts_of_one_context_go_together_as_far_as_there_is_room() {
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
        let (groups, alone) = gather(requests, |body| Some(body));
        let groups: Vec<Vec<Bytes>> = groups.iter().map(|group| keys(&group.requests)).collect();
        assert_eq!(groups, [vec!["a", "c"], vec!["b", "d"], vec!["e", "f"]]);
        assert_eq!(keys(&alone), ["large", "alone"]);
        let (groups, alone) = gather(vec![put(1, "a", 1), put(1, "b", 1)], |_| None);
        assert_eq!((groups.len(), keys(&alone)), (0, vec!["a".into(), "b".into()]));
    }

    #[test]
    fn a_message_of_many_contexts_is_not_compared_with_itself() {
        let regions = LOOKS_BACK as u64 + 1;
        let requests = (0..2 * regions).map(|number| put(number % regions, "k", 1)).collect();
        let (groups, alone) = gather(requests, |body| Some(body));
        assert_eq!((groups.len(), alone.len() as u64), (0, 2 * regions), "the first one of each is too far back");
    }
}
