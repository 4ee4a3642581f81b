//! The two etcd transactions of the stock `pd-recover` tool. They write reserved keys, so they run as recovery commands
//! and not as plain writes.

use crate::leader::LeaderState;
use crate::leader::recovery::{Recovery, raise_counters, recover};
use base::ClusterId;
use pd_core::state::{CLUSTER_ID, Keys};
use proto::Watermarks;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{ResponseOp, TxnRequest, TxnResponse};
use proto::rpc::Status;
use std::collections::BTreeMap;

/// A recognized transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PdRecover {
    /// If the cluster is not bootstrapped: set the cluster id, the id counter and the bootstrap records.
    NewCluster { cluster_id: u64, id: u64 },
    /// If the cluster is bootstrapped: set the id counter and delete the stores.
    OldMember { id: u64 },
}

impl PdRecover {
    /// Recognizes a transaction that is sent to the PD of cluster `own`.
    pub(super) fn parse(request: &TxnRequest, own: ClusterId) -> Option<PdRecover> {
        let ([compare], []) = (&request.compare[..], &request.failure[..]) else { return None };
        let is_zero = matches!(compare.target_union, None | Some(TargetUnion::CreateRevision(0)));
        if compare.target() != CompareTarget::Create || !is_zero || !compare.key.starts_with(b"/pd/") {
            return None;
        }
        let (mut puts, mut deletes) = (BTreeMap::new(), Vec::new());
        for op in &request.success {
            match op.request.as_ref()? {
                Request::RequestPut(put) => drop(puts.insert(&put.key[..], &put.value[..])),
                Request::RequestDeleteRange(delete) => deletes.push(&delete.key[..]),
                Request::RequestRange(_) | Request::RequestTxn(_) => return None,
            }
        }
        let number = |key: &[u8]| Some(u64::from_be_bytes((*puts.get(key)?).try_into().ok()?));
        let cluster_id = number(CLUSTER_ID);
        let keys = Keys::new(cluster_id.map_or(own, ClusterId));
        let id = number(&keys.alloc_id()).filter(|_| compare.key == keys.cluster())?;
        let has_bootstrap = [keys.cluster(), keys.bootstrap_time()].iter().all(|key| puts.contains_key(&key[..]));
        // The tool drops the prefix's last slash.
        let is_stores = |key: &[u8]| key == keys.stores() || [key, b"/"].concat() == keys.stores();
        match (compare.result(), puts.len(), &deletes[..]) {
            (CompareResult::Equal, 4, []) if has_bootstrap => {
                Some(PdRecover::NewCluster { cluster_id: cluster_id?, id })
            }
            (CompareResult::NotEqual, 1, [key]) if is_stores(key) => Some(PdRecover::OldMember { id }),
            _ => None,
        }
    }
}

/// Executes `request`, which was recognized as `command`.
///
/// # Errors
/// FAILED_PRECONDITION if the comparison holds, but the recovery would harm the cluster.
pub(super) async fn run_pd_recover(
    leader_state: &LeaderState,
    command: PdRecover,
    request: &TxnRequest,
) -> Result<TxnResponse, Status> {
    let is_bootstrapped = leader_state.read(|state| state.is_bootstrapped()).await?;
    let now = executor::unix_time();
    let outcome = match command {
        PdRecover::NewCluster { cluster_id, .. }
            if is_bootstrapped && cluster_id == leader_state.identity.cluster_id.0 =>
        {
            None
        }
        PdRecover::NewCluster { cluster_id, id } => {
            let floors = Watermarks { id, ..Watermarks::default().with_margins() };
            Some(recover(leader_state, &Recovery { cluster_id, floors, keyspaces: BTreeMap::new() }, false).await?)
        }
        PdRecover::OldMember { .. } if !is_bootstrapped => None,
        PdRecover::OldMember { id } => Some(raise_counters(leader_state, |state| state.reset_stores(id, now)).await?),
    };
    let succeeded = outcome.transpose().map_err(|error| Status::failed_precondition(error.to_string()))?.is_some();
    let responses = request.success.iter().filter(|_| succeeded).map(|op| match op.request {
        Some(Request::RequestPut(_)) => Response::ResponsePut(Default::default()),
        _ => Response::ResponseDeleteRange(Default::default()),
    });
    let responses = responses.map(|response| ResponseOp { response: Some(response) }).collect();
    Ok(TxnResponse {
        header: leader_state.etcd_header(leader_state.proposals.committed_revision()),
        succeeded,
        responses,
    })
}
