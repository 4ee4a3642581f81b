//! Workers for raw get, raw put and the echo baseline.

use std::rc::Rc;

use anyhow::{Result, anyhow, bail};
use base::Prng;
use bytes::Bytes;
use proto::kvrpcpb::{Context, RawGetRequest, RawPutRequest, SplitRegionRequest};
use proto::rpc;
use proto::shallow::tag;

use crate::client::http2::{self, BATCH, GrpcConnection};
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{self, Completion, Worker};
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};

/// The kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawOperation {
    Get,
    Put,
}

impl RawOperation {
    /// Returns the name used in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RawOperation::Get => "get",
            RawOperation::Put => "put",
        }
    }
}

/// Divides `in_flight` operations into `(workers, operations per worker)`. A batched worker fills one message.
pub(crate) fn spread(mode: RpcMode, in_flight: usize) -> (usize, usize) {
    let each = if mode == RpcMode::Batched { in_flight.clamp(1, BATCH) } else { 1 };
    (in_flight.div_ceil(each), each)
}

/// A worker that sends raw gets or puts.
pub(crate) struct RawWorker {
    client: Rc<Tikv>,
    operation: RawOperation,
    mode: RpcMode,
    number: usize,
    /// Operations in flight per iteration. They share one message.
    operations: usize,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl RawWorker {
    /// Returns `workers` workers with `operations` operations each, on `keys` keys.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        (operation, mode): (RawOperation, RpcMode),
        (workers, operations): (usize, usize),
        keys: u64,
        prng: &mut Prng,
    ) -> Vec<RawWorker> {
        let values = Values::new(prng);
        let worker = |number| RawWorker {
            client: Rc::clone(client),
            operation,
            mode,
            number,
            operations,
            keys,
            values: values.clone(),
            prng: prng.fork(),
        };
        (0..workers).map(worker).collect()
    }

    fn get(&mut self) -> (Bytes, RawGetRequest) {
        let key = key(RAW, self.prng.below(self.keys));
        (key.clone(), RawGetRequest { key, ..Default::default() })
    }

    fn put(&mut self) -> (Bytes, RawPutRequest) {
        let key = key(RAW, self.prng.below(self.keys));
        let value = self.values.value(&mut self.prng, VALUE_BYTES);
        (key.clone(), RawPutRequest { key, value, ..Default::default() })
    }

    async fn gets(&mut self) -> Result<()> {
        let responses = if self.operations == 1 {
            let (key, request) = self.get();
            vec![self.client.send((self.number, self.mode), &key, request).await?]
        } else {
            let requests = (0..self.operations).map(|_| self.get()).collect();
            self.client.send_all(self.number, requests).await?
        };
        let wrong = responses.iter().find(|response| response.value.len() != VALUE_BYTES);
        wrong.map_or(Ok(()), |response| Err(anyhow!("get returned a missing or wrong-sized value: {response:?}")))
    }

    async fn puts(&mut self) -> Result<()> {
        let responses = if self.operations == 1 {
            let (key, request) = self.put();
            vec![self.client.send((self.number, self.mode), &key, request).await?]
        } else {
            let requests = (0..self.operations).map(|_| self.put()).collect();
            self.client.send_all(self.number, requests).await?
        };
        let wrong = responses.iter().find(|response| !response.error.is_empty());
        wrong.map_or(Ok(()), |response| Err(anyhow!("raw put failed: {}", response.error)))
    }
}

impl Worker for RawWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.operation {
            RawOperation::Get => self.gets().await?,
            RawOperation::Put => self.puts().await?,
        }
        Ok(Completion::now(self.operations as u64))
    }
}

/// Writes one key.
///
/// # Errors
/// Fails if the server returns an error.
pub(crate) async fn put(client: &Tikv, route: (usize, RpcMode), key: Bytes, value: Bytes) -> Result<()> {
    let response = client.send(route, &key, RawPutRequest { key: key.clone(), value, ..Default::default() }).await?;
    if response.error.is_empty() { Ok(()) } else { Err(anyhow!(response.error)) }
}

/// Number of batches in flight while loading keys.
const LOADERS: u64 = 8;

