//! Compares the stores and PD's members with the cluster facts.
//!
//! A missing protection is only a warning, because it is the normal state during a rolling restart that raises one.

use anyhow::Result;
use futures_util::future::join_all;
use pd_client::{AuthorizationMode, ClusterFacts, Fact, FactsRecord, MemberFacts, PdClient, PdClientError};
use proto::pdpb;
use proto::rpc::Code;
use serde::Deserialize as _;
use serde_json::Value;

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;
use crate::ctl::encryption::{fetch, member_report};
use crate::ctl::output::{Format, items};
use crate::ctl::pd_api::get;

/// The record, and the values of the stores that are not tombstones.
pub(in crate::ctl) struct Survey {
    pub(in crate::ctl) record: Option<FactsRecord>,
    pub(in crate::ctl) members: MemberFacts,
}

impl Survey {
    pub(in crate::ctl) async fn take(cluster: &Cluster, pd: &PdClient) -> Result<Survey, PdClientError> {
        let (record, stores) = (pd.facts_record().await?, pd.member_stores().await?);
        Ok(Survey { record, members: pd.facts_of_stores(&stores, cluster.channels.tls.as_ref()).await? })
    }

    /// Returns the record's values, or else those that the first upgraded node would record.
    pub(in crate::ctl) fn facts(&self) -> Option<ClusterFacts> {
        let of_members = || ClusterFacts::of_members(&Vec::from_iter(self.members.facts.values().copied()));
        self.record.as_ref().map(|record| record.facts).or_else(of_members)
    }
}

pub(super) async fn check(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let pd = cluster.pd_client().await?;
    let survey = match Box::pin(Survey::take(cluster, &pd)).await {
        // Under a PD of 0.4.0, only an administrator may read the record.
        Err(PdClientError::Call(status)) if status.code == Code::PermissionDenied => {
            report.add([Finding::warning("unchecked", &[], format!("failed to check the cluster facts: {status}"))]);
            return Ok(());
        }
        survey => survey?,
    };
    let Some(facts) = survey.facts() else { return Ok(()) };
    report.add(compare(&facts, &survey.members));
    let members = cluster.members.iter().filter(|member| facts.is_encrypted && member.git_hash == "basalt");
    let plain = members.map(async |member| {
        let state = executor::timeout(PROBE_TIMEOUT, member_report(cluster, member.client_urls.first()?)).await;
        let message = format!(
            "the cluster is encrypted, but PD member {} stores region bounds and credentials in plain text; restart it \
             with security.encryption.master-key",
            member.name
        );
        let is_plain = state.ok()?.ok()?["method"] == "plaintext";
        is_plain.then(|| Finding::warning("pd-not-encrypted", &[member.member_id], message))
    });
    report.add(join_all(plain).await.into_iter().flatten());
    let modes =
        cluster.members.iter().map(|member| Box::pin(compare_authorization(cluster, member, facts.authorization)));
    report.add(join_all(modes).await.into_iter().flatten());
    if facts.is_encrypted
        && may_read_log_task(cluster).await
        && let Ok(Some(task)) = Box::pin(pd.log_task()).await
        && task.info.security_config.is_none_or(|config| config.encryption.is_none())
    {
        let message =
            "the cluster is encrypted, but its log backup is in plain text; start a new one with a key".to_owned();
        report.add([Finding::warning("log-not-encrypted", &[], message)]);
    }
    Ok(())
}

/// The task can hold a key, so the role `monitor` would only get a denial in the audit log.
async fn may_read_log_task(cluster: &Cluster) -> bool {
    let user = cluster.http(&get("/basalt/user", Format::Fields)).await.unwrap_or_default();
    !user["roles"].is_array() || items(&user["roles"]).any(|role| role == "admin" || role == "backup")
}

async fn compare_authorization(cluster: &Cluster, member: &pdpb::Member, wanted: AuthorizationMode) -> Option<Finding> {
    let status = fetch(cluster, member.client_urls.first()?, "/pd/api/v1/status");
    let status: Value = serde_json::from_slice(&executor::timeout(PROBE_TIMEOUT, status).await.ok()?.ok()?).ok()?;
    let own = AuthorizationMode::deserialize(&status["basalt_authorization"]).ok().filter(|own| *own != wanted)?;
    let (name, keys) = (&member.name, Fact::Authorization.keys());
    let lagging = if (own as u8) < wanted as u8 { "it" } else { "the nodes" };
    let message = format!(
        "PD member {name} has authorization {own}, but the cluster has {wanted}; restart {lagging} with {keys}"
    );
    Some(Finding::warning("protection-lags", &[member.member_id], message))
}

fn compare(cluster: &ClusterFacts, members: &MemberFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (store, own) in &members.facts {
        if own.format != cluster.format {
            let message = format!(
                "store {store} has the data format {}, but the cluster has {}, so values are read and written wrongly; \
                 see docs/cluster-facts.md",
                own.format, cluster.format
            );
            findings.push(Finding::problem("format-differs", &[*store], message));
        }
        // A store that reports its values follows the cluster's GC life time whatever its own is.
        let applies = |fact: &Fact| *fact != Fact::GcLifeTime || members.surveyed.contains(store);
        for fact in Fact::PROTECTIONS.into_iter().filter(applies).filter(|fact| own.is_weaker(*fact, cluster)) {
            let (own, wanted, keys) = (own.show(fact), cluster.show(fact), fact.keys());
            let message =
                format!("store {store} has {fact} {own}, but the cluster has {wanted}; restart it with {keys}");
            findings.push(Finding::warning("protection-lags", &[*store], message));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use pd_client::DataFormat;

    use super::*;

    #[test]
    fn another_format_is_a_problem_and_a_missing_protection_a_warning() {
        let cluster = ClusterFacts { is_encrypted: true, gc_life_time_ms: 5000, ..ClusterFacts::WEAKEST };
        let short = ClusterFacts { gc_life_time_ms: 1000, ..cluster };
        let other = ClusterFacts { format: DataFormat::V1Ttl, ..cluster };
        let facts = [(1, cluster), (2, other), (3, ClusterFacts { is_encrypted: false, ..short }), (4, short)].into();
        let findings = compare(&cluster, &MemberFacts { facts, surveyed: vec![4], names: None });
        assert_eq!(
            Vec::from_iter(findings.iter().map(|it| (it.ids[0], it.kind.as_str(), it.is_problem))),
            [(2, "format-differs", true), (3, "protection-lags", false), (4, "protection-lags", false)]
        );
    }
}
