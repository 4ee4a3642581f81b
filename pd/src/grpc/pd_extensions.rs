//! Additions to `pdpb.PD` that clients newer than release 8.5 use: `QueryRegion`, which client-go may use for all
//! region lookups, `AllocID` with a count, and the GC state API (`gc_state`).
//!
//! The messages are defined by hand because the generated protocol is that of release 8.5. Region scans pass through
//! here too, because the generated service would encode their responses on the core.

use super::gc_state::{GC_METHODS, handle_gc_method};
use super::pd::PdHandler;
use super::pd_scans::REGIONS_ON_CORE_MAX;
use crate::leader::LeaderState;
use crate::leader::scheduling::ids_allocated;
use crate::slices;
use bytes::Bytes;
use pd_core::region_tree::Region;
use proto::pdpb::{Pd as _, PeerStats};
use proto::rpc::{CallContext, Inbound, LocalFuture, Outbound, RawInbound, RawOutbound, Service, Shape, Status};
use proto::{metapb, pdpb, rpc};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Looks up many regions at once: by id, by key, or as the predecessor of a key's region.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct QueryRegionRequest {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::RequestHeader>,
    #[prost(bool, tag = "2")]
    need_buckets: bool,
    #[prost(uint64, repeated, tag = "3")]
    ids: Vec<u64>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    keys: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    prev_keys: Vec<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RegionResponse {
    #[prost(message, optional, tag = "1")]
    region: Option<metapb::Region>,
    #[prost(message, optional, tag = "2")]
    leader: Option<metapb::Peer>,
    #[prost(message, repeated, tag = "3")]
    down_peers: Vec<PeerStats>,
    #[prost(message, repeated, tag = "4")]
    pending_peers: Vec<metapb::Peer>,
    #[prost(message, optional, tag = "5")]
    buckets: Option<metapb::Buckets>,
}

/// The region ids in the order of the keys (0 if none), and each region once.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct QueryRegionResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(uint64, repeated, tag = "2")]
    key_id_map: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    prev_key_id_map: Vec<u64>,
    #[prost(btree_map = "uint64, message", tag = "4")]
    regions_by_id: BTreeMap<u64, RegionResponse>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AllocIdRequest {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::RequestHeader>,
    #[prost(uint32, tag = "2")]
    count: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AllocIdResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(uint64, tag = "2")]
    id: u64,
    #[prost(uint32, tag = "3")]
    count: u32,
}

/// The methods that the generated service lacks.
pub(super) const EXTENSION_METHODS: &[(&str, Shape)] = &[("QueryRegion", Shape::Bidi)];

/// The maximum number of ids per request.
const ALLOC_COUNT_MAX: u32 = 1 << 20;

/// `pdpb.PD` with the additional methods.
pub(super) struct ExtendedPdService<S> {
    pub(super) inner: S,
    pub(super) leader_state: Rc<LeaderState>,
}

impl<S: Service> Service for ExtendedPdService<S> {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        let extension = EXTENSION_METHODS.iter().chain(GC_METHODS).find(|(name, _)| *name == method);
        extension.map(|(_, shape)| *shape).or_else(|| self.inner.shape(method))
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let leader_state = Rc::clone(&self.leader_state);
        if let Some((method, _)) = GC_METHODS.iter().find(|(name, _)| *name == method) {
            return Box::pin(async move { handle_gc_method(&leader_state, method, request).await });
        }
        match method {
            "AllocID" => {
                Box::pin(async move { Ok(rpc::encode(&alloc_ids(&leader_state, rpc::decode(request)?).await?)) })
            }
            "ScanRegions" => Box::pin(async move {
                let response = PdHandler(leader_state).scan_regions(cx, rpc::decode(request)?).await?;
                Ok(slices::encode(response.regions.len() > REGIONS_ON_CORE_MAX, response).await)
            }),
            "BatchScanRegions" => Box::pin(async move {
                let response = PdHandler(leader_state).batch_scan_regions(cx, rpc::decode(request)?).await?;
                Ok(slices::encode(response.regions.len() > REGIONS_ON_CORE_MAX, response).await)
            }),
            _ => self.inner.unary(method, cx, request),
        }
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        if method != "QueryRegion" {
            return self.inner.stream(method, cx, inbound, outbound);
        }
        let leader_state = Rc::clone(&self.leader_state);
        Box::pin(async move {
            leader_state.check_serving()?;
            serve_queries(&leader_state, Inbound::new(inbound), Outbound::new(outbound)).await
        })
    }
}

async fn alloc_ids(leader_state: &LeaderState, request: AllocIdRequest) -> Result<AllocIdResponse, Status> {
    leader_state.check_request(request.header.as_ref())?;
    if request.count > ALLOC_COUNT_MAX {
        let text = format!("cannot allocate {} ids at once; the limit is {ALLOC_COUNT_MAX}", request.count);
        return Ok(AllocIdResponse { header: leader_state.error(pdpb::ErrorType::Unknown, text), id: 0, count: 0 });
    }
    let id = leader_state.write(|state| state.alloc_id(request.count)).await?;
    ids_allocated(leader_state, id);
    let count = if request.count > 1 { request.count } else { 0 };
    Ok(AllocIdResponse { header: leader_state.header(), id, count })
}

async fn serve_queries(
    leader_state: &LeaderState,
    mut requests: Inbound<QueryRegionRequest>,
    responses: Outbound<QueryRegionResponse>,
) -> Result<(), Status> {
    while let Some(request) = requests.next().await? {
        leader_state.wait_for_lease().await;
        leader_state.check_request(request.header.as_ref())?;
        let response = match leader_state.not_bootstrapped_header() {
            Some(header) => QueryRegionResponse { header: Some(header), ..QueryRegionResponse::default() },
            None => query(leader_state, &request),
        };
        responses.send(&response).await?;
    }
    Ok(())
}

fn query(leader_state: &LeaderState, request: &QueryRegionRequest) -> QueryRegionResponse {
    let region_tree = leader_state.regions.tree();
    let mut response = QueryRegionResponse { header: leader_state.header(), ..QueryRegionResponse::default() };
    let mut add = |region: Option<&Rc<Region>>| {
        let Some(region) = region else { return 0 };
        let id = region.meta.id;
        response.regions_by_id.entry(id).or_insert_with(|| RegionResponse {
            region: Some(region.meta.clone()),
            leader: region.leader,
            down_peers: region.down_peers.clone(),
            pending_peers: region.pending_peers.clone(),
            buckets: leader_state.regions.buckets_of(region, request.need_buckets),
        });
        id
    };
    let key_id_map = request.keys.iter().map(|key| add(region_tree.by_key(key))).collect();
    let prev_key_id_map = request.prev_keys.iter().map(|key| add(region_tree.before_key(key))).collect();
    request.ids.iter().for_each(|id| _ = add(region_tree.by_id(*id)));
    QueryRegionResponse { key_id_map, prev_key_id_map, ..response }
}
