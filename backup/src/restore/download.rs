//! Has the replicas of a region download the files of a piece.
//!
//! A follower that does not respond is left out, and later gets the data from a Raft snapshot. Any other failure of a
//! replica counts, because a store that cannot read the storage needs the user's attention.

use std::time::Duration;

use bytes::Bytes;
use client::{Attempt, Failure, Region};
use futures_util::future::try_join_all;
use proto::backup::File;
use proto::import_sstpb::{self as pb, DownloadRequest, ImportSstClient, SstMeta};
use proto::metapb::PeerRole;
use proto::rpc::{CallContext, Code, Status};

use super::Run;
use super::placement::Part;
use crate::cluster::{call_context, unique_id};
use crate::manifest::Piece;
use crate::{Mode, Result};
use base::KeyRange;

/// The time limit of a download, in addition to the time that the rate limit takes.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// How long a store that did not respond is left out, so that not every piece waits for its timeout.
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(30);
/// A store's words for a key that its API version does not allow.
const WRONG_KEY_MODE: &str = "mode does not match the API versions";

/// Returns a new identity for staged files.
pub(super) fn new_uuid() -> Result<Bytes> {
    Ok(Bytes::copy_from_slice(&unique_id()?))
}

impl Run<'_> {
    /// Describes the files that are staged for a range of stored keys in `region`.
    pub(super) fn sst_meta(&self, uuid: &Bytes, region: &Region, keys: &KeyRange) -> SstMeta {
        SstMeta {
            uuid: uuid.clone(),
            range: Some(pb::Range { start: keys.start.clone(), end: keys.end.clone() }),
            end_key_exclusive: !keys.end.is_empty(),
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            api_version: self.scope.api as i32,
            ..Default::default()
        }
    }

    pub(super) fn download_request(&self, file: &File, part: &Part, sst: &SstMeta, ts: u64) -> DownloadRequest {
        let sst =
            SstMeta { cf_name: file.cf.clone(), length: file.size, cipher_iv: file.cipher_iv.clone(), ..sst.clone() };
        // The memcomparable encoding keeps the first eight bytes, so a keyspace's prefix also starts its stored keys.
        let rule = pb::RewriteRule {
            old_key_prefix: part.old_prefix.clone(),
            new_key_prefix: part.new_prefix.clone(),
            new_timestamp: if self.scope.is_versioned() { ts } else { 0 },
            ..Default::default()
        };
        DownloadRequest {
            sst: Some(sst),
            name: file.name.clone(),
            rewrite_rule: Some(rule),
            storage_backend: Some(self.archive.backend.clone()),
            cipher_info: Some(self.archive.cipher_info.clone()),
            is_raw_kv: self.scope.mode == Mode::Raw,
            request_type: pb::DownloadRequestType::Legacy as i32,
            ..Default::default()
        }
    }

    pub(super) fn download_context(&self, request: &DownloadRequest) -> CallContext {
        // The downloads of all pieces in flight share the store's limit.
        let shared_bytes = request.sst.as_ref().map_or(0, |sst| sst.length).saturating_mul(2 * self.concurrency as u64);
        let limited = shared_bytes.checked_div(self.options.bytes_per_second).unwrap_or(0).min(u32::MAX.into());
        CallContext::with_deadline(executor::now() + DOWNLOAD_TIMEOUT + Duration::from_secs(limited))
    }

    /// Stages the files on the leader and on at least a quorum. Returns those that have keys in their range.
    pub(super) async fn stage(&self, region: &Region, requests: &[DownloadRequest]) -> Attempt<Vec<SstMeta>> {
        let stores = region.meta.peers.iter().map(|peer| peer.store_id);
        let stores = stores.filter(|store| *store == region.leader.store_id || !self.is_unreachable(*store)).collect();
        let (stores, _) = self.on_quorum(region, stores, async |store| self.prepare(store).await).await?;
        let download = async |store| try_join_all(requests.iter().map(|request| self.download(store, request))).await;
        let (stores, mut staged) = self.on_quorum(region, stores, download).await?;
        if stores.len() < region.meta.peers.len() {
            base::rare::reached("a restore leaves out a replica");
        }
        staged.dedup();
        if staged.len() > 1 {
            return Err(Failure::Unknown(format!("the replicas have read different keys from {}", requests[0].name)));
        }
        Ok(staged.into_iter().flatten().flatten().collect())
    }

    /// Returns whether the files of `piece` have a key in `range`. If their bounds do not tell, a store reads them.
    pub(super) async fn has_keys_in(&self, piece: &Piece<'_>, range: &KeyRange) -> Result<bool> {
        if range.covers(&piece.range) {
            return Ok(true);
        }
        let file = piece.files.iter().find(|file| file.cf == self.scope.mode.cf());
        let Some((file, part)) = file.zip(piece.range.intersect(range).map(Part::unchanged)) else { return Ok(false) };
        let uuid = new_uuid()?;
        let visit = async |region: &Region, keys: &KeyRange| {
            let request = self.download_request(file, &part, &self.sst_meta(&uuid, region, keys), 0);
            match self.download(region.leader.store_id, &request).await {
                Ok(staged) => Ok(staged.is_some()),
                Err(Failure::Unknown(message)) if message.contains(WRONG_KEY_MODE) => Ok(true),
                Err(failure) => Err(failure.at(region.leader.store_id)),
            }
        };
        let mut walk = self.cluster.walk("look for keys in the backup", self.scope.stored(&part.target));
        while let Some(has_keys) = walk.next(&visit).await? {
            if has_keys {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `stores` at once. Returns those that responded, and their results.
    async fn on_quorum<T>(
        &self,
        region: &Region,
        stores: Vec<u64>,
        call: impl AsyncFn(u64) -> Attempt<T>,
    ) -> Attempt<(Vec<u64>, Vec<T>)> {
        let try_store = async |store: u64| match call(store).await {
            Ok(value) => Ok(Some((store, value))),
            Err(Failure::Transient(_)) if store != region.leader.store_id && self.is_unreachable(store) => Ok(None),
            Err(failure) => Err(failure.at(store)),
        };
        let results = try_join_all(stores.into_iter().map(try_store)).await?;
        let (reached, values): (Vec<u64>, Vec<T>) = results.into_iter().flatten().unzip();
        // The leader has the last word, also during a joint configuration. This only saves useless downloads.
        let voters =
            region.meta.peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter));
        let (up, down): (Vec<u64>, Vec<u64>) =
            voters.map(|peer| peer.store_id).partition(|store| reached.contains(store));
        if up.len() <= down.len() {
            return Err(Failure::Transient(format!(
                "region {} has no quorum: stores {down:?} do not respond",
                region.meta.id
            )));
        }
        Ok((reached, values))
    }

    fn is_unreachable(&self, store: u64) -> bool {
        self.unreachable_stores
            .borrow()
            .get(&store)
            .is_some_and(|tried| executor::now().since(*tried) < UNREACHABLE_PAUSE)
    }

    /// Converts the status of a failed call, and records a store that did not respond.
    fn call_failed(&self, store: u64, status: Status) -> Failure {
        self.limited_stores.borrow_mut().remove(&store);
        if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) {
            self.unreachable_stores.borrow_mut().insert(store, executor::now());
            self.cluster.forget_addresses();
        }
        status.into()
    }

    /// Checks that a store is up, so that the other replicas do not download for nothing, and sets its rate limit.
    async fn prepare(&self, store: u64) -> Attempt<()> {
        let client = ImportSstClient::new(self.cluster.channel(store).await?);
        // Setting the limit restarts the token bucket of a store up to 0.3.0, so it is not repeated for each piece.
        let needs_limit = self.limited_stores.borrow_mut().insert(store);
        let response = if needs_limit {
            // Without a task ID, the limit replaces that of an interrupted run.
            let speed_limit = self.options.bytes_per_second;
            let request = pb::SetDownloadSpeedLimitRequest { speed_limit, ..Default::default() };
            client.set_download_speed_limit(call_context(), &request).await.map(drop)
        } else {
            client.get_mode(call_context(), &pb::GetModeRequest {}).await.map(drop)
        };
        response.map_err(|status| self.call_failed(store, status))
    }

    /// Returns the staged file with its first and last key, or `None` if it has no key in the range.
    async fn download(&self, store: u64, request: &DownloadRequest) -> Attempt<Option<SstMeta>> {
        let client = ImportSstClient::new(self.cluster.channel(store).await?);
        let response = client.download(self.download_context(request), request).await;
        let pb::DownloadResponse { error, is_empty, range, .. } =
            response.map_err(|status| self.call_failed(store, status))?;
        match error {
            None if is_empty => Ok(None),
            None => Ok(request.sst.clone().map(|sst| SstMeta { range, end_key_exclusive: false, ..sst })),
            Some(pb::Error { store_error: Some(error), .. }) => Err(error.into()),
            // TiKV's words for a region epoch that differs from the replica's.
            Some(pb::Error { message, .. }) if message.contains("RequestToo") => Err(Failure::Transient(message)),
            Some(pb::Error { message, .. }) => Err(Failure::Unknown(message)),
        }
    }
}
