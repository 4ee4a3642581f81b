//! etcd's Watch service. One stream carries many watches, each with its events in revision order.

use super::etcd::EtcdHandler;
use super::etcd_txn::key_value;
use super::watch::Compacted;
use crate::kv::Event;
use bytes::Bytes;
use futures_util::future::{Either, select};
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::*;
use proto::mvccpb;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::collections::BTreeMap;
use std::pin::pin;

/// The maximum number of watches per stream.
const WATCHES_MAX: usize = 4096;

struct Watcher {
    key: Bytes,
    end: Bytes,
    /// Events up to this revision were sent or precede the start revision.
    seen: i64,
    prev_kv: bool,
    puts: bool,
    deletes: bool,
}

impl Watch for EtcdHandler {
    async fn watch(
        &self,
        _: CallContext,
        mut request: Inbound<WatchRequest>,
        responses: Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        let mut watchers: BTreeMap<i64, Watcher> = BTreeMap::new();
        loop {
            let received = match watchers.values().map(|watcher| watcher.seen).min() {
                None => request.next().await?,
                Some(seen) => {
                    // Wait for a revision that the slowest watcher has not seen, or for a request.
                    let next = pin!(request.next());
                    match select(next, pin!(self.0.proposals.next_revision(seen))).await {
                        Either::Left((received, _)) => received?,
                        Either::Right((until, _)) => {
                            self.send_events(&mut watchers, until?, &responses).await?;
                            continue;
                        }
                    }
                }
            };
            let Some(received) = received else { return Ok(()) };
            self.handle(received, &mut watchers, &responses).await?;
        }
    }
}

impl EtcdHandler {
    async fn handle(
        &self,
        request: WatchRequest,
        watchers: &mut BTreeMap<i64, Watcher>,
        responses: &Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        let header = self.header(self.0.proposals.committed_revision());
        let response = match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create, watchers)?,
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                if watchers.remove(&watch_id).is_none() {
                    return Ok(());
                }
                WatchResponse { header, watch_id, canceled: true, ..WatchResponse::default() }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                WatchResponse { header, watch_id: -1, ..WatchResponse::default() }
            }
            None => return Ok(()),
        };
        responses.send(&response).await
    }

    fn create(
        &self,
        create: WatchCreateRequest,
        watchers: &mut BTreeMap<i64, Watcher>,
    ) -> Result<WatchResponse, Status> {
        if watchers.len() >= WATCHES_MAX {
            return Err(Status::resource_exhausted("etcdserver: too many watches on one stream"));
        }
        let revision = self.0.proposals.committed_revision();
        let mut response = WatchResponse { header: self.header(revision), created: true, ..WatchResponse::default() };
        if create.watch_id != 0 && watchers.contains_key(&create.watch_id) {
            response.watch_id = -1;
            response.canceled = true;
            response.cancel_reason = String::from("etcdserver: duplicate watch ID provided on the WatchStream");
            return Ok(response);
        }
        response.watch_id = match create.watch_id {
            0 => watchers.last_key_value().map_or(0, |(id, _)| id + 1),
            id => id,
        };
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let watcher = Watcher {
            key,
            end: create.range_end.clone(),
            seen: if create.start_revision > 0 { create.start_revision - 1 } else { revision },
            prev_kv: create.prev_kv,
            puts: !create.filters().any(|filter| filter == FilterType::Noput),
            deletes: !create.filters().any(|filter| filter == FilterType::Nodelete),
        };
        watchers.insert(response.watch_id, watcher);
        Ok(response)
    }

    /// Sends each watcher its unseen events up to revision `until`.
    async fn send_events(
        &self,
        watchers: &mut BTreeMap<i64, Watcher>,
        until: i64,
        responses: &Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        let mut compacted = Vec::new();
        for (id, watcher) in watchers.iter_mut().filter(|(_, watcher)| watcher.seen < until) {
            let events = self.0.events_of(&watcher.key, &watcher.end, watcher.seen, until);
            let mut response = WatchResponse { header: self.header(until), watch_id: *id, ..WatchResponse::default() };
            match events {
                Ok(events) => {
                    let is_wanted =
                        |event: &Event| if event.current.is_some() { watcher.puts } else { watcher.deletes };
                    let wanted = events.iter().filter(|event| is_wanted(event));
                    response.events = wanted.map(|event| to_event(event, watcher.prev_kv)).collect();
                }
                Err(Compacted(compact_revision)) => {
                    compacted.push(*id);
                    response.canceled = true;
                    response.compact_revision = compact_revision;
                    response.cancel_reason = String::from("etcdserver: mvcc: required revision has been compacted");
                }
            }
            watcher.seen = until;
            if response.canceled || !response.events.is_empty() {
                responses.send(&response).await?;
            }
        }
        compacted.iter().for_each(|id| drop(watchers.remove(id)));
        Ok(())
    }
}

fn to_event(event: &Event, with_prev_kv: bool) -> mvccpb::Event {
    let kind = if event.current.is_some() { mvccpb::event::EventType::Put } else { mvccpb::event::EventType::Delete };
    let to_kv = |record| key_value(&event.key, record, false);
    let deleted = || mvccpb::KeyValue { key: event.key.clone(), mod_revision: event.revision, ..Default::default() };
    let kv = event.current.as_ref().map_or_else(deleted, to_kv);
    let before = event.previous.as_ref().filter(|_| with_prev_kv);
    mvccpb::Event { r#type: kind.into(), kv: Some(kv), prev_kv: before.map(to_kv) }
}
