//! The etcd keys that hold safe points or hold them back. Basalt's PD and the stock PD use the same keys.

use proto::mvccpb::KeyValue;
use serde_json::Value;

use crate::etcd::{KEYSPACE_ROOT, SAVED_SAFE_POINT};
use crate::{GcPoints, PdClient, PdClientError};

const MIN_START_TS: &str = "/tidb/server/minstartts/";
/// The stock PD stores the txn safe point a second time, as the safe point of this service.
const GC_WORKER: &str = "gc_worker";

/// What a key means.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[allow(missing_docs, reason = "the descriptions say it all")]
pub enum GcKeyKind {
    #[display("GC safe point")]
    GcSafePoint,
    #[display("txn safe point")]
    TxnSafePoint,
    #[display("service safe point {_0}")]
    Barrier(String),
    #[display("global GC barrier {_0}")]
    GlobalBarrier(String),
    #[display("oldest transaction of TiDB {_0}")]
    MinStartTs(String),
}

impl GcKeyKind {
    /// Returns the meaning of `key` and its keyspace, if the key concerns GC.
    pub fn of(cluster_id: u64, key: &[u8]) -> Option<(GcKeyKind, Option<u32>)> {
        let key = str::from_utf8(key).ok()?;
        let service = |id: &str| if id == GC_WORKER { GcKeyKind::TxnSafePoint } else { GcKeyKind::Barrier(id.into()) };
        if let Some(rest) = key.strip_prefix(&format!("/pd/{cluster_id}/")) {
            return Some(match rest.splitn(4, '/').collect::<Vec<_>>()[..] {
                ["gc", "safe_point"] => (GcKeyKind::GcSafePoint, None),
                ["gc", "safe_point", "service", id] => (service(id), None),
                ["gc", "global_gc_barriers", ref id @ ..] => (GcKeyKind::GlobalBarrier(id.join("/")), None),
                ["keyspaces", "gc_safe_point", keyspace] => (GcKeyKind::GcSafePoint, Some(keyspace.parse().ok()?)),
                ["keyspaces", "service_safe_point", keyspace, id] => (service(id), Some(keyspace.parse().ok()?)),
                _ => return None,
            });
        }
        let (keyspace, rest) = match key.strip_prefix(KEYSPACE_ROOT) {
            Some(rest) => {
                let (id, rest) = rest.split_at(rest.find('/')?);
                (Some(id.parse().ok()?), rest)
            }
            None => (None, key),
        };
        match rest {
            SAVED_SAFE_POINT => Some((GcKeyKind::TxnSafePoint, keyspace)),
            _ => Some((GcKeyKind::MinStartTs(rest.strip_prefix(MIN_START_TS)?.into()), keyspace)),
        }
    }

    /// Returns whether the key holds a safe point, and not something that holds one back.
    pub fn is_safe_point(&self) -> bool {
        matches!(self, GcKeyKind::GcSafePoint | GcKeyKind::TxnSafePoint)
    }

    /// Parses a value that is a plain number, as strictly as Go clients do. An empty value is 0.
    pub fn parse(&self, value: &[u8]) -> Option<u64> {
        let text = str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?;
        let radix = if *self == GcKeyKind::GcSafePoint { 16 } else { 10 };
        if text.is_empty() { Some(0) } else { u64::from_str_radix(text, radix).ok() }
    }
}

/// A stored key that concerns GC.
#[derive(Clone, Debug)]
pub struct GcKey {
    /// Its meaning.
    pub kind: GcKeyKind,
    /// `None` for a key of the cluster.
    pub keyspace: Option<u32>,
    /// Its timestamp; 0 if the value is malformed.
    pub ts: u64,
    /// Barriers are JSON, and so are some safe points of the stock PD.
    json: Option<Value>,
    stored: KeyValue,
}

impl GcKey {
    /// Decodes a pair, if it concerns GC.
    pub fn decode(cluster_id: u64, stored: KeyValue) -> Option<GcKey> {
        let (kind, keyspace) = GcKeyKind::of(cluster_id, &stored.key)?;
        let json = serde_json::from_slice(&stored.value).ok().filter(Value::is_object);
        let ts = json.as_ref().map_or_else(|| kind.parse(&stored.value), |json| json["safe_point"].as_u64());
        Some(GcKey { kind, keyspace, ts: ts.unwrap_or(0), json, stored })
    }

