//! Workers for multi-key raw requests, deletes and TSO requests.

use std::rc::Rc;

use anyhow::{Result, ensure};
use base::Prng;
use proto::kvrpcpb::{KvPair, RawBatchGetRequest, RawDeleteRequest, RawScanRequest};

use crate::client::tikv::{RpcMode, Tikv};
use crate::load::{Completion, Worker};
use crate::workload::data::{DataSet, RAW, VALUE_BYTES};
use crate::workload::{Session, raw, scan_across_regions};

/// Keys per batch request, and rows per scan.
pub(crate) const CALL_KEYS: usize = 100;
/// Deletes use their own key prefix, because later cases read the other keys.
pub(crate) const DELETED: &[u8; 8] = b"benchold";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawCall {
    BatchGet,
    BatchPut,
    Scan,
    Delete,
}

impl RawCall {
    pub(crate) const ALL: [RawCall; 4] = [RawCall::BatchGet, RawCall::BatchPut, RawCall::Scan, RawCall::Delete];

    pub(crate) fn name(self) -> &'static str {
        match self {
            RawCall::BatchGet => "raw batch get, 100 keys",
            RawCall::BatchPut => "raw batch put, 100 keys",
            RawCall::Scan => "raw scan, 100 rows",
            RawCall::Delete => "raw delete",
        }
    }
}

pub(crate) struct CallWorker {
    session: Session,
    call: RawCall,
}

impl CallWorker {
    /// Returns `workers` workers.
    pub(crate) fn workers(
        client: &Rc<Tikv>,
        (call, mode): (RawCall, RpcMode),
        workers: usize,
        data: impl Into<DataSet>,
        prng: &mut Prng,
    ) -> Vec<CallWorker> {
        Session::many(client, mode, workers, data, prng).map(|session| CallWorker { session, call }).collect()
    }
}

impl Worker for CallWorker {
    async fn run_once(&mut self) -> Result<Completion> {
        let session = &mut self.session;
        match self.call {
            RawCall::BatchGet => batch_get(session).await?,
            RawCall::BatchPut => batch_put(session).await?,
            RawCall::Scan => scan(session).await?,
            RawCall::Delete => delete(session).await?,
        }
        Ok(Completion::now(1))
    }
}

async fn batch_get(session: &mut Session) -> Result<()> {
    let keys: Vec<_> = (0..CALL_KEYS).map(|_| session.random_key(RAW)).collect();
    let request = |keys| RawBatchGetRequest { keys, ..Default::default() };
    for response in session.client.send_by_region(session.route(), keys, |key| key[..].into(), request).await? {
        // A duplicate key may be returned once or twice.
        let is_valid = response.pairs.iter().all(|pair| pair.value.len() == VALUE_BYTES);
        ensure!(is_valid && !response.pairs.is_empty(), "unexpected raw batch get response: {response:?}");
    }
    Ok(())
}

async fn batch_put(session: &mut Session) -> Result<()> {
    let pair =
        |_| KvPair { key: session.random_key(RAW), value: session.random_value(VALUE_BYTES), ..Default::default() };
    let pairs = (0..CALL_KEYS).map(pair).collect();
    raw::batch_put(session, pairs).await
}

async fn scan(session: &mut Session) -> Result<()> {
    let rows = session.data.draw_range(&mut session.prng, CALL_KEYS as u64);
    scan_across_regions(RAW, rows, async |key, limit| {
        let request = RawScanRequest { start_key: key.clone(), limit, ..Default::default() };
        Ok(session.send(&key, request).await?.kvs)
    })
    .await
}

async fn delete(session: &mut Session) -> Result<()> {
    let key = session.random_key(DELETED);
    let response = session.send(&key, RawDeleteRequest { key: key.clone(), ..Default::default() }).await?;
    ensure!(response.error.is_empty(), "raw delete failed: {}", response.error);
    Ok(())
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
        ensure!(next > self.last, "TSO is not monotonic: {next} came after {}", self.last);
        self.last = next;
        Ok(Completion::now(1))
    }
}
