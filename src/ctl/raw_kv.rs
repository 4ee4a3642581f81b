//! The raw KV commands and `ctl split`.

use anyhow::{Result, bail};
use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use proto::kvrpcpb::{RawDeleteRequest, RawGetRequest, RawPutRequest, RawScanRequest, SplitRegionRequest};

use super::cluster::{Cluster, Location, printable, rpc_context};

impl Cluster {
    pub(super) async fn get(&self, key: &[u8]) -> Result<()> {
        let get = async |Location { context, client, .. }| {
            let request = RawGetRequest { context, key: key.to_vec().into(), ..Default::default() };
            let response = client.raw_get(rpc_context(), &request).await?;
            Ok(response.region_error.clone().map_or(Ok(response), Err))
        };
        let response = self.retry(key, get).await?;
        check_error(response.error)?;
        if response.not_found {
            bail!("not found");
        }
        println!("{}", printable(&response.value));
        Ok(())
    }

    pub(super) async fn put(&self, key: &[u8], value: Vec<u8>) -> Result<()> {
        let value = Bytes::from(value);
        let put = async |Location { context, client, .. }| {
            let request =
                RawPutRequest { context, key: key.to_vec().into(), value: value.clone(), ..Default::default() };
            let response = client.raw_put(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.error), Err))
        };
        check_error(self.retry(key, put).await?)
    }

    pub(super) async fn delete(&self, key: &[u8]) -> Result<()> {
        let delete = async |Location { context, client, .. }| {
            let request = RawDeleteRequest { context, key: key.to_vec().into(), ..Default::default() };
            let response = client.raw_delete(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.error), Err))
        };
        check_error(self.retry(key, delete).await?)
    }

    pub(super) async fn scan(&self, mut start: Vec<u8>, end: &[u8], limit: u32) -> Result<()> {
        let mut remaining = limit;
        while remaining > 0 {
            let scan = async |Location { context, client, region }| {
                let (start_key, end_key) = (start.clone().into(), end.to_vec().into());
                let request = RawScanRequest { context, start_key, end_key, limit: remaining, ..Default::default() };
                let response = client.raw_scan(rpc_context(), &request).await?;
                Ok(response.region_error.map_or(Ok((response.kvs, region.end_key)), Err))
            };
            let (pairs, region_end) = self.retry(&start, scan).await?;
            for pair in pairs {
                println!("{}\t{}", printable(&pair.key), printable(&pair.value));
                remaining = remaining.saturating_sub(1);
            }
            if region_end.is_empty() || (!end.is_empty() && &region_end[..] >= end) {
                break;
            }
            start = region_end.to_vec();
        }
        Ok(())
    }

    /// Returns whether the first key or a boundary of the region of `key` is unencoded. Only raw API V1 has such keys.
    async fn has_unencoded_keys(&self, key: &[u8]) -> Result<bool> {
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

    /// Splits at `key`. The boundary is the encoded key, which every client accepts. With `raw`, or in a region with
    /// unencoded keys, it is `key` itself, because the encoded form would sort differently among those keys.
    pub(super) async fn split(&self, key: &[u8], raw: bool) -> Result<()> {
        let is_raw_kv = raw || self.has_unencoded_keys(key).await?;
        let boundary = if is_raw_kv { key.to_vec() } else { memcomparable(key) };
        let split = async |Location { context, client, .. }| {
            let split_keys = vec![key.to_vec().into()];
            let request = SplitRegionRequest { context, split_keys, is_raw_kv, ..Default::default() };
            let response = client.split_region(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.regions), Err))
        };
        for region in self.retry(&boundary, split).await? {
            println!("{}  {} .. {}", region.id, printable(&region.start_key), printable(&region.end_key));
        }
        Ok(())
    }
}

fn check_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { bail!(error) }
}
