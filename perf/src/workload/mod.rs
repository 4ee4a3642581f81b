//! Workloads: raw requests and the echo, transactions, YCSB, and requests to other stores.

pub(crate) mod calls;
pub(crate) mod data;
pub(crate) mod driver;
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
use crate::workload::data::Values;

const MISSING_KEY: &str =
    "a key of the benchmark is missing; run it without --no-load, or with the --keys that were loaded";

/// One worker's access to a cluster, and its source of random keys and values.
pub(crate) struct Session {
    pub(crate) client: Rc<Tikv>,
    mode: RpcMode,
    /// The worker's number, which selects its connection.
    number: usize,
    /// Number of loaded keys.
    keys: u64,
    values: Values,
    prng: Prng,
}

impl Session {
    /// Returns the sessions of `count` workers.
    pub(crate) fn many(
        client: &Rc<Tikv>,
        mode: RpcMode,
        count: usize,
        keys: u64,
        prng: &mut Prng,
    ) -> impl Iterator<Item = Session> {
        let values = Values::new(prng);
        (0..count).map(move |number| Session {
            client: Rc::clone(client),
            mode,
            number,
            keys,
            values: values.clone(),
            prng: prng.fork(),
        })
    }

    /// Returns the arguments that select a request's connection and RPC mode.
    pub(crate) fn route(&self) -> (usize, RpcMode) {
        (self.number, self.mode)
    }

    pub(crate) fn random_key(&mut self, prefix: &[u8; 8]) -> Bytes {
        data::key(prefix, self.prng.below(self.keys))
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
