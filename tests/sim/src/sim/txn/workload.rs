//! What transactions do in a run: transfers and audits, appends to lists, raises of counters, inserts, pairs for write skew,
//! groups for long forks, many keys at once, reads of the newest and of the past.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use checkers::keys::{self, FIRST, Family, LAST, key};
use checkers::txn::{Fate, Read, Txn};

use super::coordinator::{Change, Coordinator, End, Ways};
use super::history::TxnHistory;
use super::requests::{Lost, Requests};
use crate::sim::workload::{History, Hush, count};

/// Accounts, and what each begins with.
pub(super) const ACCOUNTS: u64 = 8;
pub(super) const BALANCE: i64 = 100;
/// Lists at a time, and appends after which another one takes a list's place.
const LISTS: u64 = 5;
const APPENDS_MAX: u64 = 25;
const GENERATIONS: u64 = 1000;
/// Keys of a group that are written once each.
pub(super) const FORK: u64 = 3;
const COUNTERS: u64 = 2;
/// Pairs; those with an odd number are guarded against write skew.
const PAIRS: u64 = 4;
/// Keys of one client.
const OWN: u64 = 60;
/// Values above this stand apart from their records.
const LONG: u64 = 400;

type Found = BTreeMap<Bytes, Option<Bytes>>;

/// One client.
pub(super) struct Client {
    pub(super) number: u64,
    pub(super) requests: Rc<Requests>,
    pub(super) prng: Prng,
    pub(super) history: Rc<History>,
    pub(super) txns: Rc<TxnHistory>,
    pub(super) stop: Rc<Cell<bool>>,
    /// See [`Ways::arbitrary`].
    pub(super) ttl_ms: u64,
    /// Pause between two transactions at most.
    pub(super) pause_ms: u64,
}

/// What one transaction is about.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Transfer,
    Append,
    Raise,
    Insert,
    Fork,
    Skew { pair: u64 },
    Own,
    Look,
}

impl Client {
    pub(super) async fn run(mut self) {
        while !self.stop.get() {
            let hush = self.history.hush.get();
            if hush != Hush::All {
                self.one(hush == Hush::Nothing).await;
                count(&self.history.operations);
            }
            self.requests.pause(self.pause_ms).await;
        }
        count(&self.history.workers_done);
    }

    /// One transaction or read.
    async fn one(&mut self, may_write: bool) {
        let kind = match self.prng.below(if may_write { 20 } else { 4 }) {
            0 => return drop(self.read_newest().await),
            1 => return drop(self.read_past().await),
            2 | 3 => Kind::Look,
            4..=8 => Kind::Transfer,
            9..=12 => Kind::Append,
            13 => Kind::Raise,
            14 => Kind::Insert,
            15 | 16 => Kind::Fork,
            17 => Kind::Skew { pair: self.prng.below(PAIRS) },
            _ => Kind::Own,
        };
        let mut ways = Ways::arbitrary(&mut self.prng, self.ttl_ms);
        if let Kind::Skew { pair } = kind {
            ways.is_pessimistic &= pair % 2 == 1;
        }
        if matches!(kind, Kind::Insert) {
            ways.is_pessimistic = false;
        }
        let Ok(mut txn) = Coordinator::begin(&self.requests, ways).await else { return };
        self.txns.open.borrow_mut().insert(self.number, txn.start_ts);
        let done = match kind {
            Kind::Transfer => self.transfer(&mut txn).await,
            Kind::Append => self.append(&mut txn).await,
            Kind::Raise => self.raise(&mut txn).await,
            Kind::Insert => self.insert(&mut txn),
            Kind::Fork => self.fork(&mut txn).await,
            Kind::Skew { pair } => self.skew(&mut txn, pair).await,
            Kind::Own => self.own(&mut txn).await,
            Kind::Look => self.look(&mut txn).await,
        };
        let txn = match done {
            Ok(()) => Box::pin(txn.commit()).await,
            Err(end) => txn.give_up(end).await,
        };
        match txn.told {
            Fate::Committed(_) => count(&self.history.acknowledged),
            Fate::Unknown => count(&self.history.unknown),
            Fate::Aborted => {}
        }
        self.txns.txns.borrow_mut().push(txn);
        self.txns.open.borrow_mut().remove(&self.number);
    }

