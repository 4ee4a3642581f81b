//! The transactions of a run: bank transfers and audits, list appends, counter increments, inserts, write skew pairs,
//! long fork groups, bulk writes, and reads of the latest and of past versions.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use checkers::keys::{self, FIRST, KeyKind, LAST, key};
use checkers::txn::{Read, Txn, TxnOutcome};

use super::coordinator::{Abort, Change, Coordinator, TxnOptions};
use super::history::TxnHistory;
use super::requests::{RpcError, TxnClient};
use crate::sim::workload::{Blocked, History, count};

/// The number of accounts, and the initial balance of each.
pub(super) const ACCOUNTS: u64 = 8;
pub(super) const BALANCE: i64 = 100;
/// The number of list slots, each of which holds one active list. After `APPENDS_MAX` accesses, a new list takes over
/// the slot, which keeps lists short.
const LISTS: u64 = 5;
const APPENDS_MAX: u64 = 25;
/// The number of lists that a slot uses before it starts over.
const GENERATIONS: u64 = 1000;
/// Keys per group for the long fork anomaly: two readers disagree on the order of writes. Each key is written once.
pub(super) const FORK_GROUP_KEYS: u64 = 3;
const COUNTERS: u64 = 2;
/// Key pairs for write skew. The writers of odd-numbered pairs lock both keys, which prevents write skew.
const PAIRS: u64 = 4;
const KEYS_PER_WORKER: u64 = 60;
/// Long enough that the value is stored in the default CF instead of its write record.
const LONG_VALUE_BYTES: u64 = 400;

type Found = BTreeMap<Bytes, Option<Bytes>>;

pub(super) struct Worker {
    pub(super) number: u64,
    pub(super) client: Rc<TxnClient>,
    pub(super) prng: Prng,
    pub(super) history: Rc<History>,
    pub(super) txns: Rc<TxnHistory>,
    pub(super) stop: Rc<Cell<bool>>,
    /// The maximum lock TTL.
    pub(super) ttl_ms: u64,
    /// The longest pause between two transactions.
    pub(super) pause_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Transfer,
    Append,
    Increment,
    Insert,
    Fork,
    Skew { pair: u64 },
    Bulk,
    ReadOnly,
}

impl Worker {
    pub(super) async fn run(mut self) {
        while !self.stop.get() {
            let blocked = self.history.blocked.get();
            if blocked != Blocked::All && !self.txns.awaits_hold.get() {
                self.run_one(blocked == Blocked::Nothing).await;
                count(&self.history.operations);
            }
            self.client.pause(self.pause_ms).await;
        }
        count(&self.history.workers_done);
    }

    async fn run_one(&mut self, may_write: bool) {
        let kind = match self.prng.below(if may_write { 20 } else { 4 }) {
            0 => return drop(self.read_newest().await),
            1 => return drop(self.read_past().await),
            2 | 3 => Kind::ReadOnly,
            4..=8 => Kind::Transfer,
            9..=12 => Kind::Append,
            13 => Kind::Increment,
            14 => Kind::Insert,
            15 | 16 => Kind::Fork,
            17 => Kind::Skew { pair: self.prng.below(PAIRS) },
            _ => Kind::Bulk,
        };
        let mut options = TxnOptions::arbitrary(&mut self.prng, self.ttl_ms);
        if let Kind::Skew { pair } = kind {
            options.is_pessimistic &= pair % 2 == 1;
        }
        if matches!(kind, Kind::Insert) {
            options.is_pessimistic = false;
        }
        let hold = self.history.gc_holds.hold();
        let Ok(mut txn) = Coordinator::begin(&self.client, options).await else { return };
        hold.raise(txn.start_ts - 1);
        let done = match kind {
            Kind::Transfer => self.transfer(&mut txn).await,
            Kind::Append => self.append(&mut txn).await,
            Kind::Increment => self.increment(&mut txn).await,
            Kind::Insert => self.insert(&mut txn),
            Kind::Fork => self.fork(&mut txn).await,
            Kind::Skew { pair } => self.skew(&mut txn, pair).await,
            Kind::Bulk => self.bulk(&mut txn).await,
            Kind::ReadOnly => self.read_only(&mut txn).await,
        };
        let txn = match done {
            Ok(()) => Box::pin(txn.commit()).await,
            Err(reason) => txn.give_up(reason).await,
        };
        match txn.reported {
            TxnOutcome::Committed(_) => count(&self.history.acknowledged),
            TxnOutcome::Unknown => count(&self.history.unknown),
            TxnOutcome::Aborted => {}
        }
        self.txns.txns.borrow_mut().push(txn);
    }

