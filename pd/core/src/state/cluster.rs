//! Bootstrap, ids and stores.

use super::{State, Version, keys::CLUSTER_ID};
use crate::kv::Op;
use base::UnixTime;
use bytes::Bytes;
use prost::Message;
use proto::metapb::{self, NodeState, StoreState};
use proto::{ClusterLevels, Release};

/// Ids are reserved durably in windows of this size, as in PD.
const ID_WINDOW: u64 = 1000;
/// Values of the label `engine` that PD knows.
const ENGINES: [&str; 4] = ["", "tikv", "tiflash", "tiflash_compute"];

/// Why a cluster cannot be bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum BootstrapError {
    #[error("cluster is already bootstrapped")]
    AlreadyBootstrapped,
    #[error(transparent)]
    Invalid(#[from] InvalidBootstrap),
}

/// Why a bootstrap request is invalid. The texts are PD's, and most end with the cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum InvalidBootstrap {
    #[error("missing store meta for bootstrap {0}")]
    MissingStore(u64),
    #[error("missing region meta for bootstrap {0}")]
    MissingRegion(u64),
    #[error("invalid zero {0} id")]
    ZeroId(&'static str),
    #[error("invalid first region key range, must all be empty for bootstrap {0}")]
    KeyRange(u64),
    #[error("invalid first region peer count {0}, must be 1 for bootstrap {1}")]
    PeerCount(usize, u64),
    #[error("invalid peer store id {0} != {1} for bootstrap {2}")]
    PeerStore(u64, u64, u64),
}

/// Why a cluster or store request is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ClusterError {
    #[error("cluster is not bootstrapped")]
    NotBootstrapped,
    #[error("invalid store ID {0}, not found")]
    StoreNotFound(u64),
    #[error("store is tombstone")]
    Tombstone,
    /// An invalid value, reported as `INVALID_VALUE`.
    #[error("{0}")]
    InvalidValue(String),
    /// Any other invalid request.
    #[error("{0}")]
    Refused(String),
}

/// Bounds a store's record, which every client loads.
fn check_size(store: &metapb::Store) -> Result<(), ClusterError> {
    const BYTES_MAX: usize = 64 << 10;
    match store.encoded_len() {
        ..=BYTES_MAX => Ok(()),
        bytes => Err(ClusterError::InvalidValue(format!(
            "the store's record would have {bytes} bytes, and the limit is {BYTES_MAX}; shorten its labels"
        ))),
    }
}

impl State {
    /// Returns whether the cluster is bootstrapped.
    pub fn is_bootstrapped(&self) -> bool {
        self.space.get(&self.keys.cluster()).is_some()
    }

    /// Checks that the cluster is bootstrapped.
    pub fn check_bootstrapped(&self) -> Result<(), ClusterError> {
        if self.is_bootstrapped() { Ok(()) } else { Err(ClusterError::NotBootstrapped) }
    }

    /// Bootstraps the cluster with its first store, its first region and the default keyspace.
    pub fn bootstrap(
        &mut self,
        store: Option<&metapb::Store>,
        region: Option<&metapb::Region>,
        max_peer_count: u32,
        now: UnixTime,
    ) -> Result<(), BootstrapError> {
        if self.is_bootstrapped() {
            return Err(BootstrapError::AlreadyBootstrapped);
        }
        let id = self.cluster_id;
        let (store, region) = check_bootstrap_request(store, region, id.0)?;
        let cluster = metapb::Cluster { id: id.0, max_peer_count };
        let store = metapb::Store { node_state: NodeState::Serving.into(), last_heartbeat: 0, ..store.clone() };
        self.commit(vec![
            Op::put(self.keys.cluster(), cluster.encode_to_vec()),
            Op::put(self.keys.bootstrap_time(), now.0.to_be_bytes().to_vec()),
            Op::put(self.keys.store(store.id), store.encode_to_vec()),
        ]);
        self.put_region(region);
        self.create_default_keyspace(now);
        Ok(())
    }

    /// Returns the `metapb.Cluster`.
    pub fn cluster(&self) -> Option<metapb::Cluster> {
        metapb::Cluster::decode(self.space.value(&self.keys.cluster())?.clone()).ok()
    }

    /// Replaces the `metapb.Cluster`.
    ///
    /// # Errors
    /// [`ClusterError`] if the cluster is not bootstrapped or the cluster id differs.
    pub fn put_cluster(&mut self, cluster: &metapb::Cluster) -> Result<(), ClusterError> {
        self.check_bootstrapped()?;
        if cluster.id != self.cluster_id.0 {
            let text = format!("invalid cluster {cluster:?}, mismatch cluster id {}", self.cluster_id);
            return Err(ClusterError::Refused(text));
        }
        self.commit(vec![Op::put(self.keys.cluster(), cluster.encode_to_vec())]);
        Ok(())
    }

