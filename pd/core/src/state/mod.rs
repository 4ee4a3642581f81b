//! PD's durable state as a state machine without I/O: commands in, [`Change`]s out.
//!
//! The state uses the same etcd keys as upstream PD, because stock tools and old clients read them. As in PD, region
//! metadata is stored separately: it changes often, and watchers do not need it.
//!
//! A command updates memory immediately and appends its changes to an outbox. The caller drains the outbox with
//! [`State::take_changes`] and persists it before it responds.

mod authorization;
mod cluster;
mod gc;
mod ids;
mod keys;
mod keyspace;
mod maintenance;
mod markers;
mod members;
mod recovery;
mod regions;
mod resource_group;
mod store_starts;
mod unsafe_recovery;
mod version;

pub use cluster::{BootstrapError, ClusterError, InvalidBootstrap};
pub use gc::{
    Barrier, GC_WORKER, GcError, GcScope, GcState, MIN_START_TS_PREFIX, NULL_KEYSPACE, ServiceSafePoint, TxnAdvance,
};
pub use keys::{CLUSTER_ID, Keys};
pub use keyspace::{DEFAULT_KEYSPACE_NAME, KeyspaceError, check_keyspace_name};
pub use maintenance::{MaintenanceError, MaintenanceTask};
pub use markers::Marker;
pub use recovery::{RECOVERY_BARRIER, RecoveryError};
pub use regions::Image;
pub use resource_group::{CONTROLLER_KEY, GroupId, ResourceGroupError, keyspace_of, token_bucket};
pub use store_starts::{STORE_START, StoreStart};
pub use version::Version;

use crate::kv::{Change, KeySpace, Leases, MalformedChange, Op};
use base::{ClusterId, UnixTime};
use bytes::{Bytes, BytesMut};
use prost::Message;
use proto::metapb;

/// PD's replicated state.
#[derive(Debug)]
pub struct State {
    cluster_id: ClusterId,
    keys: Keys,
    space: KeySpace,
    regions: regions::StoredRegions,
    leases: Leases,
    ids: ids::Window,
    keyspace_ids: ids::Window,
    outbox: Vec<Change>,
}

/// Why a stored state cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum LoadError {
    #[error(transparent)]
    Malformed(#[from] MalformedChange),
    #[error("the stored state has no cluster id")]
    NoClusterId,
    #[error("failed to decode the stored metadata of region {0}")]
    Region(u64),
}

impl State {
    /// Creates the state of a new cluster with the id `cluster_id`.
    pub fn create(cluster_id: ClusterId) -> State {
        let mut state = State::empty(cluster_id);
        state.put_u64(keys::CLUSTER_ID.to_vec(), cluster_id.0);
        state
    }

