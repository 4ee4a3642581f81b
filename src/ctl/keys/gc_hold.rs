//! Protects a watch from GC. An operator holds GC back. A tenant must not, and checks that GC has not passed it.

use std::time::Duration;

use anyhow::{Result, ensure};
use pd_client::{GcHold, GcScopes};

use super::session::Session;
use crate::ctl::cluster::Cluster;
use crate::ctl::console::note;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// How long GC is held back after the command has been killed.
const HOLD_TTL: Duration = Duration::from_secs(600);
/// The roles that may set a service safe point.
const HOLDERS: [&str; 3] = ["gc", "cdc", "backup"];

pub(super) struct GcGuard<'a> {
    session: &'a Session,
    /// `None` for a tenant.
    hold: Option<GcHold>,
    scopes: GcScopes,
}

impl<'a> GcGuard<'a> {
    /// Holds nothing yet. The timestamp `now` names the hold.
    pub(super) async fn new(cluster: &Cluster, session: &'a Session, now: u64) -> Result<GcGuard<'a>> {
        let mut keyspace = session.scope.keyspace;
        if is_tenant(cluster).await {
            note(
                "without the role cdc, gc or backup, the watch does not hold GC back, and fails if GC passes it; \
                 it also does not notice a restore",
            );
            return Ok(GcGuard { session, hold: None, scopes: GcScopes::one(keyspace) });
        }
        if let Some(id) = keyspace {
            let own_safe_points = session.stores.pd.keyspace_safe_points().await?;
            keyspace = own_safe_points.iter().any(|(other, _)| *other == id).then_some(id);
        }
        let scopes = GcScopes::one(keyspace);
        Ok(GcGuard { session, hold: Some(GcHold::new(format!("basalt-watch-{now}"), scopes.clone())), scopes })
    }

    /// Returns whether GC waits for the watch.
    pub(super) fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Moves the hold to `ts`, and fails if GC has passed that. Waits for PD without limit, since the stores cannot
    /// advance the feed without it either.
    pub(super) async fn renew(&self, ts: u64) -> Result<()> {
        let (stores, pd) = (&self.session.stores, &self.session.stores.pd);
        let attempt = async || {
            Ok(match &self.hold {
                Some(hold) => {
                    Box::pin(hold.renew(pd, ts, HOLD_TTL)).await?.map_or_else(|passed| passed.safe_point, |()| ts)
                }
                None => self.scopes.safe_point(pd).await?,
            })
        };
        let safe_point = loop {
            match stores.retry(if self.is_held() { "hold GC back" } else { "read the safe point" }, attempt).await {
                Err(error @ client::Error::Stalled { .. }) => note(&error.to_string()),
                result => break result?,
            }
        };
        ensure!(safe_point <= ts, "GC has passed timestamp {ts}; only the changes after {safe_point} are kept");
        Ok(())
    }

    /// Ends the hold. It also expires by itself.
    pub(super) async fn release(&self) {
        if let Some(hold) = &self.hold {
            drop(hold.release(&self.session.stores.pd).await);
        }
    }
}

/// The stock PD lacks the route, so a failure counts as false.
async fn is_tenant(cluster: &Cluster) -> bool {
    if cluster.channels.tls.is_none() {
        return false;
    }
    let user = cluster.http(&get("/basalt/user", Format::Fields)).await.unwrap_or_default();
    user["roles"].is_array() && !items(&user["roles"]).any(|role| HOLDERS.iter().any(|holder| role == holder))
}
