//! What TiDB keeps in the placement driver's etcd, and what its clients look for there.

use net::Channel;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{Compare, KvClient, PutRequest, RangeRequest, RequestOp, TxnRequest};
use proto::rpc::{CallContext, Code, Status};

use crate::{PdClient, PdClientError};

/// Where TiDB keeps what it has in a placement driver from its first start on.
const TIDB_KEYS: [&str; 3] = ["/tidb/ddl/", "/tidb/server/info/", "/keyspaces/tidb/"];
/// Where clients look for the txn safe point; for keyspaces with one of their own, behind `/keyspaces/tidb/ID`.
const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// Keys that are asked for at once.
const PAGE: i64 = 100;

impl PdClient {
    /// Whether a TiDB uses the cluster, or has.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls. It is tried once.
    pub async fn has_tidb(&self) -> Result<bool, PdClientError> {
        for prefix in TIDB_KEYS {
            let mut from = bytes::Bytes::from(prefix);
            // Behind a slash comes a zero.
            let end = bytes::Bytes::from([&prefix[..prefix.len() - 1], "0"].concat());
            loop {
                let request = RangeRequest {
                    key: from,
                    range_end: end.clone(),
                    limit: PAGE,
                    keys_only: true,
                    ..Default::default()
                };
                let page = self.ask_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs;
                // Safe points are there without it, too.
                if page.iter().any(|found| !found.key.ends_with(SAVED_SAFE_POINT.as_bytes())) {
                    return Ok(true);
                }
                let Some(last) = page.last() else { break };
                from = [&last.key[..], &[0]].concat().into();
            }
        }
        Ok(false)
    }

    /// Has clients hear of the txn safe point. Basalt's placement driver tells them itself; a stock one leaves that to TiDB.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls. It is tried once, and refused if somebody else tells them in the same moment.
    pub async fn announce_txn_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<(), PdClientError> {
        let key = match keyspace {
            None => SAVED_SAFE_POINT.to_owned(),
            Some(id) => format!("/keyspaces/tidb/{id}{SAVED_SAFE_POINT}"),
        };
        let key = bytes::Bytes::from(key);
        let request = RangeRequest { key: key.clone(), ..Default::default() };
        let known = self.ask_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs.pop().unwrap_or_default();
        let told = std::str::from_utf8(&known.value).ok().and_then(|text| text.parse::<u64>().ok());
        if told.is_some_and(|told| told >= safe_point) {
            return Ok(());
        }
        let is_unchanged = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(known.mod_revision)),
            ..Default::default()
        };
        let put = PutRequest { key, value: safe_point.to_string().into(), ..Default::default() };
        let put = RequestOp { request: Some(Request::RequestPut(put)) };
        let request = TxnRequest { compare: vec![is_unchanged], success: vec![put], failure: Vec::new() };
        match self.ask_etcd(async |etcd, cx| etcd.txn(cx, &request).await).await?.succeeded {
            true => Ok(()),
            false => Err(Status::new(Code::Aborted, "somebody else has just saved a safe point").into()),
        }
    }

    async fn ask_etcd<Answer>(
        &self,
        ask: impl AsyncFn(KvClient<Channel>, CallContext) -> Result<Answer, Status>,
    ) -> Result<Answer, PdClientError> {
        let route = self.0.members.route().await?;
        let etcd = KvClient::new(route.channel.clone());
        Ok(self.0.attempt(&route, ask(etcd, self.0.call_context())).await?)
    }
}
