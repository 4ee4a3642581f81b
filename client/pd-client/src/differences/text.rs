//! Describes a difference and its remedy to an administrator.

use super::record::{Difference, ReplicaHash};

impl Difference {
    /// Returns what to do next. Each command names the data that it keeps, so it means the same whenever it is run.
    pub fn advice(&self) -> String {
        let rebuild = format!("basalt ctl rebuild-replica --region {}", self.region);
        let keep = |good: &ReplicaHash| {
            let from = good.store;
            // A discarded replica may have to wait for the others, so they come first.
            let others = self.holders.iter().filter(|other| other.hash != good.hash);
            match others.min_by_key(|other| self.discarded_stores().contains(&other.store)) {
                Some(ReplicaHash { store, .. }) => {
                    format!("to keep the data of store {from}, run `{rebuild} --from-store {from} --store {store}`")
                }
                None => format!("check the data, and to close the finding, run `{rebuild} --store {from}`"),
            }
        };
        if let Some(good) = self.good() {
            return keep(good);
        }
        let is_first =
            |holder: &&ReplicaHash| self.holders.iter().find(|other| other.hash == holder.hash) == Some(*holder);
        self.holders.iter().filter(is_first).map(keep).collect::<Vec<_>>().join("; or ")
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_settled() {
            let version = if self.good().is_some() { "the trusted data" } else { "data that may be wrong" };
            return write!(out, "region {} had replicas that differed, and all now have {version}", self.region);
        }
        let odd = self.odd_stores().into_iter().filter_map(|store| self.holder(store));
        let odd: Vec<String> = odd.map(|replica| format!("store {} (keys: {})", replica.store, replica.keys)).collect();
        write!(out, "region {} differs on {}", self.region, odd.join(" and "))?;
        match self.good() {
            Some(good) if self.is_decided() => write!(out, " from the chosen replica (keys: {})", good.keys)?,
            Some(good) => write!(out, " from most of its replicas (keys: {})", good.keys)?,
            None => write!(out, ", with no majority")?,
        }
        match self.trusted_stores().first().filter(|store| self.odd_stores().contains(store)) {
            Some(store) => write!(out, ", and serves the data of store {store} on request"),
            None => Ok(()),
        }
    }
}
