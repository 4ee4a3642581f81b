//! The RPCs that import raw pairs. Unlike other calls they are not retried, because import tools restart the whole
//! import after an error.

use bytes::Bytes;
use proto::import_sstpb::raw_write_request::Chunk;
use proto::import_sstpb::{self as pb, ImportSstClient, SstMeta};
use proto::rpc::Status;
use proto::{kvrpcpb, metapb};

use super::store::Transport;
use super::{CallResult, Client, call_context};

/// Pairs per message of a stream.
const BATCH_PAIRS: usize = 3;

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
        let (requests, response) = self.importer(store).await?.raw_write(call_context(self.timeout.get())).await?;
        let pair = |(key, value): &(Bytes, Bytes)| pb::Pair { key: key.clone(), value: value.clone(), op: 0 };
        let batch = |pairs: &[_]| pb::RawWriteBatch { pairs: pairs.iter().map(pair).collect(), ..Default::default() };
        for chunk in
            std::iter::once(Chunk::Meta(meta.clone())).chain(pairs.chunks(BATCH_PAIRS).map(batch).map(Chunk::Batch))
        {
            requests.send(&pb::RawWriteRequest { chunk: Some(chunk), context: None }).await?;
        }
        requests.close();
        Ok(response.one().await?.metas)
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
            Ok(importer) => importer.multi_ingest(call_context(self.timeout.get()), &request).await,
            Err(status) => return CallResult::Rejected(status.message),
        };
        match response {
            Ok(response) => response.error.map_or(CallResult::Done(()), |error| CallResult::Rejected(error.message)),
            Err(status) => CallResult::Unknown(status.message),
        }
    }

    async fn importer(&self, store: u64) -> Result<ImportSstClient<Transport>, Status> {
        Ok(ImportSstClient::new(Transport::new(self.store(store).await?)))
    }
}
