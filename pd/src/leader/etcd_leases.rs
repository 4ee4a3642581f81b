//! Renews and expires etcd's leases. Their deadlines are not replicated, so a new leader restarts them.

use super::handle::LeaderState;
use pd_core::state::State;
use proto::etcdserverpb::*;
use proto::rpc::Status;
use std::rc::Rc;
use std::time::Duration;

/// How often expired leases are revoked, and the maximum number per round.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(500);
const EXPIRE_BATCH: usize = 256;

/// Restarts a lease's TTL. The response has a TTL of 0 if the lease does not exist.
pub(crate) async fn renew_lease(
    leader_state: &LeaderState,
    request: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Status> {
    let ttl = leader_state.leases().renew(request.id, executor::now());
    leader_state.check_serving()?;
    if ttl.is_none() {
        // A TTL of 0 makes the client abandon the lease. Wait until the revocation is committed, or a new leader
        // could still have the lease.
        leader_state.proposals.wait_committed().await?;
    }
    let header = leader_state.etcd_header(leader_state.proposals.committed_revision());
    Ok(LeaseKeepAliveResponse { header, id: request.id, ttl: ttl.unwrap_or(0) })
}

/// Revokes expired leases until the term ends.
pub(crate) async fn expire_leases(leader_state: Rc<LeaderState>) {
    loop {
        let is_empty = || leader_state.leases().is_empty();
        leader_state.lease_granted.wait(|| (!is_empty()).then_some(())).await;
        // A lease may be renewed during this wait. If the journal is too slow, the next round tries again.
        if leader_state.admit_write().await.is_ok() {
            let expired = leader_state.leases().expired(executor::now(), EXPIRE_BATCH);
            let revoke = |state: &mut State| expired.iter().for_each(|id| _ = state.revoke_lease(*id));
            if !expired.is_empty() && leader_state.write(revoke).await.is_err() {
                return;
            }
        }
        executor::sleep(EXPIRE_INTERVAL).await;
    }
}
