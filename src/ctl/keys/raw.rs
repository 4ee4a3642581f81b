//! The requests of the raw API.

use anyhow::Result;
use bytes::Bytes;
use proto::kvrpcpb::{RawDeleteRequest, RawGetRequest, RawPutRequest, RawScanRequest};

use super::client::{Client, Cursor, Page, check_error};
use crate::ctl::cluster::{Location, rpc_context};

impl Client<'_> {
    pub(super) async fn raw_get(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let get = async |Location { context, client, .. }| {
            let request = RawGetRequest { context, key: key.clone(), ..Default::default() };
            let mut response = client.raw_get(rpc_context(), &request).await?;
            Ok(response.region_error.take().map_or(Ok(response), Err))
        };
        let response = self.call(key, get).await?;
        check_error(response.error)?;
        Ok((!response.not_found).then_some(response.value))
    }

    pub(super) async fn raw_put(&self, key: &Bytes, value: Bytes) -> Result<()> {
        let put = async |Location { context, client, .. }| {
            let request = RawPutRequest { context, key: key.clone(), value: value.clone(), ..Default::default() };
            let response = client.raw_put(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.error), Err))
        };
        check_error(self.call(key, put).await?)
    }

    pub(super) async fn raw_delete(&self, key: &Bytes) -> Result<()> {
        let delete = async |Location { context, client, .. }| {
            let request = RawDeleteRequest { context, key: key.clone(), ..Default::default() };
            let response = client.raw_delete(rpc_context(), &request).await?;
            Ok(response.region_error.map_or(Ok(response.error), Err))
        };
        check_error(self.call(key, delete).await?)
    }

    pub(super) async fn raw_page(&self, cursor: &Cursor, limit: u32) -> Result<Page> {
        let scan = async |Location { context, client, region }| {
            let (start_key, end_key) = (cursor.start.clone(), cursor.end.clone());
            let request = RawScanRequest { context, start_key, end_key, limit, ..Default::default() };
            let response = client.raw_scan(rpc_context(), &request).await?;
            let page = Page { pairs: response.kvs, error: None, region_end: region.end_key };
            Ok(response.region_error.map_or(Ok(page), Err))
        };
        self.call_region(&cursor.region_key, scan).await
    }
}
