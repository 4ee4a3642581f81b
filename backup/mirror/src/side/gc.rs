//! Holds GC back for the mirror.

use std::time::Duration;

use base::KeyRange;
use pd_client::{GcHold, GcPoints, GcScopes, MirrorRecord, PdClientError};
use proto::kvrpcpb::ApiVersion;

use super::Side;
use crate::Result;

impl Side {
    /// Returns the safe points of the cluster and of its keyspaces.
    pub(crate) async fn safe_points(&self) -> Result<GcPoints> {
        self.retry("read the safe points", async || Ok(self.pd.gc_safe_points(self.api == ApiVersion::V2).await?)).await
    }

    async fn gc_hold(&self) -> std::result::Result<GcHold, PdClientError> {
        if !self.is_tikv {
            return Ok(GcHold::global(MirrorRecord::GC_BARRIER));
        }
        let scopes = GcScopes::of(&self.pd, &[KeyRange::default()], self.api == ApiVersion::V2).await?;
        Ok(GcHold::new(MirrorRecord::GC_BARRIER.into(), scopes))
    }

    /// Holds GC back at `ts` for `seconds`, or ends the hold if that is 0. Returns false if GC is past `ts`.
    pub(crate) async fn hold_gc(&self, ts: u64, seconds: u64) -> Result<bool> {
        if seconds == 0 {
            return self.release_gc().await.map(|()| true);
        }
        let renew = async || Ok(self.gc_hold().await?.renew(&self.pd, ts, Duration::from_secs(seconds)).await?.is_ok());
        Box::pin(self.retry("hold GC back", renew)).await
    }

    /// Ends the hold.
    pub(crate) async fn release_gc(&self) -> Result<()> {
        Box::pin(self.retry("release GC", async || Ok(self.gc_hold().await?.release(&self.pd).await?))).await
    }
}
