//! The raw workload, and the model of the data that the cluster must hold.
//!
//! Each worker owns its keys, so it knows its last write to each and which writes have an unknown outcome (are in
//! doubt). It scans and deletes ranges within a private key range. All workers increment shared counters by
//! compare-and-swap. TSO clients check that each timestamp exceeds all that were allocated before it was requested.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use futures_util::future::join_all;
use shard::staging::ImportConfig;

use super::backup_client::{self, Mode, Selection};
use super::change_feeds::ChangeFeeds;
use super::durability::Disks;
use super::gc_holds::GcHolds;
use super::hot_keys::HotKeys;
use super::log_backup;
use super::pd_group::PD_ENDPOINTS;
use super::raw_model::RawModel;
use super::{Feature, Plan, imports};
use crate::client::{CallResult, Client, ImportKind, KeyCodec, Outcome};

const KEYS_PER_WORKER: u64 = 150;
const COUNTERS: u64 = 3;
/// Keys in each worker's private range.
const PRIVATE_KEYS: u64 = 60;
/// Calls that a worker sometimes issues at once, so that they share a message of the batch stream.
const BATCHED_CALLS: usize = 4;

/// TTLs in seconds. Only the long one outlasts the step of the clocks at the end of a run.
const SHORT_TTL: u64 = 3;
pub(super) const LONG_TTL: u64 = 1_000_000;

/// The client activity that is suspended, so that a multi-step fault finds the cluster in the state that it needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Blocked {
    #[default]
    Nothing,
    /// Operators, and the workers' writes. Hot key writes continue.
    Operators,
    /// Operators and all writes.
    Writes,
    /// Operators, writes and reads.
    All,
}

/// The state that all workers share.
#[derive(Default)]
pub(super) struct History {
    pub(super) operations: Cell<u64>,
    /// Acknowledged writes.
    pub(super) acknowledged: Cell<u64>,
    /// Writes with an attempt whose outcome is unknown.
    pub(super) unknown: Cell<u64>,
    /// Operators that PD accepted.
    pub(super) operators: Cell<u64>,
    /// The nodes' import settings, if the workers import.
    pub(super) imports: Option<ImportConfig>,
    /// Acknowledged imports.
    pub(super) imported: Cell<u64>,
    pub(super) hot_keys: HotKeys,
    /// The disks on which acknowledged writes must be durable.
    pub(super) disks: Disks,
    /// The operations that clients must not start for now.
    pub(super) blocked: Rc<Cell<Blocked>>,
    pub(super) workers_done: Cell<u64>,
    /// The number of timestamps received.
    pub(super) timestamps: Cell<u64>,
    /// The highest timestamp received.
    highest_timestamp: Cell<u64>,
    pub(super) plan: Plan,
    pub(super) gc_holds: GcHolds,
    /// How many rounds of `UnsafeDestroyRange` have started, and how many have ended.
    pub(super) destructions: (Cell<u64>, Cell<u64>),
    pub(super) feeds: ChangeFeeds,
    pub(super) keys: RawModel,
    /// Per counter: acknowledged increments, and increments in doubt.
    counters: RefCell<BTreeMap<Bytes, (u64, u64)>>,
}

/// Starts the keys of the queues, which check themselves.
pub(super) const QUEUE_PREFIX: &str = "Q";

