//! etcd's Lease service. A key attached to a lease is deleted when the lease expires.

use super::LeaderState;
use super::etcd::{EtcdHandler, lease_not_found};
use pd_core::state::State;
use proto::etcdserverpb::*;
use proto::rpc::{CallContext, Status};
use std::rc::Rc;
use std::time::Duration;

/// The minimum TTL in seconds, which etcd derives from its election timeout.
const TTL_MIN: i64 = 2;
/// The maximum TTL in seconds.
const TTL_MAX: i64 = 9_000_000_000;
const LEASES_MAX: usize = 65_536;
/// How often expired leases are revoked, and the maximum number per round.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(500);
const EXPIRE_BATCH: usize = 256;

impl Lease for EtcdHandler {
    async fn lease_grant(&self, _: CallContext, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        self.0.check_serving()?;
        if request.ttl > TTL_MAX {
            return Err(Status::out_of_range("etcdserver: too large lease TTL"));
        }
        let ttl = request.ttl.max(TTL_MIN);
        let command = |state: &mut State| {
            if state.leases().len() >= LEASES_MAX {
                return Err(Status::resource_exhausted("etcdserver: too many leases"));
            }
            let mut id = request.id;
            while id == 0 || (request.id == 0 && state.leases().contains(id)) {
                id = i64::try_from(executor::with_rng(base::Prng::next_u64) >> 1).expect("63 bits");
            }
            if state.leases().contains(id) {
                return Err(Status::failed_precondition("etcdserver: lease already exists"));
            }
            state.grant_lease(id, ttl);
            self.0.lease_granted.raise();
            Ok((id, state.space().revision()))
        };
        let (id, revision) = self.0.write(command).await??;
        self.0.state.borrow_mut().leases().renew(id, executor::now());
        Ok(LeaseGrantResponse { header: self.header(revision), id, ttl, error: String::new() })
    }

    async fn lease_revoke(&self, _: CallContext, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        self.0.check_serving()?;
        let command = |state: &mut State| (state.revoke_lease(request.id), state.space().revision());
        let (revoked, revision) = self.0.write(command).await?;
        if !revoked {
            return Err(lease_not_found());
        }
        Ok(LeaseRevokeResponse { header: self.header(revision) })
    }

    async fn lease_time_to_live(
        &self,
        _: CallContext,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        self.0.check_serving()?;
        let id = request.id;
        let remaining = self.0.state.borrow_mut().leases().time_to_live(id, executor::now());
        let attached = |state: &State| state.space().keys_of_lease(id).filter(|_| request.keys).cloned().collect();
        let keys = self.0.read(attached).await?;
        let header = self.header(self.0.proposals.committed_revision());
        let Some((ttl, granted_ttl)) = remaining else {
            return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
        };
        Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
    }

    async fn lease_leases(&self, _: CallContext, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        self.0.check_serving()?;
        let leases = self.0.state.borrow_mut().leases().iter().map(|(id, _)| LeaseStatus { id }).collect();
        self.0.proposals.wait_committed().await?;
        Ok(LeaseLeasesResponse { header: self.header(self.0.proposals.committed_revision()), leases })
    }
}

impl LeaderState {
    /// Restarts a lease's TTL. The response has a TTL of 0 if the lease does not exist.
    pub(crate) async fn renew_lease(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Status> {
        let ttl = self.state.borrow_mut().leases().renew(request.id, executor::now());
        self.check_serving()?;
        if ttl.is_none() {
            // A TTL of 0 makes the client abandon the lease. Wait until the revocation is committed, or a new leader
            // could still have the lease.
            self.proposals.wait_committed().await?;
        }
        let header = self.etcd_header(self.proposals.committed_revision());
        Ok(LeaseKeepAliveResponse { header, id: request.id, ttl: ttl.unwrap_or(0) })
    }

    /// Revokes expired leases until the term ends.
    pub(crate) async fn expire_leases(self: Rc<Self>) {
        loop {
            let is_empty = || self.state.borrow_mut().leases().is_empty();
            self.lease_granted.wait(|| (!is_empty()).then_some(())).await;
            // A lease may be renewed during this wait. If the journal is too slow, the next round tries again.
            if self.admit_write().await.is_ok() {
                let expired = self.state.borrow_mut().leases().expired(executor::now(), EXPIRE_BATCH);
                let revoke = |state: &mut State| expired.iter().for_each(|id| _ = state.revoke_lease(*id));
                if !expired.is_empty() && self.write(revoke).await.is_err() {
                    return;
                }
            }
            executor::sleep(EXPIRE_INTERVAL).await;
        }
    }
}
