//! Resumes a cluster after PD has lost some or all of its state.
//!
//! Each recovery starts a new *incarnation*, whose counters lie above those of all earlier ones. Whatever the lost
//! state protected is held until the stores or an administrator have restored it.

use super::gc::{GcScope, saved_safe_point};
use super::keys::CLUSTER_ID;
use super::{Keys, State};
use crate::kv::{Change, Op};
use base::{ClusterId, UnixTime};
use prost::Message as _;
use proto::Watermarks;
use proto::metapb::{self, StoreState};

/// The GC barrier that stands in for lost barriers, service safe points and GC settings.
pub const RECOVERY_BARRIER: &str = "pd_recovery";
/// How long GC waits for services to renew the barriers that a survivor may have missed, in seconds.
const SURVIVOR_BARRIER_TTL: i64 = 3600;
/// The minimum jump of the revision.
const REVISION_MARGIN: i64 = 1_000_000_000;

/// Why a recovery is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum RecoveryError {
    #[error(
        "this PD already serves cluster {0}; recovery needs a PD with an empty data directory that no node has used"
    )]
    Bootstrapped(ClusterId),
    #[error("an id is 0, or an id or a timestamp is out of range")]
    OutOfRange,
    #[error("the clock of the command's machine differs from PD's by {0} s; correct the one that is wrong")]
    ClockDiffers(u64),
    #[error("--from-old-member applies once, after a member was started with --force-new-cluster")]
    NotForced,
    #[error("failed to restore the keyspace {name} with id {id}: {reason}")]
    Keyspace { name: String, id: u32, reason: super::KeyspaceError },
}

impl State {
    /// Returns the incarnation; 0 if PD was never recovered.
    pub fn incarnation(&self) -> u64 {
        self.get_u64(&self.keys.incarnation()).unwrap_or(0)
    }

    /// Returns whether a member has ever forced a new group.
    pub fn was_forced(&self) -> bool {
        self.space.get(&self.keys.forced_incarnation()).is_some()
    }

    /// Returns whether timestamps are withheld until a store has reported its watermarks.
    pub fn is_awaiting_store(&self) -> bool {
        self.space.get(&self.keys.awaiting_store()).is_some()
    }

    /// Stops withholding timestamps.
    pub fn stop_awaiting_store(&mut self) {
        self.commit(vec![Op::delete(self.keys.awaiting_store())]);
    }

    /// After a forced start, counts the pause of GC from `now`, on which other clocks agree. The member's may be wrong.
    pub fn restart_survivor_hold(&mut self, now: UnixTime) {
        if self.get_u64(&self.keys.forced_incarnation()) != Some(self.incarnation()) {
            return;
        }
        for scope in self.gc_scopes().filter(|scope| !self.is_gc_held_by_rebuild(*scope)).collect::<Vec<GcScope>>() {
            let held = self.txn_safe_point(scope).max(1);
            let _ = self.set_gc_barrier(scope, RECOVERY_BARRIER, held, SURVIVOR_BARRIER_TTL, now);
        }
    }

    /// Publishes the time that timestamps are about to jump to, so that the stores record it first.
    pub fn announce_timestamp(&mut self, physical_ms: u64) {
        self.put_u64(self.keys.announced_timestamp(), physical_ms.saturating_mul(1_000_000));
    }

    /// Raises each counter to its floor. The floors must be [in range](Watermarks::is_in_range).
    pub fn raise_to(&mut self, floors: &Watermarks) {
        self.skip_ids(floors.id);
        self.skip_keyspace_ids(floors.keyspace_id);
        self.set_timestamp_bound(floors.timestamp_ms);
        let is_ahead = base::TimeStamp(floors.txn_safe_point).millis() > self.timestamp_bound();
        // The GC safe point stays: it would also apply to forgotten keyspaces that had a lower one of their own.
        if !is_ahead && floors.txn_safe_point > self.txn_safe_point(GcScope::CLUSTER) {
            self.commit(vec![Op::put(saved_safe_point(GcScope::CLUSTER), floors.txn_safe_point.to_string())]);
        }
    }

