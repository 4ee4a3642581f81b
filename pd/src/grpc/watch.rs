//! Helpers for all watch methods: selecting the events of a range.

use crate::leader::LeaderState;
use bytes::Bytes;
use pd_core::kv::{Event, in_range};
use prost::Message;
use proto::rpc::Status;
use std::rc::Rc;

/// The requested events were compacted. Holds the first revision that can still be watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Compacted(pub(super) i64);

/// Returns the events in `[key, end)`, by etcd's range rules, after revision `seen` and up to `until`.
pub(super) fn events_of(
    leader_state: &LeaderState,
    key: &[u8],
    end: &[u8],
    seen: i64,
    until: i64,
) -> Result<Vec<Rc<Event>>, Compacted> {
    let state = leader_state.peek();
    let space = state.space();
    let events = space.events(seen, until).ok_or(Compacted(space.compact_revision()))?;
    Ok(events.filter(|event| in_range(&event.key, key, end)).cloned().collect())
}

/// Returns the decoded values put under `prefix` after revision `seen` and up to `until`.
pub(super) fn changed_values<M: Message + Default>(
    leader_state: &LeaderState,
    prefix: &[u8],
    seen: i64,
    until: i64,
) -> Result<Vec<M>, Status> {
    let events = events_of(leader_state, prefix, &prefix_end(prefix), seen, until);
    let events = events.map_err(|_| Status::unavailable("the watcher is too far behind"))?;
    let set = events.iter().filter_map(|event| M::decode(event.current.as_ref()?.value.clone()).ok());
    Ok(set.collect())
}

/// Returns the range end that covers all keys starting with `prefix`.
pub(super) fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xFF {
            end.push(last + 1);
            return Bytes::from(end);
        }
    }
    Bytes::from_static(&[0])
}
