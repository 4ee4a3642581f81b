//! One method for each PD RPC that a node uses.

use std::rc::Rc;

use bytes::Bytes;
use proto::rpc::CallContext;
use proto::{metapb, pdpb};

use crate::client::Stub;
use crate::{PdClient, PdClientError, PdEvent};

/// `PutStore` metadata key that carries a [`StoreStart`].
const STORE_START: &str = "basalt-store-start";

/// Identifies one start of a store, so that PD can distinguish two processes on copies of one data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{count}-{nonce:016x}")]
pub struct StoreStart {
    /// The number of starts, including this one.
    pub count: u64,
    /// A random value chosen at this start.
    pub nonce: u64,
}

/// Calls a method of the stub with retries, or without them if the last argument is `call_once`.
macro_rules! call {
    ($client:ident, $method:ident, $request:ident) => {
        call!($client, $method, $request, call)
    };
    ($client:ident, $method:ident, $request:ident, $call:ident) => {{
        let rpc = |stub: Stub, cx| {
            let request = $request.clone();
            async move { stub.$method(cx, &request).await }
        };
        $client.0.$call(rpc, |response| &response.header)
    }};
}

impl PdClient {
    /// Allocates a cluster-wide unique id.
    pub async fn alloc_id(&self) -> Result<u64, PdClientError> {
        let request = pdpb::AllocIdRequest { header: self.0.header(), count: 0 };
        Ok(call!(self, alloc_id, request).await?.id)
    }

    /// Returns whether the cluster has its first store and region.
    pub async fn is_bootstrapped(&self) -> Result<bool, PdClientError> {
        let request = pdpb::IsBootstrappedRequest { header: self.0.header() };
        Ok(call!(self, is_bootstrapped, request).await?.bootstrapped)
    }

    /// Bootstraps the cluster with its first store and region.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] with `AlreadyBootstrapped` if another store was first, or if an earlier attempt
    /// succeeded and its response was lost.
    pub async fn bootstrap(&self, store: metapb::Store, region: metapb::Region) -> Result<(), PdClientError> {
        let request = pdpb::BootstrapRequest { header: self.0.header(), store: Some(store), region: Some(region) };
        call!(self, bootstrap, request).await.map(drop)
    }

    /// Registers this store at startup. `start` is sent as metadata, which upstream PD ignores.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] for a tombstone store, an address in use or a version that is too old. Basalt's PD
    /// also rejects a `start` that is not newer than the last one.
    pub async fn put_store(&self, store: metapb::Store, start: Option<&StoreStart>) -> Result<(), PdClientError> {
        let request = pdpb::PutStoreRequest { header: self.0.header(), store: Some(store) };
        let rpc = |stub: Stub, mut cx: CallContext| {
            let request = request.clone();
            if let Some(start) = start {
                cx.metadata.push(STORE_START, start.to_string());
            }
            self.attach_watermarks(&mut cx);
            async move { stub.put_store(cx, &request).await }
        };
        self.0.call(rpc, |response| &response.header).await.map(drop)
    }

    /// Returns a store's metadata.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] for an unknown store.
    pub async fn store(&self, store_id: u64) -> Result<metapb::Store, PdClientError> {
        let request = pdpb::GetStoreRequest { header: self.0.header(), store_id };
        Ok(call!(self, get_store, request).await?.store.unwrap_or_default())
    }

    /// Returns all stores, including tombstones.
    pub async fn stores(&self) -> Result<Vec<metapb::Store>, PdClientError> {
        let request = pdpb::GetAllStoresRequest { header: self.0.header(), exclude_tombstone_stores: false };
        Ok(call!(self, get_all_stores, request).await?.stores)
    }

    /// Returns the region that contains an encoded key, with its leader if known.
    pub async fn region(&self, key: Bytes) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>, PdClientError> {
        let request = pdpb::GetRegionRequest { header: self.0.header(), region_key: key, need_buckets: false };
        let response = call!(self, get_region, request).await?;
        Ok(response.region.map(|region| (region, response.leader)))
    }

    /// Returns the first region, if PD knows it. Unlike a lookup by key, this does not wait for a leader's heartbeat.
    pub async fn first_region(&self) -> Result<Option<metapb::Region>, PdClientError> {
        Ok(self.scan_regions(b"", b"", 1).await?.into_iter().find(|region| region.start_key.is_empty()))
    }

    /// Returns up to `limit` regions of the encoded range `[start, end)`, in order.
    pub async fn scan_regions(
        &self,
        start: &[u8],
        end: &[u8],
        limit: i32,
    ) -> Result<Vec<metapb::Region>, PdClientError> {
        Ok(self.scan_with_leaders(start, end, limit).await?.region_metas)
    }

    /// Like [`scan_regions`](Self::scan_regions), with the regions' leaders.
    pub async fn scan_with_leaders(
        &self,
        start: &[u8],
        end: &[u8],
        limit: i32,
    ) -> Result<pdpb::ScanRegionsResponse, PdClientError> {
        let (start_key, end_key) = (start.to_vec().into(), end.to_vec().into());
        let request = pdpb::ScanRegionsRequest { header: self.0.header(), start_key, end_key, limit };
        call!(self, scan_regions, request).await
    }

    /// Returns the region with this id, if PD knows it.
    pub async fn region_by_id(&self, region_id: u64) -> Result<Option<metapb::Region>, PdClientError> {
        let request = pdpb::GetRegionByIdRequest { header: self.0.header(), region_id, need_buckets: false };
        Ok(call!(self, get_region_by_id, request).await?.region)
    }