    /// Rebuilds the state from batches of changes, oldest first.
    pub fn load<'a>(batches: impl IntoIterator<Item = &'a Bytes>) -> Result<State, LoadError> {
        let mut state = State::blank();
        for batch in batches {
            state.replay(batch)?;
        }
        if state.cluster_id == ClusterId(0) {
            return Err(LoadError::NoClusterId);
        }
        Ok(state.clone_for_leader())
    }

    /// Creates a state without a cluster id, only for use with [`State::replay`].
    pub fn blank() -> State {
        State::empty(ClusterId(0))
    }

    /// Applies a batch of changes.
    ///
    /// # Errors
    /// [`LoadError`] if the batch does not decode. Part of it may have been applied.
    pub fn replay(&mut self, batch: &Bytes) -> Result<(), LoadError> {
        for change in Change::decode_all(batch)? {
            if let Change::PutRegion { id, meta } = &change {
                metapb::Region::decode(meta.clone()).map_err(|_| LoadError::Region(*id))?;
            }
            self.apply(&change);
        }
        // The first batch sets the cluster id, and a recovery changes it.
        let cluster_id = ClusterId(self.get_u64(keys::CLUSTER_ID).unwrap_or(0));
        if cluster_id != self.cluster_id {
            (self.cluster_id, self.keys) = (cluster_id, Keys::new(cluster_id));
        }
        Ok(())
    }

    /// Returns a copy on which a leader can run commands. Id allocation resumes after the reserved windows.
    ///
    /// This copies the key-value map, but shares its keys and values, and the regions.
    pub fn clone_for_leader(&self) -> State {
        let window = |key: &[u8]| ids::Window::resume(self.get_u64(key).unwrap_or(0));
        State {
            cluster_id: self.cluster_id,
            keys: self.keys.clone(),
            space: self.space.clone(),
            regions: self.regions.clone(),
            leases: self.leases.without_deadlines(),
            ids: window(&self.keys.alloc_id()),
            keyspace_ids: window(&self.keys.keyspace_alloc_id()),
            outbox: Vec::new(),
        }
    }

    fn empty(cluster_id: ClusterId) -> State {
        State {
            cluster_id,
            keys: Keys::new(cluster_id),
            space: KeySpace::default(),
            regions: Default::default(),
            leases: Leases::default(),
            ids: ids::Window::resume(0),
            keyspace_ids: ids::Window::resume(0),
            outbox: Vec::new(),
        }
    }

    /// Encodes a full copy of the state, with the key history, as one batch of changes.
    pub fn image(&self) -> Bytes {
        self.image_after(BytesMut::new()).encode()
    }

    /// Returns an image that starts with the given bytes, and continues like [`State::image`].
    pub(crate) fn image_after(&self, mut image: BytesMut) -> Image {
        image.reserve(self.space.bytes() + 64 * self.space.len());
        self.space.to_changes().for_each(|change| change.encode(&mut image));
        for (id, ttl) in self.leases.iter() {
            Change::PutLease { id, ttl }.encode(&mut image);
        }
        Image { head: image, regions: self.regions.encoded.clone() }
    }

    /// Takes the changes since the last call, in order.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the key layout.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the key-value map that etcd clients see.
    pub fn space(&self) -> &KeySpace {
        &self.space
    }

    /// Returns the leases.
    pub fn leases(&mut self) -> &mut Leases {
        &mut self.leases
    }

    /// Drops the key history below `revision`, which must not exceed the newest revision.
    pub fn compact(&mut self, revision: i64) {
        self.record(Change::Revision(revision.saturating_sub(1)));
    }

    /// Writes keys at one new revision.
    pub fn commit(&mut self, ops: Vec<Op>) {
        let changes = self.space.commit(ops);
        self.outbox.extend(changes);
    }

    /// Writes keys at `revision`, which is the next revision, or the newest one if the same command created it.
    pub fn commit_at(&mut self, revision: i64, ops: Vec<Op>) {
        let changes = self.space.commit_at(revision, ops);
        self.outbox.extend(changes);
    }

    /// Grants a lease.
    pub fn grant_lease(&mut self, id: i64, ttl: i64) {
        self.record(Change::PutLease { id, ttl });
    }

    /// Revokes a lease and deletes its keys. Returns false if it does not exist.
    pub fn revoke_lease(&mut self, id: i64) -> bool {
        if !self.leases.contains(id) {
            return false;
        }
        let ops = self.space.keys_of_lease(id).cloned().map(Op::delete).collect();
        self.commit(ops);
        self.record(Change::DropLease { id });
        true
    }

    /// Stores a region's metadata.
    pub fn put_region(&mut self, meta: &metapb::Region) {
        let (id, meta) = (meta.id, Bytes::from(meta.encode_to_vec()));
        if self.regions.encoded.get(&id) != Some(&meta) {
            self.record(Change::PutRegion { id, meta });
        }
    }

    /// Deletes a region's metadata.
    pub fn drop_region(&mut self, id: u64) {
        if self.regions.encoded.contains_key(&id) {
            self.record(Change::DropRegion { id });
        }
    }

    /// Returns the persisted TSO upper bound in Unix milliseconds; 0 in a new cluster.
    pub fn timestamp_bound(&self) -> u64 {
        self.get_u64(&self.keys.timestamp()).unwrap_or(0).div_ceil(1_000_000)
    }

    /// Raises the TSO upper bound to at least `physical_ms`.
    pub fn set_timestamp_bound(&mut self, physical_ms: u64) {
        if physical_ms > self.timestamp_bound() {
            self.put_u64(self.keys.timestamp(), physical_ms.saturating_mul(1_000_000));
        }
    }

    /// Reads a big-endian `u64`, the format in which PD stores numbers.
    fn get_u64(&self, key: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(self.space.value(key)?.as_ref().try_into().ok()?))
    }

    fn put_u64(&mut self, key: Vec<u8>, value: u64) {
        self.commit(vec![Op::put(key, value.to_be_bytes().to_vec())]);
    }

    fn record(&mut self, change: Change) {
        self.apply(&change);
        self.outbox.push(change);
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::PutRegion { id, meta } => self.regions.put(*id, meta),
            Change::DropRegion { id } => self.regions.remove(*id),
            Change::PutLease { id, ttl } => self.leases.insert(*id, *ttl),
            Change::DropLease { id } => _ = self.leases.remove(*id),
            Change::Put { .. } | Change::Delete { .. } | Change::Revision(_) => self.space.apply(change),
        }
    }
}

fn seconds(now: UnixTime) -> i64 {
    i64::try_from(now.seconds()).unwrap_or(i64::MAX)
}