    /// Returns whether a durable counter is below its floor. The policy is [judged apart](Self::is_policy_behind).
    pub fn is_below(&self, floors: &Watermarks) -> bool {
        self.counters().join(Watermarks { policy_version: 0, ..*floors }) != self.counters()
    }

    /// Returns the durable counters.
    fn counters(&self) -> Watermarks {
        Watermarks {
            incarnation: self.incarnation(),
            id: self.get_u64(&self.keys.alloc_id()).unwrap_or(0),
            keyspace_id: self.get_u64(&self.keys.keyspace_alloc_id()).unwrap_or(0),
            timestamp_ms: self.timestamp_bound(),
            txn_safe_point: self.txn_safe_point(GcScope::CLUSTER),
            ..Watermarks::default()
        }
    }

    /// Continues from the state of a member that may lack the last changes of its group. Timestamps do not follow `now`,
    /// but wait for a store's clock.
    pub fn resume_as_survivor(&mut self, now: UnixTime) {
        self.raise_to(&self.counters().with_margins());
        self.start_incarnation(0, now);
        self.put_u64(self.keys.forced_incarnation(), self.incarnation());
        self.record_forced_policy();
        if self.is_bootstrapped() {
            self.put_u64(self.keys.awaiting_store(), 1);
            self.hold_gc(SURVIVOR_BARRIER_TTL, now);
        }
    }

    /// Turns the state of a new PD into that of the existing cluster `cluster`, without its stores and regions.
    /// Settings and placement rules that were made beforehand are kept.
    ///
    /// # Errors
    /// [`RecoveryError`]; the state is then unchanged.
    pub fn rebuild(
        &mut self,
        cluster: metapb::Cluster,
        floors: &Watermarks,
        now: UnixTime,
    ) -> Result<(), RecoveryError> {
        if self.is_bootstrapped() {
            return Err(RecoveryError::Bootstrapped(self.cluster_id));
        }
        if cluster.id == 0 || floors.id == 0 || !floors.is_in_range() {
            return Err(RecoveryError::OutOfRange);
        }
        self.change_cluster_id(ClusterId(cluster.id));
        self.commit(vec![
            Op::put(self.keys.cluster(), cluster.encode_to_vec()),
            Op::put(self.keys.bootstrap_time(), now.0.to_be_bytes().to_vec()),
        ]);
        self.create_default_keyspace(now);
        self.raise_to(floors);
        self.start_incarnation(floors.incarnation, now);
        self.put_u64(self.keys.awaiting_store(), 1);
        self.hold_gc(i64::MAX, now);
        Ok(())
    }

    /// Raises the counters of a recovered PD further, and starts an incarnation if the stores know a later one.
    ///
    /// # Errors
    /// [`RecoveryError`]; the state is then unchanged.
    pub fn amend_recovery(&mut self, floors: &Watermarks, now: UnixTime) -> Result<(), RecoveryError> {
        if self.incarnation() == 0 {
            return Err(RecoveryError::Bootstrapped(self.cluster_id));
        }
        if !floors.is_in_range() {
            return Err(RecoveryError::OutOfRange);
        }
        self.raise_to(floors);
        if floors.incarnation > self.incarnation() {
            self.start_incarnation(floors.incarnation, now);
        }
        Ok(())
    }

