//! Warns of scheduling settings that a member of release 0.3.0 would ignore and drop as the leader.

use super::Member;
use super::group::MemberInfo;
use net::HttpResponse;
use pd_core::schedule::ScheduleConfig;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the settings that release 0.3.0 lacks. All others have their defaults.
pub(super) fn newer_settings(config: &ScheduleConfig) -> ScheduleConfig {
    let mut newer = ScheduleConfig {
        halt_scheduling: config.halt_scheduling,
        high_space_ratio: config.high_space_ratio,
        tolerant_size_ratio: config.tolerant_size_ratio,
        leader_schedule_policy: config.leader_schedule_policy,
        enable_cross_table_merge: config.enable_cross_table_merge,
        hot_thresholds: config.hot_thresholds,
        scatter_ranges: config.scatter_ranges.clone(),
        pauses: config.pauses.clone(),
        ..ScheduleConfig::default()
    };
    newer.schedulers.grant_leader.clone_from(&config.schedulers.grant_leader);
    newer.schedulers.evict_slow_store = config.schedulers.evict_slow_store;
    newer
}

/// Adds the warning to the confirmation of a request that has changed the [`newer_settings`].
pub(super) async fn warn(member: &Member, response: &mut HttpResponse) {
    let others: Vec<MemberInfo> =
        member.group().members.iter().filter(|info| info.id != member.own_id()).cloned().collect();
    let name_if_older = async |info: &MemberInfo| {
        let (tls, request) = (member.config.server.tls.as_ref(), ("GET", "/pd/api/v1/status"));
        let status = net::fetch(&info.url, tls, request, &[], TIMEOUT).await.ok()?;
        let status: Value = serde_json::from_slice(&status.body).ok().filter(|_| status.status == 200)?;
        status["basalt_supported_level"].is_null().then(|| info.url.clone())
    };
    let older = futures_util::future::join_all(others.iter().map(name_if_older)).await;
    let older = Vec::from_iter(older.into_iter().flatten()).join(", ");
    if older.is_empty() {
        return;
    }
    let warning = format!(
        "PD at {older} runs release 0.3.0 or older, and would ignore and drop this change as the leader; check it after \
         the upgrade"
    );
    tracing::warn!("{warning}");
    if let Ok(Value::String(message)) = serde_json::from_slice(&response.body) {
        response.body = Value::from(format!("{message} Warning: {warning}.")).to_string().into();
    }
}
