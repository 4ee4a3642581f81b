//! Imports in the raw workload. A worker imports its own keys between its other operations, so the checks of its reads
//! cover the imported values too.
//!
//! Some imports are abandoned, sent twice at once, or not staged on some followers. During others, the first node's
//! staged files are corrupted. At the end, no staged file may remain.

use std::path::Path;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use proto::import_sstpb::SstMeta;
use proto::metapb::{Peer, PeerRole};
use shard::staging::ImportConfig;

use super::Feature;
use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::workload::{History, count};
use crate::client::{CallResult, Client, ImportKind, Outcome};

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
/// If an import succeeds by naming files that no quorum has.
pub(super) async fn import(
    client: &Client,
    history: &History,
    prng: &mut Prng,
    kind: ImportKind,
    pairs: &mut Vec<(Bytes, Bytes)>,
) -> Option<Outcome<()>> {
    let (codec, is_raw) = (client.codec, matches!(kind, ImportKind::Raw { .. }));
    let region_key = |key: &Bytes| if is_raw { codec.region_key(key) } else { base::codec::memcomparable(key) };
    let (region, leader) = client.import_route(&region_key(&pairs.first()?.0)).await?;
    pairs.retain(|(key, _)| base::keys::contains(&region.start_key, &region.end_key, &region_key(key)));
    let request_key = |key: &Bytes| if is_raw { codec.request_key(key) } else { key.clone() };
    let pairs: &Vec<_> = &pairs.iter().map(|(key, value)| (request_key(key), value.clone())).collect();
    let uuid = [prng.next_u64(), prng.next_u64()].map(u64::to_le_bytes).concat().into();
    let meta = SstMeta {
        uuid,
        region_id: region.id,
        region_epoch: region.region_epoch,
        api_version: codec.api_version(),
        ..Default::default()
    };
    // One import in five is not staged on one or two followers.
    let mut peers = region.peers.clone();
    prng.shuffle(&mut peers);
    peers.sort_by_key(|peer| *peer != leader);
    let skipped = if prng.one_in(5) { prng.range(1, 3) as usize } else { 0 };
    // A replica without the files needs a snapshot, which it cannot get if the others are corrupt.
    if !history.plan.has(Feature::SstCorruption) {
        peers.truncate(peers.len().saturating_sub(skipped).max(1));
    }
    let staged = join_all(peers.iter().map(|peer| client.stage_as(kind, peer.store_id, &meta, pairs))).await;
    // One import in ten is abandoned after staging.
    let ssts = staged.into_iter().collect::<Result<Vec<_>, _>>().ok()?.pop().filter(|_| !prng.one_in(10))?;

    let (copies, corrupts) = (if prng.one_in(5) { 2 } else { 1 }, prng.one_in(4));
    let delay = Duration::from_micros(200 << prng.below(8));
    let corrupt = async {
        // Other corruption could hit the only replicas that have the files, and an odd replica sends no snapshot.
        if corrupts && !history.plan.has(Feature::OddReplica) && !history.plan.has(Feature::SstCorruption) {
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
        let votes = |peers: &[Peer]| {
            peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter)).count()
        };
        assert!(
            is_inline || 2 * votes(&peers) > votes(&region.peers),
            "{region:?} ingested files that only {peers:?} have"
        );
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
