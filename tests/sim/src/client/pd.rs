//! The client's PD RPCs. They go to the leader, which is rediscovered after any error.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use proto::rpc::Status;
use proto::{metapb, pdpb};

use super::call_context;

const TIMEOUT: Duration = Duration::from_secs(2);
/// Under this service id, TiDB learns how far the other services let GC run.
const GC_WORKER: &str = "gc_worker";
/// How long one member may take to report the leader.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

type Stub = pdpb::PdClient<net::Channel>;

/// A client of a PD group. Each method makes one attempt, and returns PD's error or the transport's.
pub(crate) struct Pd {
    endpoints: Vec<String>,
    /// The endpoint to query first for the leader: the last one that reported it.
    first: Cell<usize>,
    channels: RefCell<BTreeMap<String, net::Channel>>,
    leader: RefCell<Option<net::Channel>>,
    cluster_id: Cell<u64>,
}

impl Pd {
    /// `endpoints` are separated by commas.
    pub(super) fn new(endpoints: &str) -> Pd {
        Pd {
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
            first: Cell::new(0),
            channels: RefCell::default(),
            leader: RefCell::default(),
            cluster_id: Cell::new(0),
        }
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.get()
    }

    fn channel(&self, url: &str) -> net::Channel {
        let address = url.trim_start_matches("http://");
        let connect = || net::Channel::new(address.to_owned(), net::ChannelConfig::default());
        self.channels.borrow_mut().entry(address.to_owned()).or_insert_with(connect).clone()
    }

    async fn find_leader(&self) -> Result<net::Channel, Status> {
        let (first, count) = (self.first.get(), self.endpoints.len());
        for index in (first..first + count).map(|index| index % count) {
            let member = Stub::new(self.channel(&self.endpoints[index]));
            let Ok(members) = member.get_members(call_context(DISCOVERY_TIMEOUT), &Default::default()).await else {
                continue;
            };
            let cluster_id = members.header.map_or(0, |header| header.cluster_id);
            if let Some(url) = members.leader.as_ref().and_then(|leader| leader.client_urls.first())
                && cluster_id != 0
            {
                self.first.set(index);
                self.cluster_id.set(cluster_id);
                return Ok(self.leader.borrow_mut().insert(self.channel(url)).clone());
            }
        }
        Err(Status::unavailable("no PD member knows a leader"))
    }

