//! Holds GC back for a backup, a restore, a log backup, a watch or a mirror.
//!
//! GC runs in *scopes*: each keyspace that has its own safe point, and the rest of the cluster. A hold is a service safe
//! point in each scope that has some of its keys. Safe points never decrease, so a renewal that succeeds proves that GC
//! has never passed its timestamp. No call here is retried.

use std::time::Duration;

use base::KeyRange;
use proto::pdpb;
use proto::rpc::CallContext;

use crate::client::Stub;
use crate::{PdClient, PdClientError};

/// The failure of a hold that comes too late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("GC has passed timestamp {ts}")]
pub struct GcPassed {
    /// The timestamp that was to be held.
    pub ts: u64,
    /// How far GC may have run.
    pub safe_point: u64,
}

/// The GC scopes of some keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcScopes(Vec<Option<u32>>);

impl GcScopes {
    /// Finds the scopes of `ranges` of user keys. Only a cluster of API V2 `has_keyspaces`.
    pub async fn of(pd: &PdClient, ranges: &[KeyRange], has_keyspaces: bool) -> Result<GcScopes, PdClientError> {
        let own = if has_keyspaces { pd.keyspace_safe_points().await? } else { Vec::new() };
        Ok(GcScopes::among(ranges, own.into_iter().map(|(id, _)| id)))
    }

    /// Returns the scope of one keyspace or, for `None`, of the rest of the cluster.
    pub fn one(keyspace: Option<u32>) -> GcScopes {
        GcScopes(vec![keyspace])
    }

    fn among(ranges: &[KeyRange], own: impl Iterator<Item = u32>) -> GcScopes {
        let keys = |id: u32| b"rx".map(|mode| KeyRange::of_keyspace(mode, id));
        let overlaps = |keys: &KeyRange| ranges.iter().any(|range| keys.intersect(range).is_some());
        let overlapping: Vec<u32> = own.filter(|id| keys(*id).iter().any(overlaps)).collect();
        let is_own = |range| overlapping.iter().flat_map(|id| keys(*id)).any(|keys| keys.covers(range));
        let rest = (!ranges.iter().all(is_own)).then_some(None);
        GcScopes(overlapping.iter().copied().map(Some).chain(rest).collect())
    }

    /// Returns how far GC may have run in any of the scopes.
    pub async fn safe_point(&self, pd: &PdClient) -> Result<u64, PdClientError> {
        let own = match self.0.iter().flatten().collect::<Vec<_>>()[..] {
            [] => 0,
            // A tenant may read only its own.
            [id] => pd.safe_point_of_keyspace(*id).await?,
            _ => {
                let all = pd.keyspace_safe_points().await?.into_iter();
                all.filter(|(id, _)| self.0.contains(&Some(*id))).map(|(_, ts)| ts).max().unwrap_or(0)
            }
        };
        Ok(if self.0.contains(&None) { own.max(pd.gc_safe_point().await?) } else { own })
    }
}

/// A hold on GC. It expires unless it is renewed.
#[derive(Clone, Debug)]
pub struct GcHold {
    /// Its name in PD. Holds of one name are the same hold.
    service: String,
    /// `None` for a global barrier.
    scopes: Option<GcScopes>,
}

impl GcHold {
    /// Describes a hold in `scopes`, which begins with its first renewal.
    pub fn new(service: String, scopes: GcScopes) -> GcHold {
        GcHold { service, scopes: Some(scopes) }
    }

    /// Describes a hold in all scopes, also those that are created later. The stock PD may lack such barriers.
    pub fn global(service: &str) -> GcHold {
        GcHold { service: service.to_owned(), scopes: None }
    }

