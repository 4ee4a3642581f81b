//! Splits a region at a key.

use anyhow::Result;
use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use client::Client;
use proto::kvrpcpb::{RawScanRequest, SplitRegionRequest};
use proto::metapb;

/// Returns whether the first key or a boundary of the region of `key` is unencoded. Only raw API V1 has such keys.
pub(super) async fn has_unencoded_keys(stores: &Client, key: &[u8]) -> Result<bool> {
    let scan = async || {
        let region = stores.locate(key).await?;
        let start_key = region.range.start.clone();
        let request = RawScanRequest {
            context: client::direct_context(),
            start_key,
            limit: 1,
            key_only: true,
            ..Default::default()
        };
        let response = stores.send(&region, key, request).await?;
        // API V2 rejects this scan with a pair that has an empty key.
        let keys = response.kvs.iter().map(|pair| &pair.key).chain([&region.range.start, &region.range.end]);
        Ok(keys.filter(|key| !key.is_empty()).any(|key| decode_memcomparable(key).is_err()))
    };
    Ok(stores.retry("read the region", scan).await?)
}

/// Splits at `key` and returns the resulting regions. The boundary is the encoded key, which every client accepts, or
/// with `is_raw_kv` the key itself.
pub(super) async fn split(stores: &Client, key: &Bytes, is_raw_kv: bool) -> Result<Vec<metapb::Region>> {
    let boundary = if is_raw_kv { key.to_vec() } else { memcomparable(key) };
    let request = SplitRegionRequest { split_keys: vec![key.clone()], is_raw_kv, ..Default::default() };
    Ok(stores.call(&boundary, key, request).await?.0.regions)
}
