//! The Watch method of `meta_storagepb.MetaStorage`. As in PD, a watch outlives its member's leadership: clients resume
//! from the revision of their last event, which may be too old by then.

use crate::grpc::meta_key_value;
use crate::leader::check_cluster_id;
use crate::member::Member;
use pd_core::kv::Event;
use proto::meta_storagepb::{self as meta, ErrorType, MetaStorage, ResponseHeader, WatchRequest, WatchResponse};
use proto::rpc::{CallContext, Outbound, Status};
use std::rc::Rc;

pub(super) struct MetaWatchHandler(pub(super) Rc<Member>);

impl MetaStorage for MetaWatchHandler {
    async fn watch(
        &self,
        cx: CallContext,
        request: WatchRequest,
        responses: Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        self.0.while_available(&cx, self.serve(request, responses)).await
    }
}

impl MetaWatchHandler {
    async fn serve(&self, request: WatchRequest, responses: Outbound<WatchResponse>) -> Result<(), Status> {
        let current = self.0.etcd_header()?.unwrap_or_default();
        let cluster_id = current.cluster_id;
        if let Some(header) = request.header.as_ref().filter(|header| header.cluster_id != 0) {
            check_cluster_id(cluster_id, header.cluster_id)?;
        }
        let (key, end) = auth::resource_groups::intended_range(request.key, request.range_end);
        let start = request.start_revision;
        let mut seen = if start == 0 { current.revision } else { start.saturating_sub(1) };
        loop {
            self.0.until_applied_after(seen).await;
            let batch = self.0.node.borrow().state().space().next_events(&key, &end, seen);
            let Some(batch) = batch else {
                responses.send(&self.compacted(cluster_id)).await?;
                return Err(Status::out_of_range("etcdserver: mvcc: required revision has been compacted"));
            };
            seen = batch.until;
            if !batch.events.is_empty() {
                let events = batch.events.iter().map(|event| to_event(event, request.prev_kv)).collect();
                let header = Some(ResponseHeader { cluster_id, error: None, revision: seen });
                responses.send(&WatchResponse { header, compact_revision: 0, events }).await?;
            }
        }
    }

    fn compacted(&self, cluster_id: u64) -> WatchResponse {
        let compact_revision = self.0.node.borrow().state().space().compact_revision();
        let message =
            format!("required watch revision is smaller than current compact/min revision {compact_revision}");
        let error = Some(meta::Error { r#type: ErrorType::DataCompacted.into(), message });
        let header = Some(ResponseHeader { cluster_id, error, revision: self.0.applied_revision() });
        WatchResponse { header, compact_revision, events: Vec::new() }
    }
}

fn to_event(event: &Event, with_prev_kv: bool) -> meta::Event {
    let kind = if event.current.is_some() { meta::event::EventType::Put } else { meta::event::EventType::Delete };
    let to_kv = |record| meta_key_value(&event.key, record);
    let deleted = || meta::KeyValue { key: event.key.clone(), mod_revision: event.revision, ..Default::default() };
    let kv = event.current.as_ref().map_or_else(deleted, to_kv);
    let prev_kv = event.previous.as_ref().filter(|_| with_prev_kv).map(to_kv);
    meta::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
