//! A minimal cluster client: finds the PD leader, locates keys and retries region errors.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use net::HttpResponse;
use proto::{kvrpcpb, metapb, pdpb, rpc, tikvpb};
use serde_json::Value;

use super::pd_api::PdRequest;

/// Attempts before a region error or a lost connection is reported.
const ATTEMPTS: u32 = 10;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Head start of each PD address over the next, so that a hung member causes little delay.
const HEAD_START: Duration = Duration::from_millis(200);
const REGIONS_PER_SCAN: i32 = 1000;

pub(super) struct Cluster {
    pub(super) pd: pdpb::PdClient<net::Channel>,
    /// URL of the PD leader, `http(s)://host:port`.
    pub(super) pd_url: String,
    /// PD's members and its leader, at the time of connecting.
    pub(super) members: Vec<pdpb::Member>,
    pub(super) leader: Option<pdpb::Member>,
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
pub(super) type Attempt<T> = Result<Result<T, proto::errorpb::Error>, rpc::Status>;

pub(super) fn rpc_context() -> rpc::CallContext {
    rpc::CallContext::with_deadline(executor::now() + RPC_TIMEOUT)
}

/// Repeats `attempt` with backoff until it succeeds. Returns the last error if it never does.
pub(super) async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    for retries in 1..ATTEMPTS {
        if let Ok(outcome) = attempt().await {
            return Ok(outcome);
        }
        executor::sleep(Duration::from_millis(20 << retries.min(5))).await;
    }
    attempt().await
}

impl Cluster {
    /// Connects to the PD leader, which it learns from the first of `addresses` that responds.
    pub(super) async fn connect(addresses: &[String], tls: Option<net::Tls>) -> Result<Cluster> {
        let channels = net::ChannelConfig { tls, ..Default::default() };
        let client = |address: &String| pdpb::PdClient::new(net::Channel::new(address.clone(), channels.clone()));
        let ask = |(position, address)| async move {
            executor::sleep(HEAD_START * position).await;
            (address, client(address).get_members(rpc_context(), &pdpb::GetMembersRequest::default()).await)
        };
        let mut responses: FuturesUnordered<_> = (0_u32..).zip(addresses).map(ask).collect();
        let mut last_error = anyhow!("no PD address was given; set --pd");
        while let Some((address, response)) = responses.next().await {
            match response {
                Ok(pdpb::GetMembersResponse { header, members, leader, .. }) => {
                    let cluster_id = header.map_or(0, |header| header.cluster_id);
                    let url = leader.as_ref().and_then(|leader| leader.client_urls.first()).unwrap_or(address);
                    let (pd, pd_url) = (client(url), url.clone());
                    return Ok(Cluster { pd, pd_url, members, leader, cluster_id, channels: channels.clone() });
                }
                Err(status) => last_error = anyhow!(status).context(format!("failed to connect to PD at {address}")),
            }
        }
        Err(last_error)
    }

    /// Returns a client that follows the PD leader.
    pub(super) async fn pd_client(&self) -> Result<pd_client::PdClient> {
        Ok(pd_client::PdClient::connect(std::slice::from_ref(&self.pd_url), self.channels.clone()).await?)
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
        let prefix = if request.path.starts_with("/pd/") { "" } else { "/pd/api/v1" };
        let path = format!("{prefix}{}", request.path);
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

    /// Returns a new timestamp.
    pub(super) async fn timestamp(&self) -> Result<u64> {
        let (requests, mut responses) = self.pd.tso(rpc_context()).await?;
        requests.send(&pdpb::TsoRequest { header: self.header(), count: 1, dc_location: "global".into() }).await?;
        let timestamp = responses.next().await?.and_then(|response| response.timestamp);
        let timestamp = timestamp.context("PD returned no timestamp")?;
        Ok(timestamp.physical.unsigned_abs() << base::LOGICAL_BITS | timestamp.logical.unsigned_abs())
    }

    /// Passes all regions that PD knows to `visit`, in key order.
    pub(super) async fn for_each_region(&self, mut visit: impl FnMut(pdpb::Region)) -> Result<()> {
        let mut request =
            pdpb::ScanRegionsRequest { header: self.header(), limit: REGIONS_PER_SCAN, ..Default::default() };
        loop {
            let regions = self.pd.scan_regions(rpc_context(), &request).await?.regions;
            let end = regions.last().and_then(|last| last.region.as_ref()).map(|region| region.end_key.clone());
            regions.into_iter().for_each(&mut visit);
            match end {
                Some(end) if end > request.start_key => request.start_key = end,
                _ => return Ok(()),
            }
        }
    }

    /// Returns all regions that PD knows.
    pub(super) async fn all_regions(&self) -> Result<Vec<pdpb::Region>> {
        let mut regions = Vec::new();
        self.for_each_region(|region| regions.push(region)).await?;
        Ok(regions)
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
        with_retries(async || attempt(self.locate(key).await?).await?.map_err(|error| anyhow!(error.message))).await
    }
}
