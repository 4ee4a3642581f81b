//! Workers for raw get, raw put and the echo baseline.

use std::rc::Rc;

use anyhow::{Result, anyhow, ensure};
use base::Prng;
use bytes::Bytes;
use proto::kvrpcpb::{
    Context, KvPair, RawBatchGetRequest, RawBatchPutRequest, RawGetRequest, RawGetResponse, RawPutRequest,
    SplitRegionRequest,
};
use proto::rpc;
use proto::shallow::tag;

use crate::client::http2::{self, BATCH, GrpcConnection};
use crate::client::tikv::{OnBusy, RegionRequest, RpcMode, Tikv};
use crate::load::{self, Completion, Worker};
use crate::workload::Session;
use crate::workload::data::{DataSet, KEY_BYTES, RAW, block_samples, key};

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
    let workers = if mode == RpcMode::Batched { in_flight.div_ceil(BATCH) } else { in_flight };
    (workers, in_flight.checked_div(workers).unwrap_or(1))
}

pub(crate) struct RawWorker {
    session: Session,
    operation: RawOperation,
    /// Operations in flight per iteration. They share one message.
    operations: usize,
    on_busy: OnBusy,
}

impl RawWorker {
    /// Returns `workers` workers with `operations` operations each.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        (operation, mode): RawWorkload,
        (workers, operations): (usize, usize),
        data: impl Into<DataSet>,
        prng: &mut Prng,
    ) -> Vec<RawWorker> {
        let sessions = Session::many(client, mode, workers, data, prng);
        sessions.map(|session| RawWorker { session, operation, operations, on_busy: OnBusy::Retry }).collect()
    }

    /// Makes a worker with several operations count `ServerIsBusy` as a refusal instead of retrying.
    pub(crate) fn without_busy_retries(self) -> RawWorker {
        RawWorker { on_busy: OnBusy::GiveUp, ..self }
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
        self.session.client.send_all(self.session.number, requests, self.on_busy).await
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
        let accepted = match self.operation {
            RawOperation::Get => {
                let responses = self.send(|session| get_request(session.random_key(RAW))).await?;
                responses.iter().try_for_each(|response| self.session.check_value(&response.value))?;
                responses.len()
            }
            RawOperation::Put => {
                let put = |session: &mut Session| {
                    put_request(session.random_key(RAW), session.random_value(session.data.value_bytes))
                };
                let responses = self.send(put).await?;
                for response in &responses {
                    ensure!(response.error.is_empty(), "raw put failed: {}", response.error);
                }
                responses.len()
            }
        };
        Ok(Completion { refused: (self.operations - accepted) as u64, ..Completion::now(accepted as u64) })
    }
}

pub(crate) async fn get(client: &Tikv, route: (usize, RpcMode), key: Bytes) -> Result<RawGetResponse> {
    client.send(route, &key, RawGetRequest { key: key.clone(), ..Default::default() }).await
}

pub(crate) async fn put(client: &Tikv, route: (usize, RpcMode), key: Bytes, value: Bytes) -> Result<()> {
    let response = client.send(route, &key, RawPutRequest { key: key.clone(), value, ..Default::default() }).await?;
    if response.error.is_empty() { Ok(()) } else { Err(anyhow!(response.error)) }
}

/// Writes `pairs` with one batch put per region.
pub(super) async fn batch_put(session: &Session, pairs: Vec<KvPair>) -> Result<()> {
    let request = |pairs| RawBatchPutRequest { pairs, ..Default::default() };
    for response in session.client.send_by_region(session.route(), pairs, |pair| pair.key[..].into(), request).await? {
        ensure!(response.error.is_empty(), "raw batch put failed: {}", response.error);
    }
    Ok(())
}

/// Number of batches in flight while loading keys.
const LOADERS: usize = 16;
/// Key and value bytes per batch while loading. A batch fits HTTP/2's default flow-control window.
const LOAD_BATCH_BYTES: usize = 56 << 10;
/// Keys per request while warming a cache.
const WARM_BATCH_KEYS: usize = 256;

/// Writes the keys `key(0)` to `key(count - 1)`, in batches of consecutive numbers.
pub(crate) async fn write_all(
    client: &Rc<Tikv>,
    count: u64,
    value_bytes: usize,
    key: impl Fn(u64) -> Bytes + Copy + 'static,
    prng: &mut Prng,
) -> Result<()> {
    let batch = (LOAD_BATCH_BYTES / (KEY_BYTES + value_bytes)).max(1);
    let data = DataSet::from(count).with_value_bytes(value_bytes);
    let loaders = Session::many(client, RpcMode::Batched, LOADERS, data, prng).map(|mut session| async move {
        for first in ((session.number * batch) as u64..count).step_by(LOADERS * batch) {
            let pair =
                |number| KvPair { key: key(number), value: session.random_value(value_bytes), ..Default::default() };
            let pairs = (first..count.min(first + batch as u64)).map(pair).collect();
            batch_put(&session, pairs).await?;
        }
        Ok(())
    });
    load::all(loaders).await
}

/// Reads the keys `0..count` with gets, to warm the row cache.
pub(crate) async fn read_all(client: &Tikv, count: u64) -> Result<()> {
    let get = |number| get_request(key(RAW, number));
    for first in (0..count).step_by(WARM_BATCH_KEYS) {
        let gets = (first..count.min(first + WARM_BATCH_KEYS as u64)).map(get).collect();
        client.send_all(0, gets, OnBusy::Retry).await?;
    }
    Ok(())
}

/// Reads a few keys of every SST block that holds the keys `0..count`, to warm the block cache.
pub(crate) async fn read_blocks(client: &Tikv, count: u64) -> Result<()> {
    let mut keys = block_samples(count).map(|number| key(RAW, number)).peekable();
    while keys.peek().is_some() {
        let batch: Vec<_> = keys.by_ref().take(WARM_BATCH_KEYS).collect();
        let request = |keys| RawBatchGetRequest { keys, ..Default::default() };
        client.send_by_region((0, RpcMode::Batched), batch, |key| key[..].into(), request).await?;
    }
    Ok(())
}

/// Splits the region that holds the keys `0..count` into `pieces` regions, at most one per key.
pub(crate) async fn split(client: &Rc<Tikv>, count: u64, pieces: u64) -> Result<()> {
    let pieces = pieces.min(count);
    for piece in 1..pieces {
        let split_key = key(RAW, count * piece / pieces);
        if client.region_bounds(&split_key).await?.0 == split_key {
            continue;
        }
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

/// Returns the name of a raw workload in tables.
pub(crate) fn raw_workload_name((operation, mode): RawWorkload) -> String {
    format!("raw {}, {}", operation.name(), mode.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_does_not_exceed_the_operations_in_flight() {
        let batched = [1, 16, 64, 256].map(|in_flight| spread(RpcMode::Batched, in_flight));
        assert_eq!(batched, [(1, 1), (1, 16), (2, 32), (8, 32)]);
        assert_eq!(spread(RpcMode::Batched, 33), (2, 16));
        assert_eq!(spread(RpcMode::Unary, 256), (256, 1));
    }
}
