//! Adds the pages of a first copy as files, which spares the standby its Raft log and its memtables.

use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Failure};
use futures_util::future::try_join_all;
use proto::basalt::{MirrorClient, MirrorRequest};
use proto::import_sstpb::{self as pb, SstMeta};

use super::{Page, Writer};
use crate::Result;

/// Rows of less than this share of a file are written instead. Each file costs every replica a few syncs.
const SMALL_FILE_DIVISOR: u64 = 64;
/// After a file has timed out, the copy writes rows for this many timeouts. The file still pauses its region, so the
/// session may fail, and the next one would send the same file again.
const TIMEOUTS_WITHOUT_FILES: u32 = 20;

impl Writer<'_> {
    /// Adds consecutive pages that were read at `ts`.
    pub(crate) async fn add(&self, pages: &[Page], ts: u64) -> Result<()> {
        let bytes: u64 = pages.iter().map(|page| page.bytes).sum();
        let mut rows = pages.iter().flat_map(|page| &page.encoded).cloned();
        let (Some(first), last) = (rows.next(), rows.next_back()) else { return Ok(()) };
        let (started, timeout) = (executor::now(), self.side.timeouts.call);
        let is_slow = self.side.slow_ingest_at.get().is_some_and(|at| started < at + timeout * TIMEOUTS_WITHOUT_FILES);
        if !self.side.is_tikv && !is_slow && bytes >= self.options.file_bytes as u64 / SMALL_FILE_DIVISOR {
            let ends = self.side.decode(&[first.clone(), last.unwrap_or(first)])?;
            match Box::pin(self.ingest(pages, KeyRange::new(&ends[0].key, &ends[1].key), ts)).await {
                Ok(()) => return Ok(()),
                // Writes follow a region that changes, and need only a quorum.
                Err(failure) => tracing::debug!(?failure, "failed to ingest a file; writing its rows"),
            }
            if executor::now().since(started) >= timeout {
                self.side.slow_ingest_at.set(Some(executor::now()));
            }
        }
        for page in pages {
            self.write_as_of(self.side.decode(&page.encoded)?, ts).await?;
        }
        Ok(())
    }

    /// `keys` has the first and the last key.
    async fn ingest(&self, pages: &[Page], keys: KeyRange, ts: u64) -> Attempt<()> {
        let (side, stored) = (self.side, keys.encode());
        let region = side.locate(&stored.start).await?;
        if !base::keys::contains(&region.range.start, &region.range.end, &stored.end) {
            return Err(Failure::Transient("the rows are in several regions".into()));
        }
        let meta = SstMeta {
            uuid: executor::with_rng(|rng| [rng.next_u64(), rng.next_u64()]).map(u64::to_be_bytes).concat().into(),
            range: Some(pb::Range { start: stored.start, end: stored.end }),
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            api_version: side.api.into(),
            ..Default::default()
        };
        let stage = async |store| -> Attempt<Vec<SstMeta>> {
            let (requests, response) = MirrorClient::new(side.channel(store).await?).stage(side.call_context()).await?;
            let mut all = pages.iter().flat_map(|page| &page.encoded).cloned().peekable();
            while all.peek().is_some() {
                let mut bytes = 0;
                let mut fits = |row: &Bytes| {
                    bytes += row.len();
                    bytes == row.len() || bytes <= self.options.page_bytes
                };
                let rows = std::iter::from_fn(|| all.next_if(&mut fits)).collect();
                requests.send(&MirrorRequest { rows, ssts: vec![meta.clone()], ..Default::default() }).await?;
            }
            requests.close();
            Ok(response.one().await?.ssts)
        };
        let staged = try_join_all(region.meta.peers.iter().map(|peer| stage(peer.store_id))).await?;
        let request = MirrorRequest { ssts: staged.into_iter().next().unwrap_or_default(), ..self.request(ts, &[]) };
        side.call_leader((&region, keys), request, async |node, cx, request| node.ingest(cx, request).await)
            .await
            .map(drop)
    }
}