    /// Reports the store's statistics and, during an unsafe recovery, its peers. The call is not retried, because the
    /// next heartbeat supersedes it.
    pub async fn store_heartbeat(
        &self,
        stats: pdpb::StoreStats,
        store_report: Option<pdpb::StoreReport>,
    ) -> Result<pdpb::StoreHeartbeatResponse, PdClientError> {
        let request = pdpb::StoreHeartbeatRequest {
            header: self.0.header(),
            stats: Some(stats),
            store_report,
            ..Default::default()
        };
        let rpc = |stub: Stub, mut cx: CallContext| {
            let request = request.clone();
            self.attach_watermarks(&mut cx);
            async move { stub.store_heartbeat(cx, &request).await }
        };
        // All stores send their reports at once, each of up to some megabytes.
        let peers = request.store_report.as_ref().map_or(0, |report| report.peer_reports.len() as u64);
        self.0
            .call_within(self.0.call_timeout() + std::time::Duration::from_millis(peers), rpc, |response| {
                &response.header
            })
            .await
    }

    /// Allocates ids for `count` new regions, each with as many peers as `region`.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] if `region` is older than PD's copy.
    pub async fn ask_batch_split(
        &self,
        region: metapb::Region,
        count: u32,
    ) -> Result<Vec<pdpb::SplitId>, PdClientError> {
        let (header, region) = (self.0.header(), Some(region));
        let request = pdpb::AskBatchSplitRequest { header, region, split_count: count, ..Default::default() };
        Ok(call!(self, ask_batch_split, request).await?.ids)
    }

    /// Reports the regions that a split has produced, in key order.
    pub async fn report_batch_split(&self, regions: Vec<metapb::Region>) -> Result<(), PdClientError> {
        let request = pdpb::ReportBatchSplitRequest { header: self.0.header(), regions };
        call!(self, report_batch_split, request).await.map(drop)
    }

    /// Requests splits at `split_keys`, without retries. Returns the percentage of these keys that are now region
    /// bounds.
    pub async fn split_regions(&self, split_keys: Vec<Bytes>) -> Result<u64, PdClientError> {
        let request = pdpb::SplitRegionsRequest { header: self.0.header(), split_keys, retry_limit: 1 };
        Ok(call!(self, split_regions, request, call_once).await?.finished_percentage)
    }

    /// Returns the cluster's GC safe point.
    pub async fn gc_safe_point(&self) -> Result<u64, PdClientError> {
        let request = pdpb::GetGcSafePointRequest { header: self.0.header() };
        Ok(call!(self, get_gc_safe_point, request).await?.safe_point)
    }

    /// Returns the keyspace id and safe point of each keyspace that has its own.
    pub async fn keyspace_safe_points(&self) -> Result<Vec<(u32, u64)>, PdClientError> {
        let request = pdpb::GetAllGcSafePointV2Request { header: self.0.header() };
        let response = call!(self, get_all_gc_safe_point_v2, request).await?;
        Ok(response.gc_safe_points.into_iter().map(|point| (point.keyspace_id, point.gc_safe_point)).collect())
    }

    /// Advances the txn safe point towards `safe_point`, as far as service safe points allow, and returns it. Clients
    /// eventually reject transactions that started at or before it. `keyspace` selects a keyspace with its own safe
    /// point; `None` is the rest of the cluster.
    pub async fn advance_txn_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<u64, PdClientError> {
        // PD accepts no other TTL for this service.
        let (service_id, ttl) = ("gc_worker".into(), i64::MAX);
        let header = self.0.header();
        if let Some(keyspace_id) = keyspace {
            let request = pdpb::UpdateServiceSafePointV2Request { header, keyspace_id, service_id, ttl, safe_point };
            return Ok(call!(self, update_service_safe_point_v2, request).await?.min_safe_point);
        }
        let request = pdpb::UpdateServiceGcSafePointRequest { header, service_id, ttl, safe_point };
        Ok(call!(self, update_service_gc_safe_point, request).await?.min_safe_point)
    }

    /// Allows GC up to `safe_point`. The caller must have resolved all transactions that started earlier. `keyspace`
    /// selects a keyspace with its own safe point; `None` is the rest of the cluster.
    pub async fn update_gc_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<(), PdClientError> {
        if let Some(keyspace_id) = keyspace {
            let request = pdpb::UpdateGcSafePointV2Request { header: self.0.header(), keyspace_id, safe_point };
            return call!(self, update_gc_safe_point_v2, request).await.map(drop);
        }
        let request = pdpb::UpdateGcSafePointRequest { header: self.0.header(), safe_point };
        call!(self, update_gc_safe_point, request).await.map(drop)
    }

    /// Reports the store's minimum resolved timestamp. The call is not retried, because the next report supersedes it.
    pub async fn report_min_resolved_ts(&self, store_id: u64, ts: u64) -> Result<(), PdClientError> {
        let header = self.0.header();
        let request = pdpb::ReportMinResolvedTsRequest { header, store_id, min_resolved_ts: ts };
        call!(self, report_min_resolved_ts, request, call_once).await.map(drop)
    }

    /// Allocates `count` consecutive timestamps (at least one) and returns the largest. Concurrent callers share one
    /// request. Fails with [`PdClientError::Busy`] if too many are waiting.
    pub async fn timestamps(&self, count: u32) -> Result<u64, PdClientError> {
        self.0.tso.take(count.max(1)).await
    }

    /// Queues a region heartbeat without waiting. It replaces an unsent heartbeat of the same region and takes over its
    /// flow statistics.
    pub fn region_heartbeat(&self, report: pdpb::RegionHeartbeatRequest) {
        self.0.heartbeats.put(report);
    }

    /// Sets the handler for [`PdEvent`]s. If the stream is already open, the handler receives `Connected` at once.
    pub fn listen(&self, handler: impl Fn(PdEvent) + 'static) {
        self.0.heartbeats.listen(Rc::new(handler));
    }
}
