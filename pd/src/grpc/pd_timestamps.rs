//! The methods that allocate or report timestamps.

use crate::leader::LeaderState;
use crate::leader::tso::{alloc_timestamps, fresh_timestamp};
use pd_core::state::ClusterError;
use pd_core::tso::Timestamp;
use proto::pdpb;
use proto::pdpb::{TsoRequest, TsoResponse, *};
use proto::rpc::{Inbound, Outbound, Status};
use std::rc::Rc;

/// Serves a stream's requests in order until the client half-closes.
pub(super) async fn serve_tso(
    leader_state: &Rc<LeaderState>,
    mut requests: Inbound<TsoRequest>,
    responses: Outbound<TsoResponse>,
) -> Result<(), Status> {
    while let Some(request) = requests.next().await? {
        leader_state.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
        let timestamp = alloc_timestamps(leader_state, request.count).await?;
        let response =
            TsoResponse { header: leader_state.header(), count: request.count, timestamp: Some(to_wire(timestamp)) };
        responses.send(&response).await?;
    }
    Ok(())
}

/// Converts a timestamp to its protobuf form.
pub(super) fn to_wire(timestamp: Timestamp) -> pdpb::Timestamp {
    pdpb::Timestamp {
        physical: i64::try_from(timestamp.physical).expect("milliseconds stay below 2^46"),
        logical: i64::try_from(timestamp.logical).expect("below 2^18"),
        suffix_bits: 0,
    }
}

pub(super) async fn report_min_resolved_ts(
    leader_state: &LeaderState,
    request: ReportMinResolvedTsRequest,
) -> Result<ReportMinResolvedTsResponse, Status> {
    let id = request.store_id;
    if leader_state.peek().store(id).is_none() {
        let header = leader_state.header_of(&ClusterError::StoreNotFound(id));
        return Ok(ReportMinResolvedTsResponse { header });
    }
    // The cluster's minimum never decreases. A store without leaders reports the largest number.
    let ts = base::TimeStamp(request.min_resolved_ts);
    if !ts.is_max() && ts.millis() > leader_state.peek().timestamp_bound() {
        leader_state.doubt_lease();
        let header = leader_state.error(ErrorType::Unknown, format!("the resolved timestamp {} is ahead of PD", ts.0));
        return Ok(ReportMinResolvedTsResponse { header });
    }
    leader_state.regions.report_resolved_ts(id, request.min_resolved_ts);
    Ok(ReportMinResolvedTsResponse { header: leader_state.header() })
}

pub(super) async fn get_min_ts(leader_state: &Rc<LeaderState>, _: GetMinTsRequest) -> Result<GetMinTsResponse, Status> {
    let timestamp = alloc_timestamps(leader_state, 1).await?;
    Ok(GetMinTsResponse { header: leader_state.header(), timestamp: Some(to_wire(timestamp)) })
}

pub(super) async fn get_external_timestamp(
    leader_state: &LeaderState,
    _: GetExternalTimestampRequest,
) -> Result<GetExternalTimestampResponse, Status> {
    let timestamp = leader_state.read(|state| state.external_timestamp()).await?;
    Ok(GetExternalTimestampResponse { header: leader_state.header(), timestamp })
}

pub(super) async fn set_external_timestamp(
    leader_state: &Rc<LeaderState>,
    request: SetExternalTimestampRequest,
) -> Result<SetExternalTimestampResponse, Status> {
    let newest = fresh_timestamp(leader_state).await?;
    let outcome = leader_state.write(|state| state.set_external_timestamp(request.timestamp, newest)).await?;
    let (header, ()) = leader_state.split_result(outcome);
    Ok(SetExternalTimestampResponse { header })
}
