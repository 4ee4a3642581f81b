//! `basalt.Restore/CheckRaw`: compares a raw backup file with a region, key by key.
//!
//! A checksum cannot tell a key that has expired from one that was lost. The region's leader therefore reads the file
//! again, and looks up each key that has not expired by its own clock.

use std::rc::Rc;

use bytes::Bytes;
use mvcc::raw::{RawMode, RawValue};
use proto::basalt::{Restore, WriteRowsRequest};
use proto::import_sstpb::{DownloadRequest, IngestResponse, SstMeta};
use proto::kvrpcpb::{Context, KvPair, RawBatchGetRequest, RawBatchGetResponse, RawScanResponse};
use proto::rpc::{self, CallContext, Status};
use proto::shallow::tag;
use shard::staging::{ImportConfig, StagingError};

use crate::TikvService;
use crate::import::download::{Entries, with_file};
use crate::import::stage::{Stager, invalid};
use crate::import::{Importer, apply};

/// The bytes of the file that are in memory at a time.
const STEP_BYTES: usize = 256 << 10;
/// The keys of one lookup, during which the region's core serves no other request.
const LOOKUP_KEYS: usize = 128;

/// A user key and its value.
type Pair = (Bytes, RawValue);

/// One core's instance of `basalt.Restore`.
pub(super) struct Checker {
    importer: Rc<Importer>,
    service: Rc<TikvService>,
}

impl Restore for Checker {
    async fn check_raw(&self, _: CallContext, request: DownloadRequest) -> Result<RawScanResponse, Status> {
        let context = request.context.clone().unwrap_or_default();
        let check = async |stager, _: &SstMeta, entries| self.check_file(&context, stager, entries).await;
        Box::pin(with_file(&self.importer, &request, check)).await
    }

    async fn write_rows(&self, _: CallContext, request: WriteRowsRequest) -> Result<IngestResponse, Status> {
        apply::write_rows(&self.importer, request).await
    }
}

impl Checker {
    pub(super) fn new(service: &Rc<TikvService>, config: ImportConfig) -> Checker {
        Checker { importer: Importer::new(service, config), service: service.clone() }
    }

    async fn check_file(
        &self,
        context: &Context,
        mut stager: Stager,
        entries: Entries,
    ) -> Result<RawScanResponse, Status> {
        let (mode, mut unfinished) = (crate::raw::mode_of(self.service.host.node.api), Some(entries));
        while let Some(entries) = unfinished {
            let pairs;
            (stager, (pairs, unfinished)) = stager.run_with(move |_| read_pairs(mode, entries)).await?;
            for pairs in pairs.chunks(LOOKUP_KEYS) {
                if let Some(failure) = self.check_pairs(context, pairs).await? {
                    return Ok(failure);
                }
                executor::yield_now().await;
            }
        }
        Ok(RawScanResponse::default())
    }

    /// Returns the response, unless the region has all the pairs that are alive.
    async fn check_pairs(&self, context: &Context, pairs: &[Pair]) -> Result<Option<RawScanResponse>, Status> {
        let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
        let request = RawBatchGetRequest { context: Some(context.clone()), keys, ..Default::default() };
        let (request, origin) = (rpc::encode(&request), shard::Origin::default());
        let lookup = self.service.call(tag::RAW_BATCH_GET, request, executor::now(), None, origin);
        let RawBatchGetResponse { region_error, pairs: found } = rpc::decode(Box::pin(lookup).await?)?;
        if region_error.is_some() {
            return Ok(Some(RawScanResponse { region_error, kvs: Vec::new() }));
        }
        if let Some(error) = found.iter().find_map(|pair| pair.error.as_ref()) {
            return Err(Status::unknown(error.abort.clone()));
        }
        // A key that is alive after the lookup was alive during it.
        let now = crate::request::ttl_time(&self.service.host).map_or(0, |now| now.latest);
        let mut found = found.into_iter().peekable();
        let differing = pairs.iter().find(|(key, expected)| {
            let stored = found.next_if(|pair| pair.key == *key);
            expected.is_alive(now) && stored.is_none_or(|pair| pair.value != expected.value)
        });
        let pair = differing.map(|(key, _)| KvPair { key: key.clone(), ..Default::default() });
        Ok(pair.map(|pair| RawScanResponse { region_error: None, kvs: vec![pair] }))
    }
}

/// Returns the next pairs, and the rest of the file. Blocks.
fn read_pairs(mode: RawMode, mut entries: Entries) -> Result<(Vec<Pair>, Option<Entries>), StagingError> {
    let mut pairs = Vec::new();
    let has_more = entries.step(STEP_BYTES, |key, value| {
        let decoded = mode.decode_key(key).zip(mode.decode_value(Bytes::copy_from_slice(value)).ok());
        let (key, value) = decoded.ok_or_else(|| invalid("an entry is not a raw pair of this store's API version"))?;
        pairs.push((Bytes::from(key.into_owned()), value));
        Ok(())
    })?;
    Ok((pairs, has_more.then_some(entries)))
}
