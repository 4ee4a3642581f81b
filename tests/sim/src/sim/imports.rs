//! Imports in the raw workload. A worker imports its own keys between its other operations, so the checks of its reads
//! cover the imported values too.
//!
//! Some imports are abandoned, sent twice at once, or not staged on one follower. During others, the first node's
//! staged files are corrupted. At the end, no staged file may remain.

use std::path::Path;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use proto::import_sstpb::SstMeta;
use shard::staging::ImportConfig;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::workload::{History, count};
use crate::client::{CallResult, Client, Outcome};

/// The staging directory of every node.
pub(super) const IMPORT_DIR: &str = "/node/import";

/// How long a node keeps staged files that are not ingested. Longer than a leader waits for the other replicas to
/// confirm that they have the files.
const ABANDON_AFTER: Duration = Duration::from_secs(60);

/// Draws whether small imports are replicated as ordinary writes (inline), and the SST size for other imports.
pub(super) fn draw_config(seed: u64) -> ImportConfig {
    let mut prng = Prng::new(base::hash::fold(seed, 0x1490));
    let (inline_bytes, sst_bytes) = ([0, 0, 500][prng.below(3) as usize], prng.range(100, 3000) as usize);
    // A simulated engine is always small, and its compaction also flushes it.
    let compact_below_bytes = if prng.one_in(4) { u64::MAX } else { 0 };
    ImportConfig {
        inline_bytes,
        sst_bytes,
        compact_below_bytes,
        abandon_after: ABANDON_AFTER,
        ..ImportConfig::default()
    }
}

/// Imports the sorted `pairs` that are in the same region as the first pair, and removes the rest from `pairs`. Returns
/// `None` if no ingest was sent.
///
/// # Panics
/// If an import succeeds by naming files that a replica does not have.
pub(super) async fn import(
    client: &Client,
    history: &History,
    prng: &mut Prng,
    pairs: &mut Vec<(Bytes, Bytes)>,
) -> Option<Outcome<()>> {
    let (region, leader) = client.import_route(&pairs.first()?.0).await?;
    pairs.retain(|(key, _)| base::keys::contains(&region.start_key, &region.end_key, key));
    let uuid = [prng.next_u64(), prng.next_u64()].map(u64::to_le_bytes).concat().into();
    let meta = SstMeta { uuid, region_id: region.id, region_epoch: region.region_epoch, ..Default::default() };
    // One import in ten is not staged on one follower.
    let skipped = region.peers.iter().find(|peer| **peer != leader).filter(|_| prng.one_in(10));
    let peers = region.peers.iter().filter(|peer| Some(*peer) != skipped);
    let staged = join_all(peers.map(|peer| client.stage(peer.store_id, &meta, pairs))).await;
    // One import in ten is abandoned after staging.
    let ssts = staged.into_iter().collect::<Result<Vec<_>, _>>().ok()?.pop().filter(|_| !prng.one_in(10))?;

    let (copies, corrupts) = (if prng.one_in(5) { 2 } else { 1 }, prng.one_in(4));
    let delay = Duration::from_micros(200 << prng.below(8));
    let corrupt = async {
        if corrupts {
            executor::sleep(delay).await;
            history.disks.corrupt_import_files();
        }
    };
    let (results, ()) = join(join_all((0..copies).map(|_| client.ingest(&region, leader, &ssts))), corrupt).await;
    let unknown_attempts = results.iter().filter(|result| matches!(result, CallResult::Unknown(_))).count() as u32;
    let result = results.into_iter().min_by_key(|result| *result != CallResult::Done(()))?;
    if result == CallResult::Done(()) {
        let bytes: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        let is_inline = history.imports.is_some_and(|config| bytes <= config.inline_bytes);
        assert!(is_inline || skipped.is_none(), "region {} ingested files that {skipped:?} lacks", region.id);
        count(&history.imported);
    }
    Some(Outcome { result, unknown_attempts })
}

impl Cluster {
    /// Waits until every node has deleted all its staged files.
    pub(super) fn wait_until_imports_are_collected(&self) {
        self.run_until_ok(ABANDON_AFTER + RECOVERY_LIMIT, |_| {
            let mut left = self.nodes.iter().flat_map(|node| node.engines.external_files(Path::new(IMPORT_DIR)));
            left.next().map_or(Ok(()), |file| Err(format!("the staged file {} remains", file.display())))
        });
    }
}
