//! Raw get and put, and the echo of a get's bytes.

use std::rc::Rc;

use base::Prng;
use bytes::Bytes;
use proto::kvrpcpb::{Context, RawGetRequest, RawPutRequest, SplitRegionRequest};
use proto::rpc;
use proto::shallow::tag;

use crate::client::http2::{self, BATCH, GrpcConnection};
use crate::client::tikv::{Carriage, Tikv};
use crate::load::{self, Done, Work};
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};

/// What is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawOperation {
    Get,
    Put,
}

impl RawOperation {
    /// Its name in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RawOperation::Get => "get",
            RawOperation::Put => "put",
        }
    }
}

/// How `in_flight` operations are spread: `(workers, operations of each)`. Batched ones fill a message.
pub(crate) fn spread(carriage: Carriage, in_flight: usize) -> (usize, usize) {
    let each = if carriage == Carriage::Batched { in_flight.clamp(1, BATCH) } else { 1 };
    (in_flight.div_ceil(each), each)
}

/// One worker.
pub(crate) struct RawWork {
    client: Rc<Tikv>,
    operation: RawOperation,
    carriage: Carriage,
    number: usize,
    /// Operations that it has in flight: several travel in one message.
    operations: usize,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl RawWork {
    /// So many workers, with so many operations each, on `keys` keys.
    pub(crate) fn crew(
        client: &Rc<Tikv>,
        (operation, carriage): (RawOperation, Carriage),
        (workers, operations): (usize, usize),
        keys: u64,
        prng: &mut Prng,
    ) -> Vec<RawWork> {
        let values = Values::new(prng);
        let worker = |number| RawWork {
            client: Rc::clone(client),
            operation,
            carriage,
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

    async fn gets(&mut self) -> Result<(), String> {
        let answers = if self.operations == 1 {
            let (key, request) = self.get();
            vec![self.client.ask((self.number, self.carriage), &key, request).await?]
        } else {
            let requests = (0..self.operations).map(|_| self.get()).collect();
            self.client.ask_all(self.number, requests).await?
        };
        let wrong = answers.iter().find(|answer| answer.value.len() != VALUE_BYTES);
        wrong.map_or(Ok(()), |answer| Err(format!("a get without its value: {answer:?}")))
    }

    async fn puts(&mut self) -> Result<(), String> {
        let answers = if self.operations == 1 {
            let (key, request) = self.put();
            vec![self.client.ask((self.number, self.carriage), &key, request).await?]
        } else {
            let requests = (0..self.operations).map(|_| self.put()).collect();
            self.client.ask_all(self.number, requests).await?
        };
        let wrong = answers.iter().find(|answer| !answer.error.is_empty());
        wrong.map_or(Ok(()), |answer| Err(format!("a put failed: {}", answer.error)))
    }
}

impl Work for RawWork {
    async fn once(&mut self) -> Result<Done, String> {
        match self.operation {
            RawOperation::Get => self.gets().await?,
            RawOperation::Put => self.puts().await?,
        }
        Ok(Done::now(self.operations as u64))
    }
}

/// Writes one key.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn put(client: &Tikv, way: (usize, Carriage), key: Bytes, value: Bytes) -> Result<(), String> {
    let answer = client.ask(way, &key, RawPutRequest { key: key.clone(), value, ..Default::default() }).await?;
    if answer.error.is_empty() { Ok(()) } else { Err(answer.error) }
}

/// Messages of puts in flight while keys are loaded.
const LOADERS: u64 = 8;

/// Writes the keys with the numbers `0..count`, as `key` names them.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn write_all(
    client: &Rc<Tikv>,
    count: u64,
    value_bytes: usize,
    key: impl Fn(u64) -> Bytes + Copy + 'static,
    prng: &mut Prng,
) -> Result<(), String> {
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
                let answers = client.ask_all(loader as usize, requests).await?;
                if let Some(failed) = answers.into_iter().find(|answer| !answer.error.is_empty()) {
                    return Err(failed.error);
                }
            }
            Ok(())
        }
    });
    load::all(loaders).await
}

/// Reads the keys with the numbers `0..count`, so that what is measured next finds them cached.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn read_all(client: &Tikv, count: u64) -> Result<(), String> {
    let get = |number| (key(RAW, number), RawGetRequest { key: key(RAW, number), ..Default::default() });
    for first in (0..count).step_by(8 * BATCH) {
        client.ask_all(0, (first..count.min(first + 8 * BATCH as u64)).map(get).collect()).await?;
    }
    Ok(())
}

/// Cuts the range of the keys with the numbers `0..count`, which is one region, into `pieces` of them, or one for each key.
///
/// # Errors
/// What the server complains about.
pub(crate) async fn split(client: &Rc<Tikv>, count: u64, pieces: u64) -> Result<(), String> {
    let pieces = pieces.min(count);
    for piece in 1..pieces {
        let border = key(RAW, count * piece / pieces);
        let request =
            SplitRegionRequest { split_keys: vec![border.clone()], is_raw_kv: true, ..SplitRegionRequest::default() };
        client.ask((0, Carriage::Unary), &border, request).await?;
    }
    Ok(())
}

/// One worker against the bare echo: the bytes of a get, there and back.
pub(crate) struct EchoWork {
    connection: Rc<GrpcConnection>,
    carriage: Carriage,
    commands: Vec<(u32, Bytes)>,
}

impl EchoWork {
    /// So many workers, with so many operations each.
    pub(crate) fn crew(
        connections: &[Rc<GrpcConnection>],
        carriage: Carriage,
        (workers, operations): (usize, usize),
    ) -> Vec<EchoWork> {
        let request = RawGetRequest { context: Some(like_a_clients()), key: key(RAW, 1), ..Default::default() };
        let commands = vec![(tag::RAW_GET, rpc::encode(&request)); operations];
        let worker = |number: usize| EchoWork {
            connection: Rc::clone(&connections[number % connections.len()]),
            carriage,
            commands: commands.clone(),
        };
        (0..workers).map(worker).collect()
    }
}

/// A context of the size that requests to a node carry.
pub(crate) fn like_a_clients() -> Context {
    Context {
        region_id: 2,
        region_epoch: Some(proto::metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(proto::metapb::Peer { id: 3, store_id: 1, ..Default::default() }),
        ..Default::default()
    }
}

impl Work for EchoWork {
    async fn once(&mut self) -> Result<Done, String> {
        match self.carriage {
            Carriage::Unary => {
                http2::call(&self.connection, net::echo::CALL, self.commands[0].1.clone()).await?;
            }
            Carriage::Batched => {
                http2::commands(&self.connection, self.commands.iter().cloned()).await?;
            }
        }
        Ok(Done::now(self.commands.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_no_larger_than_what_is_in_flight() {
        let batched = [1, 16, 64, 256].map(|in_flight| spread(Carriage::Batched, in_flight));
        assert_eq!(batched, [(1, 1), (1, 16), (2, 32), (8, 32)]);
        assert_eq!(spread(Carriage::Unary, 256), (256, 1));
    }
}