    /// Does the work of `pd-recover --from-old-member`: skips the ids up to `id`, and forgets the stores, which then
    /// register again. Tombstones stay, so that removed stores cannot return.
    ///
    /// # Errors
    /// [`RecoveryError`]; the state is then unchanged.
    pub fn reset_stores(&mut self, id: u64, now: UnixTime) -> Result<(), RecoveryError> {
        if self.get_u64(&self.keys.forced_incarnation()) != Some(self.incarnation()) {
            return Err(RecoveryError::NotForced);
        }
        self.amend_recovery(&Watermarks { id, ..Watermarks::default() }, now)?;
        let stores = self.stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
        let keys = stores.flat_map(|store| [self.keys.store(store.id), self.keys.store_start(store.id)]);
        self.commit(keys.map(Op::delete).collect());
        self.start_incarnation(0, now);
        Ok(())
    }

    /// Starts an incarnation above `after`. It follows the wall clock, because the lost state may hold a later one.
    fn start_incarnation(&mut self, after: u64, now: UnixTime) {
        let incarnation = now.millis().max(self.incarnation().max(after) + 1);
        // Watchers must not resume from a lost revision, so all of those count as compacted. A revision derived from
        // the incarnation exceeds them unless there were a million changes per second.
        let by_time = i64::try_from(incarnation.saturating_mul(1000)).unwrap_or(0);
        self.record(Change::Revision(by_time.max(self.space.revision() + REVISION_MARGIN)));
        self.put_u64(self.keys.incarnation(), incarnation);
    }

    /// Stops GC in all scopes for `ttl` seconds, unless an earlier recovery has stopped it.
    fn hold_gc(&mut self, ttl: i64, now: UnixTime) {
        for scope in self.gc_scopes().collect::<Vec<GcScope>>() {
            let state = self.gc_state(scope, now);
            if state.barriers.iter().all(|barrier| barrier.id != RECOVERY_BARRIER) {
                // This fails only if the scope is full of other barriers.
                let _ = self.set_gc_barrier(scope, RECOVERY_BARRIER, state.txn_safe_point.max(1), ttl, now);
            }
        }
    }

    /// Returns whether the permanent barrier of a rebuild exists. Unlike other barriers it also holds the GC safe point,
    /// which would otherwise advance to the restored txn safe point.
    pub(super) fn is_gc_held_by_rebuild(&self, scope: GcScope) -> bool {
        let key = self.keys.gc_barrier(scope.keyspace(), RECOVERY_BARRIER);
        self.barriers_at(&key, UnixTime(u64::MAX)).iter().any(|barrier| barrier.id == RECOVERY_BARRIER)
    }

