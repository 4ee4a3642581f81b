//! etcd's Lease service. A key attached to a lease is deleted when the lease expires.

use super::etcd::{EtcdHandler, lease_not_found};
use auth::Access;
use bytes::Bytes;
use pd_core::state::State;
use proto::etcdserverpb::*;
use proto::rpc::{CallContext, Status};

/// The minimum TTL in seconds, which etcd derives from its election timeout.
const TTL_MIN: i64 = 2;
/// The maximum TTL in seconds.
const TTL_MAX: i64 = 9_000_000_000;
const LEASES_MAX: usize = 65_536;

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
        self.0.leases().renew(id, executor::now());
        Ok(LeaseGrantResponse { header: self.header(revision), id, ttl, error: String::new() })
    }

    async fn lease_revoke(&self, cx: CallContext, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        self.0.check_serving()?;
        let command = |state: &mut State| {
            check_keys(
                &cx,
                "etcdserverpb.Lease/LeaseRevoke",
                Access::ReadWrite,
                state.space().keys_of_lease(request.id),
            )?;
            Ok::<_, Status>((state.revoke_lease(request.id), state.space().revision()))
        };
        let (revoked, revision) = self.0.write(command).await??;
        if !revoked {
            return Err(lease_not_found());
        }
        Ok(LeaseRevokeResponse { header: self.header(revision) })
    }

    async fn lease_time_to_live(
        &self,
        cx: CallContext,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        self.0.check_serving()?;
        let id = request.id;
        let remaining = self.0.leases().time_to_live(id, executor::now());
        let attached = |state: &State| state.space().keys_of_lease(id).filter(|_| request.keys).cloned().collect();
        let keys: Vec<Bytes> = self.0.read(attached).await?;
        check_keys(&cx, "etcdserverpb.Lease/LeaseTimeToLive", Access::Read, keys.iter())?;
        let header = self.header(self.0.proposals.committed_revision());
        let Some((ttl, granted_ttl)) = remaining else {
            return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
        };
        Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
    }

    async fn lease_leases(&self, _: CallContext, _: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        self.0.check_serving()?;
        let leases = self.0.leases().iter().map(|(id, _)| LeaseStatus { id }).collect();
        self.0.proposals.wait_committed().await?;
        Ok(LeaseLeasesResponse { header: self.header(self.0.proposals.committed_revision()), leases })
    }
}

/// Authorizes the access to the keys of a lease. A lease has no owner, so its id proves nothing.
fn check_keys<'a>(
    cx: &CallContext,
    call: &str,
    access: Access,
    mut keys: impl Iterator<Item = &'a Bytes>,
) -> Result<(), Status> {
    let Some(caller) = net::Caller::restricted(cx) else { return Ok(()) };
    Ok(caller.check(&call, |rights| keys.try_for_each(|key| rights.check_etcd(access, key, b"")))?)
}
