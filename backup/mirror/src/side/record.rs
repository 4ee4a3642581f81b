//! Changes a cluster's record, and has its stores act on it.

use std::cell::RefCell;
use std::time::Duration;

use base::KeyRange;
use base::KeySet;
use client::{Attempt, Backoff, Failure};
use futures_util::future::join_all;
use pd_client::{MirrorGap, MirrorRecord, tikv_stores};
use proto::basalt::{MirrorClient, MirrorRequest, MirrorResponse};
use proto::kvrpcpb::Context;

use super::Side;
use crate::{Error, Result, keys};

/// The prefix of the names of the gaps that a promotion records.
pub(crate) const PROMOTION_GAP: &str = "promotion-";
/// A node's lease on a record, and a margin for the rates of clocks.
const LEASE: Duration = Duration::from_millis(3300);
/// How long a store may take to confirm a role that needs all of them.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

impl Side {
    /// Returns the record; the default if there is none.
    pub async fn record(&self) -> Result<MirrorRecord> {
        self.retry("read the mirror's record", async || Ok(self.pd.mirror_record().await?.unwrap_or_default())).await
    }

    /// Returns the user keys that a promotion could not take back to its frontier, until the former primary has followed.
    pub(crate) async fn changed_at_promotion(&self) -> Result<Vec<KeyRange>> {
        let (_, gaps) = self.retry("read the gaps", async || Ok(self.pd.mirror_record_and_gaps().await?)).await?;
        let is_of_promotion = |gap: &&MirrorGap| gap.is_named(PROMOTION_GAP);
        Ok(KeySet::union(gaps.iter().filter(is_of_promotion).filter_map(keys::of_gap)))
    }

    /// Stores `change` of the record, for as long as that has the generation of `seen`. Returns the stored record.
    ///
    /// # Errors
    /// [`Error::Superseded`] if it has another, or is older than `seen`, as in a cluster that was restored from a copy.
    pub(crate) async fn update(
        &self,
        seen: &MirrorRecord,
        change: impl Fn(MirrorRecord) -> MirrorRecord,
    ) -> Result<MirrorRecord> {
        let (known, sent) = (RefCell::new(Some(seen.clone())), RefCell::new(None));
        let identity =
            |record: &MirrorRecord| (record.generation, record.role, record.next_role, record.epoch, record.runner);
        let attempt = async || loop {
            let current = match known.take() {
                Some(known) => known,
                None => self.pd.mirror_record().await?.unwrap_or_default(),
            };
            if current.generation != seen.generation {
                // An earlier attempt may have succeeded without a response.
                return Ok((*sent.borrow() == Some(identity(&current))).then_some(current));
            } else if current.revision < seen.revision {
                return Ok(None);
            }
            let changed = MirrorRecord { revision: current.revision, ..change(current) };
            sent.replace(Some(identity(&changed)));
            if let Some(revision) = self.pd.swap_mirror_record(&changed).await? {
                return Ok(Some(MirrorRecord { revision, ..changed }));
            }
        };
        self.retry("change the mirror's record", attempt).await?.ok_or(Error::Superseded)
    }

    /// Returns once no store acts on an earlier record than the stored `record`, and their earlier writes have ended.
    /// Returns the highest timestamp that those may have used.
    ///
    /// A node that was open has no lease, so with [`awaits_stores`](MirrorRecord::awaits_stores) each must respond.
    pub(crate) async fn announce(&self, record: &MirrorRecord) -> Result<u64> {
        let limit = if record.awaits_stores { CONFIRMATION_TIMEOUT } else { LEASE };
        let mut max_ts = 0;
        for (store, outcome) in self.reload_all(record, limit).await? {
            match outcome {
                Ok(response) => max_ts = max_ts.max(response.max_ts),
                Err(cause) if record.awaits_stores => {
                    return Err(self.error(format!(
                        "store {store} has not confirmed the cluster's role, and so may accept writes: {cause}; start it or \
                         remove it, or name it with --stopped-store if its process is certainly not running"
                    )));
                }
                Err(_) => {}
            }
        }
        Ok(max_ts)
    }

    /// Has the stores read the record now. Returns what each has responded within `limit`.
    pub(crate) async fn reload_all(
        &self,
        record: &MirrorRecord,
        limit: Duration,
    ) -> Result<Vec<(u64, Result<MirrorResponse, String>)>> {
        let mut stores = if self.is_tikv { Vec::new() } else { self.data_stores().await? };
        stores.retain(|store| !(record.awaits_stores && record.stopped_stores.contains(store)));
        let confirm = async |store| {
            let (cause, mut backoff) = (RefCell::new("it does not respond".to_owned()), Backoff::default());
            let attempts = async {
                loop {
                    match self.reload(store, record.generation).await {
                        Ok(response) => return response,
                        Err(Failure::Transient(why) | Failure::Unknown(why) | Failure::Permanent(why)) => {
                            cause.replace(why)
                        }
                    };
                    self.forget_addresses();
                    backoff.wait().await;
                }
            };
            let outcome = executor::timeout(limit, Box::pin(attempts)).await;
            (store, outcome.map_err(|_| cause.take()))
        };
        Ok(join_all(stores.into_iter().map(confirm)).await)
    }

    /// Returns the `raft-entry-max-size` of each Basalt node that responds; 0 for one of release 0.4.0.
    pub(crate) async fn entry_limits(&self) -> Result<Vec<u64>> {
        let responses = self.reload_all(&MirrorRecord::default(), LEASE).await?;
        Ok(responses.into_iter().filter_map(|(_, response)| Some(response.ok()?.entry_bytes_max)).collect())
    }

    /// Returns the highest `raft-entry-max-size` that a store reports.
    pub(crate) async fn entry_bytes_max(&self) -> Result<Option<u64>> {
        let mut limits = self.entry_limits().await?;
        let stores = self.retry("list the stores", async || Ok(self.pd.stores().await?)).await?;
        let of_tikv = async |store| {
            let size = tikv_stores::entry_size_limit(store, self.config.tls.as_ref()).await.ok()?;
            parse_size::Config::new().with_binary().parse_size(size).ok()
        };
        limits.extend(
            join_all(stores.iter().filter(|store| tikv_stores::is_tikv(store)).map(of_tikv)).await.iter().flatten(),
        );
        Ok(limits.into_iter().max().filter(|bytes| *bytes > 0))
    }

    async fn reload(&self, store: u64, generation: u64) -> Attempt<MirrorResponse> {
        let context = Some(Context { cluster_id: self.pd.cluster_id(), ..Default::default() });
        let node = MirrorClient::new(self.channel(store).await?);
        let response = node.reload(self.call_context(), &MirrorRequest { context, ..Default::default() }).await?;
        let is_current = response.generation >= generation;
        if is_current { Ok(response) } else { Err(Failure::Transient("it has read an older record".into())) }
    }
}
