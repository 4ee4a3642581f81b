//! Latency of short requests at half load, with and without background load. Raw gets run alongside full scans and
//! compactions. Snapshot gets and 1PC transactions run alongside full scans.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use proto::kvrpcpb::{RawScanRequest, ScanRequest};

use crate::case::Case;
use crate::client::tikv::{RpcMode, Tikv};
use crate::load::pace::{Pace, WaitMode};
use crate::load::{Completion, Load, Worker};
use crate::results::Report;
use crate::scenarios::{Run, with_node};
use crate::server::cluster::ClusterConfig;
use crate::suite::{OPEN_IN_FLIGHT, PEAK_IN_FLIGHT, SystemUnderTest};
use crate::workload::data::{RAW, Values, key, key_number};
use crate::workload::raw::{self, RawOperation};
use crate::workload::txn::{self, Kind, TxnWorker};

/// Name suffix of a baseline case, which has no background load.
pub(crate) const ALONE: &str = "alone";
/// Name of the raw get case with background load.
pub(crate) const GETS_WITH_BACKGROUND: &str = "raw get at half load, beside scans and compactions";
/// The small transactions to measure, with their names and wait modes.
const SMALL_TXNS: [(Kind, &str, WaitMode); 2] =
    [(Kind::Get, "snapshot get", WaitMode::Spin), (Kind::OnePhase, "1PC", WaitMode::Sleep)];

/// The engine flushes every 2 MiB, so that it has SSTs to compact every second.
const SETTINGS: &str = "[basalt]\nlog-segment-size = \"1MiB\"\nreplay-cap = \"4MiB\"\n";
/// Rows per page of a raw scan. The scan is key-only, so that decoding it does not delay the generator.
const PAGE_ROWS: usize = 1000;
/// A transactional scan returns one row in this many, for the same reason.
const SAMPLE_ROWS: u64 = 1000;
/// Prefix, key count and value size of the overwritten data, 64 MiB in total.
const LARGE: &[u8; 8] = b"benchbig";
const LARGE_KEYS: u64 = 4096;
const LARGE_BYTES: usize = 16 << 10;
/// Pause between overwrites, which gives about 10 MiB/s.
const LARGE_PAUSE: Duration = Duration::from_millis(1);

/// Measures raw gets on a new node.
pub(crate) async fn raw(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let config = ClusterConfig { settings: SETTINGS.into(), ..run.cluster_config(io, "mixed") };
    with_node(run, config, async |system| raw_gets(system, report).await).await
}

/// Measures small transactions on a new node.
pub(crate) async fn txn(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    with_node(run, run.cluster_config(io, "mixed-txn"), async |system| transactions(system, report).await).await
}

async fn raw_gets(system: &SystemUnderTest, report: &mut Report) -> Result<()> {
    system.load_raw().await?;
    let mut prng = system.prng();
    let client = || Rc::clone(&system.client);
    let mut gets = |workers| system.raw_workers((RawOperation::Get, RpcMode::Unary), (workers, 1), &mut prng);
    let rate = system.half_load("raw get at full load", gets(PEAK_IN_FLIGHT)).await?;
    let workload = format!("raw get at half load, {ALONE}");
    report.cases.push(system.paced(&workload, gets(OPEN_IN_FLIGHT), rate, WaitMode::Spin).await?);
    let background_gets = gets(OPEN_IN_FLIGHT);
    let scans = Load::start(vec![FullScan { client: client(), next: key(RAW, 0) }], Pace::Closed);
    let writes = Load::start(
        vec![Overwrite { client: client(), values: Values::new(&mut prng, LARGE_BYTES), prng }],
        Pace::Closed,
    );
    let started = executor::now();
    // Wait until there is data to compact.
    executor::sleep(system.settings.window).await;
    // Only in this case does the generator sleep between requests, which adds to their latency. Sleeping in the
    // baseline case too would understate the slowdown.
    let gets = system.paced(GETS_WITH_BACKGROUND, background_gets, rate, WaitMode::Sleep).await;
    let seconds = executor::now().since(started).as_secs_f64();
    let per_second = |load: &Load| load.recorder.operations.get() as f64 / seconds;
    let note = format!("{:.0} rows/s, {:.1} MiB/s", per_second(&scans), per_second(&writes) / f64::from(1 << 20));
    scans.stop().await?;
    writes.stop().await?;
    report.cases.push(Case { note, ..gets? });
    Ok(())
}