pub(super) fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl History {
    pub(super) fn new(disks: Disks, blocked: Rc<Cell<Blocked>>, imports: Option<ImportConfig>, plan: Plan) -> History {
        History { disks, blocked, imports, plan, ..History::default() }
    }

    pub(super) fn raw_client(&self, prng: &mut Prng) -> Client {
        Client::arbitrary(PD_ENDPOINTS, prng).with_codec(self.plan.codec()).cancelling(self.plan.cancel_one_in())
    }

    /// Compares a scan of the whole cluster with the model.
    ///
    /// # Errors
    /// Describes the first mismatch.
    pub(super) fn check(&self, pairs: &[(Bytes, Bytes)]) -> Result<(), String> {
        if let Some(pair) = pairs.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
            return Err(format!("a scan returned {:?} before {:?}", pair[0].0, pair[1].0));
        }
        let found: BTreeMap<&Bytes, &Bytes> = pairs.iter().map(|(key, value)| (key, value)).collect();
        let written = self.keys.written(..);
        for key in &written {
            self.keys.observe(key, found.get(key).copied())?;
        }
        for (key, (acknowledged, in_doubt)) in self.counters.borrow().iter() {
            let actual = found.get(key).map_or(0, |value| number(value));
            if actual < *acknowledged || actual > acknowledged + in_doubt {
                return Err(format!(
                    "counter {key:?} is {actual} after {acknowledged} increments and {in_doubt} in doubt"
                ));
            }
        }
        let unexpected = found.keys().filter(|key| {
            !HotKeys::is_key(key)
                && !key.starts_with(QUEUE_PREFIX.as_bytes())
                && !written.contains(**key)
                && !self.counters.borrow().contains_key(**key)
        });
        match unexpected.count() {
            0 => Ok(()),
            unexpected => Err(format!("{unexpected} keys exist that were never written")),
        }
    }
}

fn number(value: &Bytes) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(u64::MAX)
}

pub(super) struct Worker {
    number: u64,
    prng: Prng,
    history: Rc<History>,
    stop: Rc<Cell<bool>>,
    values_generated: u64,
    /// Whether a restore has left a gap in the log, which lasts long if a request had no outcome.
    has_restored: bool,
}

impl Worker {
    pub(super) fn new(number: u64, seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>) -> Worker {
        Worker { number, prng: Prng::new(seed), history, stop, values_generated: 0, has_restored: false }
    }

    pub(super) async fn run(mut self) {
        let client = self.history.raw_client(&mut self.prng);
        while !self.stop.get() {
            if self.history.blocked.get() != Blocked::All {
                self.operation(&client).await;
                count(&self.history.operations);
            }
            if self.history.blocked.get() != Blocked::Nothing || self.prng.one_in(2) {
                executor::sleep(Duration::from_millis(self.prng.range(1, 200))).await;
            }
        }
        count(&self.history.workers_done);
    }

    fn key(&mut self) -> Bytes {
        // Workers' keys are interleaved, so that every region sees all workers.
        match self.prng.one_in(if self.history.plan.is_mixed() { 2 } else { 4 }) {
            true => self.private_key(),
            false => format!("key-{:05}-{}", self.prng.below(KEYS_PER_WORKER), self.number).into(),
        }
    }

    fn private_key(&mut self) -> Bytes {
        // A short run needs few keys, so that each has several versions.
        let keys = if self.history.plan.is_mixed() { PRIVATE_KEYS / 5 } else { PRIVATE_KEYS };
        format!("own-{}-{:03}", self.number, self.prng.below(keys)).into()
    }

    /// Draws the TTL of new values.
    fn ttl(&mut self, pairs: &[(Bytes, Bytes)]) -> u64 {
        if !self.history.plan.has(Feature::Ttl) {
            return 0;
        }
        let ttl = [0, SHORT_TTL, LONG_TTL][self.prng.below(3) as usize];
        if ttl == SHORT_TTL {
            pairs.iter().for_each(|(_, value)| self.history.keys.let_expire(value));
        }
        ttl
    }

    fn value(&mut self) -> Bytes {
        self.values_generated += 1;
        let length = if self.prng.one_in(20) { self.prng.below(20_000) } else { self.prng.below(200) };
        format!("{}:{}:{}", self.number, self.values_generated, "x".repeat(length as usize)).into()
    }

