//! The RPCs that import pairs. Unlike other calls they are not retried, because import tools restart the whole
//! import after an error.

use bytes::Bytes;
use proto::import_sstpb::{self as pb, ImportSstClient, SstMeta, raw_write_request, write_request};
use proto::rpc::Status;
use proto::{kvrpcpb, metapb};

use super::store::Transport;
use super::{CallResult, Client, call_context, maybe_cancel};

/// Pairs per message of a stream.
const BATCH_PAIRS: usize = 3;

/// A client that cancels requests cancels one ingest in this many. Ingests are few, and have many steps.
const CANCEL_INGEST_ONE_IN: u64 = 2;

/// What imported pairs become.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ImportKind {
    /// Raw values. Only API V2 uses the timestamp.
    Raw {
        ts: u64,
        ttl: u64,
    },
    Txn {
        commit_ts: u64,
    },
}

impl Client {
    /// Returns PD's region for `key`, and its leader.
    pub(crate) async fn import_route(&self, key: &[u8]) -> Option<(metapb::Region, metapb::Peer)> {
        let (region, leader_store) = self.pd.region(key).await.ok()?;
        let leader = *region.peers.iter().find(|peer| peer.store_id == leader_store)?;
        Some((region, leader))
    }

    /// Sends the sorted `pairs` to `store`, which stages them in files for a later ingest. Returns the files' metadata.
    pub(crate) async fn stage(
        &self,
        store: u64,
        meta: &SstMeta,
        pairs: &[(Bytes, Bytes)],
    ) -> Result<Vec<SstMeta>, Status> {
        self.stage_as(ImportKind::Raw { ts: 0, ttl: 0 }, store, meta, pairs).await
    }

    /// Like [`Client::stage`], for any kind of data. The keys include their keyspace.
    pub(crate) async fn stage_as(
        &self,
        kind: ImportKind,
        store: u64,
        meta: &SstMeta,
        pairs: &[(Bytes, Bytes)],
    ) -> Result<Vec<SstMeta>, Status> {
        let (importer, cx) = (self.importer(store).await?, call_context(self.timeout.get()));
        let pair = |(key, value): &(Bytes, Bytes)| pb::Pair { key: key.clone(), value: value.clone(), op: 0 };
        let batches = pairs.chunks(BATCH_PAIRS).map(|pairs| pairs.iter().map(pair).collect::<Vec<_>>());
        match kind {
            ImportKind::Raw { ts, ttl } => {
                use raw_write_request::Chunk;
                let (requests, response) = importer.raw_write(cx).await?;
                let batches = batches.map(|pairs| Chunk::Batch(pb::RawWriteBatch { pairs, ts, ttl }));
                for chunk in std::iter::once(Chunk::Meta(meta.clone())).chain(batches) {
                    requests.send(&pb::RawWriteRequest { chunk: Some(chunk), context: None }).await?;
                }
                requests.close();
                Ok(response.one().await?.metas)
            }
            ImportKind::Txn { commit_ts } => {
                use write_request::Chunk;
                let (requests, response) = importer.write(cx).await?;
                let batches = batches.map(|pairs| Chunk::Batch(pb::WriteBatch { pairs, commit_ts }));
                for chunk in std::iter::once(Chunk::Meta(meta.clone())).chain(batches) {
                    requests.send(&pb::WriteRequest { chunk: Some(chunk), context: None }).await?;
                }
                requests.close();
                Ok(response.one().await?.metas)
            }
        }
    }

    /// Has `leader` ingest `ssts`.
    pub(crate) async fn ingest(
        &self,
        region: &metapb::Region,
        leader: metapb::Peer,
        ssts: &[SstMeta],
    ) -> CallResult<()> {
        let (region_id, region_epoch) = (region.id, region.region_epoch);
        let context = Some(kvrpcpb::Context { region_id, region_epoch, peer: Some(leader), ..Default::default() });
        let request = pb::MultiIngestRequest { context, ssts: ssts.to_vec() };
        let response = match self.importer(leader.store_id).await {
            Ok(importer) => {
                let response = importer.multi_ingest(call_context(self.timeout.get()), &request);
                maybe_cancel(self.cancel_one_in.min(CANCEL_INGEST_ONE_IN), response).await
            }
            Err(status) => return CallResult::Rejected(status.message),
        };
        match response {
            Ok(response) => response.error.map_or(CallResult::Done(()), |error| CallResult::Rejected(error.message)),
            Err(status) => CallResult::Unknown(status.message),
        }
    }

    pub(crate) async fn importer(&self, store: u64) -> Result<ImportSstClient<Transport>, Status> {
        Ok(ImportSstClient::new(Transport::new(self.store(store).await?)))
    }
}
