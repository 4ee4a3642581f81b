//! Holds GC back while a backup or a restore runs.

use std::time::Duration;

use client::Attempt;
use pd_client::{GcHold, GcPassed, GcScopes};
use proto::kvrpcpb::ApiVersion;

use super::Cluster;
use super::guard::{keep, tidy};
use crate::scope::Scope;
use crate::{Error, Mode, Result};

/// The longest time between renewals, and so until a lost hold is noticed.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// What a [`KeptHold`] protects.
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

/// A command's hold on GC, with retries and renewals. Raw data needs none.
pub(crate) struct KeptHold<'a> {
    cluster: &'a Cluster,
    request: GcRequest,
    hold: GcHold,
}

impl<'a> KeptHold<'a> {
    /// # Errors
    /// [`Error::GcPassed`] if it is too late.
    pub(crate) async fn acquire(cluster: &'a Cluster, scope: &Scope, request: GcRequest) -> Result<KeptHold<'a>> {
        let scopes = match scope.mode {
            Mode::Raw => GcScopes::default(),
            Mode::Txn => cluster.retry("list the safe points", async || scopes_of(cluster, scope).await).await?,
        };
        let hold = KeptHold { cluster, hold: GcHold::new(request.service.clone(), scopes), request };
        if let Err(error) = hold.renew().await {
            hold.release().await;
            return Err(error);
        }
        Ok(hold)
    }

    /// Extends the hold. Success proves that GC has never passed the timestamp.
    pub(crate) async fn renew(&self) -> Result<()> {
        let GcRequest { ts, ttl, remedy, .. } = self.request;
        let renew = async || Ok(Box::pin(self.hold.renew(&self.cluster.pd, ts, ttl)).await?);
        let held = self.cluster.retry("hold GC back", renew).await?;
        held.map_err(|GcPassed { ts, safe_point }| Error::GcPassed { ts, safe_point, remedy })
    }

    /// Renews the hold until it is lost.
    pub(crate) async fn keep(&self) -> Result<!> {
        keep((self.request.ttl / 3).min(RENEWAL_INTERVAL_MAX), async || self.renew().await).await
    }

    pub(crate) async fn release(&self) {
        tidy(self.hold.release(&self.cluster.pd)).await;
    }
}

async fn scopes_of(cluster: &Cluster, scope: &Scope) -> Attempt<GcScopes> {
    Ok(GcScopes::of(&cluster.pd, std::slice::from_ref(&scope.range), scope.api == ApiVersion::V2).await?)
}

/// Returns how far GC may have run in `scope`.
pub(crate) async fn highest_safe_point(cluster: &Cluster, scope: &Scope) -> Attempt<u64> {
    Ok(scopes_of(cluster, scope).await?.safe_point(&cluster.pd).await?)
}