    async fn operation(&mut self, client: &Client) {
        match self.prng.below(30) {
            0..=20 | 22 if self.history.blocked.get() != Blocked::Nothing => self.read(client, 1).await,
            0..=3 if self.history.imports.is_some() => Box::pin(self.import(client)).await,
            4..=6 if self.history.plan.has(Feature::Gc) => self.leave_garbage(client).await,
            7 if self.history.plan.has(Feature::Backups) && self.number == 0 => {
                Box::pin(self.back_up_and_restore(client)).await
            }
            0..=13 => self.put(client, 1).await,
            14 => self.put(client, BATCHED_CALLS).await,
            15..=17 => {
                let key = self.key();
                let outcome = client.delete(&key).await;
                self.record_write(key, None, &outcome);
            }
            18..=20 => self.increment(client).await,
            21 => self.scan(client).await,
            22 if self.prng.one_in(4) => {
                let range = self.range();
                self.delete_range(client, range).await;
            }
            23 => self.read(client, BATCHED_CALLS).await,
            _ => self.read(client, 1).await,
        }
    }

    fn keys(&mut self, count: usize) -> BTreeSet<Bytes> {
        (0..count).map(|_| self.key()).collect()
    }

    async fn put(&mut self, client: &Client, count: usize) {
        let pairs: Vec<(Bytes, Bytes)> = self.keys(count).into_iter().map(|key| (key, self.value())).collect();
        self.put_pairs(client, pairs).await;
    }

    async fn put_pairs(&mut self, client: &Client, pairs: Vec<(Bytes, Bytes)>) {
        let (ttl, worker) = (self.ttl(&pairs), &*self);
        join_all(pairs.into_iter().map(async |(key, value)| {
            let outcome = client.put_with_ttl(&key, &value, ttl).await;
            // Expiry and the deletion of a private range remove versions that a subscriber has yet to scan.
            if outcome.result == CallResult::Done(()) && ttl != SHORT_TTL && key.starts_with(b"key-") {
                worker.history.feeds.expect(&client.codec.request_key(&key), 0, Some(value.clone()));
            }
            worker.record_write(key, Some(value), &outcome);
        }))
        .await;
    }

    /// Writes a key several times, and deletes it.
    async fn leave_garbage(&mut self, client: &Client) {
        let key = self.key();
        for _ in 0..self.prng.range(1, 5) {
            let pairs = vec![(key.clone(), self.value())];
            self.put_pairs(client, pairs).await;
        }
        let outcome = client.delete(&key).await;
        self.record_write(key, None, &outcome);
    }

    async fn import(&mut self, client: &Client) {
        // Interleaved keys are mostly in different regions, and private keys in few. An import covers one region.
        let keys: BTreeSet<Bytes> =
            if self.prng.one_in(2) { self.keys(20) } else { (0..8).map(|_| self.private_key()).collect() };
        let skipped = self.prng.below(keys.len() as u64) as usize / 2;
        let mut pairs: Vec<(Bytes, Bytes)> = keys.into_iter().skip(skipped).map(|key| (key, self.value())).collect();
        let hold = self.history.gc_holds.hold();
        let Ok(ts) = (if client.codec == KeyCodec::V2 { client.pd.timestamp().await } else { Ok(0) }) else { return };
        let kind = ImportKind::Raw { ts, ttl: self.ttl(&pairs) };
        let Some(outcome) = imports::import(client, &self.history, &mut self.prng, kind, &mut pairs).await else {
            return;
        };
        pairs.iter().for_each(|(key, value)| self.record_write(key.clone(), Some(value.clone()), &outcome));
        if outcome.unknown_attempts > 0 {
            hold.keep();
        }
        if self.history.plan.is_mixed() && self.prng.one_in(2) {
            executor::sleep(Duration::from_millis(self.prng.below(100))).await;
            self.update(client, pairs.swap_remove(0).0).await;
        }
    }

