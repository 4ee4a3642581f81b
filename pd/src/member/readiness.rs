//! Whether a member has caught up, so that a rolling restart may stop the next one.
//!
//! A follower's commit index never exceeds its own log, so it must ask the leader how far behind it is.

use super::Member;
use proto::etcdserverpb::{MaintenanceClient, StatusRequest};
use proto::rpc::CallContext;
use std::time::Duration;

/// Below the second after which a Kubernetes probe gives up by default.
const TIMEOUT: Duration = Duration::from_millis(900);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Member {
    /// Succeeds if this member serves as the leader, or has applied all that the leader had at the time of the call.
    /// That includes the regions.
    pub(super) async fn check_ready(&self) -> Result<(), &'static str> {
        let leader = self.leader().ok_or("no leader")?.id;
        if leader == self.own_id() {
            return Ok(());
        }
        let deadline = executor::now() + TIMEOUT;
        let client = MaintenanceClient::new(self.raft_client.channel(leader).ok_or("no leader")?);
        let status = client.status(CallContext::with_deadline(deadline), &StatusRequest::default()).await;
        let status = status.ok().filter(|status| status.leader == leader).ok_or("the leader does not serve")?;
        while self.node.borrow().applied().index < status.raft_applied_index {
            if executor::now() >= deadline {
                return Err("the member is catching up with the leader");
            }
            executor::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
