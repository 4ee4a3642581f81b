//! Caches the addresses of other stores for all cores, so that elections continue while PD is down.
//!
//! An address is fetched when a local region gains a peer on that store, and again after a connection fails. The whole
//! list is also fetched periodically, because a follower does not notice another follower's address change. Entries
//! never expire, except those of old releases, which must not get data that they cannot read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, StoreId};
use executor::Class;
use proto::{Level, Release, metapb};
use shard::{Lookup, Reply};

use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// How long a lookup waits for PD if an address is cached. A later response is kept for the next lookup.
const REFRESH_WAIT: Duration = Duration::from_millis(300);

/// How long a store of an old release keeps the version gate closed after PD has last listed it. A PD that was
/// recovered lists only the stores that have registered since.
const UNLISTED_WAIT: Duration = Duration::from_secs(600);

/// The last known address of each store.
#[derive(Default)]
pub(crate) struct StoreAddresses {
    known: RefCell<BTreeMap<StoreId, String>>,
    /// The stores of releases with a lower level than this one, and when PD has last listed each.
    old: RefCell<BTreeMap<StoreId, (metapb::Store, Instant)>>,
    required: Cell<Option<Level>>,
}

impl StoreAddresses {
    fn cached(&self, store: StoreId) -> Option<String> {
        self.known.borrow().get(&store).filter(|_| !self.is_excluded(store)).cloned()
    }

    fn is_excluded(&self, store: StoreId) -> bool {
        self.old.borrow().get(&store).is_some_and(|(old, _)| Some(Release::of(old).supported) < self.required.get())
    }

    /// Stops connecting to stores that do not support `level`. Only Basalt's own PD refuses them.
    pub(crate) fn exclude_below(&self, level: Level) {
        self.required.set(self.required.get().max(Some(level)));
    }

    /// Returns the stores of old releases that PD has listed lately.
    fn recent_old_stores(&self) -> Vec<metapb::Store> {
        let old = self.old.borrow();
        let recent = old.values().filter(|(_, listed)| executor::now().since(*listed) < UNLISTED_WAIT);
        recent.map(|(store, _)| store.clone()).collect()
    }

    fn update(&self, store: metapb::Store) {
        let id = StoreId(store.id);
        // Every real node registers a path.
        let is_old = Release::of(&store).supported < Level::NEWEST && !store.deploy_path.is_empty();
        if is_old && store.state() != metapb::StoreState::Tombstone {
            let is_first = self.old.borrow_mut().insert(id, (store.clone(), executor::now())).is_none();
            if is_first && self.is_excluded(id) {
                tracing::warn!(
                    store = store.id,
                    release = Release::of(&store).name,
                    "a store of an old release cannot read this node's data, and gets none; upgrade it"
                );
            }
        } else {
            self.old.borrow_mut().remove(&id);
        }
        if store.state() == metapb::StoreState::Tombstone {
            self.known.borrow_mut().remove(&StoreId(store.id));
        } else if !store.address.is_empty() {
            self.known.borrow_mut().insert(StoreId(store.id), store.address);
        }
    }

    /// Returns the address of `store`. `fetch` queries PD, and is polled only when needed.
    async fn find(
        self: Rc<Self>,
        store: StoreId,
        lookup: Lookup,
        fetch: impl Future<Output = Option<metapb::Store>> + 'static,
    ) -> Option<String> {
        let cached = self.cached(store);
        if cached.is_some() && lookup == Lookup::Cached {
            return cached;
        }
        let addresses = self.clone();
        let fetching = executor::spawn_local(Class::Raft, async move {
            if let Some(found) = fetch.await {
                addresses.update(found);
            }
        });
        match cached {
            Some(_) => executor::timeout(REFRESH_WAIT, fetching).await.unwrap_or_default(),
            None => fetching.await,
        }
        self.cached(store)
    }
}

/// Replies to a core's request for a store's address.
pub(crate) fn store_address(coordinator: &Coordinator, store: StoreId, lookup: Lookup, reply: Reply<Option<String>>) {
    let pd = coordinator.pd();
    let fetch = async move { pd.ok()?.store(store.0).await.ok() };
    let found = coordinator.addresses.clone().find(store, lookup, fetch);
    executor::spawn_local(Class::Raft, async move { reply.send(found.await) });
}

/// Fetches the addresses of all stores, and shuts out those that were removed. Returns what the version gate has seen.
pub(crate) async fn fetch_all(coordinator: &Coordinator) -> Result<Vec<metapb::Store>, NodeError> {
    let host = coordinator.host()?;
    let mut stores = coordinator.pd()?.stores().await.map_err(pd_error)?;
    for store in &stores {
        if store.state() == metapb::StoreState::Tombstone {
            host.node.resources.removed_stores.insert(StoreId(store.id));
        }
        coordinator.addresses.update(store.clone());
    }
    stores.extend(coordinator.addresses.recent_old_stores());
    host.node.resources.version_gate.observe_stores(&stores);
    Ok(stores)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use executor::sim::{Sim, SimConfig};

    use super::*;

    const STORE: StoreId = StoreId(4);

    async fn store_at(address: &'static str) -> Option<metapb::Store> {
        Some(metapb::Store { id: STORE.0, address: address.into(), ..Default::default() })
    }

    #[test]
    fn cached_address_survives_failed_and_slow_refreshes_but_not_an_old_release() {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", "10.0.0.1".parse().expect("an address"));
        let test = async {
            let addresses = Rc::new(StoreAddresses::default());
            let cache = || addresses.clone();
            assert_eq!(cache().find(STORE, Lookup::Cached, ready(None)).await, None);
            assert_eq!(cache().find(STORE, Lookup::Cached, store_at("a:1")).await.as_deref(), Some("a:1"));
            assert_eq!(
                cache().find(STORE, Lookup::Cached, store_at("b:1")).await.as_deref(),
                Some("a:1"),
                "PD is not queried"
            );
            assert_eq!(cache().find(STORE, Lookup::Fresh, ready(None)).await.as_deref(), Some("a:1"));
            assert_eq!(cache().find(STORE, Lookup::Fresh, pending()).await.as_deref(), Some("a:1"));
            assert_eq!(cache().find(STORE, Lookup::Fresh, store_at("")).await.as_deref(), Some("a:1"));
            assert_eq!(cache().find(STORE, Lookup::Fresh, store_at("b:1")).await.as_deref(), Some("b:1"));
            let late = async {
                executor::sleep(2 * REFRESH_WAIT).await;
                store_at("c:1").await
            };
            assert_eq!(cache().find(STORE, Lookup::Fresh, late).await.as_deref(), Some("b:1"));
            executor::sleep(2 * REFRESH_WAIT).await;
            assert_eq!(addresses.cached(STORE).as_deref(), Some("c:1"), "a late response is kept");

            let old = metapb::Store { deploy_path: "/data".into(), ..store_at("d:1").await.expect("a store") };
            addresses.update(old.clone());
            assert!(addresses.cached(STORE).is_some() && addresses.recent_old_stores().len() == 1);
            addresses.exclude_below(Level::V0_3);
            assert_eq!(cache().find(STORE, Lookup::Fresh, ready(Some(old.clone()))).await, None);
            addresses.update(metapb::Store { git_hash: Release::git_hash(Level::V0_2), ..old });
            assert!(addresses.cached(STORE).is_some() && addresses.recent_old_stores().is_empty());
        };
        sim.block_on(node, test, Duration::from_secs(60)).expect("no lookup blocks on an unresponsive PD");
    }
}
