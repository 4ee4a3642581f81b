//! What tools must know before they send requests to a TiKV store, which exits on some that Basalt refuses or serves.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use proto::kvrpcpb::ApiVersion;
use proto::metapb::{Store, StoreState};
use serde_json::Value;

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a store may lead regions, which excludes removed stores and TiFlash.
pub fn has_data(store: &Store) -> bool {
    store.state() != StoreState::Tombstone
        && !store.labels.iter().any(|label| label.key == "engine" && label.value.starts_with("tiflash"))
}

/// Returns whether a store runs TiKV.
pub fn is_tikv(store: &Store) -> bool {
    has_data(store) && proto::Release::of(store).is_tikv()
}

/// Reads a store's API version from its status port. A probe with RawGetKeyTTL would end a store without TTLs.
pub async fn api_version(store: &Store, tls: Option<&net::Tls>) -> Result<ApiVersion, String> {
    let config: Value = serde_json::from_slice(&page(store, tls, "/config").await?).unwrap_or_default();
    // Releases from before API V2 lack its key.
    match (config["storage"]["api-version"].as_u64().unwrap_or(1), config["storage"]["enable-ttl"].as_bool()) {
        (1, Some(false)) => Ok(ApiVersion::V1),
        (1, Some(true)) => Ok(ApiVersion::V1ttl),
        (2, _) => Ok(ApiVersion::V2),
        _ => Err("its /config has no known storage.api-version".into()),
    }
}

/// Reads a store's `raft-entry-max-size` from its status port, as text like `8MiB`.
pub async fn entry_size_limit(store: &Store, tls: Option<&net::Tls>) -> Result<String, String> {
    let config: Value = serde_json::from_slice(&page(store, tls, "/config").await?).unwrap_or_default();
    let size = config["raftstore"]["raft-entry-max-size"].as_str().map(String::from);
    size.ok_or_else(|| "its /config has no raftstore.raft-entry-max-size".into())
}

/// Fails if a TiKV store reports a change feed: a raw write of API V1 to a subscribed region ends the store.
pub async fn check_raw_writes(stores: &[Store], tls: Option<&net::Tls>) -> Result<(), String> {
    let with_feed = async |store: &Store| {
        let metrics = page(store, tls, "/metrics").await.ok()?;
        let mut lines = str::from_utf8(&metrics).ok()?.lines();
        let regions = lines.find_map(|line| line.strip_prefix("tikv_cdc_captured_region_total "))?;
        (regions.trim() != "0").then_some(store.id)
    };
    match join_all(stores.iter().filter(|store| is_tikv(store)).map(with_feed)).await.into_iter().flatten().next() {
        Some(id) => Err(format!(
            "store {id} runs TiKV and serves a change feed, so a raw write could end it; use transactional keys, or \
             stop the feed"
        )),
        None => Ok(()),
    }
}

/// Returns whether a TiKV store resolves timestamps. It then takes raw writes to the write and lock CFs for those of
/// transactions, and exits on many of them.
pub async fn resolves_timestamps(store: &Store, tls: Option<&net::Tls>) -> Result<bool, String> {
    let config: Value = serde_json::from_slice(&page(store, tls, "/config").await?).unwrap_or_default();
    Ok(config["resolved-ts"]["enable"] != false)
}

pub(crate) async fn page(store: &Store, tls: Option<&net::Tls>, path: &str) -> Result<Bytes, String> {
    let address = match (store.status_address.parse::<SocketAddr>(), store.address.rsplit_once(':')) {
        // TiKV advertises its listen address by default, which would reach this machine instead.
        (Ok(status), Some((host, _)))
            if status.ip().is_unspecified() || (status.ip().is_loopback() && !host.starts_with("127.")) =>
        {
            format!("{host}:{}", status.port())
        }
        _ => store.status_address.clone(),
    };
    let cause = match Box::pin(net::fetch(&address, tls, ("GET", path), &[], HTTP_TIMEOUT)).await {
        Ok(response) if response.status == 200 => return Ok(response.body),
        Ok(response) => format!("HTTP status {}", response.status),
        Err(error) => error.to_string(),
    };
    Err(format!("failed to read {path} from TiKV's status port {address}, which this machine must reach: {cause}"))
}