    fn value(&mut self, payload: &str) -> Bytes {
        let padding = if self.prng.one_in(6) { LONG_VALUE_BYTES } else { self.prng.below(30) };
        keys::value(self.txns.next_value_id(), payload, padding)
    }

    fn put(&mut self, txn: &mut Coordinator, key: &Bytes, payload: &str) {
        let value = self.value(payload);
        txn.change(key, Change::Put(value));
    }

    /// Reads keys that must not change before the commit. The transaction either locks them or fails on a conflict.
    async fn read_for_update(&mut self, txn: &mut Coordinator, keys: &[Bytes]) -> Result<Found, Abort> {
        if !txn.options.is_pessimistic {
            return txn.read(keys).await;
        }
        if self.prng.one_in(4) {
            txn.read(keys).await?;
        }
        txn.lock(keys).await
    }

    async fn transfer(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let mut accounts: Vec<Bytes> = (0..ACCOUNTS).map(|number| key(KeyKind::Bank, number)).collect();
        self.prng.shuffle(&mut accounts);
        accounts.truncate(self.prng.range(2, 5) as usize);
        let found = self.read_for_update(txn, &accounts).await?;
        let amount = self.prng.range(1, 20) as i64;
        for (index, account) in accounts.iter().enumerate() {
            let gain = match index {
                0 => -amount * (accounts.len() as i64 - 1),
                _ => amount,
            };
            let balance = keys::number(found[account].as_ref(), BALANCE) + gain;
            self.put(txn, account, &balance.to_string());
        }
        Ok(())
    }

    async fn append(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let mut lists: Vec<u64> = (0..LISTS).collect();
        self.prng.shuffle(&mut lists);
        lists.truncate(self.prng.range(1, 4) as usize);
        let lists: Vec<Bytes> = lists.into_iter().map(|list| self.list(list)).collect();
        let appended = self.prng.range(1, lists.len() as u64 + 1) as usize;
        let (to, others) = lists.split_at(appended);
        let mut found = self.read_for_update(txn, to).await?;
        if !others.is_empty() {
            // Keys that are only read may change before the commit.
            found.extend(txn.read(others).await?);
        }
        for list in to {
            let mut all = keys::list(found[list].as_ref());
            for _ in 0..self.prng.range(1, 3) {
                all.push(self.txns.next_value_id());
            }
            let payload = all.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
            self.put(txn, list, &payload);
        }
        Ok(())
    }

    /// Returns the list that currently occupies `slot`.
    fn list(&self, slot: u64) -> Bytes {
        let mut groups = self.txns.groups.borrow_mut();
        let appends = groups.appends.entry(slot).or_default();
        *appends += 1;
        key(KeyKind::List, slot * GENERATIONS + *appends / APPENDS_MAX % GENERATIONS)
    }

    async fn increment(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let counter = key(KeyKind::Count, self.prng.below(COUNTERS));
        let found = self.read_for_update(txn, std::slice::from_ref(&counter)).await?;
        let next = keys::number(found[&counter].as_ref(), 0) + 1;
        self.put(txn, &counter, &next.to_string());
        Ok(())
    }

    /// Inserts a key. Three consecutive inserts compete for each key.
    fn insert(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let number = {
            let mut groups = self.txns.groups.borrow_mut();
            groups.inserts += 1;
            groups.inserts / 3
        };
        let value = self.value("inserted");
        txn.change(&key(KeyKind::Insert, number), Change::Insert(value));
        Ok(())
    }

    /// Writes one key of a long fork group. The writers of a group share no other keys.
    async fn fork(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let number = {
            let mut groups = self.txns.groups.borrow_mut();
            let (group, started) = groups.fork;
            groups.fork = if started + 1 == FORK_GROUP_KEYS { (group + 1, 0) } else { (group, started + 1) };
            group * FORK_GROUP_KEYS + started
        };
        let chosen = key(KeyKind::Fork, number);
        if txn.options.is_pessimistic {
            // A pessimistic transaction must lock its primary.
            txn.lock(std::slice::from_ref(&chosen)).await?;
        }
        self.put(txn, &chosen, "written");
        Ok(())
    }