    fn value(&mut self, says: &str) -> Bytes {
        let filling = if self.prng.one_in(6) { LONG } else { self.prng.below(30) };
        keys::value(self.txns.number(), says, filling)
    }

    fn put(&mut self, txn: &mut Coordinator, key: &Bytes, says: &str) {
        let value = self.value(says);
        txn.change(key, Change::Put(value));
    }

    /// Keys as they are when the transaction commits: it locks them, or fails if they change.
    async fn view(&mut self, txn: &mut Coordinator, keys: &[Bytes]) -> Result<Found, End> {
        if !txn.ways.is_pessimistic {
            return txn.read(keys).await;
        }
        if self.prng.one_in(4) {
            txn.read(keys).await?;
        }
        txn.lock(keys).await
    }

    async fn transfer(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let mut accounts: Vec<Bytes> = (0..ACCOUNTS).map(|number| key(Family::Bank, number)).collect();
        self.prng.shuffle(&mut accounts);
        accounts.truncate(self.prng.range(2, 5) as usize);
        let found = self.view(txn, &accounts).await?;
        let amount = self.prng.range(1, 20) as i64;
        for (at, account) in accounts.iter().enumerate() {
            let gain = match at {
                0 => -amount * (accounts.len() as i64 - 1),
                _ => amount,
            };
            let balance = keys::number(found[account].as_ref(), BALANCE) + gain;
            self.put(txn, account, &balance.to_string());
        }
        Ok(())
    }

    async fn append(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let mut lists: Vec<u64> = (0..LISTS).collect();
        self.prng.shuffle(&mut lists);
        lists.truncate(self.prng.range(1, 4) as usize);
        let lists: Vec<Bytes> = lists.into_iter().map(|list| self.list(list)).collect();
        let appended = self.prng.range(1, lists.len() as u64 + 1) as usize;
        let (to, others) = lists.split_at(appended);
        let mut found = self.view(txn, to).await?;
        if !others.is_empty() {
            // What is only read may change meanwhile.
            found.extend(txn.read(others).await?);
        }
        for list in to {
            let mut all = keys::list(found[list].as_ref());
            for _ in 0..self.prng.range(1, 3) {
                all.push(self.txns.number());
            }
            let says = all.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
            self.put(txn, list, &says);
        }
        Ok(())
    }

    /// The list that has this place at present.
    fn list(&self, place: u64) -> Bytes {
        let mut groups = self.txns.groups.borrow_mut();
        let appends = groups.appends.entry(place).or_default();
        *appends += 1;
        key(Family::List, place * GENERATIONS + *appends / APPENDS_MAX % GENERATIONS)
    }

    async fn raise(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let counter = key(Family::Count, self.prng.below(COUNTERS));
        let found = self.view(txn, std::slice::from_ref(&counter)).await?;
        let next = keys::number(found[&counter].as_ref(), 0) + 1;
        self.put(txn, &counter, &next.to_string());
        Ok(())
    }

    /// Several clients insert each key, and something else with it.
    fn insert(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let number = {
            let mut groups = self.txns.groups.borrow_mut();
            groups.inserts += 1;
            groups.inserts / 3
        };
        let value = self.value("inserted");
        txn.change(&key(Family::Insert, number), Change::Insert(value));
        Ok(())
    }

    /// One key of a group, each of which is written once, by transactions that have nothing else in common.
    async fn fork(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let number = {
            let mut groups = self.txns.groups.borrow_mut();
            let (group, begun) = groups.fork;
            groups.fork = if begun + 1 == FORK { (group + 1, 0) } else { (group, begun + 1) };
            group * FORK + begun
        };
        let own = key(Family::Fork, number);
        if txn.ways.is_pessimistic {
            // The primary of a pessimistic transaction is locked.
            txn.lock(std::slice::from_ref(&own)).await?;
        }
        self.put(txn, &own, "written");
        Ok(())
    }