    /// Moves all keys to the root of cluster `id`.
    fn change_cluster_id(&mut self, id: ClusterId) {
        if id == self.cluster_id {
            return;
        }
        let keys = Keys::new(id);
        let (old, new) = (self.keys.root(), keys.root());
        let moves = self.space.prefix(&old).flat_map(|(key, record)| {
            let moved = [&new[..], &key[old.len()..]].concat().into();
            [Op::delete(key.clone()), Op::Put { key: moved, value: record.value.clone(), lease: record.lease }]
        });
        let ops = moves.collect();
        self.commit(ops);
        self.put_u64(CLUSTER_ID.to_vec(), id.0);
        (self.cluster_id, self.keys) = (id, keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use std::collections::BTreeMap;

    const NOW: UnixTime = UnixTime(1_800_000_000_000_000_000);

    fn cluster(id: u64) -> metapb::Cluster {
        metapb::Cluster { id, max_peer_count: 3 }
    }

    fn store(id: u64) -> metapb::Store {
        metapb::Store { id, address: format!("10.0.0.{id}:1"), version: "8.1.0".into(), ..Default::default() }
    }

    fn bootstrapped() -> State {
        let mut state = State::create(ClusterId(7));
        let peers = vec![metapb::Peer { id: 3, store_id: 1, ..Default::default() }];
        let region = metapb::Region { id: 2, peers, ..Default::default() };
        state.bootstrap(Some(&store(1)), Some(&region), 3, NOW).expect("a first store");
        state
    }

    #[test]
    fn a_follower_of_a_rebuilt_pd_continues_above_the_floors() {
        let mut leader = State::create(ClusterId(1));
        leader.put_settings(b"{}".to_vec());
        let mut follower = State::load([&leader.image()]).expect("a state");
        leader.take_changes();
        let floors =
            Watermarks { id: 5000, keyspace_id: 40, timestamp_ms: 1 << 42, txn_safe_point: 90, ..Default::default() };
        assert_eq!(leader.rebuild(cluster(7), &floors, NOW), Ok(()));
        let mut batch = BytesMut::new();
        leader.take_changes().iter().for_each(|change| change.encode(&mut batch));
        follower.replay(&batch.freeze()).expect("valid changes");
        let mut next = follower.clone_for_leader();
        assert_eq!((next.cluster_id(), next.timestamp_bound()), (ClusterId(7), 1 << 42));
        assert!(next.is_bootstrapped() && next.is_awaiting_store() && next.settings().is_some());
        assert!(next.alloc_id(1) > 5000);
        assert!(next.create_keyspace("new", BTreeMap::new(), NOW).expect("a keyspace").id > 40);
        let advance = next.advance_txn_safe_point(GcScope::CLUSTER, 1000, NOW).expect("a higher target");
        assert_eq!((advance.new, next.advance_gc_safe_point(GcScope::CLUSTER, 90)), (90, Ok((0, 0))));
        next.delete_gc_barrier(GcScope::CLUSTER, RECOVERY_BARRIER, NOW).expect("a valid id");
        assert_eq!(next.advance_gc_safe_point(GcScope::CLUSTER, 90), Ok((0, 90)));
    }

    #[test]
    fn harmful_recoveries_change_nothing() {
        let none = Watermarks { id: 1, ..Watermarks::default() };
        let (mut live, mut new) = (bootstrapped(), State::create(ClusterId(1)));
        drop((live.take_changes(), new.take_changes()));
        assert_eq!(live.rebuild(cluster(8), &none, NOW), Err(RecoveryError::Bootstrapped(ClusterId(7))));
        assert_eq!(live.amend_recovery(&none, NOW), Err(RecoveryError::Bootstrapped(ClusterId(7))));
        assert_eq!(live.reset_stores(9000, NOW), Err(RecoveryError::NotForced));
        assert_eq!(new.rebuild(cluster(0), &none, NOW), Err(RecoveryError::OutOfRange));
        for floors in [Watermarks { id: u64::MAX, ..none }, Watermarks { timestamp_ms: u64::MAX, ..none }] {
            assert_eq!(new.rebuild(cluster(8), &floors, NOW), Err(RecoveryError::OutOfRange));
        }
        assert!(live.take_changes().is_empty() && new.take_changes().is_empty());
    }

    #[test]
    fn a_survivor_jumps_even_if_its_clock_is_behind() {
        let mut state = bootstrapped();
        state.set_timestamp_bound(NOW.millis());
        let (id, revision) = (state.alloc_id(1), state.space().revision());
        state.resume_as_survivor(UnixTime(0));
        assert!(state.alloc_id(1) > id + 1_000_000 && state.timestamp_bound() > NOW.millis());
        assert!(state.space().compact_revision() > revision + 1_000_000);
        assert!(state.incarnation() > 0 && state.is_awaiting_store());
    }

    #[test]
    fn stores_are_reset_once_and_tombstones_stay() {
        let mut state = bootstrapped();
        state.put_store(&store(4)).expect("a new store");
        state.remove_store(4, false).expect("a known store");
        state.tombstone_store(4);
        state.resume_as_survivor(NOW);
        assert_eq!(state.reset_stores(1 << 40, NOW), Ok(()));
        assert_eq!(state.stores().iter().map(|store| store.id).collect::<Vec<_>>(), [4]);
        assert!(state.alloc_id(1) > 1 << 40);
        assert_eq!(state.reset_stores(1 << 41, NOW), Err(RecoveryError::NotForced));
    }
}
