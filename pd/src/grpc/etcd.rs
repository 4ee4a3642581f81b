//! etcd's KV service on the leader. The other members forward their requests to it (`crate::member`).

use super::etcd_txn::{self, query};
use super::pd_recover::{PdRecover, run_pd_recover};
use super::safe_point_checks::check_safe_point_puts;
use crate::leader::LeaderState;
use bytes::Bytes;
use pd_core::kv::RangeError;
use pd_core::state::State;
use proto::etcdserverpb::*;
use proto::rpc::{CallContext, Status};
use std::rc::Rc;

pub(super) struct EtcdHandler(pub(super) Rc<LeaderState>);

impl EtcdHandler {
    pub(super) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.0.etcd_header(revision)
    }

    async fn transact(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.0.check_serving()?;
        self.0.check_size(etcd_txn::check(&request)?)?;
        if let Some(command) = PdRecover::parse(&request, self.0.identity.cluster_id) {
            return run_pd_recover(&self.0, command, &request).await;
        }
        check_safe_point_puts(&self.0, &etcd_txn::puts(&request)).await?;
        let command = |state: &mut State| {
            let response = etcd_txn::execute(state, &request)?;
            Ok(TxnResponse { header: self.header(state.space().revision()), ..response })
        };
        self.0.write(command).await?
    }
}

pub(super) fn range_status(error: RangeError) -> Status {
    Status::out_of_range(error.to_string())
}

impl Kv for EtcdHandler {
    async fn range(&self, _: CallContext, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.0.check_serving()?;
        etcd_txn::check_range(&request)?;
        let query = query(&request);
        let (found, revision) = self.0.read(|state| (state.space().range(&query), state.space().revision())).await?;
        let response = etcd_txn::range_response(found.map_err(range_status)?, request.keys_only);
        Ok(RangeResponse { header: self.header(revision), ..response })
    }

    async fn put(&self, _: CallContext, request: PutRequest) -> Result<PutResponse, Status> {
        let requests = vec![RequestOp { request: Some(request_op::Request::RequestPut(request)) }];
        let response = self.transact(TxnRequest { success: requests, ..TxnRequest::default() }).await?;
        match response.responses.into_iter().next().and_then(|op| op.response) {
            Some(response_op::Response::ResponsePut(put)) => Ok(PutResponse { header: response.header, ..put }),
            _ => Err(Status::internal("a put produced a response of another type")),
        }
    }

    async fn delete_range(&self, _: CallContext, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let requests = vec![RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) }];
        let response = self.transact(TxnRequest { success: requests, ..TxnRequest::default() }).await?;
        match response.responses.into_iter().next().and_then(|op| op.response) {
            Some(response_op::Response::ResponseDeleteRange(deleted)) => {
                Ok(DeleteRangeResponse { header: response.header, ..deleted })
            }
            _ => Err(Status::internal("a delete produced a response of another type")),
        }
    }

    async fn txn(&self, _: CallContext, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.transact(request).await
    }

    async fn compact(&self, _: CallContext, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        self.0.check_serving()?;
        let command = |state: &mut State| {
            let (compacted, revision) = (state.space().compact_revision(), state.space().revision());
            if request.revision <= compacted {
                return Err(range_status(RangeError::Compacted));
            }
            if request.revision > revision {
                return Err(range_status(RangeError::Future));
            }
            state.compact(request.revision);
            Ok(revision)
        };
        let revision = self.0.write(command).await??;
        Ok(CompactionResponse { header: self.header(revision) })
    }
}

/// Rejects a put that is too large, exceeds the quota, targets a reserved key, or has an unknown lease.
pub(super) fn check_put(leader_state: &LeaderState, key: &Bytes, value: &Bytes, lease: i64) -> Result<(), Status> {
    if key.is_empty() {
        return Err(etcd_txn::key_missing());
    }
    leader_state.check_size(key.len() + value.len())?;
    check_not_reserved(leader_state, key)?;
    if lease != 0 && !leader_state.leases().contains(lease) {
        return Err(lease_not_found());
    }
    Ok(())
}

/// Rejects a key that is reserved for PD's own state.
pub(super) fn check_not_reserved(leader_state: &LeaderState, key: &[u8]) -> Result<(), Status> {
    if leader_state.peek().is_reserved(key) {
        return Err(Status::permission_denied("etcdserver: permission denied"));
    }
    Ok(())
}

/// Rejects a request with too many operations.
pub(super) fn check_ops(ops: usize) -> Result<(), Status> {
    if ops > etcd_txn::OPS_MAX {
        return Err(Status::invalid_argument("etcdserver: too many operations in txn request"));
    }
    Ok(())
}

pub(super) fn lease_not_found() -> Status {
    Status::not_found("etcdserver: requested lease not found")
}