    /// Keeps the versions that are visible at `ts` or later for `ttl`. The inner error tells that GC has passed `ts`;
    /// some scopes may be held all the same.
    pub async fn renew(&self, pd: &PdClient, ts: u64, ttl: Duration) -> Result<Result<(), GcPassed>, PdClientError> {
        let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
        let Some(scopes) = &self.scopes else {
            return match pd.set_global_gc_barrier(&self.service, ts, ttl).await {
                // The protocol has no code for this refusal, and does not tell the safe point.
                Err(PdClientError::Refused { message, .. }) if message.contains("BehindTxnSafePoint") => {
                    Ok(Err(GcPassed { ts, safe_point: ts + 1 }))
                }
                outcome => outcome.map(Ok),
            };
        };
        let mut safe_point = 0;
        for scope in &scopes.0 {
            safe_point = safe_point.max(pd.set_service_safe_point(*scope, &self.service, ts, ttl).await?);
        }
        // The stock PD lets a client advance a GC safe point past the service safe points.
        safe_point = safe_point.max(Box::pin(scopes.safe_point(pd)).await?);
        Ok(if safe_point <= ts { Ok(()) } else { Err(GcPassed { ts, safe_point }) })
    }

    /// Ends the hold in all scopes in which that succeeds.
    pub async fn release(&self, pd: &PdClient) -> Result<(), PdClientError> {
        let Some(scopes) = &self.scopes else { return pd.delete_global_gc_barrier(&self.service).await };
        let mut result = Ok(());
        for scope in &scopes.0 {
            result = result.and(pd.set_service_safe_point(*scope, &self.service, 0, 0).await.map(drop));
        }
        result
    }
}

impl PdClient {
    /// Returns the lowest safe point that PD still accepts: if it is higher, nothing is held. A TTL of 0 ends the hold.
    async fn set_service_safe_point(
        &self,
        keyspace: Option<u32>,
        service: &str,
        safe_point: u64,
        ttl: i64,
    ) -> Result<u64, PdClientError> {
        let (header, service_id) = (self.0.header(), service.to_owned().into());
        if let Some(keyspace_id) = keyspace {
            let request = &pdpb::UpdateServiceSafePointV2Request { header, keyspace_id, service_id, ttl, safe_point };
            let rpc = |stub: Stub, cx: CallContext| async move { stub.update_service_safe_point_v2(cx, request).await };
            return Ok(self.0.call(rpc, |response| &response.header).await?.min_safe_point);
        }
        let request = &pdpb::UpdateServiceGcSafePointRequest { header, service_id, ttl, safe_point };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.update_service_gc_safe_point(cx, request).await };
        Ok(self.0.call(rpc, |response| &response.header).await?.min_safe_point)
    }

    async fn set_global_gc_barrier(&self, id: &str, barrier_ts: u64, ttl_seconds: i64) -> Result<(), PdClientError> {
        let (header, barrier_id) = (self.0.header(), id.to_owned());
        let request = &pdpb::SetGlobalGcBarrierRequest { header, barrier_id, barrier_ts, ttl_seconds };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.set_global_gc_barrier(cx, request).await };
        self.0.call(rpc, |response| &response.header).await.map(drop)
    }

    async fn delete_global_gc_barrier(&self, id: &str) -> Result<(), PdClientError> {
        let request = &pdpb::DeleteGlobalGcBarrierRequest { header: self.0.header(), barrier_id: id.to_owned() };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.delete_global_gc_barrier(cx, request).await };
        self.0.call(rpc, |response| &response.header).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gc_scope_of_the_ranges_is_held() {
        let keyspace = KeyRange::of_keyspace;
        for (ranges, expected) in [
            (vec![KeyRange::default()], vec![Some(2), Some(5), None]),
            (vec![keyspace(b'x', 2)], vec![Some(2)]),
            (vec![keyspace(b'r', 2), keyspace(b'x', 5)], vec![Some(2), Some(5)]),
            (vec![keyspace(b'x', 3)], vec![None]),
            (vec![keyspace(b'x', 2), keyspace(b'x', 3)], vec![Some(2), None]),
            (vec![KeyRange::new(b"x\0\0\x05a", b"y")], vec![Some(5), None]),
        ] {
            assert_eq!(GcScopes::among(&ranges, [2, 5].into_iter()).0, expected, "{ranges:?}");
        }
    }
}
