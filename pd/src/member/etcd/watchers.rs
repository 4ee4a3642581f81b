//! The watches of one etcd stream, without I/O. The headers of the responses have only their revision set.

use crate::grpc::etcd_key_value;
use bytes::Bytes;
use pd_core::kv::{Event, KeySpace};
use prost::Message as _;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use proto::mvccpb::{self, event::EventType};
use std::collections::BTreeMap;

/// The maximum number of watches per stream.
const WATCHES_MAX: usize = 4096;
/// The maximum size of a fragment with more than one event; etcd's default request size.
const FRAGMENT_BYTES: usize = 3 << 19;
/// The id in a response that is for no watch, or for all.
const NO_WATCH: i64 = -1;

#[derive(Default)]
pub(super) struct Watchers {
    by_id: BTreeMap<i64, Watcher>,
    /// Ids are never assigned twice: a client may still act on the responses of a cancelled watch.
    next_id: i64,
    is_progress_requested: bool,
}

struct Watcher {
    request: WatchCreateRequest,
    /// Events up to this revision were sent or precede the start revision.
    seen: i64,
    /// No event was sent since the last periodic progress notification was due.
    is_idle: bool,
}

impl Watchers {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the revision up to which all watches have their events.
    pub(super) fn least_seen(&self) -> i64 {
        self.by_id.values().map(|watcher| watcher.seen).min().unwrap_or(i64::MAX)
    }

    /// Returns the watches that may lack events up to `revision`.
    pub(super) fn lagging_ids(&self, revision: i64) -> Vec<i64> {
        self.by_id.iter().filter(|(_, watcher)| watcher.seen < revision).map(|(id, _)| *id).collect()
    }

    /// Handles a request at the current `revision`.
    pub(super) fn handle(&mut self, request: WatchRequest, revision: i64) -> Option<WatchResponse> {
        match request.request_union? {
            RequestUnion::CreateRequest(create) => Some(match self.create(create, revision) {
                Ok(id) => WatchResponse { created: true, ..response(id, revision) },
                Err(reason) => {
                    let cancel_reason = reason.to_owned();
                    WatchResponse { created: true, canceled: true, cancel_reason, ..response(NO_WATCH, revision) }
                }
            }),
            RequestUnion::CancelRequest(cancel) => {
                self.by_id.remove(&cancel.watch_id)?;
                Some(WatchResponse { canceled: true, ..response(cancel.watch_id, revision) })
            }
            RequestUnion::ProgressRequest(_) => {
                self.is_progress_requested = true;
                None
            }
        }
    }

