//! PD's members and APIs. Unlike `pd-client`, this connects while PD has no leader, so that `ctl health` can say so.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use net::HttpResponse;
use proto::{kvrpcpb, pdpb, rpc};
use serde_json::Value;

use super::pd_api::PdRequest;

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

pub(super) fn rpc_context() -> rpc::CallContext {
    rpc::CallContext::with_deadline(executor::now() + RPC_TIMEOUT)
}

fn accept((status, value): (u16, Value)) -> Result<Value> {
    if status == 200 {
        return Ok(value);
    }
    let message = value.as_str().map_or_else(|| value.to_string(), str::to_string);
    ensure!(!message.is_empty(), "PD responded with HTTP status {status}");
    bail!(message)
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

    /// Returns a client of the stores, for API V1.
    pub(super) async fn store_client(&self) -> Result<client::Client> {
        let timeouts = client::Timeouts { call: RPC_TIMEOUT, retry: RPC_TIMEOUT };
        Ok(client::Client::new(self.pd_client().await?, self.channels.clone(), kvrpcpb::ApiVersion::V1, timeouts))
    }

    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id, ..Default::default() })
    }

    /// Sends a request to PD's HTTP API and returns the response body.
    ///
    /// # Errors
    /// PD is unreachable or rejects the request. The error then carries PD's message.
    pub(super) async fn http(&self, request: &PdRequest) -> Result<Value> {
        accept(self.exchange(request).await?)
    }

    /// Like [`http`](Self::http), but returns `null` if PD lacks the route, as the stock PD or an older release may.
    pub(super) async fn http_if_known(&self, request: &PdRequest) -> Result<Value> {
        match self.exchange(request).await? {
            (404, _) => Ok(Value::Null),
            response => accept(response),
        }
    }

    /// Returns the status and the body of PD's response.
    async fn exchange(&self, request: &PdRequest) -> Result<(u16, Value)> {
        let body = request.body.as_ref().map(Value::to_string).unwrap_or_default();
        let prefix =
            if ["/pd/", "/basalt/"].iter().any(|root| request.path.starts_with(root)) { "" } else { "/pd/api/v1" };
        let path = format!("{prefix}{}", request.path);
        let request_line = (request.method, path.as_str());
        // A list of regions may have hundreds of megabytes.
        let timeout = if path.contains("/regions") { 24 * RPC_TIMEOUT } else { RPC_TIMEOUT };
        let HttpResponse { status, body, warnings, .. } =
            net::fetch(&self.pd_url, self.channels.tls.as_ref(), request_line, body.as_bytes(), timeout).await?;
        warnings.iter().for_each(|warning| super::console::note(&format!("PD {warning}")));
        let value = serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).trim().into());
        Ok((status, value))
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
}