    /// Turns one key of a pair off if both are on, and otherwise turns both on.
    async fn skew(&mut self, txn: &mut Coordinator, pair: u64) -> Result<(), Abort> {
        let both = [key(KeyKind::Skew, pair * 2), key(KeyKind::Skew, pair * 2 + 1)];
        let found = self.read_for_update(txn, &both).await?;
        let is_on = |key: &Bytes| keys::payload(found[key].as_ref()) != Some("off");
        if both.iter().all(is_on) {
            let chosen = self.prng.below(2) as usize;
            self.put(txn, &both[chosen], "off");
            if pair % 2 == 1 {
                txn.change(&both[1 - chosen], Change::Lock);
            }
        } else {
            both.iter().for_each(|key| self.put(txn, key, "on"));
        }
        Ok(())
    }

    /// Writes many keys private to this worker. A pessimistic transaction locks only the first, like a row in TiDB.
    async fn bulk(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let first = key(KeyKind::Own, self.number * 1000);
        if txn.options.is_pessimistic {
            txn.lock(std::slice::from_ref(&first)).await?;
        }
        self.put(txn, &first, "first");
        for _ in 0..self.prng.below(25) {
            let key = key(KeyKind::Own, self.number * 1000 + 1 + self.prng.below(KEYS_PER_WORKER));
            match self.prng.one_in(4) {
                true => txn.change(&key, Change::Delete),
                false => self.put(txn, &key, "own"),
            }
        }
        Ok(())
    }

    async fn read_only(&mut self, txn: &mut Coordinator) -> Result<(), Abort> {
        let keys: Vec<Bytes> = match self.prng.below(5) {
            0 => return txn.scan(&FIRST.into(), &LAST.into()).await.map(drop),
            1 => {
                let groups = self.txns.groups.borrow();
                let group = groups.fork.0.saturating_sub(self.prng.below(2));
                (0..FORK_GROUP_KEYS).map(|number| key(KeyKind::Fork, group * FORK_GROUP_KEYS + number)).collect()
            }
            2 => {
                let mut keys: Vec<Bytes> = (0..COUNTERS).map(|number| key(KeyKind::Count, number)).collect();
                keys.extend((0..PAIRS * 2).map(|number| key(KeyKind::Skew, number)));
                keys
            }
            3 => (0..LISTS).map(|slot| self.list(slot)).collect(),
            _ => (0..ACCOUNTS).map(|number| key(KeyKind::Bank, number)).collect(),
        };
        let parts = if self.prng.one_in(2) { 1 } else { keys.len() };
        for part in keys.chunks(keys.len().div_ceil(parts).max(1)) {
            txn.read(part).await?;
        }
        Ok(())
    }

    /// Reads the latest version of a key, at the maximum timestamp.
    async fn read_newest(&mut self) -> Result<(), RpcError> {
        let key = key(KeyKind::Bank, self.prng.below(ACCOUNTS));
        let began = executor::now().0;
        let found = self.client.read(std::slice::from_ref(&key), u64::MAX, false).await?;
        let mut txn = Txn::new(u64::MAX, began);
        txn.mode = "newest".into();
        for (key, found) in found {
            txn.reads.push(Read { key, ts: u64::MAX, started_at: began, found, is_locked: false });
        }
        self.txns.txns.borrow_mut().push(txn);
        Ok(())
    }

    /// Reads all accounts as of up to five seconds ago.
    async fn read_past(&mut self) -> Result<(), RpcError> {
        let keys: Vec<Bytes> = (0..ACCOUNTS).map(|number| key(KeyKind::Bank, number)).collect();
        let ts = self.client.timestamp().await?.saturating_sub(self.prng.below(5000) << 18);
        let found = self.client.read(&keys, ts, self.prng.one_in(3)).await?;
        let mut txn = Txn::new(ts, 0);
        txn.mode = "past".into();
        txn.reads.extend(found.into_iter().map(|(key, found)| Read {
            key,
            ts,
            started_at: 0,
            found,
            is_locked: false,
        }));
        self.txns.txns.borrow_mut().push(txn);
        Ok(())
    }
}
