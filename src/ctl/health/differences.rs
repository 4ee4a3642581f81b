//! The differences between replicas that the nodes have recorded in PD.

use anyhow::{Result, anyhow};
use pd_client::Difference;
use serde_json::json;

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;

/// Adds one problem for each region whose replicas differ, and returns the differences.
pub(super) async fn check(cluster: &Cluster, report: &mut Report) -> Result<Vec<Difference>> {
    let fetch = async { anyhow::Ok(cluster.pd_client().await?.differences().await?) };
    let found =
        executor::timeout(5 * PROBE_TIMEOUT, fetch).await.map_err(|_| anyhow!("PD did not respond in time"))??;
    let describe = |difference: &Difference| json!({ "region": difference.region, "odd_stores": difference.odd_stores(), "replicas": difference.replicas });
    report.sections.insert("differences".to_owned(), found.iter().map(describe).collect());
    report.add(found.iter().map(Finding::from));
    Ok(found)
}
