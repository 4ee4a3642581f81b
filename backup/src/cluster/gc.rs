//! Holds GC back with service safe points.

use std::time::Duration;

use client::Attempt;
use proto::kvrpcpb::ApiVersion;

use super::Cluster;
use super::guard::{keep, tidy};
use crate::range::KeyRange;
use crate::scope::Scope;
use crate::{Error, Mode, Result};

/// The longest time between renewals, and so until a lost hold is noticed.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// What a [`GcHold`] protects.
pub(crate) struct GcRequest {
    /// The id of the service safe point.
    pub(crate) service: String,
    /// The versions that are visible at this timestamp or later are kept.
    pub(crate) ts: u64,
    /// How long the hold outlives the command.
    pub(crate) ttl: Duration,
    /// What the user should do if GC has passed `ts`.
    pub(crate) remedy: &'static str,
}

/// A service safe point in each GC scope that has keys of a range. Raw data needs none.
pub(crate) struct GcHold<'a> {
    cluster: &'a Cluster,
    request: GcRequest,
    /// The keyspaces with their own safe point, and `None` for the rest of the cluster.
    keyspaces: Vec<Option<u32>>,
}

impl<'a> GcHold<'a> {
    /// # Errors
    /// [`Error::GcPassed`] if it is too late.
    pub(crate) async fn acquire(cluster: &'a Cluster, scope: &Scope, request: GcRequest) -> Result<GcHold<'a>> {
        let keyspaces = match (scope.mode, scope.api) {
            (Mode::Raw, _) => Vec::new(),
            (Mode::Txn, ApiVersion::V2) => {
                let list = async || Ok(cluster.pd.keyspace_safe_points().await?);
                let own = cluster.retry("list the safe points", list).await?;
                gc_scopes(&scope.range, own.into_iter().map(|(id, _)| id))
            }
            (Mode::Txn, _) => vec![None],
        };
        let hold = GcHold { cluster, request, keyspaces };
        if let Err(error) = hold.renew().await {
            hold.release().await;
            return Err(error);
        }
        Ok(hold)
    }

    /// Extends the hold. Success proves that GC has never passed the timestamp, because safe points do not decrease.
    pub(crate) async fn renew(&self) -> Result<()> {
        let GcRequest { ts, remedy, .. } = self.request;
        for keyspace in &self.keyspaces {
            let safe_point = self.cluster.retry("hold GC back", async || self.set(*keyspace).await).await?;
            if safe_point > ts {
                return Err(Error::GcPassed { ts, safe_point, remedy });
            }
        }
        Ok(())
    }

    /// Sets one service safe point, and returns how far GC may have run.
    async fn set(&self, keyspace: Option<u32>) -> Attempt<u64> {
        let (pd, GcRequest { service, ts, ttl, .. }) = (&self.cluster.pd, &self.request);
        let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
        let lowest = pd.set_service_safe_point(keyspace, service, *ts, ttl).await?;
        // Upstream PD lets a client advance the GC safe point without regard to service safe points.
        Ok(if keyspace.is_none() { lowest.max(pd.gc_safe_point().await?) } else { lowest })
    }

    /// Renews the hold until it is lost.
    pub(crate) async fn keep(&self) -> Result<!> {
        keep((self.request.ttl / 3).min(RENEWAL_INTERVAL_MAX), async || self.renew().await).await
    }

    pub(crate) async fn release(&self) {
        for keyspace in &self.keyspaces {
            tidy(self.cluster.pd.set_service_safe_point(*keyspace, &self.request.service, self.request.ts, 0)).await;
        }
    }
}

/// Returns how far GC may have run in `scope`.
pub(crate) async fn highest_safe_point(cluster: &Cluster, scope: &Scope) -> Attempt<u64> {
    let own = if scope.api == ApiVersion::V2 { cluster.pd.keyspace_safe_points().await? } else { Vec::new() };
    let scopes = gc_scopes(&scope.range, own.iter().map(|(id, _)| *id));
    let shared = if scopes.contains(&None) { cluster.pd.gc_safe_point().await? } else { 0 };
    Ok(own.iter().filter(|(id, _)| scopes.contains(&Some(*id))).fold(shared, |highest, (_, ts)| highest.max(*ts)))
}

/// Returns the GC scopes of the keys in `range`, given the keyspaces that have their own safe point.
fn gc_scopes(range: &KeyRange, own: impl Iterator<Item = u32>) -> Vec<Option<u32>> {
    let keys = |id: u32| b"rx".iter().map(move |&mode| KeyRange::of_keyspace(mode, id));
    let overlapping: Vec<u32> = own.filter(|id| keys(*id).any(|keys| keys.intersect(range).is_some())).collect();
    let needs_cluster = !overlapping.iter().flat_map(|id| keys(*id)).any(|keys| keys.covers(range));
    overlapping.into_iter().map(Some).chain(needs_cluster.then_some(None)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gc_scope_of_the_range_is_held() {
        for (range, expected) in [
            (KeyRange::default(), vec![Some(2), Some(5), None]),
            (KeyRange::of_keyspace(b'x', 2), vec![Some(2)]),
            (KeyRange::of_keyspace(b'r', 2), vec![Some(2)]),
            (KeyRange::of_keyspace(b'x', 3), vec![None]),
            (KeyRange::new(b"x\0\0\x05a", b"y"), vec![Some(5), None]),
        ] {
            assert_eq!(gc_scopes(&range, [2, 5].into_iter()), expected, "{range}");
        }
    }
}