    /// Backs up a private range, changes keys, and restores the range.
    async fn back_up_and_restore(&mut self, client: &Client) {
        let (history, (start, end)) = (self.history.clone(), self.range());
        let keys = history.keys.written(start.clone()..end.clone());
        let saved: Vec<_> = keys.iter().map(|key| (key.clone(), history.keys.possible(key))).collect();
        let selection =
            Selection { keyspace: None, start: client.codec.request_key(&start), end: client.codec.request_key(&end) };
        let location = format!("raw-{}", self.prng.next_u64());
        if keys.is_empty() || backup_client::back_up(&location, Mode::Raw, selection).await.is_err() {
            return;
        }
        self.put(client, BATCHED_CALLS).await;
        if history.plan.has(Feature::LogBackup) && self.prng.one_in(2) {
            return Box::pin(self.roll_forward(client, &location, (start, end), saved)).await;
        }
        self.has_restored = true;
        // A restore compares its result with the backup only if the range was empty.
        let deleted = if self.prng.one_in(2) { (start, end) } else { self.range() };
        self.delete_range(client, deleted).await;
        let hold = history.gc_holds.hold();
        let is_interrupted = history.plan.has(Feature::Cancellation) && self.prng.one_in(2);
        if is_interrupted {
            backup_client::interrupt_restore(&location, true).await;
        }
        let is_done = backup_client::restore(&location, true).await.is_ok();
        if is_done {
            base::rare::reached("raw range restored");
        }
        if is_interrupted || !is_done {
            hold.keep();
        }
        // A restore does not report its attempts. Under API V2, a late one has a lower timestamp than any later write.
        let late = if is_done && !is_interrupted && client.codec == KeyCodec::V2 { 0 } else { u32::MAX };
        saved.into_iter().for_each(|(key, values)| history.keys.record_restore(key, values, is_done, late));
        self.read_keys(client, keys).await;
    }

    /// Changes or deletes a range that was backed up earlier, and restores the moment before that in place.
    async fn roll_forward(
        &mut self,
        client: &Client,
        location: &str,
        range: (Bytes, Bytes),
        in_backup: Vec<(Bytes, BTreeSet<Option<Bytes>>)>,
    ) {
        let history = self.history.clone();
        let keys = history.keys.written(range.0.clone()..range.1.clone());
        let saved: Vec<_> = keys.iter().map(|key| (key.clone(), history.keys.possible(key))).collect();
        let Ok(to) = client.pd.timestamp().await else { return };
        if !log_backup::reaches(to).await {
            return;
        }
        match self.prng.one_in(2) {
            true => self.delete_range(client, range.clone()).await,
            false => self.put(client, BATCHED_CALLS).await,
        }
        let keys = history.keys.written(range.0..range.1);
        let has_gap = std::mem::replace(&mut self.has_restored, true) || history.imports.is_some();
        let excuses = log_backup::Excuses { has_gap, may_lose_history: false };
        let (hold, restored) = (history.gc_holds.hold(), log_backup::restore(location, to, excuses).await);
        match restored {
            Ok(true) => base::rare::reached("raw range restored to a moment"),
            Ok(false) => return,
            Err(_) => {
                hold.keep();
                in_backup
                    .into_iter()
                    .for_each(|(key, values)| history.keys.record_restore(key, values, false, u32::MAX));
            }
        }
        keys.iter().for_each(|key| history.keys.record_clearing(key.clone(), restored.is_ok()));
        let late = if restored.is_ok() { 0 } else { u32::MAX };
        saved.into_iter().for_each(|(key, values)| history.keys.record_restore(key, values, restored.is_ok(), late));
        self.read_keys(client, keys).await;
    }

    /// Reads a key, overwrites it, and reads it again.
    async fn update(&mut self, client: &Client, key: Bytes) {
        self.read_keys(client, [key.clone()].into()).await;
        let pairs = vec![(key.clone(), self.value())];
        self.put_pairs(client, pairs).await;
        self.read_keys(client, [key].into()).await;
    }

