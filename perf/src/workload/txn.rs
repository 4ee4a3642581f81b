//! Transactions as clients run them, reduced to the requests that reach the servers.
//!
//! ```text
//!   one phase      timestamp ─ prewrite ●
//!   async commit   timestamp ─ prewrite A ┬ ● ─ (commit A, commit B)
//!                            └ prewrite B ┘
//!   two phases     timestamp ─ prewrite A ┬ timestamp ─ commit A ● ─ (commit B)
//!                            └ prewrite B ┘
//! ```
//!
//! ● is where the user may go on, and latency ends; what stands in brackets is done before the worker begins again.
//! Workers have keys of their own, so that only what is in [`contended`] meets conflicts.

mod contended;

use std::cell::Cell;
use std::rc::Rc;

use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use futures_util::future::try_join;
use proto::kvrpcpb::{
    BatchGetRequest, CommitRequest, GetRequest, Mutation, Op, PrewriteRequest, PrewriteResponse, ScanRequest,
    SplitRegionRequest,
};

use crate::client::tikv::{Carriage, Tikv};
use crate::load::{self, Done, Work};
use crate::workload::data::{VALUE_BYTES, Values, key};

pub(crate) use contended::{check_accounts, check_counters, counted};

/// Prefixes of the keys of the two regions.
pub(crate) const SIDE_A: &[u8; 8] = b"txnkey-a";
const SIDE_B: &[u8; 8] = b"txnkey-b";
/// What sorts after all keys of the second region.
const AFTER: &[u8] = b"txnkey-c";
/// Keys of a batch get, and rows of a scan.
pub(crate) const BATCH_KEYS: usize = 10;
pub(crate) const SCAN_ROWS: u32 = 100;

/// Transactions in flight while keys are loaded, and keys of each.
const LOADERS: usize = 8;
const LOAD_KEYS: u64 = 100;
const LOCK_TTL_MILLIS: u64 = 3000;

/// The kinds of transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Get,
    BatchGet,
    Scan,
    OnePhase,
    AsyncCommit,
    TwoPhase,
    Counter,
    Transfer,
}

impl Kind {
    pub(crate) const ALL: [Kind; 8] = [
        Kind::Get,
        Kind::BatchGet,
        Kind::Scan,
        Kind::OnePhase,
        Kind::AsyncCommit,
        Kind::TwoPhase,
        Kind::Counter,
        Kind::Transfer,
    ];

    /// Its name in tables and files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Get => "snapshot get",
            Kind::BatchGet => "snapshot batch get, 10 keys",
            Kind::Scan => "snapshot scan, 100 rows",
            Kind::OnePhase => "1PC, one key",
            Kind::AsyncCommit => "async commit, 2 regions",
            Kind::TwoPhase => "2PC, 2 regions",
            Kind::Counter => "10 contended counters, 1PC",
            Kind::Transfer => "bank transfer, 2 regions, 2PC",
        }
    }
}

/// How a prewrite is meant to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    OnePhase,
    Async,
    TwoPhase,
}

/// One worker.
pub(crate) struct TxnWork {
    client: Rc<Tikv>,
    kind: Kind,
    number: usize,
    workers: usize,
    keys: u64,
    /// The timestamp of all reads of data that nobody writes meanwhile.
    snapshot: u64,
    /// What the crew has added to the counters.
    ledger: Rc<Cell<u64>>,
    values: Values,
    prng: Prng,
}

impl TxnWork {
    /// `workers` workers on `keys` keys of each region; they read as of the timestamp `snapshot`.
    pub(crate) fn crew(
        client: &Rc<Tikv>,
        kind: Kind,
        workers: usize,
        (keys, snapshot): (u64, u64),
        prng: &mut Prng,
    ) -> Vec<TxnWork> {
        let (values, ledger) = (Values::new(prng), Rc::default());
        let worker = |number| TxnWork {
            client: Rc::clone(client),
            kind,
            number,
            workers,
            keys,
            snapshot,
            ledger: Rc::clone(&ledger),
            values: values.clone(),
            prng: prng.fork(),
        };
        (0..workers).map(worker).collect()
    }

