//! The state of the log backup and the mirror, what the nodes report about change feeds and GC, and an unfinished recovery of PD.

use anyhow::Result;
use pd::health::MirrorFacts;
use pd_client::Notice;
use serde_json::json;

use super::{Finding, Postings, Report, fetch_postings};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

pub(super) async fn check(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let Postings { pairs, mirror, now_ms } = fetch_postings(cluster, &Notice::PREFIXES).await?;
    if let Some(record) = mirror {
        if let Some(facts) = MirrorFacts::of(&record, now_ms) {
            report.section("mirror", json!(facts), &facts.to_string());
        }
        report.add(record.notices(now_ms).into_iter().map(Finding::from));
    }
    let safe_points = cluster.http(&get("/gc/safepoint", Format::Fields)).await?;
    let recovery = items(&safe_points["service_gc_safe_points"])
        .find_map(|point| pd::recovery_notice(point["service_id"].as_str()?, point["expired_at"].as_i64()?));
    report.add(Notice::collect(&pairs, now_ms).into_iter().chain(recovery).map(Finding::from));
    Ok(())
}
