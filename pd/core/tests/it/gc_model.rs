//! Checks GC safe points and barriers against a naive model, with random old and new RPCs, time steps and restarts.

use base::{ClusterId, Prng, UnixTime};
use bytes::{Bytes, BytesMut};
use pd_core::kv::Op;
use pd_core::state::{GcScope, MIN_START_TS_PREFIX, State};
use std::collections::BTreeMap;

const SECOND: u64 = 1_000_000_000;
const IDS: [&str; 4] = ["backup", "cdc", "lightning", "native_br"];

/// Timestamp and expiry in seconds, by barrier id.
type Barriers = BTreeMap<&'static str, (u64, i64)>;

#[derive(Default)]
struct Model {
    /// The transaction safe point.
    txn: u64,
    /// The GC safe point, which never exceeds `txn`.
    gc: u64,
    barriers: Barriers,
    global: Barriers,
    /// The oldest start timestamp of a running transaction, by TiDB server.
    running: BTreeMap<u64, u64>,
}

impl Model {
    fn live(&self, now: i64) -> impl Iterator<Item = u64> {
        let all = self.barriers.values().chain(self.global.values());
        all.filter(move |(_, expires_at)| *expires_at > now).map(|(ts, _)| *ts)
    }

    /// Returns the smallest timestamp of any barrier or running transaction.
    fn min_blocker(&self, now: i64) -> Option<u64> {
        self.live(now).chain(self.running.values().copied()).min()
    }

    /// Returns the new transaction safe point and whether a blocker held it back, or `None` if `target` is lower.
    fn advance_txn(&mut self, target: u64, now: i64) -> Option<(u64, bool)> {
        if target < self.txn {
            return None;
        }
        let stopped = self.min_blocker(now).filter(|held| *held < target);
        self.txn = self.txn.max(stopped.unwrap_or(target));
        Some((self.txn, stopped.is_some()))
    }

    fn set(&mut self, is_global: bool, id: &'static str, ts: u64, expires_at: i64) -> bool {
        let is_ahead = ts >= self.txn;
        if is_ahead {
            let barriers = if is_global { &mut self.global } else { &mut self.barriers };
            barriers.insert(id, (ts, expires_at));
        }
        is_ahead
    }
}

struct World {
    state: State,
    model: Model,
    journal: Vec<Bytes>,
    now: UnixTime,
    prng: Prng,
}

impl World {
    fn new(seed: u64) -> World {
        World {
            state: State::create(ClusterId(7)),
            model: Model::default(),
            journal: Vec::new(),
            now: UnixTime(1_000 * SECOND),
            prng: Prng::new(seed),
        }
    }

    fn seconds(&self) -> i64 {
        i64::try_from(self.now.0 / SECOND).expect("small")
    }

    fn step(&mut self) {
        let (ts, now, seconds) =
            (1 + self.prng.below(200) + self.model.txn.saturating_sub(20), self.now, self.seconds());
        let id = IDS[self.prng.below(IDS.len() as u64) as usize];
        let ttl = if self.prng.one_in(5) { i64::MAX } else { 1 + self.prng.below(30) as i64 };
        let expires_at = if ttl == i64::MAX { ttl } else { seconds + ttl };
        match self.prng.below(11) {
            0 | 1 => {
                let actual = self.state.advance_txn_safe_point(GcScope::CLUSTER, ts, now).ok();
                let actual = actual.map(|advance| (advance.new, advance.blocker.is_some()));
                assert_eq!(actual, self.model.advance_txn(ts, seconds));
            }
            2 => {
                let actual = self.state.advance_gc_safe_point(GcScope::CLUSTER, ts).ok();
                let is_valid = (self.model.gc..=self.model.txn).contains(&ts);
                assert_eq!(actual, is_valid.then_some((self.model.gc, ts)));
                self.model.gc = actual.map_or(self.model.gc, |(_, new)| new);
            }
            3 => {
                let actual = self.state.update_gc_safe_point(GcScope::CLUSTER, ts, now).ok();
                let held = ts > self.model.txn && self.model.min_blocker(seconds).is_some_and(|held| held < ts);
                if ts > self.model.gc && !held {
                    (self.model.txn, self.model.gc) = (self.model.txn.max(ts), ts);
                }
                assert_eq!(actual, (ts <= self.model.gc || !held).then_some(self.model.gc));
            }
            4 | 5 => {
                let actual = self.state.set_gc_barrier(GcScope::CLUSTER, id, ts, ttl, now);
                assert_eq!(actual.is_ok(), self.model.set(false, id, ts, expires_at));
            }
            6 => {
                let actual = self.state.set_global_gc_barrier(id, ts, ttl, now);
                assert_eq!(actual.is_ok(), self.model.set(true, id, ts, expires_at));
            }
            7 => {
                let actual = self.state.delete_gc_barrier(GcScope::CLUSTER, id, now).expect("an id");
                let removed = self.model.barriers.remove(id).filter(|(_, expires_at)| *expires_at > seconds);
                assert_eq!(actual.map(|barrier| barrier.ts), removed.map(|(ts, _)| ts));
                drop(self.state.delete_global_gc_barrier(id, now).expect("an id"));
                self.model.global.remove(id);
            }
            8 => self.update_service_safe_point(id, ttl, expires_at, ts),
            9 => self.update_min_start_ts(ts),
            _ => self.now = UnixTime(self.now.0 + self.prng.below(10) * SECOND),
        }
    }