    fn create(&mut self, mut request: WatchCreateRequest, revision: i64) -> Result<i64, &'static str> {
        // Copies, so that the watch does not keep the receive buffer alive.
        request.key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
        request.range_end = Bytes::copy_from_slice(&request.range_end);
        if !matches!(request.range_end[..], [] | [0]) && request.key >= request.range_end {
            return Err("mvcc: watcher range is empty");
        }
        if !request.filters.iter().copied().all(FilterType::is_valid) {
            return Err("etcdserver: unknown watch filter");
        }
        if self.by_id.len() >= WATCHES_MAX {
            return Err("etcdserver: too many watches on one stream");
        }
        let id = if request.watch_id == 0 { self.assign_id() } else { request.watch_id };
        if self.by_id.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        let seen = if request.start_revision == 0 { revision } else { request.start_revision.saturating_sub(1) };
        self.by_id.insert(id, Watcher { request, seen, is_idle: true });
        Ok(id)
    }

    fn assign_id(&mut self) -> i64 {
        while self.by_id.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Returns the responses with a watch's next batch of events. Cancels the watch if these are compacted.
    pub(super) fn advance(&mut self, id: i64, space: &KeySpace) -> Vec<WatchResponse> {
        let Some(watcher) = self.by_id.get_mut(&id) else { return Vec::new() };
        let request = &watcher.request;
        let Some(batch) = space.next_events(&request.key, &request.range_end, watcher.seen) else {
            self.by_id.remove(&id);
            let compact_revision = space.compact_revision();
            return vec![WatchResponse { canceled: true, compact_revision, ..response(id, space.revision()) }];
        };
        let wanted = batch.events.iter().filter(|event| !is_filtered(request, event));
        let events = wanted.map(|event| to_event(event, request.prev_kv));
        let fragments = split(events, if request.fragment { FRAGMENT_BYTES } else { usize::MAX });
        let count = fragments.len();
        watcher.seen = batch.until;
        watcher.is_idle &= count == 0;
        let to_response =
            |(index, events)| WatchResponse { events, fragment: index + 1 < count, ..response(id, batch.until) };
        fragments.into_iter().enumerate().map(to_response).collect()
    }

    /// Responds to a progress request once every watch is exactly at `revision`. A client resumes all its watches after
    /// the revision of this response, so any other would lose or repeat events.
    pub(super) fn requested_progress(&mut self, revision: i64) -> Option<WatchResponse> {
        let is_due = self.is_progress_requested && self.by_id.values().all(|watcher| watcher.seen == revision);
        self.is_progress_requested &= !is_due;
        is_due.then(|| response(NO_WATCH, revision))
    }

    /// Ends a progress interval. Returns a notification for each idle watch that wants one and is at `revision`.
    pub(super) fn periodic_progress(&mut self, revision: i64) -> Vec<WatchResponse> {
        let notify = |(id, watcher): (&i64, &mut Watcher)| {
            let was_idle = std::mem::replace(&mut watcher.is_idle, true);
            (was_idle && watcher.request.progress_notify && watcher.seen == revision).then(|| response(*id, revision))
        };
        self.by_id.iter_mut().filter_map(notify).collect()
    }
}

fn response(watch_id: i64, revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, watch_id, ..WatchResponse::default() }
}

fn is_filtered(request: &WatchCreateRequest, event: &Event) -> bool {
    let filter = if event.current.is_some() { FilterType::Noput } else { FilterType::Nodelete };
    request.filters().any(|other| other == filter)
}