    /// Returns whether this is a safe point above the timestamp `now`.
    pub fn is_ahead(&self, now: u64) -> bool {
        self.kind.is_safe_point() && self.ts > now
    }

    /// Returns whether this is a barrier that has expired at the timestamp `now`.
    pub fn has_expired(&self, now: u64) -> bool {
        let expiry = self.json.as_ref().and_then(|json| json["expired_at"].as_u64());
        expiry.is_some_and(|seconds| seconds <= base::TimeStamp(now).millis() / 1000)
    }

    /// Returns whether this holds back the safe point of `scope`, which is one of `safe_points`.
    pub fn holds(&self, scope: Option<u32>, safe_points: &GcPoints) -> bool {
        match self.kind {
            GcKeyKind::GcSafePoint | GcKeyKind::TxnSafePoint => false,
            // A TiDB in a keyspace may also use the key without a keyspace.
            GcKeyKind::GlobalBarrier(_) | GcKeyKind::MinStartTs(_) if self.keyspace.is_none() => true,
            _ => self.keyspace.filter(|id| safe_points.keyspaces.contains_key(id)) == scope,
        }
    }

    fn value_with(&self, ts: u64) -> String {
        match self.json.clone() {
            Some(mut json) => {
                json["safe_point"] = ts.into();
                json.to_string()
            }
            None if self.kind == GcKeyKind::GcSafePoint => format!("{ts:016x}"),
            None => ts.to_string(),
        }
    }
}

impl PdClient {
    /// Returns the GC safe point of the cluster and, with `has_keyspaces`, of each keyspace that has its own. A keyspace
    /// created between the two requests has only data above the cluster's safe point.
    pub async fn gc_safe_points(&self, has_keyspaces: bool) -> Result<GcPoints, PdClientError> {
        let cluster = self.gc_safe_point().await?;
        let keyspaces = if has_keyspaces { self.keyspace_safe_points().await? } else { Vec::new() };
        Ok(GcPoints { cluster, keyspaces: keyspaces.into_iter().collect() })
    }

    /// Returns all keys that concern GC, with each GC safe point before its txn safe point. The call is not retried.
    pub async fn gc_keys(&self) -> Result<Vec<GcKey>, PdClientError> {
        let (id, mut keys) = (self.cluster_id(), Vec::new());
        let of_pd =
            ["gc", "keyspaces/gc_safe_point", "keyspaces/service_safe_point"].map(|dir| format!("/pd/{id}/{dir}/"));
        for prefix in of_pd.iter().map(String::as_str).chain(["/tidb/store/gcworker/", MIN_START_TS, KEYSPACE_ROOT]) {
            Box::pin(self.etcd_scan(prefix, |pair| keys.extend(GcKey::decode(id, pair)))).await?;
        }
        Ok(keys)
    }

    /// Gives `key` another timestamp, or deletes it for `None`. Returns `false` if it has changed since it was read.
    pub async fn rewrite_gc_key(&self, key: &GcKey, ts: Option<u64>) -> Result<bool, PdClientError> {
        self.etcd_swap(&key.stored.key, key.stored.mod_revision, ts.map(|ts| key.value_with(ts).into())).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_safe_point_is_read_and_rewritten() {
        let (json, lowered) = (r#"{"a":1,"safe_point":32}"#, r#"{"a":1,"safe_point":16}"#);
        for (key, keyspace, value, rewritten) in [
            ("/pd/1/gc/safe_point", None, "20", "0000000000000010"),
            ("/pd/1/gc/safe_point/service/gc_worker", None, json, lowered),
            ("/pd/1/keyspaces/gc_safe_point/00000007", Some(7), json, lowered),
            ("/keyspaces/tidb/7/tidb/store/gcworker/saved_safe_point", Some(7), "32", "16"),
        ] {
            let stored = KeyValue { key: key.into(), value: value.into(), ..Default::default() };
            let found = GcKey::decode(1, stored).expect(key);
            assert!(found.is_ahead(31) && !found.is_ahead(32), "{key}");
            assert_eq!((found.keyspace, found.value_with(16).as_str()), (keyspace, rewritten));
        }
    }
}
