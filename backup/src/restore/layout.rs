//! Prepares the regions and the stores for ingestion.

use std::time::Duration;

use bytes::Bytes;
use client::{Attempt, Backoff};
use futures_util::future::join_all;
use proto::import_sstpb::{self as pb, ImportSstClient};
use proto::kvrpcpb::SplitRegionRequest;
use serde_json::{Value, json};

use super::{PAUSE_TTL, Run};
use crate::cluster::call_context;
use crate::cluster::guard::tidy;
use crate::{Mode, Result, Unit};
use base::KeyRange;

/// The most keys in one split request.
const SPLIT_KEYS_MAX: usize = 128;
/// The most regions that are split off before they are scattered. Until then they are all on the same stores.
const ROUND_REGIONS_MAX: usize = 4096;
/// The most regions in one scatter request.
const SCATTER_REGIONS_MAX: usize = 256;
/// How long the restore waits for a scattering operator. Ingestion follows a region that is still moving.
const SCATTER_WAIT: Duration = Duration::from_secs(30);

impl Run<'_> {
    /// Stops merges and balancing in the range for [`PAUSE_TTL`], and puts the stores into import mode.
    pub(super) async fn pause(&self) -> Result<()> {
        let KeyRange { start, end } = self.scope.stored(&self.scope.range);
        let rule = json!({
            "id": self.rule_id(),
            "labels": [{ "key": "schedule", "value": "deny", "ttl": format!("{}s", PAUSE_TTL.as_secs()) }],
            "rule_type": "key-range",
            "data": [{ "start_key": hex::encode(start), "end_key": hex::encode(end) }],
        });
        let post = async || self.cluster.http("POST", "config/region-label/rule", &rule).await;
        self.cluster.retry("pause scheduling", post).await?;
        self.switch_stores(pb::SwitchMode::Import).await
    }

    /// Reverses [`pause`](Self::pause), as far as PD and the stores respond.
    pub(super) async fn unpause(&self) {
        let path = format!("config/region-label/rule/{}", self.rule_id());
        tidy(self.cluster.http("DELETE", &path, &Value::Null)).await;
        tidy(self.switch_stores(pb::SwitchMode::Normal)).await;
    }

    fn rule_id(&self) -> String {
        format!("basalt-restore-{}", self.id)
    }

    /// Skips the stores that do not respond. Import mode only saves time, and ends by itself.
    async fn switch_stores(&self, mode: pb::SwitchMode) -> Result<()> {
        let switch = async |store| -> Attempt<()> {
            let client = ImportSstClient::new(self.cluster.channel(store).await?);
            client
                .switch_mode(call_context(), &pb::SwitchModeRequest { mode: mode as i32, ranges: Vec::new() })
                .await?;
            if mode == pb::SwitchMode::Normal && self.options.bytes_per_second != 0 {
                client.set_download_speed_limit(call_context(), &Default::default()).await?;
            }
            Ok(())
        };
        join_all(self.cluster.data_stores().await?.into_iter().map(|store| tidy(switch(store)))).await;
        Ok(())
    }

    /// Gives each piece of SSTs its own region, splits at `more` keys, and spreads the regions while they are empty.
    pub(super) async fn split_and_scatter(&self, more: &[Bytes]) -> Result<()> {
        let ingested = self.pieces.iter().filter(|piece| piece.further_cf.is_none());
        let starts = ingested.map(|piece| &piece.parts[0].target.start).chain(more);
        let mut keys: Vec<Bytes> = starts.filter(|start| **start > self.scope.range.start).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        for round in keys.chunks(ROUND_REGIONS_MAX) {
            self.split_and_scatter_at(round).await?;
        }
        Ok(())
    }

    async fn split_and_scatter_at(&self, keys: &[Bytes]) -> Result<()> {
        self.progress.start("splitting", keys.len() as u64, Unit::Regions);
        let (mut rest, mut created) = (keys, Vec::new());
        while !rest.is_empty() {
            let (taken, regions) = self.cluster.retry("split a region", async || self.split(rest).await).await?;
            created.extend(regions);
            rest = &rest[taken..];
            self.progress.advance(taken as u64);
        }
        created.sort_unstable();
        created.dedup();
        self.progress.start("scattering", created.len() as u64, Unit::Regions);
        for regions in created.chunks(SCATTER_REGIONS_MAX) {
            if let Err(error) = self.scatter(regions).await {
                self.progress.note(&format!("warning: failed to scatter regions, so PD balances them later: {error}"));
            }
            self.progress.advance(regions.len() as u64);
        }
        Ok(())
    }

    /// Splits the region of the first key at the first few keys. Returns their number, and the resulting regions.
    async fn split(&self, keys: &[Bytes]) -> Attempt<(usize, Vec<u64>)> {
        let stored = |key: &Bytes| self.scope.stored(&KeyRange { start: key.clone(), end: Bytes::new() }).start;
        let region = self.cluster.locate(&stored(&keys[0])).await?;
        let KeyRange { start, end } = &region.range;
        let is_inside = |key: &&Bytes| stored(key) > *start && base::keys::contains(start, end, &stored(key));
        let split_keys: Vec<Bytes> = keys.iter().take(SPLIT_KEYS_MAX).take_while(is_inside).cloned().collect();
        if split_keys.is_empty() {
            return Ok((1, Vec::new()));
        }
        let (context, is_raw_kv) = (Some(self.cluster.context(&region, &keys[0])), self.scope.mode == Mode::Raw);
        let request = SplitRegionRequest { context, split_keys, is_raw_kv, ..Default::default() };
        let response = self.cluster.leader_of(&region).await?.split_region(call_context(), &request).await?;
        match client::check(response.region_error) {
            // The store may refuse a bound, for example a plain key among transactional data. Ingestion needs none.
            Ok(()) | Err(client::Failure::Unknown(_)) => {
                Ok((request.split_keys.len(), response.regions.iter().map(|region| region.id).collect()))
            }
            Err(failure) => Err(failure),
        }
    }

    async fn scatter(&self, regions: &[u64]) -> Result<()> {
        let (pd, deadline) = (&self.cluster.pd, executor::now() + SCATTER_WAIT);
        pd.scatter_regions(regions.to_vec(), &self.rule_id()).await?;
        let wait = async |region: &u64| {
            let mut backoff = Backoff::default();
            while executor::now() < deadline && pd.has_operator(*region).await? {
                backoff.wait().await;
            }
            Ok(())
        };
        join_all(regions.iter().map(wait)).await.into_iter().collect()
    }
}
