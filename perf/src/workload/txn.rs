//! Transactional workloads, reduced to the RPCs that a client would send.
//!
//! ```text
//!   one phase      timestamp ─ prewrite ●
//!   async commit   timestamp ─ prewrite A ┬ ● ─ (commit A, commit B)
//!                            └ prewrite B ┘
//!   two phases     timestamp ─ prewrite A ┬ timestamp ─ commit A ● ─ (commit B)
//!                            └ prewrite B ┘
//! ```
//!
//! ● marks where the commit returns to the application and latency ends. Steps in parentheses finish before the
//! worker's next transaction. Workers write disjoint keys, so only the workloads in [`contended`] have conflicts.

mod contended;

use std::cell::Cell;
use std::rc::Rc;

use anyhow::{Result, anyhow, bail, ensure};
use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use futures_util::future::try_join;
use proto::kvrpcpb::{
    BatchGetRequest, CommitRequest, GetRequest, Mutation, Op, PrewriteRequest, PrewriteResponse, ScanRequest,
    SplitRegionRequest,
};

use crate::client::tikv::{RegionRequest, RpcMode, Tikv};
use crate::load::{self, Completion, Worker};
use crate::workload::data::{DataSet, key};
use crate::workload::{Session, scan_across_regions};

pub(crate) use contended::{check_accounts, check_counters, counter_sum};

/// Prefixes of the keys of the two regions.
pub(crate) const REGION_A: &[u8; 8] = b"txnkey-a";
pub(super) const REGION_B: &[u8; 8] = b"txnkey-b";
/// A split key after all keys of the second region.
const AFTER: &[u8] = b"txnkey-c";
/// Keys per batch get, and rows per scan.
pub(crate) const BATCH_KEYS: usize = 10;
pub(crate) const SCAN_ROWS: u32 = 100;

/// Concurrent transactions while loading keys, and the most keys and value bytes per transaction.
const LOADERS: usize = 8;
const LOAD_KEYS: usize = 100;
const LOAD_BYTES: usize = 1 << 20;
const LOCK_TTL_MILLIS: u64 = 3000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumIter)]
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

/// The commit protocol that a prewrite requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    OnePhase,
    Async,
    TwoPhase,
}

pub(crate) struct TxnWorker {
    session: Session,
    kind: Kind,
    /// The read timestamp of the read-only workloads.
    snapshot: u64,
    /// Committed counter increments, shared by all workers.
    increments: Rc<Cell<u64>>,
}

