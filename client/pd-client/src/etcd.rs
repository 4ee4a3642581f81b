//! Access to the keys that TiDB, its clients and our tools use in PD's etcd.

use bytes::Bytes;
use net::Channel;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KvClient, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use proto::mvccpb::KeyValue;
use proto::rpc::{CallContext, Code, Status};

use crate::{PdClient, PdClientError};

/// Prefixes under which a TiDB without a keyspace has keys from its first start on.
const TIDB_KEYS: [&str; 2] = ["/tidb/ddl/", "/tidb/server/info/"];
/// Clients in a keyspace put this and the keyspace's id before their keys.
pub(crate) const KEYSPACE_ROOT: &str = "/keyspaces/tidb/";
/// The key of the txn safe point. A keyspace with its own safe point has it under `/keyspaces/tidb/ID`.
pub(crate) const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// Keys per range request.
const PAGE: i64 = 1000;

impl PdClient {
    /// Returns whether a TiDB without a keyspace has ever used the cluster. Only such a TiDB advances the cluster's safe
    /// point. The call is not retried.
    pub async fn has_tidb(&self) -> Result<bool, PdClientError> {
        for (key, range_end) in TIDB_KEYS.map(prefix_range) {
            let request = RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
            if !self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Visits the keys with a prefix that ends in `/`, a page at a time.
    pub(crate) async fn etcd_scan(&self, prefix: &str, mut visit: impl FnMut(KeyValue)) -> Result<(), PdClientError> {
        let (key, range_end) = prefix_range(prefix);
        let mut request = RangeRequest { key, range_end, limit: PAGE, ..Default::default() };
        loop {
            let page = self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?;
            let next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            page.kvs.into_iter().for_each(&mut visit);
            let Some(next) = next else { return Ok(()) };
            request.key = next.into();
        }
    }

    /// Publishes the txn safe point to clients. Basalt's PD does this itself; upstream PD leaves it to TiDB. The call
    /// is not retried, and fails if another writer updates the key concurrently.
    pub async fn announce_txn_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<(), PdClientError> {
        let key = Bytes::from(match keyspace {
            None => SAVED_SAFE_POINT.to_owned(),
            Some(id) => format!("/keyspaces/tidb/{id}{SAVED_SAFE_POINT}"),
        });
        let current = self.etcd_get(&key).await?.unwrap_or_default();
        let published = std::str::from_utf8(&current.value).ok().and_then(|text| text.parse::<u64>().ok());
        if published.is_some_and(|published| published >= safe_point) {
            return Ok(());
        }
        match self.etcd_swap(&key, current.mod_revision, Some(safe_point.to_string().into())).await? {
            true => Ok(()),
            false => Err(Status::new(Code::Aborted, "the safe point was updated concurrently").into()),
        }
    }

    /// Returns a key's value and revisions. The call is not retried.
    pub async fn etcd_get(&self, key: &Bytes) -> Result<Option<KeyValue>, PdClientError> {
        let request = RangeRequest { key: key.clone(), ..Default::default() };
        Ok(self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs.pop())
    }

    /// Like [`etcd_get`](Self::etcd_get) for frequent polls: a failure starts no search for the leader, which would make
    /// the store report all its regions. With `keys_only`, the value is left out.
    pub async fn etcd_poll(&self, key: &'static str, keys_only: bool) -> Result<Option<KeyValue>, PdClientError> {
        let request = RangeRequest { key: key.into(), keys_only, ..Default::default() };
        Ok(self.poll_range(&request).await?.kvs.pop())
    }

    pub(crate) async fn poll_range(&self, request: &RangeRequest) -> Result<RangeResponse, PdClientError> {
        let call = async {
            let etcd = KvClient::new(self.0.members.route().await?.channel.clone());
            Ok(etcd.range(self.0.call_context(), request).await?)
        };
        let timed_out = |_| Err(Status::deadline_exceeded("PD did not respond in time").into());
        executor::timeout(self.0.call_timeout(), call).await.unwrap_or_else(timed_out)
    }

    /// Sets a key, or deletes it if `value` is `None`, provided that it was last changed at `revision` (0 if it is
    /// absent). Returns whether it was. The call is not retried.
    pub async fn etcd_swap(&self, key: &Bytes, revision: i64, value: Option<Bytes>) -> Result<bool, PdClientError> {
        self.etcd_txn(vec![is_unchanged(key, revision)], vec![change(key, value)]).await
    }

    /// Returns the keys with a prefix that ends in `/`, all at one revision. The call is not retried.
    pub async fn etcd_list(&self, prefix: &str) -> Result<Vec<KeyValue>, PdClientError> {
        let (key, range_end) = prefix_range(prefix);
        let request = RangeRequest { key, range_end, ..Default::default() };
        Ok(self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs)
    }

    /// Makes all `changes` if all conditions hold, and returns whether they did.
    pub(crate) async fn etcd_txn(&self, compare: Vec<Compare>, changes: Vec<Request>) -> Result<bool, PdClientError> {
        Ok(self.etcd_txn_revision(compare, changes).await?.is_some())
    }

    /// Like [`etcd_txn`](Self::etcd_txn), but returns the revision of the changes.
    pub(crate) async fn etcd_txn_revision(
        &self,
        compare: Vec<Compare>,
        changes: Vec<Request>,
    ) -> Result<Option<i64>, PdClientError> {
        let success = changes.into_iter().map(|change| RequestOp { request: Some(change) }).collect();
        let request = TxnRequest { compare, success, failure: Vec::new() };
        let response = self.call_etcd(async |etcd, cx| etcd.txn(cx, &request).await).await?;
        Ok(response.succeeded.then(|| response.header.map_or(0, |header| header.revision)))
    }

    /// Returns the number of keys with a prefix that ends in `/`.
    pub(crate) async fn etcd_count(&self, prefix: &str) -> Result<i64, PdClientError> {
        let (key, range_end) = prefix_range(prefix);
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        Ok(self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.count)
    }

    pub(crate) async fn call_etcd<R>(
        &self,
        rpc: impl AsyncFn(KvClient<Channel>, CallContext) -> Result<R, Status>,
    ) -> Result<R, PdClientError> {
        let route = self.0.members.route().await?;
        let etcd = KvClient::new(route.channel.clone());
        Ok(self.0.attempt(&route, rpc(etcd, self.0.call_context())).await?)
    }
}

/// Returns the keys with a prefix that ends in `/`, after which comes `0`.
fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    (prefix.to_owned().into(), [&prefix[..prefix.len() - 1], "0"].concat().into())
}

/// The condition that `key` was last changed at `revision`, or is absent if that is 0.
pub(crate) fn is_unchanged(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

/// Sets a key, or deletes it if `value` is `None`.
pub(crate) fn change(key: &Bytes, value: Option<Bytes>) -> Request {
    match value {
        Some(value) => Request::RequestPut(PutRequest { key: key.clone(), value, ..Default::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() }),
    }
}

pub(crate) fn delete_prefix(prefix: &str) -> Request {
    let (key, range_end) = prefix_range(prefix);
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..Default::default() })
}