    /// `UpdateServiceGCSafePoint` never fails, and returns the txn safe point.
    fn update_service_safe_point(&mut self, id: &'static str, ttl: i64, expires_at: i64, ts: u64) {
        let ttl = if self.prng.one_in(4) { 0 } else { ttl };
        let actual = self.state.update_service_safe_point(GcScope::CLUSTER, id, ttl, ts, self.now).expect("a response");
        let is_global = id == "native_br";
        if ttl > 0 {
            self.model.set(is_global, id, ts, expires_at);
        } else if is_global {
            self.model.global.remove(id);
        } else {
            self.model.barriers.remove(id);
        }
        assert_eq!(actual.min_safe_point, self.model.txn);
    }

    /// A TiDB server publishes or deletes its oldest start timestamp.
    fn update_min_start_ts(&mut self, ts: u64) {
        let server = self.prng.below(3);
        let key = [MIN_START_TS_PREFIX, server.to_string().as_bytes()].concat();
        if self.model.running.contains_key(&server) && self.prng.one_in(2) {
            self.model.running.remove(&server);
            self.state.commit(vec![Op::delete(Bytes::from(key))]);
        } else {
            self.model.running.insert(server, ts);
            self.state.commit(vec![Op::put(key, ts.to_string().into_bytes())]);
        }
    }

    /// Journals the changes, and sometimes reloads the state from the journal.
    fn restart(&mut self) {
        let mut batch = BytesMut::new();
        self.state.take_changes().iter().for_each(|change| change.encode(&mut batch));
        self.journal.push(batch.freeze());
        if self.prng.one_in(4) {
            self.state = State::load(&self.journal).expect("the journal loads");
        }
    }

    fn check(&self, before: (u64, u64)) {
        let state = self.state.gc_state(GcScope::CLUSTER, self.now);
        assert_eq!((state.txn_safe_point, state.gc_safe_point), (self.model.txn, self.model.gc));
        assert!(state.gc_safe_point <= state.txn_safe_point);
        assert!(before.0 <= state.txn_safe_point && before.1 <= state.gc_safe_point, "a safe point decreased");
        let global = self.state.global_gc_barriers(self.now);
        let held: Vec<u64> = state.barriers.iter().chain(&global).map(|barrier| barrier.ts).collect();
        assert!(held.iter().all(|ts| *ts >= state.txn_safe_point), "{held:?} are behind {}", state.txn_safe_point);
        assert_eq!(held.len(), self.model.live(self.seconds()).count());
    }
}

#[test]
fn safe_points_never_decrease_or_pass_a_blocker() {
    let mut advanced = 0;
    for seed in 0..200 {
        let mut world = World::new(seed);
        for _ in 0..300 {
            let before = (world.model.txn, world.model.gc);
            world.step();
            world.check(before);
            world.restart();
            advanced += u64::from(world.model.gc > before.1);
        }
    }
    println!("the gc safe point has advanced {advanced} times");
    assert!(advanced > 1_000, "the gc safe point has advanced {advanced} times only");
}

/// Covers TiDB servers without a keyspace, in a keyspace with unified GC, and in one with keyspace-level GC.
#[test]
fn transactions_block_the_safe_point_of_their_scope() {
    let now = UnixTime(1_000 * SECOND);
    let mut state = State::create(ClusterId(7));
    let keyspace = |state: &mut State, name: &str, own: bool| {
        let config = own.then(|| ("gc_management_type".to_owned(), "keyspace_level".to_owned()));
        state.create_keyspace(name, config.into_iter().collect(), now).expect("created").id
    };
    let (shared, own) = (keyspace(&mut state, "shared", false), keyspace(&mut state, "own", true));
    let scope_of_own = state.gc_scope(Some(own)).expect("known");
    assert_ne!(scope_of_own, GcScope::CLUSTER);
    let starts =
        [(String::new(), "50"), (format!("/keyspaces/tidb/{shared}"), "40"), (format!("/keyspaces/tidb/{own}"), "30")];
    for (keyspace, ts) in &starts {
        state.commit(vec![Op::put(
            format!("{keyspace}/tidb/server/minstartts/s1").into_bytes(),
            ts.as_bytes().to_vec(),
        )]);
    }
    let mut advance = |scope| state.advance_txn_safe_point(scope, 100, now).expect("ahead");
    let (cluster, alone) = (advance(GcScope::CLUSTER), advance(scope_of_own));
    assert_eq!((cluster.new, alone.new), (40, 30));
    let blocker = alone.blocker.expect("a transaction").0;
    assert_eq!(blocker, format!("tidb_min_start_ts_/keyspaces/tidb/{own}/tidb/server/minstartts/s1"));
    // An unparsable start timestamp blocks the safe point.
    let key = format!("/keyspaces/tidb/{own}/tidb/server/minstartts/s2");
    state.commit(vec![Op::put(key.clone().into_bytes(), "soon".as_bytes().to_vec())]);
    state.commit(vec![Op::delete(Bytes::from(format!("/keyspaces/tidb/{own}/tidb/server/minstartts/s1")))]);
    let held = state.advance_txn_safe_point(scope_of_own, 100, now).expect("ahead");
    assert!(held.new == 30 && held.blocker.is_some_and(|(name, text)| name.ends_with("/s2") && text.contains("soon")));
    assert!(state.update_gc_safe_point(scope_of_own, 90, now).is_err());
    state.commit(vec![Op::delete(Bytes::from(key))]);
    assert_eq!(state.advance_txn_safe_point(scope_of_own, 100, now).expect("ahead").new, 100);
}