    /// Returns when the cluster was bootstrapped.
    pub fn bootstrap_time(&self) -> Option<UnixTime> {
        self.get_u64(&self.keys.bootstrap_time()).map(UnixTime)
    }

    /// Allocates `count` consecutive ids (0 means 1) and returns the last.
    pub fn alloc_id(&mut self, count: u32) -> u64 {
        let (last, end) = self.ids.allocate(u64::from(count.max(1)), ID_WINDOW);
        if let Some(end) = end {
            self.put_u64(self.keys.alloc_id(), end);
        }
        last
    }

    /// Returns the last id that was allocated or skipped.
    pub fn last_id(&self) -> u64 {
        self.ids.last()
    }

    /// Ensures that no id up to `to` is allocated afterwards.
    pub fn skip_ids(&mut self, to: u64) {
        if let Some(end) = self.ids.skip(to, ID_WINDOW) {
            self.put_u64(self.keys.alloc_id(), end);
        }
    }

    /// Returns a store's metadata.
    pub fn store(&self, id: u64) -> Option<metapb::Store> {
        metapb::Store::decode(self.space.value(&self.keys.store(id))?.clone()).ok()
    }

    /// Returns all stores by id, including tombstones.
    pub fn stores(&self) -> Vec<metapb::Store> {
        let prefix = self.keys.stores();
        self.space.prefix(&prefix).filter_map(|(_, record)| metapb::Store::decode(record.value.clone()).ok()).collect()
    }

    /// Returns the lowest version among the stores that are not tombstones. It determines the usable features.
    pub fn cluster_version(&self) -> Option<Version> {
        let up = self.stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
        up.filter_map(|store| Version::parse(&store.version)).min()
    }

    /// Adds or updates a store. The new labels are merged into the existing ones, except for `injected-fault`.
    ///
    /// # Errors
    /// [`ClusterError`] by PD's rules: a tombstone, an unknown engine, an address in use, a version too old.
    pub fn put_store(&mut self, store: &metapb::Store) -> Result<(), ClusterError> {
        self.check_bootstrapped()?;
        if store.id == 0 {
            return Err(ClusterError::Refused("invalid put store: id is 0".into()));
        }
        let known = self.store(store.id);
        if known.as_ref().is_some_and(|known| known.state() == StoreState::Tombstone) || self.is_failed_store(store.id)
        {
            return Err(ClusterError::Tombstone);
        }
        check_size(store)?;
        check_engine(store)?;
        self.check_address(store)?;
        self.check_version(store)?;
        self.check_release(store)?;
        let mut merged = metapb::Store { last_heartbeat: 0, ..store.clone() };
        match known {
            None => {
                merged.set_state(StoreState::Up);
                merged.set_node_state(NodeState::Preparing);
            }
            Some(mut known) => {
                // The label marks a node that was started with a fault injected for tests. It must not outlive that
                // run, so only the new registration can set it.
                known.labels.retain(|label| !label.key.eq_ignore_ascii_case("injected-fault"));
                merged.state = known.state;
                merged.node_state = known.node_state;
                merged.labels = merge_labels(known.labels, &store.labels);
            }
        }
        self.save_store(&merged);
        Ok(())
    }

    /// Merges `labels` into a store's labels, or replaces them if `force` is set.
    pub fn set_labels(&mut self, id: u64, labels: &[metapb::StoreLabel], force: bool) -> Result<(), ClusterError> {
        let mut store = self.store(id).ok_or(ClusterError::StoreNotFound(id))?;
        store.labels = if force { labels.to_vec() } else { merge_labels(store.labels, labels) };
        check_size(&store)?;
        check_engine(&store)?;
        self.save_store(&store);
        Ok(())
    }

    /// Records a store heartbeat: resets `last_heartbeat`, which is set only while the store is disconnected, and moves
    /// the store from Preparing to Serving. A new store need not stay in Preparing until it has its share of regions,
    /// because it receives them gradually.
    pub fn mark_store_alive(&mut self, id: u64) -> Result<metapb::Store, ClusterError> {
        if self.is_failed_store(id) {
            return Err(ClusterError::Tombstone);
        }
        let mut store = self.store(id).ok_or_else(|| ClusterError::Refused(format!("store {id} not found")))?;
        if store.state() == StoreState::Tombstone {
            return Err(ClusterError::Tombstone);
        }
        let is_preparing = store.node_state() == NodeState::Preparing;
        if is_preparing {
            store.set_node_state(NodeState::Serving);
        }
        if std::mem::take(&mut store.last_heartbeat) != 0 || is_preparing {
            self.save_store(&store);
        }
        Ok(store)
    }

