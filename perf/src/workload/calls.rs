//! Workers for multi-key raw requests, deletes and TSO requests.

use std::rc::Rc;

use anyhow::{Result, anyhow, bail};
use base::Prng;
use proto::kvrpcpb::{KvPair, RawBatchGetRequest, RawBatchPutRequest, RawDeleteRequest, RawScanRequest};

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{Completion, Worker};
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};
use crate::workload::raw;

/// Keys per batch request, and rows per scan.
pub(crate) const CALL_KEYS: usize = 100;
/// Deletes use their own key prefix, because later cases read the other keys.
const DELETED: &[u8; 8] = b"benchold";

/// The kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawCall {
    BatchGet,
    BatchPut,
    Scan,
    Delete,
}

impl RawCall {
    pub(crate) const ALL: [RawCall; 4] = [RawCall::BatchGet, RawCall::BatchPut, RawCall::Scan, RawCall::Delete];

    /// Returns the name used in tables and reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RawCall::BatchGet => "raw batch get, 100 keys",
            RawCall::BatchPut => "raw batch put, 100 keys",
            RawCall::Scan => "raw scan, 100 rows",
            RawCall::Delete => "raw delete",
        }
    }
}

/// Loads the keys `0..keys` that the delete case removes.
///
/// # Errors
/// Fails if the server returns an error.
pub(crate) async fn prepare(client: &Rc<Tikv>, keys: u64, prng: &mut Prng) -> Result<()> {
    raw::write_all(client, keys, VALUE_BYTES, |number| key(DELETED, number), prng).await
}

/// A worker that sends one kind of [`RawCall`].
pub(crate) struct CallWorker {
    client: Rc<Tikv>,
    call: RawCall,
    mode: RpcMode,
    number: usize,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl CallWorker {
    /// Returns `workers` workers on `keys` keys.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        (call, mode): (RawCall, RpcMode),
        workers: usize,
        keys: u64,
        prng: &mut Prng,
    ) -> Vec<CallWorker> {
        let values = Values::new(prng);
        let worker = |number| CallWorker {
            client: Rc::clone(client),
            call,
            mode,
            number,
            keys,
            values: values.clone(),
            prng: prng.fork(),
        };
        (0..workers).map(worker).collect()
    }

    fn route(&self) -> (usize, RpcMode) {
        (self.number, self.mode)
    }

    async fn batch_get(&mut self) -> Result<()> {
        let keys: Vec<_> = (0..CALL_KEYS).map(|_| key(RAW, self.prng.below(self.keys))).collect();
        let routing_key = keys[0].clone();
        let response =
            self.client.send(self.route(), &routing_key, RawBatchGetRequest { keys, ..Default::default() }).await?;
        // A duplicate key may be returned once or twice.
        let is_valid = !response.pairs.is_empty() && response.pairs.iter().all(|pair| pair.value.len() == VALUE_BYTES);
        if is_valid { Ok(()) } else { Err(anyhow!("unexpected raw batch get response: {response:?}")) }
    }

    async fn batch_put(&mut self) -> Result<()> {
        let mut pair = |_| KvPair {
            key: key(RAW, self.prng.below(self.keys)),
            value: self.values.value(&mut self.prng, VALUE_BYTES),
            ..Default::default()
        };
        let pairs: Vec<_> = (0..CALL_KEYS).map(&mut pair).collect();
        let routing_key = pairs[0].key.clone();
        let response =
            self.client.send(self.route(), &routing_key, RawBatchPutRequest { pairs, ..Default::default() }).await?;
        if response.error.is_empty() { Ok(()) } else { Err(anyhow!("raw batch put failed: {}", response.error)) }
    }

    async fn scan(&mut self) -> Result<()> {
        let start_key = key(RAW, self.prng.below(self.keys.saturating_sub(CALL_KEYS as u64).max(1)));
        let routing_key = start_key.clone();
        let request = RawScanRequest { start_key, limit: CALL_KEYS as u32, ..Default::default() };
        let response = self.client.send(self.route(), &routing_key, request).await?;
        let is_valid = response.kvs.len() as u64 >= self.keys.min(CALL_KEYS as u64);
        if is_valid { Ok(()) } else { Err(anyhow!("raw scan returned only {} rows", response.kvs.len())) }
    }

    async fn delete(&mut self) -> Result<()> {
        let key = key(DELETED, self.prng.below(self.keys));
        let request = RawDeleteRequest { key: key.clone(), ..Default::default() };
        let response = self.client.send(self.route(), &key, request).await?;
        if response.error.is_empty() { Ok(()) } else { Err(anyhow!("raw delete failed: {}", response.error)) }
    }
}

impl Worker for CallWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.call {
            RawCall::BatchGet => self.batch_get().await?,
            RawCall::BatchPut => self.batch_put().await?,
            RawCall::Scan => self.scan().await?,
            RawCall::Delete => self.delete().await?,
        }
        Ok(Completion::now(1))
    }
}

/// A worker that fetches one timestamp at a time from PD. Concurrent workers share a TSO request.
pub(crate) struct TimestampWorker {
    client: Rc<Tikv>,
    last: u64,
}

impl TimestampWorker {
    pub(crate) fn workers(client: &Rc<Tikv>, workers: usize) -> Vec<TimestampWorker> {
        (0..workers).map(|_| TimestampWorker { client: Rc::clone(client), last: 0 }).collect()
    }
}

impl Worker for TimestampWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        let next = self.client.timestamp().await?;
        if next <= self.last {
            bail!("TSO is not monotonic: {next} came after {}", self.last);
        }
        self.last = next;
        Ok(Completion::now(1))
    }
}
