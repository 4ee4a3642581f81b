//! Workloads: raw requests and the echo, transactions, YCSB, and requests to other stores.

pub(crate) mod calls;
pub(crate) mod clean_up;
pub(crate) mod data;
pub(crate) mod driver;
mod mixed;
mod pushdown;
pub(crate) mod raw;
pub(crate) mod txn;
pub(crate) mod ycsb;
mod zipf;

use std::ops::Range;
use std::rc::Rc;

use anyhow::{Result, ensure};
use base::Prng;
use bytes::Bytes;
use proto::kvrpcpb::KvPair;

use crate::client::tikv::{RegionRequest, RpcMode, Tikv};
use crate::workload::data::{DataSet, Values};

const MISSING_KEY: &str = "a key of the benchmark is missing; unless another run has deleted it, run without --no-load, or with the --keys that were loaded";

/// One worker's access to a cluster, and its source of random keys and values.
pub(crate) struct Session {
    pub(crate) client: Rc<Tikv>,
    mode: RpcMode,
    /// The worker's number, which selects its connection.
    number: usize,
    workers: usize,
    data: DataSet,
    values: Values,
    prng: Prng,
}

impl Session {
    /// Returns the sessions of `count` workers.
    pub(crate) fn many(
        client: &Rc<Tikv>,
        mode: RpcMode,
        count: usize,
        data: impl Into<DataSet>,
        prng: &mut Prng,
    ) -> impl Iterator<Item = Session> {
        let data = data.into();
        let values = Values::new(prng, data.value_bytes);
        (0..count).map(move |number| Session {
            client: Rc::clone(client),
            mode,
            number,
            workers: count,
            data,
            values: values.clone(),
            prng: prng.fork(),
        })
    }

    /// Returns the arguments that select a request's connection and RPC mode.
    pub(crate) fn route(&self) -> (usize, RpcMode) {
        (self.number, self.mode)
    }

    pub(crate) fn random_key(&mut self, prefix: &[u8; 8]) -> Bytes {
        data::key(prefix, self.data.draw(&mut self.prng))
    }

    /// Returns the number of a key that no other worker writes, near a random one. There must be a key for each worker.
    fn own_key_number(&mut self) -> u64 {
        let workers = self.workers as u64;
        let groups = (self.data.keys / workers).max(1);
        self.data.draw(&mut self.prng) / workers % groups * workers + self.number as u64
    }

    /// Checks the value of a loaded key, which is empty if the key is missing.
    fn check_value(&self, value: &[u8]) -> Result<()> {
        let (found, expected) = (value.len(), self.data.value_bytes);
        ensure!(found > 0, MISSING_KEY);
        ensure!(
            found == expected,
            "a value has {found} bytes instead of {expected}; run without --no-load, or with the --value-bytes that were loaded"
        );
        Ok(())
    }

    pub(crate) fn random_value(&mut self, bytes: usize) -> Bytes {
        self.values.value(&mut self.prng, bytes)
    }

    fn send<R: RegionRequest>(&self, key: &[u8], request: R) -> impl Future<Output = Result<R::Response>> {
        self.client.send(self.route(), key, request)
    }
}

/// Scans the keys of `prefix` with the numbers `rows`, continuing where a region ends. `scan` sends one request, given the
/// first key and the limit.
async fn scan_across_regions(
    prefix: &[u8; 8],
    mut rows: Range<u64>,
    scan: impl AsyncFn(Bytes, u32) -> Result<Vec<KvPair>>,
) -> Result<()> {
    while !rows.is_empty() {
        let pairs = scan(data::key(prefix, rows.start), u32::try_from(rows.end - rows.start)?).await?;
        rows.start += pairs.len() as u64;
        // A scan that misses a key ends at a later one.
        ensure!(pairs.last().is_some_and(|last| last.key == data::key(prefix, rows.start - 1)), MISSING_KEY);
    }
    Ok(())
}
