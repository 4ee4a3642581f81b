//! The state of the log backup, and what the nodes report about change feeds and GC.

use anyhow::{Result, anyhow};
use pd_client::Notice;

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;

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
    for Notice { kind, is_problem, message } in notices {
        let finding = Finding {
            kind: KINDS.into_iter().find(|known| *known == kind).unwrap_or("other"),
            ids: Vec::new(),
            message,
        };
        if is_problem { &mut report.problems } else { &mut report.warnings }.push(finding);
    }
    Ok(())
}
