//! Protects a watch from GC. An operator holds GC back. A tenant must not, and checks that GC has not passed it.

use anyhow::{Result, ensure};

use super::session::Session;
use crate::ctl::cluster::Cluster;
use crate::ctl::console::note;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// How long GC is held back after the command has been killed.
const HOLD_SECONDS: i64 = 600;
/// The roles that may set a service safe point.
const HOLDERS: [&str; 3] = ["gc", "cdc", "backup"];

pub(super) struct GcHold<'a> {
    session: &'a Session,
    /// The id of the service safe point; `None` for a tenant.
    service: Option<String>,
    /// The keyspace whose safe point applies, or `None` for the cluster's.
    keyspace: Option<u32>,
}

impl<'a> GcHold<'a> {
    /// Holds nothing yet. The timestamp `now` names the hold.
    pub(super) async fn new(cluster: &Cluster, session: &'a Session, now: u64) -> Result<GcHold<'a>> {
        let mut keyspace = session.scope.keyspace;
        if is_tenant(cluster).await {
            note(
                "without the role cdc, gc or backup, the watch does not hold GC back, and fails if GC passes it; \
                 it also does not notice a restore",
            );
            return Ok(GcHold { session, service: None, keyspace });
        }
        if let Some(id) = keyspace {
            let own_safe_points = session.stores.pd.keyspace_safe_points().await?;
            keyspace = own_safe_points.iter().any(|(other, _)| *other == id).then_some(id);
        }
        Ok(GcHold { session, service: Some(format!("basalt-watch-{now}")), keyspace })
    }

    /// Returns whether GC waits for the watch.
    pub(super) fn is_held(&self) -> bool {
        self.service.is_some()
    }

    /// Moves the hold to `ts`, and fails if GC has passed that. Waits for PD without limit, since the stores cannot
    /// advance the feed without it either.
    pub(super) async fn renew(&self, ts: u64) -> Result<()> {
        let (stores, pd) = (&self.session.stores, &self.session.stores.pd);
        let attempt = async || {
            let lowest = match (&self.service, self.keyspace) {
                (Some(service), keyspace) => pd.set_service_safe_point(keyspace, service, ts, HOLD_SECONDS).await?,
                (None, Some(keyspace)) => pd.safe_point_of_keyspace(keyspace).await?,
                (None, None) => 0,
            };
            Ok(if self.keyspace.is_none() { lowest.max(pd.gc_safe_point().await?) } else { lowest })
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

    /// Ends the hold that has started at `ts`. It also expires by itself.
    pub(super) async fn release(&self, ts: u64) {
        if let Some(service) = &self.service {
            drop(self.session.stores.pd.set_service_safe_point(self.keyspace, service, ts, 0).await);
        }
    }
}

/// The stock PD and releases up to 0.3.0 lack the route, so a failure counts as false.
async fn is_tenant(cluster: &Cluster) -> bool {
    if cluster.channels.tls.is_none() {
        return false;
    }
    let user = cluster.http(&get("/basalt/user", Format::Fields)).await.unwrap_or_default();
    user["roles"].is_array() && !items(&user["roles"]).any(|role| HOLDERS.iter().any(|holder| role == holder))
}
