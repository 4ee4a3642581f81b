//! Splits a region at a key.

use anyhow::Result;
use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use proto::kvrpcpb::{RawScanRequest, SplitRegionRequest};
use proto::metapb;

use crate::ctl::cluster::{Cluster, Location, rpc_context};

impl Cluster {
    /// Returns whether the first key or a boundary of the region of `key` is unencoded. Only raw API V1 has such keys.
    pub(super) async fn has_unencoded_keys(&self, key: &[u8]) -> Result<bool> {
        let scan = async |Location { context, client, region }| {
            let start_key = region.start_key.clone();
            let request = RawScanRequest { context, start_key, limit: 1, key_only: true, ..Default::default() };
            let response = client.raw_scan(rpc_context(), &request).await?;
            // API V2 rejects this scan with a pair that has an empty key.
            let keys = response.kvs.iter().map(|pair| &pair.key).chain([&region.start_key, &region.end_key]);
            let is_unencoded = keys.filter(|key| !key.is_empty()).any(|key| decode_memcomparable(key).is_err());
            Ok(response.region_error.map_or(Ok(is_unencoded), Err))
        };
        self.retry(key, scan).await
    }

    /// Splits at `key` and returns the resulting regions. The boundary is the encoded key, which every client accepts,
    /// or with `is_raw_kv` the key itself.
    pub(super) async fn split(&self, key: &Bytes, is_raw_kv: bool) -> Result<Vec<metapb::Region>> {
        let boundary = if is_raw_kv { key.to_vec() } else { memcomparable(key) };
        let split = async |Location { context, client, .. }| {
            let request =
                SplitRegionRequest { context, split_keys: vec![key.clone()], is_raw_kv, ..Default::default() };
            let response = client.split_region(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.regions), Err))
        };
        self.retry(&boundary, split).await
    }
}
