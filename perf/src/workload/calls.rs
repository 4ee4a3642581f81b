//! Raw requests of many keys, and deletes; and timestamps, which no key has.

use std::rc::Rc;

use base::Prng;
use proto::kvrpcpb::{KvPair, RawBatchGetRequest, RawBatchPutRequest, RawDeleteRequest, RawScanRequest};

use crate::client::tikv::{Carriage, Tikv};
use crate::load::{Done, Work};
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};
use crate::workload::raw;

/// Keys of a batch, and rows of a scan.
pub(crate) const CALL_KEYS: usize = 100;
/// The prefix of keys that are there to be deleted: all others are read again.
const DELETED: &[u8; 8] = b"benchold";

/// What a call does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawCall {
    BatchGet,
    BatchPut,
    Scan,
    Delete,
}

impl RawCall {
    pub(crate) const ALL: [RawCall; 4] = [RawCall::BatchGet, RawCall::BatchPut, RawCall::Scan, RawCall::Delete];

    /// Its name in tables and files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RawCall::BatchGet => "raw batch get, 100 keys",
            RawCall::BatchPut => "raw batch put, 100 keys",
            RawCall::Scan => "raw scan, 100 rows",
            RawCall::Delete => "raw delete",
        }
    }
}

/// Writes what is to be deleted: the keys with the numbers `0..keys`.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn prepare(client: &Rc<Tikv>, keys: u64, prng: &mut Prng) -> Result<(), String> {
    raw::write_all(client, keys, VALUE_BYTES, |number| key(DELETED, number), prng).await
}

/// One worker.
pub(crate) struct CallWork {
    client: Rc<Tikv>,
    call: RawCall,
    carriage: Carriage,
    number: usize,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl CallWork {
    /// `workers` workers on `keys` keys.
    pub(crate) fn crew(
        client: &Rc<Tikv>,
        (call, carriage): (RawCall, Carriage),
        workers: usize,
        keys: u64,
        prng: &mut Prng,
    ) -> Vec<CallWork> {
        let values = Values::new(prng);
        let worker = |number| CallWork {
            client: Rc::clone(client),
            call,
            carriage,
            number,
            keys,
            values: values.clone(),
            prng: prng.fork(),
        };
        (0..workers).map(worker).collect()
    }

    fn way(&self) -> (usize, Carriage) {
        (self.number, self.carriage)
    }

    async fn batch_get(&mut self) -> Result<(), String> {
        let keys: Vec<_> = (0..CALL_KEYS).map(|_| key(RAW, self.prng.below(self.keys))).collect();
        let place = keys[0].clone();
        let answer = self.client.ask(self.way(), &place, RawBatchGetRequest { keys, ..Default::default() }).await?;
        // Keys that were drawn twice are answered once or twice.
        let is_good = !answer.pairs.is_empty() && answer.pairs.iter().all(|pair| pair.value.len() == VALUE_BYTES);
        if is_good { Ok(()) } else { Err(format!("a raw batch get: {answer:?}")) }
    }

    async fn batch_put(&mut self) -> Result<(), String> {
        let mut pair = |_| KvPair {
            key: key(RAW, self.prng.below(self.keys)),
            value: self.values.value(&mut self.prng, VALUE_BYTES),
            ..Default::default()
        };
        let pairs: Vec<_> = (0..CALL_KEYS).map(&mut pair).collect();
        let place = pairs[0].key.clone();
        let answer = self.client.ask(self.way(), &place, RawBatchPutRequest { pairs, ..Default::default() }).await?;
        if answer.error.is_empty() { Ok(()) } else { Err(format!("a raw batch put: {}", answer.error)) }
    }

    async fn scan(&mut self) -> Result<(), String> {
        let start_key = key(RAW, self.prng.below(self.keys.saturating_sub(CALL_KEYS as u64).max(1)));
        let place = start_key.clone();
        let request = RawScanRequest { start_key, limit: CALL_KEYS as u32, ..Default::default() };
        let answer = self.client.ask(self.way(), &place, request).await?;
        let is_good = answer.kvs.len() as u64 >= self.keys.min(CALL_KEYS as u64);
        if is_good { Ok(()) } else { Err(format!("a raw scan of {} rows", answer.kvs.len())) }
    }

    async fn delete(&mut self) -> Result<(), String> {
        let key = key(DELETED, self.prng.below(self.keys));
        let request = RawDeleteRequest { key: key.clone(), ..Default::default() };
        let answer = self.client.ask(self.way(), &key, request).await?;
        if answer.error.is_empty() { Ok(()) } else { Err(format!("a raw delete: {}", answer.error)) }
    }
}

impl Work for CallWork {
    async fn once(&mut self) -> Result<Done, String> {
        match self.call {
            RawCall::BatchGet => self.batch_get().await?,
            RawCall::BatchPut => self.batch_put().await?,
            RawCall::Scan => self.scan().await?,
            RawCall::Delete => self.delete().await?,
        }
        Ok(Done::now(1))
    }
}

/// One worker that asks the placement driver for a timestamp at a time. All who wait share a request.
pub(crate) struct TimestampWork {
    client: Rc<Tikv>,
    last: u64,
}

impl TimestampWork {
    /// `workers` workers.
    pub(crate) fn crew(client: &Rc<Tikv>, workers: usize) -> Vec<TimestampWork> {
        (0..workers).map(|_| TimestampWork { client: Rc::clone(client), last: 0 }).collect()
    }
}

impl Work for TimestampWork {
    async fn once(&mut self) -> Result<Done, String> {
        let next = self.client.timestamp().await?;
        if next <= self.last {
            return Err(format!("timestamp {next} came after {}", self.last));
        }
        self.last = next;
        Ok(Done::now(1))
    }
}