impl TxnWorker {
    /// Returns `workers` workers, with `data` in each region, which read at the timestamp `snapshot`.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        kind: Kind,
        workers: usize,
        (data, snapshot): (impl Into<DataSet>, u64),
        prng: &mut Prng,
    ) -> Vec<TxnWorker> {
        let increments = Rc::default();
        let worker = |session| TxnWorker { session, kind, snapshot, increments: Rc::clone(&increments) };
        Session::many(client, RpcMode::Unary, workers, data, prng).map(worker).collect()
    }

    /// Returns the shared count of committed counter increments.
    pub(crate) fn increments(&self) -> Rc<Cell<u64>> {
        Rc::clone(&self.increments)
    }

    /// Sends a request to the region of the unencoded `key`.
    async fn send<R: RegionRequest>(&self, key: &[u8], request: R) -> Result<R::Response> {
        self.session.send(&memcomparable(key), request).await
    }

    async fn get(&mut self) -> Result<Completion> {
        let key = self.session.random_key(REGION_A);
        let request = GetRequest { key: key.clone(), version: self.snapshot, ..Default::default() };
        let response = self.send(&key, request).await?;
        ensure!(response.error.is_none(), "a get failed: {:?}", response.error);
        self.session.check_value(&response.value)?;
        Ok(Completion::now(1))
    }

    async fn batch_get(&mut self) -> Result<Completion> {
        let keys: Vec<_> = (0..BATCH_KEYS).map(|_| self.session.random_key(REGION_A)).collect();
        read_keys(&self.session, keys, self.snapshot).await?;
        Ok(Completion::now(1))
    }

    async fn scan(&mut self) -> Result<Completion> {
        let rows = self.session.data.draw_range(&mut self.session.prng, SCAN_ROWS.into());
        scan_across_regions(REGION_A, rows, async |key, limit| {
            let request = ScanRequest { start_key: key.clone(), limit, version: self.snapshot, ..Default::default() };
            let response = self.send(&key, request).await?;
            let is_valid = response.error.is_none() && response.pairs.iter().all(|pair| pair.error.is_none());
            ensure!(is_valid, "unexpected scan response: {response:?}");
            Ok(response.pairs)
        })
        .await?;
        Ok(Completion::now(1))
    }

    /// Prewrites `pair`, a transaction's mutation in one region. Returns `None` on a key error such as a conflict.
    async fn prewrite(
        &self,
        commit_mode: CommitMode,
        start_version: u64,
        pair: &(Bytes, Bytes),
        txn_keys: (&Bytes, &[Bytes]),
    ) -> Result<Option<PrewriteResponse>> {
        let request = prewrite_request(commit_mode, start_version, vec![put(pair.clone())], txn_keys);
        check_prewrite(commit_mode, start_version, self.send(&pair.0, request).await?)
    }

    async fn commit(&self, key: &Bytes, start_version: u64, commit_version: u64) -> Result<()> {
        let request = CommitRequest { start_version, keys: vec![key.clone()], commit_version, ..Default::default() };
        let response = self.send(key, request).await?;
        response.error.map_or(Ok(()), |error| Err(anyhow!("commit failed: {error:?}")))
    }

    async fn one_phase(&mut self) -> Result<Completion> {
        let key = key(REGION_A, self.session.own_key_number());
        let value = self.session.random_value(self.session.data.value_bytes);
        let start = self.session.client.timestamp().await?;
        let written = self.prewrite(CommitMode::OnePhase, start, &(key.clone(), value), (&key, &[])).await?;
        written.map(|_| Completion::now(1)).ok_or_else(unexpected_conflict)
    }

    /// Commits one key in each of two regions.
    async fn two_regions(&mut self, commit_mode: CommitMode) -> Result<Completion> {
        let number = self.session.own_key_number();
        let (one, other) = (key(REGION_A, number), key(REGION_B, number));
        let value = self.session.random_value(self.session.data.value_bytes);
        let start = self.session.client.timestamp().await?;
        let (pairs, others) = ([(one.clone(), value.clone()), (other.clone(), value)], [other.clone()]);
        let txn_keys = (&one, &others[..]);
        let written = try_join(
            self.prewrite(commit_mode, start, &pairs[0], txn_keys),
            self.prewrite(commit_mode, start, &pairs[1], txn_keys),
        );
        let (Some(first), Some(second)) = written.await? else {
            return Err(unexpected_conflict());
        };
        if commit_mode == CommitMode::Async {
            let done = Completion::now(1);
            let commit = first.min_commit_ts.max(second.min_commit_ts);
            try_join(self.commit(&one, start, commit), self.commit(&other, start, commit)).await?;
            return Ok(done);
        }
        self.second_phase(&one, &other, start).await
    }

    /// Commits the primary key, which completes the transaction for the application, and then the secondary key.
    async fn second_phase(&self, primary: &Bytes, other: &Bytes, start: u64) -> Result<Completion> {
        let commit = self.session.client.timestamp().await?;
        self.commit(primary, start, commit).await?;
        let done = Completion::now(1);
        self.commit(other, start, commit).await?;
        Ok(done)
    }

    /// Writes this worker's share of the keys of both regions, with one transaction per batch and region.
    async fn load(mut self) -> Result<()> {
        let batch = self.session.data.values_in(LOAD_BYTES, LOAD_KEYS);
        let (offset, keys) = ((self.session.number * batch) as u64, self.session.data.keys);
        for prefix in [REGION_A, REGION_B] {
            for first in (offset..keys).step_by(self.session.workers * batch) {
                let pair = |number| (key(prefix, number), self.session.random_value(self.session.data.value_bytes));
                let pairs: Vec<_> = (first..keys.min(first + batch as u64)).map(pair).collect();
                write_pairs(&self.session.client, self.session.route(), pairs).await?;
            }
        }
        Ok(())
    }
}

impl Worker for TxnWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.kind {
            Kind::Get => self.get().await,
            Kind::BatchGet => self.batch_get().await,
            Kind::Scan => self.scan().await,
            Kind::OnePhase => self.one_phase().await,
            Kind::AsyncCommit => self.two_regions(CommitMode::Async).await,
            Kind::TwoPhase => self.two_regions(CommitMode::TwoPhase).await,
            Kind::Counter => self.increment().await,
            Kind::Transfer => self.transfer().await,
        }
    }
}

fn put((key, value): (Bytes, Bytes)) -> Mutation {
    Mutation { op: Op::Put as i32, key, value, ..Default::default() }
}