    /// What the whole crew has added to the counters.
    pub(crate) fn ledger(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.ledger)
    }

    /// A key's number that no other worker has.
    fn own(&mut self) -> u64 {
        let workers = self.workers as u64;
        self.prng.below((self.keys / workers).max(1)) * workers + self.number as u64
    }

    fn way(&self) -> (usize, Carriage) {
        (self.number, Carriage::Unary)
    }

    async fn get(&mut self) -> Result<(), String> {
        let key = key(SIDE_A, self.prng.below(self.keys));
        let request = GetRequest { key: key.clone(), version: self.snapshot, ..Default::default() };
        let answer = self.client.ask(self.way(), &memcomparable(&key), request).await?;
        if answer.value.len() == VALUE_BYTES { Ok(()) } else { Err(format!("a get without its value: {answer:?}")) }
    }

    async fn batch_get(&mut self) -> Result<(), String> {
        let keys: Vec<_> = (0..BATCH_KEYS).map(|_| key(SIDE_A, self.prng.below(self.keys))).collect();
        let place = memcomparable(&keys[0]);
        let request = BatchGetRequest { keys, version: self.snapshot, ..Default::default() };
        let answer = self.client.ask(self.way(), &place, request).await?;
        // Keys that were drawn twice are answered once or twice.
        let is_good = !answer.pairs.is_empty() && answer.pairs.iter().all(|pair| pair.value.len() == VALUE_BYTES);
        if is_good { Ok(()) } else { Err(format!("a batch get: {answer:?}")) }
    }

    async fn scan(&mut self) -> Result<(), String> {
        let first = self.prng.below((self.keys - u64::from(SCAN_ROWS)).max(1));
        let start_key = key(SIDE_A, first);
        let place = memcomparable(&start_key);
        let request = ScanRequest { start_key, limit: SCAN_ROWS, version: self.snapshot, ..Default::default() };
        let answer = self.client.ask(self.way(), &place, request).await?;
        let rows = answer.pairs.iter().filter(|pair| pair.error.is_none()).count();
        let is_good = answer.error.is_none() && rows as u64 == u64::from(SCAN_ROWS).min(self.keys);
        if is_good { Ok(()) } else { Err(format!("a scan of {rows} rows: {:?}", answer.error)) }
    }

    /// Prewrites what a transaction of `primary` and `others` has in one region. `None` if somebody is in the way.
    async fn prewrite(
        &self,
        style: Style,
        start_version: u64,
        pairs: &[(Bytes, Bytes)],
        (primary_lock, others): (&Bytes, &[Bytes]),
    ) -> Result<Option<PrewriteResponse>, String> {
        let key = &pairs[0].0;
        let is_primary = key == primary_lock;
        let put = |(key, value): &(Bytes, Bytes)| Mutation {
            op: Op::Put as i32,
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let request = PrewriteRequest {
            mutations: pairs.iter().map(put).collect(),
            primary_lock: primary_lock.clone(),
            start_version,
            lock_ttl: LOCK_TTL_MILLIS,
            txn_size: (pairs.len() + others.len()) as u64,
            min_commit_ts: start_version + 1,
            use_async_commit: style != Style::TwoPhase,
            secondaries: if is_primary && style == Style::Async { others.to_vec() } else { Vec::new() },
            try_one_pc: style == Style::OnePhase,
            ..Default::default()
        };
        let answer = self.client.ask(self.way(), &memcomparable(key), request).await?;
        if !answer.errors.is_empty() {
            return Ok(None);
        }
        let is_as_meant = match style {
            Style::OnePhase => answer.one_pc_commit_ts > start_version,
            Style::Async => answer.min_commit_ts > start_version,
            Style::TwoPhase => true,
        };
        if is_as_meant { Ok(Some(answer)) } else { Err(format!("{style:?} fell back: {answer:?}")) }
    }

    async fn commit(&self, key: &Bytes, start_version: u64, commit_version: u64) -> Result<(), String> {
        let request = CommitRequest { start_version, keys: vec![key.clone()], commit_version, ..Default::default() };
        let answer = self.client.ask(self.way(), &memcomparable(key), request).await?;
        answer.error.map_or(Ok(()), |error| Err(format!("a commit failed: {error:?}")))
    }

    async fn one_phase(&mut self) -> Result<Done, String> {
        let key = key(SIDE_A, self.own());
        let value = self.values.value(&mut self.prng, VALUE_BYTES);
        let start = self.client.timestamp().await?;
        let written = self.prewrite(Style::OnePhase, start, &[(key.clone(), value)], (&key, &[])).await?;
        written.map(|_| Done::now(1)).ok_or_else(unexpected)
    }

    /// One key in each of two regions.
    async fn two_regions(&mut self, style: Style) -> Result<Done, String> {
        let number = self.own();
        let (one, other) = (key(SIDE_A, number), key(SIDE_B, number));
        let value = self.values.value(&mut self.prng, VALUE_BYTES);
        let start = self.client.timestamp().await?;
        let (pairs, others) = ([(one.clone(), value.clone()), (other.clone(), value)], [other.clone()]);
        let whole = (&one, &others[..]);
        let written =
            try_join(self.prewrite(style, start, &pairs[..1], whole), self.prewrite(style, start, &pairs[1..], whole));
        let (Some(first), Some(second)) = written.await? else {
            return Err(unexpected());
        };
        if style == Style::Async {
            let done = Done::now(1);
            let commit = first.min_commit_ts.max(second.min_commit_ts);
            try_join(self.commit(&one, start, commit), self.commit(&other, start, commit)).await?;
            return Ok(done);
        }
        self.second_phase(&one, &other, start).await
    }

    /// Commits the primary key, after which the user may go on, and then the other.
    async fn second_phase(&self, primary: &Bytes, other: &Bytes, start: u64) -> Result<Done, String> {
        let commit = self.client.timestamp().await?;
        self.commit(primary, start, commit).await?;
        let done = Done::now(1);
        self.commit(other, start, commit).await?;
        Ok(done)
    }

    /// Writes every key once, those of both regions, many in one transaction.
    async fn load(mut self) -> Result<(), String> {
        for side in [SIDE_A, SIDE_B] {
            for first in (self.number as u64 * LOAD_KEYS..self.keys).step_by(self.workers * LOAD_KEYS as usize) {
                let numbers = first..self.keys.min(first + LOAD_KEYS);
                let mut pair = |number| (key(side, number), self.values.value(&mut self.prng, VALUE_BYTES));
                let pairs: Vec<_> = numbers.map(&mut pair).collect();
                let start = self.client.timestamp().await?;
                let written = self.prewrite(Style::OnePhase, start, &pairs, (&pairs[0].0, &[])).await?;
                written.ok_or_else(unexpected)?;
            }
        }
        Ok(())
    }
}

