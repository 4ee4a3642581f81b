//! The requests of the raw API.

use anyhow::Result;
use bytes::Bytes;
use proto::kvrpcpb::{Context, RawDeleteRequest, RawGetRequest, RawPutRequest, RawScanRequest};

use super::session::{Cursor, Page, Session, check_error};

impl Session {
    pub(super) async fn raw_get(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let response = self.send(key, RawGetRequest { key: key.clone(), ..Default::default() }).await?;
        check_error(response.error)?;
        Ok((!response.not_found).then_some(response.value))
    }

    pub(super) async fn raw_put(&self, key: &Bytes, value: Bytes) -> Result<()> {
        check_error(self.send(key, RawPutRequest { key: key.clone(), value, ..Default::default() }).await?.error)
    }

    pub(super) async fn raw_delete(&self, key: &Bytes) -> Result<()> {
        check_error(self.send(key, RawDeleteRequest { key: key.clone(), ..Default::default() }).await?.error)
    }

    pub(super) async fn raw_page(&self, cursor: &Cursor, limit: u32, context: Option<Context>) -> Result<Page> {
        let (start_key, end_key) = (cursor.start.clone(), cursor.end.clone());
        let request = RawScanRequest { context, start_key, end_key, limit, ..Default::default() };
        let (response, region_end) = self.send_at(&cursor.region_key, request).await?;
        Ok(Page { pairs: response.kvs, error: None, region_end })
    }
}
