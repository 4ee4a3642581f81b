//! One method for each PD RPC that a node uses.

use std::rc::Rc;

use proto::rpc::CallContext;
use proto::{metapb, pdpb};

use crate::client::Stub;
use crate::{PdClient, PdClientError, PdEvent};

/// Metadata of `PutStore`: which start of the store this is.
const STORE_START: &str = "basalt-store-start";

/// One start of a store: tells two processes on copies of one data folder from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreStart {
    /// How many there have been, this one included.
    pub count: u64,
    /// Drawn at this start.
    pub nonce: u64,
}

impl std::fmt::Display for StoreStart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:016x}", self.count, self.nonce)
    }
}

/// Calls a method until it gets through.
macro_rules! call {
    ($client:ident, $method:ident, $request:ident) => {
        $client.0.call(|stub: Stub, cx| {
            let request = $request.clone();
            async move { stub.$method(cx, &request).await }
        })
    };
}

/// Calls a method once.
macro_rules! call_once {
    ($client:ident, $method:ident, $request:ident) => {
        $client.0.call_once(&|stub: Stub, cx| {
            let request = $request.clone();
            async move { stub.$method(cx, &request).await }
        })
    };
}

impl PdClient {
    /// Takes an id that nobody else has or will get.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn alloc_id(&self) -> Result<u64, PdClientError> {
        let request = pdpb::AllocIdRequest { header: self.0.header() };
        let answer = call!(self, alloc_id, request).await?;
        Ok(answer.id)
    }

    /// Whether the cluster has its first store and region.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn is_bootstrapped(&self) -> Result<bool, PdClientError> {
        let request = pdpb::IsBootstrappedRequest { header: self.0.header() };
        let answer = call!(self, is_bootstrapped, request).await?;
        Ok(answer.bootstrapped)
    }

    /// Starts the cluster with its first store and region.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] with `AlreadyBootstrapped` if another store was first, or if an earlier try of this
    /// call got through and its answer was lost.
    pub async fn bootstrap(&self, store: metapb::Store, region: metapb::Region) -> Result<(), PdClientError> {
        let request = pdpb::BootstrapRequest { header: self.0.header(), store: Some(store), region: Some(region) };
        call!(self, bootstrap, request).await.map(drop)
    }

    /// Registers this store, at every start. `start` travels as metadata, which a stock PD does not look at.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] for a tombstone, an address in use, a version too old, and by our PD for a start that
    /// is not newer than the last one.
    pub async fn put_store(&self, store: metapb::Store, start: Option<&StoreStart>) -> Result<(), PdClientError> {
        let request = pdpb::PutStoreRequest { header: self.0.header(), store: Some(store) };
        let answer = self.0.call(|stub: Stub, mut cx: CallContext| {
            let request = request.clone();
            if let Some(start) = start {
                cx.metadata.push(STORE_START, start.to_string());
            }
            async move { stub.put_store(cx, &request).await }
        });
        answer.await.map(drop)
    }

    /// A store's description.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] for an unknown store.
    pub async fn store(&self, store_id: u64) -> Result<metapb::Store, PdClientError> {
        let request = pdpb::GetStoreRequest { header: self.0.header(), store_id };
        let answer = call!(self, get_store, request).await?;
        Ok(answer.store.unwrap_or_default())
    }

    /// Every store, tombstones included.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn stores(&self) -> Result<Vec<metapb::Store>, PdClientError> {
        let request = pdpb::GetAllStoresRequest { header: self.0.header(), exclude_tombstone_stores: false };
        let answer = call!(self, get_all_stores, request).await?;
        Ok(answer.stores)
    }

    /// The region that contains an encoded key, with its leader if that is known.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn region(
        &self,
        key: bytes::Bytes,
    ) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>, PdClientError> {
        let request = pdpb::GetRegionRequest { header: self.0.header(), region_key: key, need_buckets: false };
        let answer = call!(self, get_region, request).await?;
        Ok(answer.region.map(|region| (region, answer.leader)))
    }

    /// The region with the lowest keys, if the placement driver knows it. Unlike a lookup this waits for no leader's report.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn first_region(&self) -> Result<Option<metapb::Region>, PdClientError> {
        let request = pdpb::ScanRegionsRequest { header: self.0.header(), limit: 1, ..Default::default() };
        let answer = call!(self, scan_regions, request).await?;
        Ok(answer.region_metas.into_iter().find(|region| region.start_key.is_empty()))
    }

    /// The region of this id, if the placement driver knows one.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn region_by_id(&self, region_id: u64) -> Result<Option<metapb::Region>, PdClientError> {
        let request = pdpb::GetRegionByIdRequest { header: self.0.header(), region_id, need_buckets: false };
        let answer = call!(self, get_region_by_id, request).await?;
        Ok(answer.region)
    }

    /// Reports the store's numbers, every ten seconds.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls. It is tried once: the next report replaces it.
    pub async fn store_heartbeat(
        &self,
        stats: pdpb::StoreStats,
    ) -> Result<pdpb::StoreHeartbeatResponse, PdClientError> {
        let request = pdpb::StoreHeartbeatRequest { header: self.0.header(), stats: Some(stats), ..Default::default() };
        call_once!(self, store_heartbeat, request).await
    }

    /// Ids for `count` new regions with as many peers each as `region` has.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] when `region` is older than what the placement driver knows.
    pub async fn ask_batch_split(
        &self,
        region: metapb::Region,
        count: u32,
    ) -> Result<Vec<pdpb::SplitId>, PdClientError> {
        let request = pdpb::AskBatchSplitRequest {
            header: self.0.header(),
            region: Some(region),
            split_count: count,
            ..Default::default()
        };
        let answer = call!(self, ask_batch_split, request).await?;
        Ok(answer.ids)
    }

    /// Tells what a split has made, in the order of keys.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn report_batch_split(&self, regions: Vec<metapb::Region>) -> Result<(), PdClientError> {
        let request = pdpb::ReportBatchSplitRequest { header: self.0.header(), regions };
        call!(self, report_batch_split, request).await.map(drop)
    }

    /// Asks once for splits at `split_keys`, which are region bounds. Returns the percentage of them that exist.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn split_regions(&self, split_keys: Vec<bytes::Bytes>) -> Result<u64, PdClientError> {
        let request = pdpb::SplitRegionsRequest { header: self.0.header(), split_keys, retry_limit: 1 };
        Ok(call_once!(self, split_regions, request).await?.finished_percentage)
    }

    /// The cluster's safe point of garbage collection.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn gc_safe_point(&self) -> Result<u64, PdClientError> {
        let request = pdpb::GetGcSafePointRequest { header: self.0.header() };
        let answer = call!(self, get_gc_safe_point, request).await?;
        Ok(answer.safe_point)
    }

    /// The safe points of keyspaces that have one of their own, by keyspace.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn keyspace_safe_points(&self) -> Result<Vec<(u32, u64)>, PdClientError> {
        let request = pdpb::GetAllGcSafePointV2Request { header: self.0.header() };
        let answer = call!(self, get_all_gc_safe_point_v2, request).await?;
        Ok(answer.gc_safe_points.into_iter().map(|point| (point.keyspace_id, point.gc_safe_point)).collect())
    }

    /// Forbids transactions that began up to `safe_point`, as far as nobody holds it back; up to where they are forbidden now.
    /// Clients hear of it by and by. In a keyspace with a safe point of its own, or in the rest of the cluster.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn advance_txn_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<u64, PdClientError> {
        if let Some(keyspace_id) = keyspace {
            let request = pdpb::UpdateServiceSafePointV2Request {
                header: self.0.header(),
                keyspace_id,
                service_id: "gc_worker".into(),
                ttl: i64::MAX,
                safe_point,
            };
            return Ok(call!(self, update_service_safe_point_v2, request).await?.min_safe_point);
        }
        let request = pdpb::UpdateServiceGcSafePointRequest {
            header: self.0.header(),
            service_id: "gc_worker".into(),
            // The only one that is taken for this service.
            ttl: i64::MAX,
            safe_point,
        };
        let answer = call!(self, update_service_gc_safe_point, request).await?;
        Ok(answer.min_safe_point)
    }

    /// Allows garbage to be collected up to `safe_point`: whoever says so has settled all transactions that began by then. In a
    /// keyspace with a safe point of its own, or in the rest of the cluster.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls.
    pub async fn update_gc_safe_point(&self, keyspace: Option<u32>, safe_point: u64) -> Result<(), PdClientError> {
        if let Some(keyspace_id) = keyspace {
            let request = pdpb::UpdateGcSafePointV2Request { header: self.0.header(), keyspace_id, safe_point };
            return call!(self, update_gc_safe_point_v2, request).await.map(drop);
        }
        let request = pdpb::UpdateGcSafePointRequest { header: self.0.header(), safe_point };
        call!(self, update_gc_safe_point, request).await.map(drop)
    }

    /// Reports up to where the store's timestamps are resolved.
    ///
    /// # Errors
    /// [`PdClientError`], as all calls. It is tried once: the next report replaces it.
    pub async fn report_min_resolved_ts(&self, store_id: u64, ts: u64) -> Result<(), PdClientError> {
        let header = self.0.header();
        let request = pdpb::ReportMinResolvedTsRequest { header, store_id, min_resolved_ts: ts };
        call_once!(self, report_min_resolved_ts, request).await.map(drop)
    }

    /// Takes `count` timestamps in a row (at least one) and returns the largest: `count` values up to it, itself
    /// included, are the caller's. Callers that wait together share one request.
    ///
    /// # Errors
    /// [`PdClientError`] when none can be had, [`PdClientError::Busy`] when too many wait.
    pub async fn timestamps(&self, count: u32) -> Result<u64, PdClientError> {
        self.0.tso.take(count.max(1)).await
    }

    /// Sends a leader's report of its region. It does not wait: of each region the newest report goes out as soon as
    /// the stream takes it, with the traffic of those that it replaces.
    pub fn region_heartbeat(&self, report: pdpb::RegionHeartbeatRequest) {
        self.0.heartbeats.put(report);
    }

    /// Sets who hears what the placement driver asks of this store's regions, and that the stream is new; if it is
    /// open already, that is told at once.
    pub fn listen(&self, handler: impl Fn(PdEvent) + 'static) {
        self.0.heartbeats.listen(Rc::new(handler));
    }
}