impl Work for TxnWork {
    async fn once(&mut self) -> Result<Done, String> {
        match self.kind {
            Kind::Get => self.get().await?,
            Kind::BatchGet => self.batch_get().await?,
            Kind::Scan => self.scan().await?,
            Kind::OnePhase => return self.one_phase().await,
            Kind::AsyncCommit => return self.two_regions(Style::Async).await,
            Kind::TwoPhase => return self.two_regions(Style::TwoPhase).await,
            Kind::Counter => return self.count().await,
            Kind::Transfer => return self.transfer().await,
        }
        Ok(Done::now(1))
    }
}

fn unexpected() -> String {
    "somebody else wrote a key that one worker alone writes".into()
}

/// Gives the keys two regions of their own, writes `keys` of them into each, and reads once those that are read later, as
/// is done with raw ones. Returns the timestamp of that.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn prepare(client: &Rc<Tikv>, keys: u64, prng: &mut Prng) -> Result<u64, String> {
    for border in [&SIDE_A[..], SIDE_B, AFTER] {
        let border = Bytes::copy_from_slice(border);
        let request = SplitRegionRequest { split_keys: vec![border.clone()], ..Default::default() };
        // Where an earlier run has left a border there is nothing to split.
        let _ = client.ask((0, Carriage::Unary), &memcomparable(&border), request).await;
    }
    let writers = TxnWork::crew(client, Kind::OnePhase, LOADERS, (keys, 0), prng);
    load::all(writers.into_iter().map(|writer| writer.load())).await?;
    let region = async |side| client.region_id(&memcomparable(&key(side, 0))).await;
    if region(SIDE_A).await? == region(SIDE_B).await? {
        return Err("the keys of transactions did not get two regions".into());
    }
    let version = client.timestamp().await?;
    for first in (0..keys).step_by(LOAD_KEYS as usize) {
        let keys = (first..keys.min(first + LOAD_KEYS)).map(|number| key(SIDE_A, number)).collect();
        let request = BatchGetRequest { keys, version, ..Default::default() };
        client.ask((0, Carriage::Unary), &memcomparable(&key(SIDE_A, first)), request).await?;
    }
    Ok(version)
}