/// Writes the keys `key(0)` to `key(count - 1)`.
///
/// # Errors
/// Fails if the server returns an error.
pub(crate) async fn write_all(
    client: &Rc<Tikv>,
    count: u64,
    value_bytes: usize,
    key: impl Fn(u64) -> Bytes + Copy + 'static,
    prng: &mut Prng,
) -> Result<()> {
    let values = Values::new(prng);
    let loaders = (0..LOADERS).map(|loader| {
        let (client, values, mut prng) = (Rc::clone(client), values.clone(), prng.fork());
        async move {
            for first in (loader * BATCH as u64..count).step_by(LOADERS as usize * BATCH) {
                let mut put = |number| {
                    let (key, value) = (key(number), values.value(&mut prng, value_bytes));
                    (key.clone(), RawPutRequest { key, value, ..Default::default() })
                };
                let requests = (first..count.min(first + BATCH as u64)).map(&mut put).collect();
                let responses = client.send_all(loader as usize, requests).await?;
                if let Some(failed) = responses.into_iter().find(|response| !response.error.is_empty()) {
                    bail!(failed.error);
                }
            }
            Ok(())
        }
    });
    load::all(loaders).await
}

/// Reads the keys `0..count` to warm the cache.
///
/// # Errors
/// Fails if the server returns an error.
pub(crate) async fn read_all(client: &Tikv, count: u64) -> Result<()> {
    let get = |number| (key(RAW, number), RawGetRequest { key: key(RAW, number), ..Default::default() });
    for first in (0..count).step_by(8 * BATCH) {
        client.send_all(0, (first..count.min(first + 8 * BATCH as u64)).map(get).collect()).await?;
    }
    Ok(())
}

/// Splits the region that holds the keys `0..count` into `pieces` regions, at most one per key.
///
/// # Errors
/// Fails if the server returns an error.
pub(crate) async fn split(client: &Rc<Tikv>, count: u64, pieces: u64) -> Result<()> {
    let pieces = pieces.min(count);
    for piece in 1..pieces {
        let split_key = key(RAW, count * piece / pieces);
        let request = SplitRegionRequest {
            split_keys: vec![split_key.clone()],
            is_raw_kv: true,
            ..SplitRegionRequest::default()
        };
        client.send((0, RpcMode::Unary), &split_key, request).await?;
    }
    Ok(())
}

/// A worker that sends the bytes of a raw get to the echo server.
pub(crate) struct EchoWorker {
    connection: Rc<GrpcConnection>,
    mode: RpcMode,
    commands: Vec<(u32, Bytes)>,
}

impl EchoWorker {
    /// Returns `workers` workers with `operations` operations each.
    pub(crate) fn workers(
        connections: &[Rc<GrpcConnection>],
        mode: RpcMode,
        (workers, operations): (usize, usize),
    ) -> Vec<EchoWorker> {
        let request = RawGetRequest { context: Some(typical_context()), key: key(RAW, 1), ..Default::default() };
        let commands = vec![(tag::RAW_GET, rpc::encode(&request)); operations];
        let worker = |number: usize| EchoWorker {
            connection: Rc::clone(&connections[number % connections.len()]),
            mode,
            commands: commands.clone(),
        };
        (0..workers).map(worker).collect()
    }
}

/// Returns a request context of typical size.
pub(crate) fn typical_context() -> Context {
    Context {
        region_id: 2,
        region_epoch: Some(proto::metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(proto::metapb::Peer { id: 3, store_id: 1, ..Default::default() }),
        ..Default::default()
    }
}

impl Worker for EchoWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.mode {
            RpcMode::Unary => {
                http2::call(&self.connection, net::echo::CALL, self.commands[0].1.clone()).await?;
            }
            RpcMode::Batched => {
                http2::commands(&self.connection, self.commands.iter().cloned()).await?;
            }
        }
        Ok(Completion::now(self.commands.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_does_not_exceed_the_operations_in_flight() {
        let batched = [1, 16, 64, 256].map(|in_flight| spread(RpcMode::Batched, in_flight));
        assert_eq!(batched, [(1, 1), (1, 16), (2, 32), (8, 32)]);
        assert_eq!(spread(RpcMode::Unary, 256), (256, 1));
    }
}
