//! Keeps a comparison with TiKV valid until the switch. TiKV's feed omits imports.

use std::time::Duration;

use futures_util::future::try_join_all;
use proto::import_sstpb::{ImportSstClient, SuspendImportRpcRequest};

use crate::{Result, Side};

/// Has all stores refuse imports for `duration`, or accept them again if that is zero.
pub(crate) async fn suspend_imports(side: &Side, duration: Duration) -> Result<()> {
    let request = SuspendImportRpcRequest {
        should_suspend_imports: !duration.is_zero(),
        duration_in_secs: duration.as_secs(),
        caller: "basalt mirror".into(),
    };
    let suspend = async |store| {
        let attempt = async || {
            let importer = ImportSstClient::new(side.channel(store).await?);
            importer
                .suspend_import_rpc(side.call_context(), &request)
                .await
                .map_err(|status| client::Failure::from(status).at(store))
        };
        side.retry("suspend or resume imports", attempt).await
    };
    let outcome = try_join_all(side.data_stores().await?.into_iter().map(suspend)).await;
    // A suspension ends by itself.
    if duration.is_zero() { Ok(()) } else { outcome.map(drop) }
}

/// Returns a value that changes when a store starts, which then accepts imports again.
pub(crate) async fn stores_hash(side: &Side) -> Result<u64> {
    let mut stores = side.retry("list the stores", async || Ok(side.pd.stores().await?)).await?;
    stores.retain(pd_client::tikv_stores::has_data);
    stores.sort_by_key(|store| store.id);
    Ok(stores.iter().flat_map(|store| [store.id, store.start_timestamp as u64]).fold(1, base::hash::fold))
}