    fn record_write(&self, key: Bytes, value: Option<Bytes>, outcome: &Outcome<()>) {
        if outcome.unknown_attempts > 0 {
            count(&self.history.unknown);
        }
        if outcome.result == CallResult::Done(()) {
            count(&self.history.acknowledged);
            // Clocks differ by more than the short TTL, so a replica's compaction may have removed such a value already.
            if let Some(value) = value.as_ref().filter(|value| !self.history.keys.may_expire(value)) {
                self.history.disks.on_acknowledged(&self.history.plan.codec().region_key(&key), value);
            }
        }
        self.history.keys.record(key, value, outcome);
    }

    async fn read(&mut self, client: &Client, count: usize) {
        let keys = self.keys(count);
        self.read_keys(client, keys).await;
    }

    async fn read_keys(&mut self, client: &Client, keys: BTreeSet<Bytes>) {
        // A worker's acknowledged writes must be visible at every peer.
        let replica = self.prng.one_in(3).then(|| self.prng.below(60) as usize);
        let history = &self.history;
        join_all(keys.into_iter().map(async |key| {
            let CallResult::Done(found) = client.get(&key, replica).await else { return };
            if let Err(violation) = history.keys.observe(&key, found.as_ref()) {
                panic!("a get (replica: {replica:?}): {violation}");
            }
        }))
        .await;
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let (a, b) = (self.private_key(), self.private_key());
        if a <= b { (a, b) } else { (b, a) }
    }

    async fn scan(&mut self, client: &Client) {
        let (start, end) = self.range();
        if start == end {
            return;
        }
        let reverse = self.prng.one_in(2);
        let CallResult::Done(pairs) = client.scan_regions(&start, &end, reverse).await else { return };
        assert!(pairs.windows(2).all(|pair| pair[0].0 < pair[1].0), "a scan is out of order: {pairs:?}");
        let mut found: BTreeMap<Bytes, Bytes> = pairs.into_iter().collect();
        for key in self.history.keys.written(start.clone()..end.clone()) {
            if let Err(violation) = self.history.keys.observe(&key, found.remove(&key).as_ref()) {
                panic!("a scan (reverse: {reverse}): {violation}");
            }
        }
        assert!(found.is_empty(), "keys from {start:?} to {end:?} that were never written: {found:?}");
    }

    async fn delete_range(&self, client: &Client, (start, end): (Bytes, Bytes)) {
        let outcome = client.delete_range(&start, &end).await;
        for number in 0..PRIVATE_KEYS {
            let key: Bytes = format!("own-{}-{number:03}", self.number).into();
            if start <= key && key < end {
                self.record_write(key, None, &outcome);
            }
        }
    }

    async fn increment(&mut self, client: &Client) {
        let key: Bytes = format!("key-{:05}-counter", self.prng.below(COUNTERS) * 50).into();
        let mut expected = None;
        for _ in 0..20 {
            let next = expected.as_ref().map_or(0, number) + 1;
            let outcome = client.swap(&key, expected.clone(), Some(next.to_string().into())).await;
            let mut counters = self.history.counters.borrow_mut();
            let counter = counters.entry(key.clone()).or_default();
            // A counter only increases, so at most one attempt of a swap is applied.
            if let CallResult::Done((true, _)) = outcome.result {
                counter.0 += 1;
                return count(&self.history.acknowledged);
            }
            if outcome.unknown_attempts > 0 {
                counter.1 += 1;
                count(&self.history.unknown);
            }
            let CallResult::Done((_, found)) = outcome.result else { return };
            expected = found;
        }
    }
}

/// Requests timestamps. Each must exceed all that were allocated before it was requested.
pub(super) async fn tso_client(seed: u64, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let (client, mut prng) = (Client::new(PD_ENDPOINTS), Prng::new(seed));
    while !stop.get() {
        let before = history.highest_timestamp.get();
        if let Ok(timestamp) = client.pd.timestamp().await {
            assert!(timestamp > before, "timestamp {timestamp} was allocated after {before}");
            history.highest_timestamp.set(timestamp.max(history.highest_timestamp.get()));
            count(&history.timestamps);
        }
        executor::sleep(Duration::from_millis(prng.range(1, 200))).await;
    }
    count(&history.workers_done);
}
