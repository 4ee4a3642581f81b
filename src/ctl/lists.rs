//! `ctl stores` and `ctl regions`.

use anyhow::Result;
use proto::{ClusterLevels, Release, metapb, pdpb};
use serde_json::{Value, json};

use super::cluster::{Cluster, rpc_context};
use super::console::Console;
use super::output::{Format, display, items, table};
use super::pd_api::get;

/// Adds the release and the levels to PD's JSON of each store. Returns the levels of the cluster.
pub(super) fn add_releases(stores: &mut [Value]) -> ClusterLevels {
    let registration = |store: &Value| metapb::Store {
        git_hash: store["git_hash"].as_str().unwrap_or_default().into(),
        state: store["state"].as_i64().and_then(|state| state.try_into().ok()).unwrap_or_default(),
        ..Default::default()
    };
    let registrations: Vec<metapb::Store> = stores.iter().map(registration).collect();
    let levels = ClusterLevels::of(&registrations);
    for (store, release) in stores.iter_mut().zip(registrations.iter().map(Release::of)) {
        store["release"] = json!(release.name);
        store["level"] = json!(release.level);
        store["supported_level"] = json!(release.supported);
        store["can_go_back_to"] = json!(release.can_go_back_to(levels.highest));
    }
    levels
}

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
        let mut stores: Vec<Value> = self.all_stores().await?.iter().map(|item| item["store"].clone()).collect();
        add_releases(&mut stores);
        let fields = ["id", "address", "status_address", "version", "state_name", "release"];
        let row = |store: &Value| {
            let back = store["can_go_back_to"].as_str().map_or_else(|| "no".into(), |release| format!("to {release}"));
            fields.iter().map(|name| display(&store[name])).chain([back]).collect()
        };
        let text =
            table(&["id", "address", "status", "version", "state", "release", "can go back"], stores.iter().map(row));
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
