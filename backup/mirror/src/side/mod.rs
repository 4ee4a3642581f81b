//! One cluster of a mirror.

mod gc;
mod probe;
mod record;
mod regions;

use std::cell::Cell;
use std::time::Duration;

use backup::Cluster;
use base::Instant;
use client::{Attempt, Client, PageLimit, Timeouts};
use net::ChannelConfig;
use pd_client::{MirrorPeer, PdClient, tikv_stores};
use proto::kvrpcpb::ApiVersion;
use proto::rpc::CallContext;

use crate::{Error, Result};
pub(crate) use probe::OWN_SOURCE;
pub(crate) use record::PROMOTION_GAP;
pub(crate) use regions::Lanes;
use regions::RegionCache;

/// The time limit of a request, none of which reads more than some megabytes.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A search for raw keys that takes longer is announced.
const SILENT_SEARCH: Duration = Duration::from_secs(5);

/// A connection to a cluster, bound to one core. It is displayed as the addresses of its PD.
#[derive(derive_more::Deref, derive_more::Display)]
#[display("{endpoints}")]
pub struct Side {
    #[deref]
    cluster: Cluster,
    /// Whether its stores run TiKV.
    pub is_tikv: bool,
    endpoints: String,
    regions: RegionCache,
    /// For TiKV's scans.
    pub(crate) scan_limit: PageLimit,
    /// When a file last took longer than a call may. It outlasts a session.
    pub(crate) slow_ingest_at: Cell<Option<Instant>>,
}

impl Side {
    /// Connects to PD through `endpoints`, and asks a store for its API version.
    ///
    /// # Errors
    /// PD has no leader, or no store responds within `retry_timeout`.
    pub async fn connect(endpoints: &[String], tls: Option<net::Tls>, retry_timeout: Duration) -> Result<Side> {
        let mut client = Side::client(endpoints, tls, retry_timeout).await?;
        let api = client.retry("find the API version", async || client.find_api_version().await).await;
        client.api = api.map_err(|error| failed(endpoints, error))?;
        Side::of(client, endpoints).await
    }

    /// Like [`connect`](Self::connect), for [`Pair::read`](crate::Pair::read) alone. It works while the stores are down.
    pub async fn connect_to_pd(endpoints: &[String], tls: Option<net::Tls>, retry_timeout: Duration) -> Result<Side> {
        Side::of(Side::client(endpoints, tls, retry_timeout).await?, endpoints).await
    }

    async fn client(endpoints: &[String], tls: Option<net::Tls>, retry: Duration) -> Result<Client> {
        let config = ChannelConfig { tls, ..Default::default() };
        let connecting = Box::pin(PdClient::connect(endpoints, config.clone()));
        // With more time, its own error says why.
        let connected = executor::timeout(if retry < CALL_TIMEOUT { retry } else { 2 * retry }, connecting).await;
        let pd = connected
            .map_err(|_| failed(endpoints, "its PD does not respond"))?
            .map_err(|error| failed(endpoints, error))?;
        Ok(Client::new(pd, config, ApiVersion::V2, Timeouts { call: CALL_TIMEOUT, retry }))
    }

    /// Takes a client that knows the API version.
    pub async fn of(client: Client, endpoints: &[String]) -> Result<Side> {
        let stores = client.retry("list the stores", async || Ok(client.pd.stores().await?)).await;
        Ok(Side {
            is_tikv: stores.map_err(|error| failed(endpoints, error))?.iter().any(tikv_stores::is_tikv),
            cluster: client.into(),
            endpoints: endpoints.join(","),
            regions: RegionCache::default(),
            scan_limit: PageLimit::default(),
            slow_ingest_at: Cell::new(None),
        })
    }

    /// Names this cluster in an error.
    pub(crate) fn error(&self, cause: impl std::fmt::Display) -> Error {
        Error::Cluster { pd: self.endpoints.clone(), cause: cause.to_string() }
    }

    /// Repeats `attempt` as [`Client::retry`] does.
    pub(crate) async fn retry<T>(&self, action: &'static str, attempt: impl AsyncFn() -> Attempt<T>) -> Result<T> {
        Client::retry(self, action, attempt).await.map_err(|error| self.error(error))
    }

    /// Returns a new timestamp.
    pub async fn timestamp(&self) -> Result<u64> {
        Client::timestamp(self).await.map_err(|error| self.error(error))
    }

    pub(crate) fn call_context(&self) -> CallContext {
        CallContext::with_deadline(executor::now() + self.timeouts.call)
    }

    pub(crate) fn as_peer(&self) -> MirrorPeer {
        MirrorPeer { cluster_id: self.pd.cluster_id(), endpoints: self.endpoints.clone() }
    }

    /// Returns whether a user key is raw.
    pub(crate) fn is_raw(&self, key: &[u8]) -> bool {
        self.api == ApiVersion::V2 && key.starts_with(b"r")
    }

    pub(crate) async fn data_stores(&self) -> Result<Vec<u64>> {
        Client::data_stores(self).await.map_err(|error| self.error(error))
    }

    /// Returns whether PD acts on the mirror's record. The stock PD only stores it.
    pub(crate) async fn has_mirror_pd(&self) -> Result<bool> {
        let get = async || self.call_pd("GET", "/pd/api/v1/status", &serde_json::Value::Null).await;
        Ok(self.retry("read PD's status", get).await?["basalt_supported_level"].as_u64()
            >= Some(proto::Level::V0_4.0.into()))
    }

    /// Returns the revision of the mark that an unsafe recovery has left, if there is one.
    pub(crate) async fn loss(&self) -> Result<Option<i64>> {
        self.retry("look for an unsafe recovery", async || Ok(self.pd.mirror_loss().await?)).await
    }

    pub(crate) async fn remove_loss(&self, revision: i64) -> Result<()> {
        self.retry("remove the mark of a recovery", async || Ok(self.pd.remove_mirror_loss(revision).await?)).await
    }

    /// Refuses a cluster with raw keys of API V1, which no mirror can follow.
    pub(crate) async fn check_no_raw_v1_keys(&self, progress: &dyn backup::Progress) -> Result<()> {
        let has_any = match self.api {
            ApiVersion::V1 => {
                let mut search = Box::pin(self.has_raw_v1_keys());
                let found = match executor::timeout(SILENT_SEARCH, &mut search).await {
                    Ok(found) => found,
                    Err(_) => {
                        progress.note(&format!("reading all of {self} to rule out raw keys, which API V1 hides"));
                        search.await
                    }
                };
                found.map_err(|error| self.error(error))?
            }
            api => api == ApiVersion::V1ttl,
        };
        if has_any {
            return Err(Error::Refused(format!(
                "{self} has raw keys of API V1, which have no change feed; stop their writers, and use `basalt mirror copy`"
            )));
        }
        Ok(())
    }

    /// Refuses a change that would leave the cluster's log backup without some of its versions.
    pub(crate) async fn check_no_log_backup(&self) -> Result<()> {
        match self.retry("read the log backup task", async || Ok(self.pd.log_task().await?)).await? {
            None => Ok(()),
            Some(_) => Err(Error::Refused(format!(
                "{self} has a log backup, which cannot follow this change; stop it first, and start a new one afterwards"
            ))),
        }
    }
}

fn failed(endpoints: &[String], cause: impl std::fmt::Display) -> Error {
    Error::Cluster { pd: endpoints.join(","), cause: cause.to_string() }
}
