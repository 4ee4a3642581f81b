//! A minimal cluster client: finds the PD leader, locates keys and retries region errors.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use net::HttpResponse;
use proto::{kvrpcpb, metapb, pdpb, rpc, tikvpb};
use serde_json::Value;

use super::pd_api::PdRequest;

/// Attempts before a region error or a lost connection is reported.
const ATTEMPTS: u32 = 10;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Cluster {
    pub(super) pd: pdpb::PdClient<net::Channel>,
    /// URL of the PD leader, `http(s)://host:port`.
    pd_url: String,
    pub(super) cluster_id: u64,
    pub(super) channels: net::ChannelConfig,
}

/// The region of a key, and a client for the store of its leader.
pub(super) struct Location {
    pub(super) context: Option<kvrpcpb::Context>,
    pub(super) region: metapb::Region,
    pub(super) client: tikvpb::TikvClient<net::Channel>,
}

/// The outcome of one RPC: a failed call, a region error or a response.
type Attempt<T> = Result<Result<T, proto::errorpb::Error>, rpc::Status>;

pub(super) fn rpc_context() -> rpc::CallContext {
    rpc::CallContext::with_deadline(executor::now() + RPC_TIMEOUT)
}

/// Escapes all bytes that are not printable ASCII.
pub(super) fn printable(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

impl Cluster {
    /// Connects to the PD leader, which it learns from the first of `addresses` that responds.
    pub(super) async fn connect(addresses: &[String], tls: Option<net::Tls>) -> Result<Cluster> {
        let channels = net::ChannelConfig { tls, ..Default::default() };
        let mut last_error = anyhow!("no PD address was given; set --pd");
        for address in addresses {
            let client = pdpb::PdClient::new(net::Channel::new(address.clone(), channels.clone()));
            let members = match client.get_members(rpc_context(), &pdpb::GetMembersRequest::default()).await {
                Ok(members) => members,
                Err(status) => {
                    last_error = anyhow!(status).context(format!("failed to connect to PD at {address}"));
                    continue;
                }
            };
            let cluster_id = members.header.map_or(0, |header| header.cluster_id);
            let leader = members.leader.and_then(|leader| leader.client_urls.first().cloned());
            let (pd, pd_url) = match leader {
                Some(url) => (pdpb::PdClient::new(net::Channel::new(url.clone(), channels.clone())), url),
                None => (client, address.clone()),
            };
            return Ok(Cluster { pd, pd_url, cluster_id, channels });
        }
        Err(last_error)
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id, ..Default::default() })
    }

    /// Sends a request to PD's HTTP API and returns the response body.
    ///
    /// # Errors
    /// PD is unreachable or rejects the request. The error then carries PD's message.
    pub(super) async fn http(&self, request: &PdRequest) -> Result<Value> {
        let body = request.body.as_ref().map(Value::to_string).unwrap_or_default();
        let path = format!("/pd/api/v1{}", request.path);
        let request_line = (request.method, path.as_str());
        let HttpResponse { status, body, .. } =
            net::fetch(&self.pd_url, self.channels.tls.as_ref(), request_line, body.as_bytes(), RPC_TIMEOUT).await?;
        let value = serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).trim().into());
        if status == 200 {
            return Ok(value);
        }
        let message = value.as_str().map_or_else(|| value.to_string(), str::to_string);
        ensure!(!message.is_empty(), "PD responded with HTTP status {status}");
        bail!(message)
    }

    async fn locate(&self, key: &[u8]) -> Result<Location> {
        let request =
            pdpb::GetRegionRequest { header: self.header(), region_key: key.to_vec().into(), ..Default::default() };
        let response = self.pd.get_region(rpc_context(), &request).await?;
        let region = response.region.context("PD has no region for this key yet")?;
        let leader = response.leader.context("the region has no leader yet")?;
        let request = pdpb::GetStoreRequest { header: self.header(), store_id: leader.store_id };
        let store =
            self.pd.get_store(rpc_context(), &request).await?.store.context("PD does not know the leader's store")?;
        let context = kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Default::default()
        };
        let channel = net::Channel::new(store.address, self.channels.clone());
        Ok(Location { context: Some(context), region, client: tikvpb::TikvClient::new(channel) })
    }

    /// Locates `key` and calls `attempt`. Retries with backoff after a region error or a failed RPC.
    pub(super) async fn retry<T>(&self, key: &[u8], attempt: impl AsyncFn(Location) -> Attempt<T>) -> Result<T> {
        let mut last_error = anyhow!("the request was not attempted");
        for retries in 0..ATTEMPTS {
            if retries > 0 {
                executor::sleep(Duration::from_millis(20 << retries.min(5))).await;
            }
            match self.locate(key).await {
                Err(error) => last_error = error,
                Ok(location) => match attempt(location).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(region_error)) => last_error = anyhow!(region_error.message),
                    Err(status) => last_error = status.into(),
                },
            }
        }
        Err(last_error)
    }
}