async fn transactions(system: &SystemUnderTest, report: &mut Report) -> Result<()> {
    let (client, keys, mut prng) = (&system.client, system.settings.keys, system.prng());
    eprintln!("{}: loading {keys} keys for transactions into each of two regions", system.name);
    let snapshot = txn::prepare(client, keys, &mut prng).await?;
    for (kind, name, wait_mode) in SMALL_TXNS {
        let mut workers = |count| TxnWorker::workers(client, kind, count, (keys, snapshot), &mut prng);
        let rate = system.half_load(&format!("{name} at full load"), workers(PEAK_IN_FLIGHT)).await?;
        let workload = |background| format!("{name} at half load, {background}");
        report.cases.push(system.paced(&workload(ALONE), workers(OPEN_IN_FLIGHT), rate, wait_mode).await?);
        let scans = Load::start(vec![SnapshotScan { client: Rc::clone(client), keys, snapshot }], Pace::Closed);
        let started = executor::now();
        let with_scans = system.paced(&workload("beside full scans"), workers(OPEN_IN_FLIGHT), rate, wait_mode).await;
        let seconds = executor::now().since(started).as_secs_f64();
        let note = format!("{:.0} rows/s", scans.recorder.operations.get() as f64 / seconds);
        scans.stop().await?;
        report.cases.push(Case { note, ..with_scans? });
    }
    Ok(())
}

/// Scans all keys with the first transactional prefix, in one request per region. Each row counts as an operation.
struct SnapshotScan {
    client: Rc<Tikv>,
    keys: u64,
    snapshot: u64,
}

impl Worker for SnapshotScan {
    async fn run_once(&mut self) -> Result<Completion> {
        let mut first = 0;
        while first < self.keys {
            let start_key = key(txn::REGION_A, first);
            let routing_key = memcomparable(&start_key);
            let request = ScanRequest {
                start_key,
                limit: u32::try_from((self.keys - first).div_ceil(SAMPLE_ROWS))?,
                sample_step: SAMPLE_ROWS as u32,
                version: self.snapshot,
                ..ScanRequest::default()
            };
            let response = self.client.send((0, RpcMode::Unary), &routing_key, request).await?;
            let last = response.pairs.last().and_then(|pair| key_number(&pair.key));
            first = last.with_context(|| format!("a scan returned no rows: {:?}", response.error))? + SAMPLE_ROWS;
        }
        Ok(Completion::now(self.keys))
    }
}

/// Scans all raw keys page by page, wrapping around at the end. Each row counts as an operation.
struct FullScan {
    client: Rc<Tikv>,
    /// Start key of the next page.
    next: Bytes,
}

impl Worker for FullScan {
    async fn run_once(&mut self) -> Result<Completion> {
        let request = RawScanRequest {
            start_key: self.next.clone(),
            limit: PAGE_ROWS as u32,
            key_only: true,
            ..RawScanRequest::default()
        };
        let rows = self.client.send((0, RpcMode::Unary), &self.next, request).await?.kvs;
        self.next = match rows.last() {
            // The smallest key after the last row.
            Some(last) if rows.len() == PAGE_ROWS => [&last.key[..], &[0]].concat().into(),
            // The last region's end key is empty, and restarts the scan.
            _ => self.client.region_bounds(&self.next).await?.1.max(key(RAW, 0)),
        };
        Ok(Completion::now(rows.len() as u64))
    }
}

/// Overwrites large values to cause compactions. Each byte counts as an operation.
struct Overwrite {
    client: Rc<Tikv>,
    values: Values,
    prng: Prng,
}

impl Worker for Overwrite {
    async fn run_once(&mut self) -> Result<Completion> {
        let key = key(LARGE, self.prng.below(LARGE_KEYS));
        let value = self.values.value(&mut self.prng, LARGE_BYTES);
        raw::put(&self.client, (0, RpcMode::Unary), key, value).await?;
        executor::sleep(LARGE_PAUSE).await;
        Ok(Completion::now(LARGE_BYTES as u64))
    }
}