/// Returns the prewrite of `mutations`, which are in one region, for a transaction with these primary and other keys.
fn prewrite_request(
    commit_mode: CommitMode,
    start_version: u64,
    mutations: Vec<Mutation>,
    (primary_lock, others): (&Bytes, &[Bytes]),
) -> PrewriteRequest {
    let is_primary = mutations.iter().any(|mutation| mutation.key == primary_lock);
    PrewriteRequest {
        primary_lock: primary_lock.clone(),
        start_version,
        lock_ttl: LOCK_TTL_MILLIS,
        txn_size: (mutations.len() + others.len()) as u64,
        mutations,
        min_commit_ts: start_version + 1,
        use_async_commit: commit_mode != CommitMode::TwoPhase,
        secondaries: if is_primary && commit_mode == CommitMode::Async { others.to_vec() } else { Vec::new() },
        try_one_pc: commit_mode == CommitMode::OnePhase,
        ..Default::default()
    }
}

/// Returns `None` on a key error, and fails if the server did not use the requested commit protocol.
fn check_prewrite(
    commit_mode: CommitMode,
    start_version: u64,
    response: PrewriteResponse,
) -> Result<Option<PrewriteResponse>> {
    if !response.errors.is_empty() {
        return Ok(None);
    }
    let is_as_requested = match commit_mode {
        CommitMode::OnePhase => response.one_pc_commit_ts > start_version,
        CommitMode::Async => response.min_commit_ts > start_version,
        CommitMode::TwoPhase => true,
    };
    ensure!(is_as_requested, "{commit_mode:?} commit fell back to 2PC: {response:?}");
    Ok(Some(response))
}

/// Writes `pairs` with one 1PC per region.
pub(super) async fn write_pairs(client: &Tikv, route: (usize, RpcMode), pairs: Vec<(Bytes, Bytes)>) -> Result<()> {
    write_mutations(client, route, pairs.into_iter().map(put).collect()).await
}

/// Commits `mutations` with one 1PC per region.
pub(super) async fn write_mutations(client: &Tikv, route: (usize, RpcMode), mutations: Vec<Mutation>) -> Result<()> {
    let start = client.timestamp().await?;
    let request = |mutations: Vec<Mutation>| {
        let primary = mutations[0].key.clone();
        prewrite_request(CommitMode::OnePhase, start, mutations, (&primary, &[]))
    };
    for response in client.send_by_region(route, mutations, |next| memcomparable(&next.key).into(), request).await? {
        check_prewrite(CommitMode::OnePhase, start, response)?.ok_or_else(unexpected_conflict)?;
    }
    Ok(())
}

/// Reads loaded keys at the timestamp `version`, with one batch get per region.
async fn read_keys(session: &Session, keys: Vec<Bytes>, version: u64) -> Result<()> {
    let request = |keys| BatchGetRequest { keys, version, ..Default::default() };
    for response in
        session.client.send_by_region(session.route(), keys, |key| memcomparable(key).into(), request).await?
    {
        // A duplicate key may be returned once or twice.
        let is_valid = !response.pairs.is_empty() && response.pairs.iter().all(|pair| pair.error.is_none());
        ensure!(is_valid, "unexpected batch get response: {response:?}");
        response.pairs.iter().try_for_each(|pair| session.check_value(&pair.value))?;
    }
    Ok(())
}

pub(super) fn unexpected_conflict() -> anyhow::Error {
    anyhow!(
        "another run writes the benchmark's keys, or an interrupted one has left locks; a run with --clean-up \
         removes those as it ends, and the next run then works"
    )
}

/// Splits off two regions, loads `data` into each, and reads the first region to warm the cache. Returns the
/// timestamp of that read.
pub(crate) async fn prepare(client: &Rc<Tikv>, data: impl Into<DataSet>, prng: &mut Prng) -> Result<u64> {
    let data = data.into();
    for split_key in [&REGION_A[..], REGION_B, AFTER] {
        let split_key = Bytes::copy_from_slice(split_key);
        if client.region_bounds(&memcomparable(&split_key)).await?.0 == memcomparable(&split_key) {
            continue;
        }
        let request = SplitRegionRequest { split_keys: vec![split_key.clone()], ..Default::default() };
        client.send((0, RpcMode::Unary), &memcomparable(&split_key), request).await?;
    }
    let writers = TxnWorker::workers(client, Kind::OnePhase, LOADERS, (data, 0), prng);
    load::all(writers.into_iter().map(|writer| writer.load())).await?;
    let region = async |prefix| client.region_id(&memcomparable(&key(prefix, 0))).await;
    if region(REGION_A).await? == region(REGION_B).await? {
        bail!("failed to split the transactional keys into two regions");
    }
    let version = client.timestamp().await?;
    let reader = Session::many(client, RpcMode::Unary, 1, data, prng).next().expect("one session");
    let batch = data.values_in(LOAD_BYTES, LOAD_KEYS);
    for first in (0..data.keys).step_by(batch) {
        let keys = (first..data.keys.min(first + batch as u64)).map(|number| key(REGION_A, number)).collect();
        read_keys(&reader, keys, version).await?;
    }
    Ok(version)
}
