//! Loads one piece: in each of its regions, every replica downloads the files, and the leader ingests them.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::try_join_all;
use proto::backup::File;
use proto::import_sstpb::{self as pb, ImportSstClient, SstMeta};
use proto::kvrpcpb::Context;
use proto::rpc::CallContext;

use super::Run;
use crate::Result;
use crate::cluster::retry::{self, Attempt, Backoff, Failure};
use crate::cluster::{Region, call_context, unique_id};
use crate::manifest::Piece;
use crate::range::KeyRange;

/// The time limit of a download, in addition to the time that the rate limit takes.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// How often the same staged files are offered to a busy or new leader.
const INGEST_ATTEMPTS: usize = 10;

impl Run<'_> {
    /// Ingests the selected keys of `piece`, versioned ones at `ts`. Doing so twice is harmless.
    pub(super) async fn ingest(&self, piece: &Piece<'_>, ts: u64) -> Result<()> {
        let Some(range) = piece.range.intersect(&self.scope.range) else { return Ok(()) };
        // Retries keep the uuid, so that they do not pile up staged files.
        let uuid = RefCell::new(Bytes::copy_from_slice(&unique_id()?));
        let load = async |region: &Region, part: &KeyRange| {
            try_join_all(region.meta.peers.iter().map(|peer| self.prepare(peer.store_id))).await?;
            let sst = SstMeta {
                uuid: uuid.borrow().clone(),
                range: Some(pb::Range { start: part.start.clone(), end: part.end.clone() }),
                end_key_exclusive: !part.end.is_empty(),
                region_id: region.meta.id,
                region_epoch: region.meta.region_epoch,
                api_version: self.scope.api as i32,
                ..Default::default()
            };
            let staged = try_join_all(piece.files.iter().map(|file| self.stage(region, file, &sst, ts))).await?;
            self.ingest_staged(region, staged.into_iter().flatten().collect(), &uuid).await
        };
        let visit = async |region: &Region, part: &KeyRange| {
            // A store may have restarted, and lost its limit.
            load(region, part).await.inspect_err(|_| self.limited_stores.borrow_mut().clear())
        };
        let mut walk = self.cluster.walk("restore a range", self.scope.stored(&range));
        while walk.next(&visit).await?.is_some() {}
        Ok(())
    }

    /// Checks that a store is up, so that the other replicas do not download for nothing, and sets its rate limit.
    async fn prepare(&self, store: u64) -> Attempt<()> {
        let client = ImportSstClient::new(self.cluster.channel(store).await?);
        // Setting the limit restarts the store's token bucket, so it is not repeated for each piece.
        let needs_limit = self.limited_stores.borrow_mut().insert(store);
        let response = if needs_limit {
            let request = pb::SetDownloadSpeedLimitRequest { speed_limit: self.options.bytes_per_second };
            client.set_download_speed_limit(call_context(), &request).await.map(drop)
        } else {
            client.get_mode(call_context(), &pb::GetModeRequest {}).await.map(drop)
        };
        response.map_err(|status| Failure::from(status).at(store))
    }

    /// Has every replica download a file. Returns what they have staged, or `None` if the file has no keys in range.
    async fn stage(&self, region: &Region, file: &File, sst: &SstMeta, ts: u64) -> Attempt<Option<SstMeta>> {
        let sst =
            SstMeta { cf_name: file.cf.clone(), length: file.size, cipher_iv: file.cipher_iv.clone(), ..sst.clone() };
        let new_timestamp = if self.scope.is_versioned() { ts } else { 0 };
        let request = pb::DownloadRequest {
            sst: Some(sst.clone()),
            name: file.name.clone(),
            rewrite_rule: Some(pb::RewriteRule { new_timestamp, ..Default::default() }),
            storage_backend: Some(self.archive.backend.clone()),
            cipher_info: Some(self.archive.cipher_info.clone()),
            is_raw_kv: self.scope.mode == crate::Mode::Raw,
            request_type: pb::DownloadRequestType::Legacy as i32,
            ..Default::default()
        };
        // The downloads of all pieces in flight share the store's limit.
        let shared_bytes = file.size.saturating_mul(2 * self.concurrency as u64);
        let limited = shared_bytes.checked_div(self.options.bytes_per_second).unwrap_or(0).min(u32::MAX.into());
        let timeout = DOWNLOAD_TIMEOUT + Duration::from_secs(limited);
        let download = |store| self.download(store, &request, timeout).map_err(move |failure| failure.at(store));
        let mut ranges = try_join_all(region.meta.peers.iter().map(|peer| download(peer.store_id))).await?;
        ranges.dedup();
        if ranges.len() > 1 {
            return Err(Failure::Unknown(format!("the replicas have read different keys from {}", file.name)));
        }
        Ok(ranges.pop().flatten().map(|range| SstMeta { range: Some(range), end_key_exclusive: false, ..sst }))
    }

    /// Returns the first and the last staged key.
    async fn download(
        &self,
        store: u64,
        request: &pb::DownloadRequest,
        timeout: Duration,
    ) -> Attempt<Option<pb::Range>> {
        let client = ImportSstClient::new(self.cluster.channel(store).await?);
        let response = client.download(CallContext::with_deadline(executor::now() + timeout), request).await?;
        match response.error {
            None if response.is_empty => Ok(None),
            None => Ok(Some(response.range.unwrap_or_default())),
            Some(pb::Error { store_error: Some(error), .. }) => Err(error.into()),
            // TiKV's words for a region epoch that differs from the replica's.
            Some(pb::Error { message, .. }) if message.contains("RequestToo") => Err(Failure::Transient(message)),
            Some(pb::Error { message, .. }) => Err(Failure::Unknown(message)),
        }
    }

    async fn ingest_staged(&self, region: &Region, ssts: Vec<SstMeta>, uuid: &RefCell<Bytes>) -> Attempt<()> {
        if ssts.is_empty() {
            return Ok(());
        }
        let mut request = pb::MultiIngestRequest { context: None, ssts };
        let (mut leader, mut backoff, mut last_error) = (region.leader, Backoff::new(), None);
        for _ in 0..INGEST_ATTEMPTS {
            request.context = Some(Context { peer: Some(leader), ..self.cluster.context(region, b"") });
            let client = ImportSstClient::new(self.cluster.channel(leader.store_id).await?);
            last_error = client.multi_ingest(call_context(), &request).await?.error;
            let Some(error) = &last_error else { break };
            if error.stale_command.is_some() {
                // A replica has lost the files, and may have revoked their identity.
                let renewed = unique_id().map_err(|error| Failure::Permanent(error.to_string()))?;
                uuid.replace(Bytes::copy_from_slice(&renewed));
            }
            if error.not_leader.is_none() && error.server_is_busy.is_none() {
                break;
            }
            leader = error.not_leader.as_ref().and_then(|hint| hint.leader).unwrap_or(leader);
            backoff.wait().await;
        }
        retry::check(last_error).map_err(|failure| failure.at(leader.store_id))
    }
}
