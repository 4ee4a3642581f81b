//! Explains in the log why a starting node has not found PD's leader yet.

use std::time::Duration;

use futures_util::future::join_all;
use proto::pdpb::{GetMembersRequest, PdClient};
use proto::rpc::CallContext;

use crate::NodeConfig;

/// A reachable leader is found sooner than this.
const FIRST_REPORT_AFTER: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Logs the state of each PD endpoint at intervals, until it is cancelled.
pub(super) async fn report_endpoints(config: &NodeConfig) -> ! {
    executor::sleep(FIRST_REPORT_AFTER).await;
    loop {
        join_all(config.pd.iter().map(|endpoint| report(config, endpoint))).await;
        executor::sleep(REPORT_INTERVAL).await;
    }
}

async fn report(config: &NodeConfig, endpoint: &str) {
    let client = PdClient::new(net::Channel::new(endpoint.to_owned(), config.channel_config()));
    let cx = CallContext::with_deadline(executor::now() + PROBE_TIMEOUT);
    let reason = match client.get_members(cx, &GetMembersRequest::default()).await {
        // The remedy follows a semicolon.
        Err(status) if status.message.contains("; ") => status.message,
        Err(status) => format!("{}; check the address, the TLS settings, and that PD is running", status.message),
        Ok(response) => match response.leader.as_ref().and_then(|leader| leader.client_urls.first()) {
            Some(url) => format!("this member names the leader {url}, which has not responded yet"),
            None => "this member has no leader; start a quorum of the PD members".to_owned(),
        },
    };
    tracing::warn!(endpoint, reason, "waiting for PD");
}