    async fn call<T>(
        &self,
        call: impl AsyncFnOnce(Stub, Option<pdpb::RequestHeader>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let known = self.leader.borrow().clone();
        let leader = match known {
            Some(leader) => leader,
            None => self.find_leader().await?,
        };
        let header = pdpb::RequestHeader { cluster_id: self.cluster_id(), ..Default::default() };
        let result = call(Stub::new(leader), Some(header)).await;
        if result.is_err() && self.leader.take().is_some() {
            // The member that reported this leader may be in the same partition.
            self.first.set(self.first.get() + 1);
        }
        result
    }

    /// Allocates an id.
    pub(crate) async fn alloc_id(&self) -> Result<u64, Status> {
        let call = async |pd: Stub, header| {
            pd.alloc_id(call_context(DISCOVERY_TIMEOUT), &pdpb::AllocIdRequest { header, count: 0 }).await
        };
        Ok(self.call(call).await?.id)
    }

    /// Returns the members and their leader, as reported by a leader that is serving.
    pub(crate) async fn members(&self) -> Result<pdpb::GetMembersResponse, Status> {
        self.timestamp().await?;
        self.call(async |pd, header| pd.get_members(call_context(TIMEOUT), &pdpb::GetMembersRequest { header }).await)
            .await
    }

    pub(crate) async fn regions(&self) -> Result<Vec<metapb::Region>, Status> {
        let response = self.call(async |pd, header| {
            pd.scan_regions(call_context(TIMEOUT), &pdpb::ScanRegionsRequest { header, ..Default::default() }).await
        });
        Ok(response.await?.regions.into_iter().filter_map(|region| region.region).collect())
    }

    /// Returns the region of an encoded key, and its leader's store id or 0.
    pub(crate) async fn region(&self, key: &[u8]) -> Result<(metapb::Region, u64), Status> {
        let response = self.call(async |pd, header| {
            let request = pdpb::GetRegionRequest { header, region_key: key.to_vec().into(), ..Default::default() };
            pd.get_region(call_context(TIMEOUT), &request).await
        });
        let response = response.await?;
        let region = response.region.filter(|region| !region.peers.is_empty());
        let region = region.ok_or_else(|| Status::unavailable("PD has no region for the key"))?;
        Ok((region, response.leader.map_or(0, |leader| leader.store_id)))
    }

    pub(crate) async fn store_ids(&self) -> Result<Vec<u64>, Status> {
        let response = self.call(async |pd, header| {
            pd.get_all_stores(call_context(TIMEOUT), &pdpb::GetAllStoresRequest { header, ..Default::default() }).await
        });
        Ok(response.await?.stores.iter().map(|store| store.id).collect())
    }

    pub(crate) async fn store_address(&self, store_id: u64) -> Result<String, Status> {
        let response = self.call(async |pd, header| {
            pd.get_store(call_context(TIMEOUT), &pdpb::GetStoreRequest { header, store_id }).await
        });
        let address = response.await?.store.map(|store| store.address);
        address.ok_or_else(|| Status::unavailable(format!("PD does not know store {store_id}")))
    }

    /// Returns a TSO timestamp: milliseconds since the epoch, shifted left by 18 bits, plus a logical counter.
    pub(crate) async fn timestamp(&self) -> Result<u64, Status> {
        let response = self.call(async |pd, header| {
            let (requests, mut responses) = pd.tso(call_context(TIMEOUT)).await?;
            requests.send(&pdpb::TsoRequest { header, count: 1, ..Default::default() }).await?;
            let timestamp = responses.next().await?.and_then(|response| response.timestamp);
            timestamp.ok_or_else(|| Status::unavailable("no timestamp"))
        });
        let timestamp = response.await?;
        Ok((timestamp.physical as u64) << 18 | timestamp.logical as u64)
    }

    /// Keeps the GC safe point from advancing past `safe_point`. Each call replaces the previous one.
    /// Returns `false` if PD has refused it, because the cluster is not bootstrapped yet or GC is already beyond it.
    pub(crate) async fn set_service_safe_point(&self, safe_point: u64) -> Result<bool, Status> {
        let response = self.call(async |pd, header| {
            let service_id = "simulator".into();
            let request = pdpb::UpdateServiceGcSafePointRequest { header, service_id, ttl: 1 << 20, safe_point };
            pd.update_service_gc_safe_point(call_context(TIMEOUT), &request).await
        });
        let pdpb::UpdateServiceGcSafePointResponse { header, min_safe_point, .. } = response.await?;
        Ok(header.is_some_and(|header| header.error.is_none()) && min_safe_point <= safe_point)
    }

    /// Advances the safe point of a keyspace that has its own, and keeps the nodes from advancing it further. Returns
    /// `false` if GC is already beyond it.
    pub(crate) async fn set_keyspace_safe_point(&self, keyspace_id: u32, safe_point: u64) -> Result<bool, Status> {
        let calls = self.call(async |pd, header| {
            let (service_id, ttl) = ("simulator".into(), 1 << 20);
            let request = pdpb::UpdateServiceSafePointV2Request { header, keyspace_id, service_id, safe_point, ttl };
            let held = pd.update_service_safe_point_v2(call_context(TIMEOUT), &request).await?;
            let is_held = held.header.is_some_and(|header| header.error.is_none()) && held.min_safe_point <= safe_point;
            let request =
                pdpb::UpdateServiceSafePointV2Request { service_id: GC_WORKER.into(), ttl: i64::MAX, ..request };
            let safe_point =
                safe_point.min(pd.update_service_safe_point_v2(call_context(TIMEOUT), &request).await?.min_safe_point);
            let request = pdpb::UpdateGcSafePointV2Request { header, keyspace_id, safe_point };
            pd.update_gc_safe_point_v2(call_context(TIMEOUT), &request).await?;
            Ok(is_held)
        });
        calls.await
    }

    pub(crate) async fn safe_point(&self) -> Result<u64, Status> {
        let response = self.call(async |pd, header| {
            pd.get_gc_safe_point(call_context(TIMEOUT), &pdpb::GetGcSafePointRequest { header }).await
        });
        Ok(response.await?.safe_point)
    }

    pub(crate) async fn advance_safe_point(&self, safe_point: u64) -> Result<(), Status> {
        let response = self.call(async |pd, header| {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header,
                service_id: GC_WORKER.into(),
                safe_point,
                ttl: i64::MAX,
            };
            let safe_point =
                safe_point.min(pd.update_service_gc_safe_point(call_context(TIMEOUT), &request).await?.min_safe_point);
            pd.update_gc_safe_point(call_context(TIMEOUT), &pdpb::UpdateGcSafePointRequest { header, safe_point }).await
        });
        response.await.map(drop)
    }
}
