//! Raw keys, through the protocol of any client.

use anyhow::{Result, bail};
use base::codec::{decode_memcomparable, memcomparable};
use proto::kvrpcpb;

use super::cluster::{Cluster, call, printable};

impl Cluster {
    pub(super) async fn get(&self, key: &[u8]) -> Result<()> {
        let answer = self
            .retry(key, |place| async move {
                let request = kvrpcpb::RawGetRequest {
                    context: Some(place.context),
                    key: key.to_vec().into(),
                    ..Default::default()
                };
                let answer = place.client.raw_get(call(), &request).await?;
                Ok(answer.region_error.clone().map_or(Ok(answer), Err))
            })
            .await?;
        refuse(answer.error)?;
        if answer.not_found {
            bail!("not found");
        }
        println!("{}", printable(&answer.value));
        Ok(())
    }

    pub(super) async fn put(&self, key: &[u8], value: Vec<u8>) -> Result<()> {
        let value = bytes::Bytes::from(value);
        let answer = self
            .retry(key, |place| {
                let value = value.clone();
                async move {
                    let request = kvrpcpb::RawPutRequest {
                        context: Some(place.context),
                        key: key.to_vec().into(),
                        value,
                        ..Default::default()
                    };
                    let answer = place.client.raw_put(call(), &request).await?;
                    Ok(answer.region_error.clone().map_or(Ok(answer), Err))
                }
            })
            .await?;
        refuse(answer.error)
    }

    pub(super) async fn delete(&self, key: &[u8]) -> Result<()> {
        let answer = self
            .retry(key, |place| async move {
                let request = kvrpcpb::RawDeleteRequest {
                    context: Some(place.context),
                    key: key.to_vec().into(),
                    ..Default::default()
                };
                let answer = place.client.raw_delete(call(), &request).await?;
                Ok(answer.region_error.clone().map_or(Ok(answer), Err))
            })
            .await?;
        refuse(answer.error)
    }

    pub(super) async fn scan(&self, mut start: Vec<u8>, end: &[u8], limit: u32) -> Result<()> {
        let mut left = limit;
        while left > 0 {
            let from = start.clone();
            let (pairs, region_end) = self
                .retry(&start, |place| {
                    let from = from.clone();
                    async move {
                        let request = kvrpcpb::RawScanRequest {
                            context: Some(place.context),
                            start_key: from.into(),
                            end_key: end.to_vec().into(),
                            limit: left,
                            ..Default::default()
                        };
                        let answer = place.client.raw_scan(call(), &request).await?;
                        Ok(answer.region_error.clone().map_or(Ok((answer.kvs, place.region.end_key)), Err))
                    }
                })
                .await?;
            for pair in pairs {
                println!("{}\t{}", printable(&pair.key), printable(&pair.value));
                left = left.saturating_sub(1);
            }
            if region_end.is_empty() || (!end.is_empty() && &region_end[..] >= end) {
                break;
            }
            start = region_end.to_vec();
        }
        Ok(())
    }

    /// Whether the region of `key` begins with a plain key, which only raw API V1 clients write, or has one as a bound.
    async fn has_plain_keys(&self, key: &[u8]) -> Result<bool> {
        self.retry(key, |place| async move {
            let request = kvrpcpb::RawScanRequest {
                context: Some(place.context),
                start_key: place.region.start_key.clone(),
                limit: 1,
                key_only: true,
                ..Default::default()
            };
            let answer = place.client.raw_scan(call(), &request).await?;
            // API V2 refuses this scan with a pair that has no key.
            let keys = answer.kvs.iter().map(|pair| &pair.key).chain([&place.region.start_key, &place.region.end_key]);
            let is_plain = keys.filter(|key| !key.is_empty()).any(|key| decode_memcomparable(key).is_err());
            Ok(answer.region_error.map_or(Ok(is_plain), Err))
        })
        .await
    }

    /// An encoded bound suits every client, but does not sort among plain keys where `key` does.
    pub(super) async fn split(&self, key: &[u8], raw: bool) -> Result<()> {
        let is_raw_kv = raw || self.has_plain_keys(key).await?;
        let bound = if is_raw_kv { key.to_vec() } else { memcomparable(key) };
        let regions = self
            .retry(&bound, |place| async move {
                let request = kvrpcpb::SplitRegionRequest {
                    context: Some(place.context),
                    split_keys: vec![key.to_vec().into()],
                    is_raw_kv,
                    ..Default::default()
                };
                let answer = place.client.split_region(call(), &request).await?;
                Ok(answer.region_error.map_or(Ok(answer.regions), Err))
            })
            .await?;
        for region in regions {
            println!("{}  {} .. {}", region.id, printable(&region.start_key), printable(&region.end_key));
        }
        Ok(())
    }
}

fn refuse(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { bail!(error) }
}
