//! `ctl stores` and `ctl regions`, which use PD's gRPC API as a client does.

use anyhow::Result;
use proto::{metapb, pdpb};

use super::cluster::{Cluster, printable, rpc_context};
use super::output::table;

impl Cluster {
    pub(super) async fn stores(&self) -> Result<()> {
        let request = pdpb::GetAllStoresRequest { header: self.header(), ..Default::default() };
        let response = self.pd.get_all_stores(rpc_context(), &request).await?;
        let rows = response.stores.into_iter().map(|store| {
            let state = metapb::StoreState::try_from(store.state).map_or("unknown", |state| state.as_str_name());
            vec![store.id.to_string(), store.address, store.status_address, store.version, state.into()]
        });
        print!("{}", table(&["id", "address", "status", "version", "state"], rows));
        Ok(())
    }

    pub(super) async fn regions(&self, limit: i32) -> Result<()> {
        let request = pdpb::ScanRegionsRequest { header: self.header(), limit, ..Default::default() };
        let response = self.pd.scan_regions(rpc_context(), &request).await?;
        let rows = response.regions.into_iter().map(|region| {
            let leader = region.leader.unwrap_or_default();
            let meta = region.region.unwrap_or_default();
            let epoch = meta.region_epoch.unwrap_or_default();
            vec![
                meta.id.to_string(),
                leader.id.to_string(),
                leader.store_id.to_string(),
                format!("{}:{}", epoch.conf_ver, epoch.version),
                printable(&meta.start_key),
                "..".into(),
                printable(&meta.end_key),
            ]
        });
        print!("{}", table(&["region", "peer", "store", "epoch", "start", "..", "end"], rows));
        Ok(())
    }
}
