//! Reads PD's counters, and reports the store's [`Watermarks`] to PD.

use bytes::Bytes;
use net::Channel;
use proto::Watermarks;
use proto::etcdserverpb::{KvClient, RangeRequest, RequestOp, TxnRequest, request_op, response_op};
use proto::rpc::{CallContext, Status};

use crate::client::CALL_TIMEOUT;
use crate::etcd::SAVED_SAFE_POINT;
use crate::{PdClient, PdClientError};

impl PdClient {
    /// Returns the watermarks that this client sends with registrations and store heartbeats.
    pub fn watermarks(&self) -> Watermarks {
        self.0.members.watermarks.get()
    }

    /// Raises the client's watermarks. From then on it ignores PD members of earlier incarnations.
    pub fn raise_watermarks(&self, to: Watermarks) {
        // A txn safe point in the future would otherwise outlast its repair.
        let is_ahead = base::TimeStamp(to.txn_safe_point).millis() > to.timestamp_ms;
        let to = Watermarks { txn_safe_point: if is_ahead { 0 } else { to.txn_safe_point }, ..to };
        self.0.members.watermarks.set(self.watermarks().join(to));
    }

    pub(crate) fn attach_watermarks(&self, cx: &mut CallContext) {
        if let Ok(text) = serde_json::to_string(&(self.watermarks(), executor::unix_time().millis())) {
            cx.metadata.push(Watermarks::METADATA, text);
        }
    }

    /// Reads PD's current counters. The call is not retried.
    pub async fn fetch_watermarks(&self) -> Result<Watermarks, PdClientError> {
        let route = self.0.members.route().await?;
        Ok(fetch(&route.channel, self.cluster_id()).await?)
    }
}

/// Reads the counters from their etcd keys, which upstream PD has too.
pub(crate) async fn fetch(channel: &Channel, cluster_id: u64) -> Result<Watermarks, Status> {
    let names = [Watermarks::INCARNATION_KEY, "alloc_id", "keyspaces/alloc_id", "timestamp", Watermarks::ANNOUNCED_KEY];
    let keys = names.iter().map(|name| format!("/pd/{cluster_id}/{name}")).chain([SAVED_SAFE_POINT.to_owned()]);
    let read = |key: String| RequestOp {
        request: Some(request_op::Request::RequestRange(RangeRequest { key: key.into(), ..Default::default() })),
    };
    let request = TxnRequest { success: keys.map(read).collect(), ..Default::default() };
    let cx = CallContext::with_deadline(executor::now() + CALL_TIMEOUT);
    let responses = KvClient::new(channel.clone()).txn(cx, &request).await?.responses;
    let value = |index: usize| match responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first().map(|found| &found.value),
        _ => None,
    };
    let number = |index| value(index).and_then(|bytes| bytes[..].try_into().ok()).map(u64::from_be_bytes);
    let decimal = |bytes: &Bytes| std::str::from_utf8(bytes).ok()?.parse().ok();
    Ok(Watermarks {
        incarnation: number(0).unwrap_or(0),
        // etcd's API does not check the cluster id, and another cluster may have taken the address.
        id: number(1).ok_or_else(|| Status::unavailable(format!("PD has no ids of cluster {cluster_id}")))?,
        keyspace_id: number(2).unwrap_or(0),
        timestamp_ms: number(3).max(number(4)).unwrap_or(0).div_ceil(1_000_000),
        observed_at_ms: executor::unix_time().millis(),
        txn_safe_point: value(5).and_then(decimal).unwrap_or(0),
        ..Watermarks::default()
    })
}
