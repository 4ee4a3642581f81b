//! Checks that a local cluster can survive the loss of a node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use basalt::config::Config;
use bytes::Bytes;
use pd_client::PdClient;
use proto::metapb::{PeerRole, Region, Store, StoreState};

/// The default of PD's `max-replicas`.
pub(super) const VOTERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Only warns on a failure, because the cluster serves with one replica too.
pub(super) async fn wait(pd_addresses: &str, config: &Config) {
    match executor::timeout(TIMEOUT, poll(pd_addresses, config)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "failed to check the replicas"),
        Err(_) => tracing::warn!("a region has fewer than {VOTERS} replicas; `basalt ctl health` says why"),
    }
}

/// Names the stores that PD counts on, and that are neither `started` nor `stored` in a directory.
pub(super) async fn warn_of_lost_stores(
    pd_addresses: &str,
    config: &Config,
    started: &[serde_json::Value],
    stored: &BTreeSet<u64>,
) {
    let stores = stores(pd_addresses, config, TIMEOUT).await;
    let stores = stores.inspect_err(|error| tracing::warn!(%error, "failed to list the stores"));
    for store in stores.unwrap_or_default().iter().filter(|store| store.state() == StoreState::Up) {
        if !stored.contains(&store.id) && started.iter().all(|node| node["store_id"] != store.id) {
            let (id, directory) = (store.id, &store.deploy_path);
            tracing::warn!(
                "store {id}, whose directory was {directory}, is not started; if that is lost, add a node with --nodes, and \
                 run `basalt ctl store delete {id} force` (see docs/lost-files.md)"
            );
        }
    }
}

pub(super) async fn stores(pd_addresses: &str, config: &Config, timeout: Duration) -> Result<Vec<Store>> {
    let stores = async { anyhow::Ok(connect(pd_addresses, config).await?.stores().await?) };
    executor::timeout(timeout, stores).await?
}

async fn connect(pd_addresses: &str, config: &Config) -> Result<PdClient> {
    let channels = net::ChannelConfig { tls: config.tls().load()?, ..Default::default() };
    Ok(PdClient::connect(&Vec::from_iter(pd_addresses.split(',').map(str::to_owned)), channels).await?)
}

async fn poll(pd_addresses: &str, config: &Config) -> Result<()> {
    let pd = connect(pd_addresses, config).await?;
    let voters = |region: &Region| region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter).count();
    let mut key = Bytes::new();
    loop {
        match pd.region(key.clone()).await {
            Ok(Some((region, Some(_)))) if voters(&region) >= VOTERS => {
                key = region.end_key;
                if key.is_empty() {
                    return Ok(());
                }
            }
            _ => executor::sleep(POLL_INTERVAL).await,
        }
    }
}
