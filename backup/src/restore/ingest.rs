//! Loads one piece: in each of its regions, the replicas download the files, and the leader ingests them.

use std::cell::RefCell;

use bytes::Bytes;
use client::{Attempt, Backoff, Failure, Region};
use proto::backup::File;
use proto::import_sstpb::{self as pb, ImportSstClient, SstMeta};
use proto::kvrpcpb::Context;

use super::Run;
use super::download::new_uuid;
use super::placement::{Part, PlacedPiece};
use crate::Result;
use crate::cluster::call_context;
use base::KeyRange;

/// How often the same staged files are offered to a busy or new leader.
const INGEST_ATTEMPTS: usize = 10;

impl Run<'_> {
    /// Ingests the selected keys of `piece`, versioned ones at `ts`. Doing so twice is harmless.
    pub(super) async fn ingest(&self, piece: &PlacedPiece<'_>, ts: u64) -> Result<()> {
        if let Some(cf) = piece.further_cf {
            return Box::pin(self.put_pairs(cf, piece)).await;
        }
        for part in &piece.parts {
            self.ingest_part(&piece.files, part, ts).await?;
        }
        Ok(())
    }

    async fn ingest_part(&self, files: &[&File], part: &Part, ts: u64) -> Result<()> {
        // Retries keep the uuid, so that they do not pile up staged files.
        let uuid = RefCell::new(new_uuid()?);
        let load = async |region: &Region, keys: &KeyRange| {
            let sst = self.sst_meta(&uuid.borrow(), region, keys);
            let requests: Vec<_> = files.iter().map(|file| self.download_request(file, part, &sst, ts)).collect();
            let staged = self.stage(region, &requests).await?;
            self.ingest_staged(region, staged, &uuid).await
        };
        let visit = async |region: &Region, keys: &KeyRange| {
            // A store may have restarted: it then has no rate limit, and may be needed for a quorum.
            load(region, keys).await.inspect_err(|_| {
                self.limited_stores.borrow_mut().clear();
                self.unreachable_stores.borrow_mut().clear();
            })
        };
        let mut walk = self.cluster.walk("restore a range", self.scope.stored(&part.target));
        while walk.next(&visit).await?.is_some() {}
        Ok(())
    }

    async fn ingest_staged(&self, region: &Region, ssts: Vec<SstMeta>, uuid: &RefCell<Bytes>) -> Attempt<()> {
        if ssts.is_empty() {
            return Ok(());
        }
        let mut request = pb::MultiIngestRequest { context: None, ssts };
        let (mut leader, mut backoff, mut last_error) = (region.leader, Backoff::default(), None);
        for _ in 0..INGEST_ATTEMPTS {
            request.context = Some(Context { peer: Some(leader), ..self.cluster.context(region, b"") });
            let client = ImportSstClient::new(self.cluster.channel(leader.store_id).await?);
            last_error = client.multi_ingest(call_context(), &request).await?.error;
            let Some(error) = &last_error else { break };
            if error.stale_command.is_some() {
                // A replica has lost the files, and may have revoked their identity.
                uuid.replace(new_uuid().map_err(|error| Failure::Permanent(error.to_string()))?);
            }
            if error.not_leader.is_none() && error.server_is_busy.is_none() {
                break;
            }
            leader = error.not_leader.as_ref().and_then(|hint| hint.leader).unwrap_or(leader);
            backoff.wait().await;
        }
        client::check(last_error).map_err(|failure| failure.at(leader.store_id))
    }
}
