//! Restores the raw keys of the lock CF and the write CF from pair files.
//!
//! They are written like those of any raw client, so a node refuses a key that would change a transaction's records.

use bytes::Bytes;
use client::{Attempt, Region};
use mvcc::Cf;
use pd_client::tikv_stores::is_tikv;
use prost::Message as _;

use super::Run;
use super::checksum::Comparison;
use super::placement::PlacedPiece;
use crate::cluster::raw::{Pair, RawCf};
use crate::{Error, Result, pairs};
use base::KeyRange;

/// The bytes of a request after its first pair.
const BATCH_BYTES: usize = 512 << 10;

impl Run<'_> {
    /// Fails if a TiKV store would get pairs. It takes them for the records of transactions, and exits on many of them.
    pub(super) async fn refuse_pairs_for_tikv(&self) -> Result<()> {
        let Some(cf) = self.pieces.iter().find_map(|piece| piece.further_cf) else { return Ok(()) };
        let stores = self.cluster.retry("list the stores", async || Ok(self.cluster.pd.stores().await?)).await?;
        let Some(store) = stores.iter().find(|store| is_tikv(store)) else { return Ok(()) };
        Err(Error::Invalid(format!(
            "the backup has raw keys in the column family {}, which could end the TiKV of store {}; restore into a \
             cluster with only Basalt nodes",
            cf.name(),
            store.id
        )))
    }

    /// Writes the selected keys of a piece of `cf`. Doing so twice is harmless.
    pub(super) async fn put_pairs(&self, cf: Cf, piece: &PlacedPiece<'_>) -> Result<()> {
        executor::sleep(self.pair_limiter.take(executor::now(), piece.files[0].size)).await;
        let raw = RawCf::new(self.cluster, cf);
        let put = async |region: &Region, batch: &[Pair]| raw.put(region, batch).await.map(|()| None);
        self.send_batches("restore raw keys", piece, put).await.map(drop)
    }

    /// Checks that each selected key of a piece of `cf` is stored or has expired.
    pub(super) async fn compare_pairs(&self, cf: Cf, piece: &PlacedPiece<'_>) -> Result<Comparison> {
        let raw = RawCf::new(self.cluster, cf);
        let compare = async |region: &Region, batch: &[Pair]| raw.first_differing(region, batch).await;
        let differing = self.send_batches("compare the restored keys", piece, compare).await?;
        Ok(differing.map_or(Comparison::Equal, |key| Comparison::Different(Error::KeyDiffers(key))))
    }

    /// Passes the selected pairs of `piece` to `send`, until that returns a key.
    async fn send_batches(
        &self,
        action: &'static str,
        piece: &PlacedPiece<'_>,
        send: impl AsyncFn(&Region, &[Pair]) -> Attempt<Option<Bytes>>,
    ) -> Result<Option<Bytes>> {
        let all = pairs::read(self.archive, piece.files[0]).await?;
        let visit = async |region: &Region, keys: &KeyRange| {
            for batch in batches(&all, keys) {
                if let Some(key) = send(region, batch).await? {
                    return Ok(Some(key));
                }
            }
            Ok(None)
        };
        for part in &piece.parts {
            let mut walk = self.cluster.walk(action, part.target.clone());
            while let Some(key) = walk.next(&visit).await? {
                if key.is_some() {
                    return Ok(key);
                }
            }
        }
        Ok(None)
    }
}

/// Divides those of the ascending pairs that are in `range` into requests.
fn batches<'a>(all: &'a [Pair], range: &KeyRange) -> Vec<&'a [Pair]> {
    let rest = &all[all.partition_point(|pair| pair.key < range.start)..];
    let inside = &rest[..rest.partition_point(|pair| range.end.is_empty() || pair.key < range.end)];
    let mut bytes = 0;
    let fits = |_: &Pair, next: &Pair| {
        bytes += next.encoded_len();
        let is_full = bytes > BATCH_BYTES;
        bytes = if is_full { 0 } else { bytes };
        !is_full
    };
    inside.chunk_by(fits).collect()
}