/// Groups events into fragments of at most `bytes_max`, or of one event.
fn split(events: impl Iterator<Item = mvccpb::Event>, bytes_max: usize) -> Vec<Vec<mvccpb::Event>> {
    let (mut fragments, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for event in events {
        let length = event.encoded_len();
        bytes += length;
        match fragments.last_mut() {
            Some(last) if bytes <= bytes_max => last.push(event),
            _ => {
                bytes = length;
                fragments.push(vec![event]);
            }
        }
    }
    fragments
}

fn to_event(event: &Event, with_prev_kv: bool) -> mvccpb::Event {
    let kind = if event.current.is_some() { EventType::Put } else { EventType::Delete };
    let to_kv = |record| etcd_key_value(&event.key, record, false);
    let deleted = || mvccpb::KeyValue { key: event.key.clone(), mod_revision: event.revision, ..Default::default() };
    let kv = event.current.as_ref().map_or_else(deleted, to_kv);
    let before = event.previous.as_ref().filter(|_| with_prev_kv);
    mvccpb::Event { r#type: kind.into(), kv: Some(kv), prev_kv: before.map(to_kv) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pd_core::kv::Op;
    use proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};

    fn handle(watchers: &mut Watchers, request: RequestUnion, revision: i64) -> Option<WatchResponse> {
        watchers.handle(WatchRequest { request_union: Some(request) }, revision)
    }

    fn create(watchers: &mut Watchers, request: WatchCreateRequest) -> WatchResponse {
        handle(watchers, RequestUnion::CreateRequest(request), 1).expect("a response")
    }

    fn all_keys() -> WatchCreateRequest {
        WatchCreateRequest { range_end: vec![0].into(), ..WatchCreateRequest::default() }
    }

    #[test]
    fn ids_rise_and_skip_those_chosen_by_the_client() {
        let mut watchers = Watchers::default();
        let mut ids = Vec::new();
        for watch_id in [0, 2, 0, 0, 2, i64::MAX, 0] {
            ids.push(create(&mut watchers, WatchCreateRequest { watch_id, ..all_keys() }).watch_id);
            handle(&mut watchers, RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 3 }), 1);
        }
        assert_eq!(ids, [0, 2, 1, 3, NO_WATCH, i64::MAX, 4]);
    }

    #[test]
    fn an_empty_range_and_one_watch_too_many_are_refused() {
        let mut watchers = Watchers::default();
        let empty = create(&mut watchers, WatchCreateRequest { key: "b".into(), range_end: "b".into(), ..all_keys() });
        assert_eq!((empty.canceled, empty.cancel_reason.as_str()), (true, "mvcc: watcher range is empty"));
        assert_eq!((0..=WATCHES_MAX).position(|_| create(&mut watchers, all_keys()).canceled), Some(WATCHES_MAX));
    }

    #[test]
    fn filters_drop_their_kind_of_event() {
        let mut space = KeySpace::default();
        space.commit(vec![Op::put("a", "1")]);
        space.commit(vec![Op::delete("a")]);
        for (filter, left) in [(FilterType::Noput, EventType::Delete), (FilterType::Nodelete, EventType::Put)] {
            let mut watchers = Watchers::default();
            create(&mut watchers, WatchCreateRequest { filters: vec![filter.into()], ..all_keys() });
            let kinds: Vec<_> = watchers.advance(0, &space)[0].events.iter().map(mvccpb::Event::r#type).collect();
            assert_eq!(kinds, [left]);
        }
    }

    #[test]
    fn a_revision_is_split_only_for_a_watch_that_accepts_fragments() {
        let mut space = KeySpace::default();
        space.commit(["a", "b", "c"].map(|key| Op::put(key, vec![0; 600 << 10])).into());
        for (fragment, expected) in [(false, vec![(3, false)]), (true, vec![(2, true), (1, false)])] {
            let mut watchers = Watchers::default();
            create(&mut watchers, WatchCreateRequest { fragment, ..all_keys() });
            let sent: Vec<_> = watchers.advance(0, &space).iter().map(|one| (one.events.len(), one.fragment)).collect();
            assert_eq!(sent, expected);
        }
    }

    #[test]
    fn requested_progress_waits_for_watches_that_are_behind_or_ahead() {
        let (mut space, mut watchers) = (KeySpace::default(), Watchers::default());
        create(&mut watchers, all_keys());
        create(&mut watchers, WatchCreateRequest { start_revision: 4, ..all_keys() });
        assert_eq!(handle(&mut watchers, RequestUnion::ProgressRequest(WatchProgressRequest {}), 1), None);
        for expected in [None, Some(response(NO_WATCH, 3)), None] {
            space.commit(vec![Op::put("a", "1")]);
            assert_eq!(watchers.requested_progress(space.revision()), None);
            watchers.lagging_ids(space.revision()).into_iter().for_each(|id| drop(watchers.advance(id, &space)));
            assert_eq!(watchers.requested_progress(space.revision()), expected);
        }
    }

    #[test]
    fn periodic_progress_goes_to_idle_watches_that_asked_for_it() {
        let (mut space, mut watchers) = (KeySpace::default(), Watchers::default());
        for (key, progress_notify) in [("busy", true), ("idle", true), ("idle", false)] {
            create(&mut watchers, WatchCreateRequest { key: key.into(), progress_notify, ..Default::default() });
        }
        space.commit(vec![Op::put("busy", "1")]);
        (0..3).for_each(|id| drop(watchers.advance(id, &space)));
        assert_eq!(watchers.periodic_progress(2), [response(1, 2)]);
        assert_eq!(watchers.periodic_progress(2), [response(0, 2), response(1, 2)]);
    }
}
