//! What a store knows that the recovery of a lost PD needs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use base::{ShardId, keys};
use bytes::Bytes;
use engine::{Engine, Tier};
use executor::Class;
use futures_util::future::LocalBoxFuture;
use mvcc::txn::{Lock, TimeStamp, WriteRecord, key};
use mvcc::{Cf, ReadError};
use pd_client::Watermarks;
use proto::metapb;
use raftlog::LogConfig;
use serde::{Deserialize, Serialize};
use shard::{ApiMode, OpenError};

use crate::ident::api_name;
use crate::pd::watermarks;
use crate::{EngineSource, NodeError, NodeIdent, shard_dir};

/// One store's knowledge of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSurvey {
    /// The cluster id.
    pub cluster_id: u64,
    /// The store id.
    pub store_id: u64,
    /// The highest values that the store has seen or holds, without margins.
    pub watermarks: Watermarks,
    /// The stores on which its regions have peers.
    pub stores: BTreeSet<u64>,
    /// The most peers that one of its regions has.
    pub replicas_max: usize,
    /// The wall clock of a running node, when it responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
}

impl StoreSurvey {
    /// Surveys a running node with these regions.
    pub(crate) async fn of_running<'a>(
        data_dir: &Path,
        ident: &NodeIdent,
        regions: impl Iterator<Item = &'a metapb::Region>,
    ) -> StoreSurvey {
        let mut survey = StoreSurvey::new(ident, watermarks::load(data_dir, ident.cluster_id).await);
        regions.for_each(|region| survey.add_region(ident, region));
        StoreSurvey { now_ms: Some(executor::unix_time().millis()), ..survey }
    }

    /// Surveys the data directory of a stopped node. Without saved watermarks, this scans all keys for timestamps.
    ///
    /// # Errors
    /// [`NodeError`] if a shard cannot be read, the directory is in use, or no node has ever used it.
    pub fn of_stopped<'a>(
        data_dir: &'a Path,
        source: Arc<dyn EngineSource>,
        log: &'a LogConfig,
    ) -> LocalBoxFuture<'a, Result<StoreSurvey, NodeError>> {
        Box::pin(async move {
            let (ident, _lock) = crate::log_repair::lock_stopped_node(data_dir, &source, log).await?;
            let saved = watermarks::load(data_dir, ident.cluster_id).await;
            let mut survey = StoreSurvey::new(&ident, saved);
            for shard in (0..ident.shards).map(ShardId) {
                let failed = |why| OpenError::Engine { shard, why };
                let (source, dir) = (source.clone(), shard_dir(data_dir, shard));
                let (engine_dir, snap_dir) = (dir.join("engine"), dir.join("snap"));
                let log_dir = ident.shard_log_dir(data_dir, shard);
                let open = move || source.open(shard, &engine_dir);
                let engine = executor::blocking(Class::Background, open).await.map_err(failed)?;
                let (store, log) = (ident.store_id.into(), ident.log_config(shard, log));
                let regions = shard::replay_offline(shard, store, &engine, &log_dir, &snap_dir, log).await?;
                regions.iter().for_each(|region| survey.add_region(&ident, region));
                let is_v2 = is_v2(&ident);
                let finish = move || {
                    let newest = if saved.is_some() { Ok(0) } else { newest_timestamp_ms(&engine, is_v2) };
                    engine.close().map_err(|error| error.to_string())?;
                    newest.map_err(|error| error.to_string())
                };
                let timestamp_ms = executor::blocking(Class::Background, finish).await.map_err(failed)?;
                survey.watermarks.timestamp_ms = survey.watermarks.timestamp_ms.max(timestamp_ms);
            }
            Ok(survey)
        })
    }

    fn new(ident: &NodeIdent, saved: Option<Watermarks>) -> StoreSurvey {
        let now_ms = executor::unix_time().millis();
        let mut watermarks = saved.unwrap_or_default().aged(now_ms).at_least(now_ms);
        watermarks.id = watermarks.id.max(ident.store_id);
        StoreSurvey { cluster_id: ident.cluster_id, store_id: ident.store_id, watermarks, ..StoreSurvey::default() }
    }

    fn add_region(&mut self, ident: &NodeIdent, region: &metapb::Region) {
        let marks = &mut self.watermarks;
        marks.id = region.peers.iter().map(|peer| peer.id.max(peer.store_id)).fold(marks.id.max(region.id), u64::max);
        if let [_, high, middle, low, ..] = region.start_key[..]
            && is_v2(ident)
            && base::keyspace::is_bound(&region.start_key)
        {
            marks.keyspace_id = marks.keyspace_id.max(u32::from_be_bytes([0, high, middle, low]).into());
        }
        self.stores.extend(region.peers.iter().map(|peer| peer.store_id));
        self.replicas_max = self.replicas_max.max(region.peers.len());
    }
}

fn is_v2(ident: &NodeIdent) -> bool {
    ident.api == api_name(ApiMode::V2)
}

/// Returns the physical part of the newest stored timestamp. Cost: reads the lock and write CFs, and raw API V2 data.
fn newest_timestamp_ms(engine: &Engine, is_v2: bool) -> Result<u64, ReadError> {
    let snapshot = engine.snapshot();
    let all = engine::data_range(b"", b"");
    let raw = is_v2.then(|| (Cf::Default, engine::data_range(b"r", b"s")));
    let mut newest = 0;
    for (cf, (lower, upper)) in [(Cf::Lock, all.clone()), (Cf::Write, all)].into_iter().chain(raw) {
        let mut iter = snapshot.iter(cf, &lower, &upper, Tier::Disk, false);
        let mut entry = iter.first()?;
        while let Some((key, value)) = entry {
            newest = newest.max(timestamp_of(cf, key, value).map_or(0, TimeStamp::millis));
            entry = iter.next()?;
        }
    }
    Ok(newest)
}

/// Returns the timestamp of a stored pair, or `None` for a pair of raw API V1, which can be in any CF.
fn timestamp_of(cf: Cf, key: &[u8], value: &[u8]) -> Option<TimeStamp> {
    let key = keys::origin_key(key)?;
    if cf == Cf::Lock {
        key::decode(key).ok()?;
        return Some(Lock::decode(&Bytes::copy_from_slice(value)).ok()?.start_ts);
    }
    let (encoded, timestamp) = key::split(key).ok()?;
    key::decode(encoded).ok()?;
    (cf == Cf::Default || WriteRecord::decode(&Bytes::copy_from_slice(value)).is_ok()).then_some(timestamp)
}
