//! The keyspaces and the stores of a cluster.

use std::collections::BTreeMap;

use pd_client::tikv_stores::has_data;

use crate::{Client, Error};

const KEYSPACES_PER_PAGE: u32 = 1024;

impl Client {
    /// Returns the names of all keyspaces, by id.
    pub async fn keyspaces(&self) -> Result<BTreeMap<u32, String>, Error> {
        let mut all = BTreeMap::<u32, String>::new();
        loop {
            let (start, known) = (all.last_key_value().map_or(0, |(id, _)| id + 1), all.len());
            let list = async || Ok(self.pd.keyspaces(start, KEYSPACES_PER_PAGE).await?);
            all.extend(self.retry("list the keyspaces", list).await?.into_iter().map(|meta| (meta.id, meta.name)));
            if all.len() == known {
                return Ok(all);
            }
        }
    }

    /// Returns the ids of the stores that may lead regions, which excludes removed stores and TiFlash.
    pub async fn data_stores(&self) -> Result<Vec<u64>, Error> {
        let stores = self.retry("list the stores", async || Ok(self.pd.stores().await?)).await?;
        Ok(stores.into_iter().filter(has_data).map(|store| store.id).collect())
    }
}
