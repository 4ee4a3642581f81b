//! Workers for raw get, raw put and the echo baseline.

use std::rc::Rc;

use anyhow::{Result, anyhow, bail, ensure};
use base::Prng;
use bytes::Bytes;
use proto::kvrpcpb::{Context, RawGetRequest, RawGetResponse, RawPutRequest, SplitRegionRequest};
use proto::rpc;
use proto::shallow::tag;

use crate::client::http2::{self, BATCH, GrpcConnection};
use crate::client::tikv::{RegionRequest, RpcMode, Tikv};
use crate::load::{self, Completion, Worker};
use crate::workload::Session;
use crate::workload::data::{RAW, VALUE_BYTES, key};

/// A raw operation and how it is sent.
pub(crate) type RawWorkload = (RawOperation, RpcMode);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawOperation {
    Get,
    Put,
}

impl RawOperation {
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

pub(crate) struct RawWorker {
    session: Session,
    operation: RawOperation,
    /// Operations in flight per iteration. They share one message.
    operations: usize,
}

impl RawWorker {
    /// Returns `workers` workers with `operations` operations each, on `keys` keys.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        (operation, mode): RawWorkload,
        (workers, operations): (usize, usize),
        keys: u64,
        prng: &mut Prng,
    ) -> Vec<RawWorker> {
        let sessions = Session::many(client, mode, workers, keys, prng);
        sessions.map(|session| RawWorker { session, operation, operations }).collect()
    }

    /// Sends one iteration's requests. `next` returns each request with its key.
    async fn send<R: RegionRequest + Clone>(
        &mut self,
        next: impl Fn(&mut Session) -> (Bytes, R),
    ) -> Result<Vec<R::Response>> {
        if self.operations == 1 {
            let (key, request) = next(&mut self.session);
            return Ok(vec![self.session.send(&key, request).await?]);
        }
        let requests = (0..self.operations).map(|_| next(&mut self.session)).collect();
        self.session.client.send_all(self.session.number, requests).await
    }
}

fn get_request(key: Bytes) -> (Bytes, RawGetRequest) {
    (key.clone(), RawGetRequest { key, ..Default::default() })
}

fn put_request(key: Bytes, value: Bytes) -> (Bytes, RawPutRequest) {
    (key.clone(), RawPutRequest { key, value, ..Default::default() })
}

impl Worker for RawWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        match self.operation {
            RawOperation::Get => {
                for response in self.send(|session| get_request(session.random_key(RAW))).await? {
                    let is_valid = response.value.len() == VALUE_BYTES;
                    ensure!(is_valid, "get returned a missing or wrong-sized value: {response:?}");
                }
            }
            RawOperation::Put => {
                let put =
                    |session: &mut Session| put_request(session.random_key(RAW), session.random_value(VALUE_BYTES));
                for response in self.send(put).await? {
                    ensure!(response.error.is_empty(), "raw put failed: {}", response.error);
                }
            }
        }
        Ok(Completion::now(self.operations as u64))
    }
}

pub(crate) async fn get(client: &Tikv, route: (usize, RpcMode), key: Bytes) -> Result<RawGetResponse> {
    client.send(route, &key, RawGetRequest { key: key.clone(), ..Default::default() }).await
}

pub(crate) async fn put(client: &Tikv, route: (usize, RpcMode), key: Bytes, value: Bytes) -> Result<()> {
    let response = client.send(route, &key, RawPutRequest { key: key.clone(), value, ..Default::default() }).await?;
    if response.error.is_empty() { Ok(()) } else { Err(anyhow!(response.error)) }
}

/// Number of batches in flight while loading keys.
const LOADERS: usize = 8;

/// Writes the keys `key(0)` to `key(count - 1)`.
pub(crate) async fn write_all(
    client: &Rc<Tikv>,
    count: u64,
    value_bytes: usize,
    key: impl Fn(u64) -> Bytes + Copy + 'static,
    prng: &mut Prng,
) -> Result<()> {
    let loaders = Session::many(client, RpcMode::Batched, LOADERS, count, prng).map(|mut session| async move {
        for first in ((session.number * BATCH) as u64..count).step_by(LOADERS * BATCH) {
            let put = |number| put_request(key(number), session.random_value(value_bytes));
            let requests = (first..count.min(first + BATCH as u64)).map(put).collect();
            let responses = session.client.send_all(session.number, requests).await?;
            if let Some(failed) = responses.into_iter().find(|response| !response.error.is_empty()) {
                bail!(failed.error);
            }
        }
        Ok(())
    });
    load::all(loaders).await
}

/// Reads the keys `0..count` to warm the cache.
pub(crate) async fn read_all(client: &Tikv, count: u64) -> Result<()> {
    let get = |number| get_request(key(RAW, number));
    for first in (0..count).step_by(8 * BATCH) {
        client.send_all(0, (first..count.min(first + 8 * BATCH as u64)).map(get).collect()).await?;
    }
    Ok(())
}

/// Splits the region that holds the keys `0..count` into `pieces` regions, at most one per key.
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
            RpcMode::Unary => drop(http2::call(&self.connection, net::echo::CALL, self.commands[0].1.clone()).await?),
            RpcMode::Batched => drop(http2::commands(&self.connection, self.commands.iter().cloned()).await?),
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
