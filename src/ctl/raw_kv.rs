//! The raw KV commands and `ctl split`.

use anyhow::{Result, bail};
use base::codec::{decode_memcomparable, memcomparable};
use proto::kvrpcpb;

use super::cluster::{Cluster, printable, rpc_context};

impl Cluster {
    pub(super) async fn get(&self, key: &[u8]) -> Result<()> {
        let response = self
            .retry(key, |location| async move {
                let request = kvrpcpb::RawGetRequest {
                    context: Some(location.context),
                    key: key.to_vec().into(),
                    ..Default::default()
                };
                let response = location.client.raw_get(rpc_context(), &request).await?;
                Ok(response.region_error.clone().map_or(Ok(response), Err))
            })
            .await?;
        check_error(response.error)?;
        if response.not_found {
            bail!("not found");
        }
        println!("{}", printable(&response.value));
        Ok(())
    }

    pub(super) async fn put(&self, key: &[u8], value: Vec<u8>) -> Result<()> {
        let value = bytes::Bytes::from(value);
        let response = self
            .retry(key, |location| {
                let value = value.clone();
                async move {
                    let request = kvrpcpb::RawPutRequest {
                        context: Some(location.context),
                        key: key.to_vec().into(),
                        value,
                        ..Default::default()
                    };
                    let response = location.client.raw_put(rpc_context(), &request).await?;
                    Ok(response.region_error.clone().map_or(Ok(response), Err))
                }
            })
            .await?;
        check_error(response.error)
    }

    pub(super) async fn delete(&self, key: &[u8]) -> Result<()> {
        let response = self
            .retry(key, |location| async move {
                let request = kvrpcpb::RawDeleteRequest {
                    context: Some(location.context),
                    key: key.to_vec().into(),
                    ..Default::default()
                };
                let response = location.client.raw_delete(rpc_context(), &request).await?;
                Ok(response.region_error.clone().map_or(Ok(response), Err))
            })
            .await?;
        check_error(response.error)
    }

    pub(super) async fn scan(&self, mut start: Vec<u8>, end: &[u8], limit: u32) -> Result<()> {
        let mut remaining = limit;
        while remaining > 0 {
            let from = start.clone();
            let (pairs, region_end) = self
                .retry(&start, |location| {
                    let from = from.clone();
                    async move {
                        let request = kvrpcpb::RawScanRequest {
                            context: Some(location.context),
                            start_key: from.into(),
                            end_key: end.to_vec().into(),
                            limit: remaining,
                            ..Default::default()
                        };
                        let response = location.client.raw_scan(rpc_context(), &request).await?;
                        Ok(response.region_error.clone().map_or(Ok((response.kvs, location.region.end_key)), Err))
                    }
                })
                .await?;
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
        self.retry(key, |location| async move {
            let request = kvrpcpb::RawScanRequest {
                context: Some(location.context),
                start_key: location.region.start_key.clone(),
                limit: 1,
                key_only: true,
                ..Default::default()
            };
            let response = location.client.raw_scan(rpc_context(), &request).await?;
            // API V2 rejects this scan with a pair that has an empty key.
            let keys =
                response.kvs.iter().map(|pair| &pair.key).chain([&location.region.start_key, &location.region.end_key]);
            let is_unencoded = keys.filter(|key| !key.is_empty()).any(|key| decode_memcomparable(key).is_err());
            Ok(response.region_error.map_or(Ok(is_unencoded), Err))
        })
        .await
    }

    /// Splits at `key`. Every client accepts an encoded boundary, but among unencoded keys it sorts differently from
    /// `key`.
    pub(super) async fn split(&self, key: &[u8], raw: bool) -> Result<()> {
        let is_raw_kv = raw || self.has_unencoded_keys(key).await?;
        let boundary = if is_raw_kv { key.to_vec() } else { memcomparable(key) };
        let regions = self
            .retry(&boundary, |location| async move {
                let request = kvrpcpb::SplitRegionRequest {
                    context: Some(location.context),
                    split_keys: vec![key.to_vec().into()],
                    is_raw_kv,
                    ..Default::default()
                };
                let response = location.client.split_region(rpc_context(), &request).await?;
                Ok(response.region_error.map_or(Ok(response.regions), Err))
            })
            .await?;
        for region in regions {
            println!("{}  {} .. {}", region.id, printable(&region.start_key), printable(&region.end_key));
        }
        Ok(())
    }
}

fn check_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { bail!(error) }
}