    /// Persists the last heartbeat time of a store that has become disconnected. The field is 0 for other stores.
    pub fn mark_store_disconnected(&mut self, id: u64, last_heartbeat: UnixTime) {
        if let Some(store) = self.store(id) {
            let last_heartbeat = i64::try_from(last_heartbeat.0).unwrap_or(i64::MAX).max(1);
            self.save_store(&metapb::Store { last_heartbeat, ..store });
        }
    }

    /// Marks a store as offline. `physically_destroyed` means that it can never return.
    pub fn remove_store(&mut self, id: u64, physically_destroyed: bool) -> Result<(), ClusterError> {
        let mut store = self.live_store(id)?;
        store.set_state(StoreState::Offline);
        store.set_node_state(NodeState::Removing);
        store.physically_destroyed |= physically_destroyed;
        self.save_store(&store);
        Ok(())
    }

    /// Turns an offline store into a tombstone. The caller checks that it holds no peers.
    pub fn tombstone_store(&mut self, id: u64) {
        let Some(mut store) = self.store(id).filter(|store| store.state() == StoreState::Offline) else { return };
        store.set_state(StoreState::Tombstone);
        store.set_node_state(NodeState::Removed);
        self.save_store(&store);
    }

    /// Deletes the tombstones that are not referenced. Returns the ids of the referenced and of the deleted ones.
    pub fn remove_tombstones(&mut self, is_referenced: impl Fn(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let tombstones = self.stores().into_iter().filter(|store| store.state() == StoreState::Tombstone);
        let (referenced, removed): (Vec<u64>, Vec<u64>) =
            tombstones.map(|store| store.id).partition(|id| is_referenced(*id));
        self.commit(removed.iter().map(|id| Op::delete(self.keys.store(*id))).collect());
        (referenced, removed)
    }

    /// Sets an offline store back to Up.
    ///
    /// # Errors
    /// [`ClusterError`] for an unknown store, a tombstone, or one that is physically destroyed.
    pub fn up_store(&mut self, id: u64) -> Result<(), ClusterError> {
        let mut store = self.live_store(id)?;
        if store.physically_destroyed {
            return Err(ClusterError::Refused(format!("store {id} has been physically destroyed")));
        }
        store.set_state(StoreState::Up);
        store.set_node_state(NodeState::Serving);
        self.save_store(&store);
        Ok(())
    }

    /// Returns the external timestamp, at which clients can opt to read. It is 0 initially.
    pub fn external_timestamp(&self) -> u64 {
        self.get_u64(&self.keys.external_timestamp()).unwrap_or(0)
    }

    /// Sets the external timestamp. `newest` is a fresh TSO timestamp.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if `timestamp` is in the future or does not advance.
    pub fn set_external_timestamp(&mut self, timestamp: u64, newest: u64) -> Result<(), ClusterError> {
        if timestamp > newest {
            return Err(ClusterError::Refused("the external timestamp should not be larger than global ts".into()));
        }
        if timestamp <= self.external_timestamp() {
            return Err(ClusterError::Refused("the external timestamp should be larger than now".into()));
        }
        self.put_u64(self.keys.external_timestamp(), timestamp);
        Ok(())
    }

    /// Returns the persisted minimum resolved timestamp, if there is one.
    pub fn min_resolved_ts(&self) -> Option<u64> {
        self.get_u64(&self.keys.min_resolved_ts())
    }

    /// Persists the minimum resolved timestamp if `ts` raises it.
    pub fn set_min_resolved_ts(&mut self, ts: u64) {
        if self.min_resolved_ts().is_none_or(|persisted| persisted < ts) {
            self.put_u64(self.keys.min_resolved_ts(), ts);
        }
    }

    /// Returns the persisted settings as JSON, or `None` if none was ever changed.
    pub fn settings(&self) -> Option<&Bytes> {
        self.space.value(&self.keys.config())
    }

    /// Persists the settings.
    pub fn put_settings(&mut self, json: Vec<u8>) {
        self.commit(vec![Op::put(self.keys.config(), json)]);
    }

    /// Returns whether `key` is reserved for PD. Clients cannot write such keys.
    pub fn is_reserved(&self, key: &[u8]) -> bool {
        let reserved = [
            CLUSTER_ID.to_vec(),
            auth::POLICY_KEY.into(),
            self.keys.alloc_id(),
            self.keys.timestamp(),
            self.keys.cluster(),
            self.keys.config(),
            self.keys.keyspace_alloc_id(),
            self.keys.maintenance(),
        ];
        reserved.iter().any(|reserved| reserved == key)
            || key.starts_with(&self.keys.stores())
            || key.starts_with(&self.keys.store_starts())
            || key.starts_with(&self.keys.members())
            || key.starts_with(&self.keys.unsafe_recovery())
            || key.starts_with(&self.keys.recovery())
            || key.starts_with(&self.keys.label_rule(""))
            || key.starts_with(&self.keys.placement_rules())
            || key.starts_with(&self.keys.rule_group(""))
            || key.starts_with(&self.keys.keyspaces())
    }

    /// Returns a store that exists and is not a tombstone.
    fn live_store(&self, id: u64) -> Result<metapb::Store, ClusterError> {
        let store = self.store(id).ok_or(ClusterError::StoreNotFound(id))?;
        if store.state() == StoreState::Tombstone { Err(ClusterError::Tombstone) } else { Ok(store) }
    }

    fn save_store(&mut self, store: &metapb::Store) {
        self.commit(vec![Op::put(self.keys.store(store.id), store.encode_to_vec())]);
    }

    fn check_address(&self, store: &metapb::Store) -> Result<(), ClusterError> {
        let others = self.stores().into_iter().filter(|other| {
            other.id != store.id && other.state() != StoreState::Tombstone && !other.physically_destroyed
        });
        for other in others {
            let same_peer_address = !store.peer_address.is_empty() && other.peer_address == store.peer_address;
            if other.address == store.address || same_peer_address {
                return Err(ClusterError::Refused(format!(
                    "duplicated store address: id:{} address:{:?} , already registered by id:{} address:{:?}",
                    store.id, store.address, other.id, other.address
                )));
            }
        }
        Ok(())
    }

    /// Keeps the nodes' version gate from closing again. Every real node registers a path.
    fn check_release(&self, store: &metapb::Store) -> Result<(), ClusterError> {
        let (release, level) = (Release::of(store), ClusterLevels::of(&self.stores()).highest);
        if release.supported < level && !store.deploy_path.is_empty() {
            return Err(ClusterError::Refused(format!(
                "this node runs {}, which cannot read the data of a cluster at level {level}; upgrade this node to \
                 Basalt {}",
                release.name,
                level.release()
            )));
        }
        Ok(())
    }

    fn check_version(&self, store: &metapb::Store) -> Result<(), ClusterError> {
        let version = Version::parse(&store.version)
            .ok_or_else(|| ClusterError::Refused(format!("invalid put store: version {:?}", store.version)))?;
        match self.cluster_version() {
            Some(cluster) if !version.can_join(&cluster) => {
                Err(ClusterError::Refused(format!("version should compatible with version  {cluster}, got {version}")))
            }
            _ => Ok(()),
        }
    }
}

fn check_engine(store: &metapb::Store) -> Result<(), ClusterError> {
    let engine = store.labels.iter().find(|label| label.key == "engine").map_or("", |label| label.value.as_str());
    if ENGINES.contains(&engine) {
        Ok(())
    } else {
        Err(ClusterError::InvalidValue(format!("unsupported value {engine:?} of the store label \"engine\"")))
    }
}

fn merge_labels(mut labels: Vec<metapb::StoreLabel>, newer: &[metapb::StoreLabel]) -> Vec<metapb::StoreLabel> {
    for label in newer {
        match labels.iter_mut().find(|known| known.key.eq_ignore_ascii_case(&label.key)) {
            Some(known) => known.value.clone_from(&label.value),
            None => labels.push(label.clone()),
        }
    }
    labels.retain(|label| !label.value.is_empty());
    labels
}

fn check_bootstrap_request<'a>(
    store: Option<&'a metapb::Store>,
    region: Option<&'a metapb::Region>,
    cluster_id: u64,
) -> Result<(&'a metapb::Store, &'a metapb::Region), InvalidBootstrap> {
    let store = store.ok_or(InvalidBootstrap::MissingStore(cluster_id))?;
    if store.id == 0 {
        return Err(InvalidBootstrap::ZeroId("store"));
    }
    let region = region.ok_or(InvalidBootstrap::MissingRegion(cluster_id))?;
    if !region.start_key.is_empty() || !region.end_key.is_empty() {
        return Err(InvalidBootstrap::KeyRange(cluster_id));
    }
    if region.id == 0 {
        return Err(InvalidBootstrap::ZeroId("region"));
    }
    let [peer] = region.peers.as_slice() else {
        return Err(InvalidBootstrap::PeerCount(region.peers.len(), cluster_id));
    };
    if peer.store_id != store.id {
        return Err(InvalidBootstrap::PeerStore(peer.store_id, store.id, cluster_id));
    }
    if peer.id == 0 {
        return Err(InvalidBootstrap::ZeroId("peer"));
    }
    Ok((store, region))
}
