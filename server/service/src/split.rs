//! The `SplitRegion` RPC.

use bytes::Bytes;
use mvcc::raw::RawMode;
use proto::kvrpcpb as kv;

use super::raw::raw_mode;
use crate::request::Request;
use crate::types::response::{CommandError, Outcome, list_failure};
use shard::SplitError;
use shard::admin::{safe_bounds, split_at, split_keys_inside};

pub(crate) async fn split_region(
    request: &mut Request,
    message: kv::SplitRegionRequest,
) -> Outcome<kv::SplitRegionResponse> {
    let context = message.context.unwrap_or_default();
    let (shard, read) = request.leader_snapshot(&context).await?;
    #[allow(deprecated, reason = "old clients send one key in its own field")]
    let requested = if message.split_keys.is_empty() { vec![message.split_key] } else { message.split_keys };
    let encoded = !message.is_raw_kv || raw_mode(request) == RawMode::V2;
    let key = move |key: &Bytes| if encoded { base::codec::memcomparable(key) } else { key.to_vec() };
    let requested = request.for_keys(requested.len(), move || requested.iter().map(key).collect()).await;
    // Unless the region has only raw API V1 data, a bound must be an encoded key without a timestamp.
    let bounds = safe_bounds(&shard, request.service.host.node.api, &read.region, requested).await;
    let (bounds, region) = (bounds.map_err(|error| CommandError::Request(error.to_string()))?, (*read.region).clone());
    let (keys, region) = request.for_keys(bounds.len(), move || (split_keys_inside(&region, bounds), region)).await;
    if keys.is_empty() {
        return Err(CommandError::Request("no split key is inside the region".into()));
    }
    let regions = match split_at(&request.service.host, shard.ctx.id, region, keys).await {
        Ok(regions) => regions,
        Err(SplitError::Region(error)) => return Err(CommandError::Region(error)),
        Err(SplitError::Pd(reason)) => return Err(CommandError::Request(reason)),
        // Clients would retry any other form of the error.
        Err(SplitError::LongKey(reason)) => return Ok(list_failure(reason)),
    };
    let (left, right) = match regions.as_slice() {
        [left, right] => (Some(left.clone()), Some(right.clone())),
        _ => (None, None),
    };
    #[allow(deprecated, reason = "client-java reads left and right")]
    Ok(kv::SplitRegionResponse { left, right, regions, ..Default::default() })
}
