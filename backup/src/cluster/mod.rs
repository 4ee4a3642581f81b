//! What backups and restores ask of PD and the stores.

pub(crate) mod claim;
mod contents;
pub(crate) mod gc;
pub(crate) mod guard;
pub(crate) mod raw;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use net::ChannelConfig;
use pd_client::PdClient;
use proto::kvrpcpb::ApiVersion;
use proto::rpc::CallContext;
use serde_json::Value;

use client::{Attempt, Client, Failure, Region, Timeouts};
pub(crate) use contents::Depth;

use crate::{Error, Result, Selection};
use base::KeyRange;

/// The time limit of a request that may read a whole region. Pings detect a dead store sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// The regions that a search or a copy reads at a time. Each keeps a thread of its node busy.
pub(crate) const REGIONS_IN_FLIGHT: usize = 8;

/// A connection to a cluster, bound to one core.
#[derive(derive_more::Deref, derive_more::From)]
pub struct Cluster(Client);

impl Cluster {
    /// Connects to PD through `endpoints`, and asks a store for its API version.
    ///
    /// # Errors
    /// PD has no leader, or no store responds within `retry_timeout`.
    pub async fn connect(endpoints: &[String], tls: Option<net::Tls>, retry_timeout: Duration) -> Result<Cluster> {
        let mut cluster = Cluster::connect_to_pd(endpoints, tls, retry_timeout).await?;
        cluster.0.api = cluster.retry("find the API version", async || cluster.find_api_version().await).await?;
        Ok(cluster)
    }

    /// Like [`connect`](Self::connect), for commands that read no keys and must work while the stores are down.
    pub async fn connect_to_pd(
        endpoints: &[String],
        tls: Option<net::Tls>,
        retry_timeout: Duration,
    ) -> Result<Cluster> {
        let config = ChannelConfig { tls, ..Default::default() };
        let pd = PdClient::connect(endpoints, config.clone()).await?;
        let timeouts = Timeouts { call: CALL_TIMEOUT, retry: retry_timeout };
        // Only this version has keyspaces, so assuming it overlooks none.
        Ok(Cluster(Client::new(pd, config, ApiVersion::V2, timeouts)))
    }

    pub(crate) async fn retry<T>(&self, action: &'static str, attempt: impl AsyncFn() -> Attempt<T>) -> Result<T> {
        Ok(self.0.retry(action, attempt).await?)
    }

    /// Returns the id of the selection's keyspace, if it names one.
    pub(crate) async fn keyspace(&self, selection: &Selection) -> Result<Option<u32>> {
        let Some(name) = &selection.keyspace else { return Ok(None) };
        if self.api != ApiVersion::V2 {
            return Err(Error::Invalid("--keyspace needs a cluster with storage.api-version = 2".into()));
        }
        self.retry("find the keyspace", async || Ok(Some(self.pd.keyspace_id(name).await?))).await
    }

    pub(crate) async fn log_task(&self) -> Result<Option<pd_client::LogTask>> {
        self.retry("read the log backup task", async || Ok(self.pd.log_task().await?)).await
    }

    /// Returns the task if it logs any key of `range`.
    pub(crate) async fn log_task_of(&self, range: &KeyRange) -> Result<Option<pd_client::LogTask>> {
        let overlaps = |(start, end): &(Bytes, Bytes)| base::keys::overlaps(start, end, &range.start, &range.end);
        Ok(self.log_task().await?.filter(|task| task.ranges.iter().any(overlaps)))
    }

    /// Calls PD's REST API once. `path` follows `/pd/api/v1/`, and a null `body` is not sent.
    pub(crate) async fn http(&self, method: &str, path: &str, body: &Value) -> Attempt<Value> {
        self.call_pd(method, &format!("/pd/api/v1/{path}"), body).await
    }

    /// Sends one HTTP request to PD's leader, and returns its JSON. A null `body` is not sent.
    pub async fn call_pd(&self, method: &str, path: &str, body: &Value) -> Attempt<Value> {
        let address = self.pd.leader_address().await?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let fetch = net::fetch(&address, self.config.tls.as_ref(), (method, path), body.as_bytes(), HTTP_TIMEOUT);
        let response = Box::pin(fetch).await.map_err(|error| Failure::Transient(error.to_string()))?;
        let cause = || format!("PD responded {}: {}", response.status, String::from_utf8_lossy(&response.body).trim());
        match response.status {
            200 => Ok(serde_json::from_slice(&response.body).unwrap_or_default()),
            500.. => Err(Failure::Transient(cause())),
            _ => Err(Failure::Permanent(cause())),
        }
    }

    /// Divides a range of stored keys at the bounds of its regions, which it looks up one by one.
    pub(crate) fn region_parts(&self, stored: KeyRange) -> impl Stream<Item = Result<KeyRange>> {
        stream::try_unfold(self.walk("list the regions", stored), |mut walk| async move {
            let part = walk.next(async |_: &Region, part: &KeyRange| Ok(part.clone())).await?;
            Ok::<_, Error>(part.map(|part| (part, walk)))
        })
    }

    /// Returns the number of regions that overlap a range of stored keys.
    pub async fn count_regions(&self, stored: &KeyRange) -> Result<u64> {
        let escape =
            |key: &Bytes| percent_encoding::percent_encode(key, percent_encoding::NON_ALPHANUMERIC).to_string();
        let path = format!("stats/region?start_key={}&end_key={}&count", escape(&stored.start), escape(&stored.end));
        let stats = self.retry("count the regions", async || self.http("GET", &path, &Value::Null).await).await?;
        Ok(stats["count"].as_u64().unwrap_or(0))
    }
}

/// Returns the context of a call to a store.
pub(crate) fn call_context() -> CallContext {
    CallContext::with_deadline(executor::now() + CALL_TIMEOUT)
}

/// Returns 16 bytes that no other call returns, in any process.
pub(crate) fn unique_id() -> Result<[u8; 16]> {
    Ok(external_storage::random_iv()?)
}
