//! Holds GC back for the mirror.

use pd_client::{GcPoints, MirrorRecord, PdClientError};
use proto::kvrpcpb::ApiVersion;

use super::Side;
use crate::Result;

impl Side {
    /// Returns the safe points of the cluster and of its keyspaces.
    pub(crate) async fn safe_points(&self) -> Result<GcPoints> {
        self.retry("read the safe points", async || Ok(self.pd.gc_safe_points(self.api == ApiVersion::V2).await?)).await
    }

    /// Holds GC back at `ts` for `seconds`, or ends the hold if that is 0. Returns false if GC is past `ts`.
    pub(crate) async fn hold_gc(&self, ts: u64, seconds: u64) -> Result<bool> {
        let (id, ttl) = (MirrorRecord::GC_BARRIER, i64::try_from(seconds).unwrap_or(i64::MAX));
        if !self.is_tikv {
            let set = async || match self.pd.set_global_gc_barrier(id, ts, ttl).await {
                Err(error @ PdClientError::Refused { .. }) if error.to_string().contains("BehindTxnSafePoint") => {
                    Ok(false)
                }
                outcome => Ok(outcome.map(|()| true)?),
            };
            return self.retry("hold GC back", set).await;
        }
        // The clients' own GC calls ignore service safe points, and the stock PD lets them.
        let mut is_held = true;
        for (keyspace, safe_point) in self.safe_points().await?.iter() {
            let set = async || Ok(self.pd.set_service_safe_point(keyspace, id, ts, ttl).await?);
            is_held &= self.retry("hold GC back", set).await?.max(safe_point) <= ts;
        }
        Ok(is_held)
    }

    /// Ends the hold.
    pub(crate) async fn release_gc(&self) -> Result<()> {
        self.hold_gc(0, 0).await.map(drop)
    }
}