    /// Turns one of two off if the other is on, else both on.
    async fn skew(&mut self, txn: &mut Coordinator, pair: u64) -> Result<(), End> {
        let both = [key(Family::Skew, pair * 2), key(Family::Skew, pair * 2 + 1)];
        let found = self.view(txn, &both).await?;
        let is_on = |key: &Bytes| keys::says(found[key].as_ref()) != Some("off");
        if both.iter().all(is_on) {
            let own = self.prng.below(2) as usize;
            self.put(txn, &both[own], "off");
            if pair % 2 == 1 {
                txn.change(&both[1 - own], Change::Lock);
            }
        } else {
            both.iter().for_each(|key| self.put(txn, key, "on"));
        }
        Ok(())
    }

    /// Many keys that no other client writes. A pessimistic transaction locks the first of them, and writes the others
    /// without a lock, as indexes are written beside their row.
    async fn own(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let first = key(Family::Own, self.number * 1000);
        if txn.ways.is_pessimistic {
            txn.lock(std::slice::from_ref(&first)).await?;
        }
        self.put(txn, &first, "first");
        for _ in 0..self.prng.below(25) {
            let key = key(Family::Own, self.number * 1000 + 1 + self.prng.below(OWN));
            match self.prng.one_in(4) {
                true => txn.change(&key, Change::Delete),
                false => self.put(txn, &key, "own"),
            }
        }
        Ok(())
    }

    /// Reads only, all at one timestamp.
    async fn look(&mut self, txn: &mut Coordinator) -> Result<(), End> {
        let keys: Vec<Bytes> = match self.prng.below(5) {
            0 => return txn.scan(&FIRST.into(), &LAST.into()).await.map(drop),
            1 => {
                let groups = self.txns.groups.borrow();
                let group = groups.fork.0.saturating_sub(self.prng.below(2));
                (0..FORK).map(|number| key(Family::Fork, group * FORK + number)).collect()
            }
            2 => {
                let mut keys: Vec<Bytes> = (0..COUNTERS).map(|number| key(Family::Count, number)).collect();
                keys.extend((0..PAIRS * 2).map(|number| key(Family::Skew, number)));
                keys
            }
            3 => (0..LISTS).map(|place| self.list(place)).collect(),
            _ => (0..ACCOUNTS).map(|number| key(Family::Bank, number)).collect(),
        };
        let parts = if self.prng.one_in(2) { 1 } else { keys.len() };
        for part in keys.chunks(keys.len().div_ceil(parts).max(1)) {
            txn.read(part).await?;
        }
        Ok(())
    }

    /// Reads what is newest, at no timestamp.
    async fn read_newest(&mut self) -> Result<(), Lost> {
        let key = key(Family::Bank, self.prng.below(ACCOUNTS));
        let began = executor::now().0;
        let found = self.requests.read(std::slice::from_ref(&key), u64::MAX, false).await?;
        let mut txn = Txn::new(u64::MAX, began);
        txn.mode = "newest".into();
        for (key, found) in found {
            txn.reads.push(Read { key, ts: u64::MAX, began, found, is_locked: false });
        }
        self.txns.txns.borrow_mut().push(txn);
        Ok(())
    }

    /// Reads all accounts as they were some seconds ago.
    async fn read_past(&mut self) -> Result<(), Lost> {
        let keys: Vec<Bytes> = (0..ACCOUNTS).map(|number| key(Family::Bank, number)).collect();
        let ts = self.requests.timestamp().await?.saturating_sub(self.prng.below(5000) << 18);
        let found = self.requests.read(&keys, ts, self.prng.one_in(3)).await?;
        let mut txn = Txn::new(ts, 0);
        txn.mode = "past".into();
        txn.reads.extend(found.into_iter().map(|(key, found)| Read { key, ts, began: 0, found, is_locked: false }));
        self.txns.txns.borrow_mut().push(txn);
        Ok(())
    }
}
