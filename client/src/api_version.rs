//! Finds a cluster's API version, which PD does not know.

use std::time::Duration;

use futures_util::StreamExt as _;
use pd_client::tikv_stores;
use proto::kvrpcpb::{ApiVersion, Context, RawChecksumRequest};
use proto::metapb::Store;
use proto::rpc::CallContext;
use proto::tikvpb::TikvClient;

use crate::{Attempt, Client, Failure, check};

/// Stores that are asked at the same time, so that a hung one causes no delay.
const PROBES_MAX: usize = 8;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the API version of the first store that responds.
    pub async fn find_api_version(&self) -> Attempt<ApiVersion> {
        let stores = self.pd.stores().await?.into_iter().filter(tikv_stores::has_data);
        let ask = async |store: Store| self.api_version_of(&store).await.map_err(|failure| failure.at(store.id));
        let mut probes = futures_util::stream::iter(stores.map(ask)).buffer_unordered(PROBES_MAX);
        let mut failure = Failure::Transient("the cluster has no stores yet".into());
        while let Some(outcome) = probes.next().await {
            match outcome {
                Ok(version) => return Ok(version),
                Err(_) if matches!(failure, Failure::Permanent(_)) => {}
                Err(new) => failure = new,
            }
        }
        Err(failure)
    }

    /// Sends a node a request that is invalid in every API version, whose error names the node's. The request has no
    /// keys, so every grant allows it.
    async fn api_version_of(&self, store: &Store) -> Attempt<ApiVersion> {
        if tikv_stores::is_tikv(store) {
            return tikv_stores::api_version(store, self.config.tls.as_ref()).await.map_err(Failure::Transient);
        }
        let node = TikvClient::new(net::Channel::new(store.address.clone(), self.config.clone()));
        let context = Some(Context { api_version: ApiVersion::V1ttl.into(), ..Default::default() });
        let cx = CallContext::with_deadline(executor::now() + PROBE_TIMEOUT);
        let response = node.raw_checksum(cx, &RawChecksumRequest { context, ..Default::default() }).await?;
        check(response.region_error)?;
        let name = response.error.split_once("storage_api_version: ").and_then(|(_, rest)| rest.split(',').next());
        name.and_then(|name| ApiVersion::from_str_name(&name.to_uppercase()))
            .ok_or_else(|| Failure::Unknown(format!("its response names no API version: {}", response.error)))
    }
}
