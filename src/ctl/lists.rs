//! `ctl stores` and `ctl regions`.

use anyhow::Result;
use proto::pdpb;
use serde_json::{Value, json};

use super::cluster::{Cluster, rpc_context};
use super::console::Console;
use super::output::{Format, display, items, table};
use super::pd_api::get;

impl Cluster {
    /// Returns PD's description of each store, including tombstones, in order of ID. Only the HTTP API tells whether a
    /// store sends heartbeats.
    pub(super) async fn all_stores(&self) -> Result<Vec<Value>> {
        let response = self.http(&get("/stores?state=0&state=1&state=2", Format::Stores)).await?;
        let mut stores: Vec<Value> = items(&response["stores"]).cloned().collect();
        stores.sort_by_key(|item| item["store"]["id"].as_u64());
        Ok(stores)
    }

    pub(super) async fn stores(&self, console: &Console) -> Result<()> {
        let stores: Vec<Value> = self.all_stores().await?.iter().map(|item| item["store"].clone()).collect();
        let fields = ["id", "address", "status_address", "version", "state_name"];
        let rows = stores.iter().map(|store| fields.map(|name| display(&store[name])).to_vec());
        let text = table(&["id", "address", "status", "version", "state"], rows);
        console.result(&stores.into(), &text)
    }

    pub(super) async fn regions(&self, limit: i32, console: &Console) -> Result<()> {
        let request = pdpb::ScanRegionsRequest { header: self.header(), limit, ..Default::default() };
        let (mut list, mut rows) = (Vec::new(), Vec::new());
        for region in self.pd.scan_regions(rpc_context(), &request).await?.regions {
            let leader = region.leader.unwrap_or_default();
            let meta = region.region.unwrap_or_default();
            let epoch = meta.region_epoch.unwrap_or_default();
            let (start, end) = (console.key(&meta.start_key), console.key(&meta.end_key));
            list.push(json!({
                "id": meta.id,
                "leader": (leader.id != 0).then(|| json!({ "id": leader.id, "store_id": leader.store_id })),
                "epoch": { "conf_ver": epoch.conf_ver, "version": epoch.version },
                "start_key": start,
                "end_key": end,
            }));
            rows.push(vec![
                meta.id.to_string(),
                leader.id.to_string(),
                leader.store_id.to_string(),
                format!("{}:{}", epoch.conf_ver, epoch.version),
                start,
                "..".into(),
                end,
            ]);
        }
        let text = table(&["region", "peer", "store", "epoch", "start", "..", "end"], rows.into_iter());
        console.result(&list.into(), &text)
    }
}
