//! The `meta_storagepb.MetaStorage` service: PD's wrapper around the etcd key space. Every member serves its Watch
//! method (`crate::member`).

use super::etcd::{check_not_reserved, check_put};
use super::safe_point_checks::check_safe_point_puts;
use crate::leader::LeaderState;
use bytes::Bytes;
use pd_core::kv::{Op, RangeQuery, Record};
use pd_core::state::State;
use proto::meta_storagepb::*;
use proto::rpc::{CallContext, Status};
use std::rc::Rc;

pub(super) struct MetaStorageHandler(pub(super) Rc<LeaderState>);

impl MetaStorageHandler {
    fn check_request(&self, header: Option<&RequestHeader>) -> Result<(), Status> {
        self.0.check_serving()?;
        // PD's own client omits the cluster id until it has learned it.
        match header.map_or(0, |header| header.cluster_id) {
            0 => Ok(()),
            id => self.0.check_cluster(id),
        }
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: self.0.identity.cluster_id.0, error: None, revision })
    }

    fn error(&self, kind: ErrorType, message: impl ToString) -> Option<ResponseHeader> {
        let error = Error { r#type: kind.into(), message: message.to_string() };
        let revision = self.0.proposals.committed_revision();
        Some(ResponseHeader { cluster_id: self.0.identity.cluster_id.0, error: Some(error), revision })
    }
}

impl MetaStorage for MetaStorageHandler {
    async fn get(&self, _: CallContext, request: GetRequest) -> Result<GetResponse, Status> {
        self.check_request(request.header.as_ref())?;
        let (key, end) = auth::resource_groups::intended_range(request.key, request.range_end);
        let query = RangeQuery { key, end, limit: request.limit, revision: request.revision, ..RangeQuery::default() };
        let (found, revision) = self.0.read(|state| (state.space().range(&query), state.space().revision())).await?;
        Ok(match found {
            Ok(found) => GetResponse {
                header: self.header(revision),
                kvs: found.records.iter().map(|(key, record)| key_value(key, record)).collect(),
                more: found.more,
                count: found.count,
            },
            Err(error) => GetResponse { header: self.error(ErrorType::Unknown, error), ..GetResponse::default() },
        })
    }

    async fn put(&self, _: CallContext, request: PutRequest) -> Result<PutResponse, Status> {
        self.check_request(request.header.as_ref())?;
        let (key, value) = (Bytes::copy_from_slice(&request.key), Bytes::copy_from_slice(&request.value));
        check_safe_point_puts(&self.0, &[(&key[..], &value[..])]).await?;
        check_put(&self.0, &key, &value, request.lease)?;
        let command = |state: &mut State| {
            let before = state.space().get(&key).cloned();
            state.commit(vec![Op::Put { key: key.clone(), value, lease: request.lease }]);
            (before, state.space().revision())
        };
        let (before, revision) = self.0.write(command).await?;
        let prev_kv = before.filter(|_| request.prev_kv).map(|record| key_value(&key, &record));
        Ok(PutResponse { header: self.header(revision), prev_kv })
    }

    async fn delete(&self, _: CallContext, request: DeleteRequest) -> Result<DeleteResponse, Status> {
        self.check_request(request.header.as_ref())?;
        check_not_reserved(&self.0, &request.key)?;
        let command = |state: &mut State| {
            let before = state.space().slice(&request.key, &request.range_end);
            if before.keys().any(|key| state.is_reserved(key)) {
                return Err(Status::permission_denied("etcdserver: permission denied"));
            }
            state.commit(before.keys().cloned().map(Op::delete).collect());
            Ok((before, state.space().revision()))
        };
        let (before, revision) = self.0.write(command).await??;
        let deleted = i64::try_from(before.len()).unwrap_or(i64::MAX);
        let prev_kvs = before.iter().filter(|_| request.prev_kv).map(|(key, record)| key_value(key, record)).collect();
        Ok(DeleteResponse { header: self.header(revision), deleted, prev_kvs })
    }
}

pub(crate) fn key_value(key: &Bytes, record: &Record) -> KeyValue {
    KeyValue {
        key: key.clone(),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        value: record.value.clone(),
        lease: record.lease,
    }
}
