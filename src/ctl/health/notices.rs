//! The state of the log backup, what the nodes report about change feeds and GC, and an unfinished recovery of PD.

use anyhow::{Result, anyhow};
use pd_client::Notice;

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// A newer node may report others.
const KINDS: [&str; 6] =
    ["log-backup-fails", "log-backup-lags", "log-backup-paused", "feed-fails", "feed-lags", "gc-stopped"];

pub(super) async fn check(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let fetch = async {
        let (pd, mut pairs) = (cluster.pd_client().await?, Vec::new());
        for prefix in Notice::PREFIXES {
            pairs.extend(pd.etcd_list(prefix).await?);
        }
        anyhow::Ok(Notice::collect(&pairs, base::TimeStamp(pd.timestamps(1).await?).millis()))
    };
    let notices =
        executor::timeout(5 * PROBE_TIMEOUT, fetch).await.map_err(|_| anyhow!("PD did not respond in time"))??;
    let safe_points = cluster.http(&get("/gc/safepoint", Format::Fields)).await?;
    let recovery = items(&safe_points["service_gc_safe_points"])
        .find_map(|point| pd::recovery_notice(point["service_id"].as_str()?, point["expired_at"].as_i64()?));
    for Notice { kind, is_problem, message } in notices.into_iter().chain(recovery) {
        let finding = Finding {
            kind: KINDS.into_iter().find(|known| *known == kind).unwrap_or("other"),
            ids: Vec::new(),
            message,
        };
        if is_problem { &mut report.problems } else { &mut report.warnings }.push(finding);
    }
    Ok(())
}
