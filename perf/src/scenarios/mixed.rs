//! Short requests at half of what a node can do: alone, and beside long ones. Raw gets while somebody scans everything and the
//! engine compacts; snapshot gets and one-phase commits while somebody scans all of their keys.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use base::codec::memcomparable;
use bytes::Bytes;
use proto::kvrpcpb::{RawScanRequest, ScanRequest};

use crate::case::Cell;
use crate::client::tikv::{Carriage, Tikv};
use crate::load::pace::{Pace, Waiting};
use crate::load::{Done, Load, Work};
use crate::scenarios::{Found, Run, on_a_node};
use crate::server::cluster::ClusterConfig;
use crate::suite::{MANY, OPEN_IN_FLIGHT, Subject};
use crate::workload::data::{RAW, Values, key};
use crate::workload::raw::{self, RawOperation, RawWork};
use crate::workload::txn::{self, Kind, TxnWork};

/// What stands behind the comma in the name of a cell that others are held against.
pub(crate) const ALONE: &str = "alone";
/// The cell of raw gets beside other work.
pub(crate) const GETS_BESIDE: &str = "raw get at half load, beside scans and compactions";
/// Small transactions, their names in the table, and how they are kept to their rate.
const SMALL: [(Kind, &str, Waiting); 2] =
    [(Kind::Get, "snapshot get", Waiting::Spins), (Kind::OnePhase, "1PC", Waiting::Rests)];

/// The engine flushes every 2 MiB, so that it has files to compact every second.
const SETTINGS: &str = "[basalt]\nlog-segment-size = \"1MiB\"\nreplay-cap = \"4MiB\"\n";
/// Rows of a page of a scan. Only keys come back: the generator has to look at them while it counts microseconds.
const PAGE_ROWS: usize = 1000;
/// Of so many rows of a transactional scan one comes back, for the same reason.
const SAMPLE_ROWS: u64 = 1000;
/// The prefix of what is overwritten, how many keys that are, and how large a value is: 64 MiB in all.
const LARGE: &[u8; 8] = b"benchbig";
const LARGE_KEYS: u64 = 4096;
const LARGE_BYTES: usize = 16 << 10;
/// Between two of these writes: they come to about 10 MiB a second.
const LARGE_PAUSE: Duration = Duration::from_millis(1);

/// Measures raw gets on a node of their own.
///
/// # Errors
/// If the node does not start.
pub(crate) async fn raw(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("mixed");
    let config = ClusterConfig { settings: SETTINGS, ..run.cluster(&io, &folder) };
    run.cpus.pin_to_server();
    on_a_node(&run, config, raw_gets).await
}

/// Measures small transactions on a node of their own.
///
/// # Errors
/// If the node does not start.
pub(crate) async fn txn(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("mixed-txn");
    run.cpus.pin_to_server();
    on_a_node(&run, run.cluster(&io, &folder), transactions).await
}

async fn raw_gets(subject: &Subject, found: &mut Found) -> Result<(), String> {
    subject.load_raw().await?;
    let mut prng = Prng::new(subject.settings.seed);
    let client = || Rc::clone(&subject.client);
    let way = (RawOperation::Get, Carriage::Unary);
    let mut gets = |workers| RawWork::crew(&subject.client, way, (workers, 1), subject.settings.keys, &mut prng);
    let rate = subject.half_load("raw get at full load", gets(MANY)).await?;
    found.cells.push(
        subject.paced(&format!("raw get at half load, {ALONE}"), gets(OPEN_IN_FLIGHT), rate, Waiting::Spins).await?,
    );
    let beside = gets(OPEN_IN_FLIGHT);
    let scans = Load::start(vec![FullScan { client: client(), next: key(RAW, 0) }], Pace::Closed);
    let writes = Load::start(vec![Overwrite { client: client(), values: Values::new(&mut prng), prng }], Pace::Closed);
    let begin = executor::now();
    // Until there is something to compact.
    executor::sleep(subject.settings.window).await;
    // What resting adds is on this side only: on both it would make their ratio look better.
    let gets = subject.paced(GETS_BESIDE, beside, rate, Waiting::Rests).await;
    let seconds = executor::now().since(begin).as_secs_f64();
    let per_second = |load: &Load| load.recorder.operations.get() as f64 / seconds;
    let note = format!("{:.0} rows/s, {:.1} MiB/s", per_second(&scans), per_second(&writes) / f64::from(1 << 20));
    scans.stop().await?;
    writes.stop().await?;
    found.cells.push(Cell { note, ..gets? });
    Ok(())
}

async fn transactions(subject: &Subject, found: &mut Found) -> Result<(), String> {
    let (client, keys, mut prng) = (&subject.client, subject.settings.keys, Prng::new(subject.settings.seed));
    eprintln!("{}: loading {keys} keys for transactions into each of two regions", subject.name);
    let snapshot = txn::prepare(client, keys, &mut prng).await?;
    for (kind, name, waiting) in SMALL {
        let mut crew = |workers| TxnWork::crew(client, kind, workers, (keys, snapshot), &mut prng);
        let rate = subject.half_load(&format!("{name} at full load"), crew(MANY)).await?;
        found
            .cells
            .push(subject.paced(&format!("{name} at half load, {ALONE}"), crew(OPEN_IN_FLIGHT), rate, waiting).await?);
        let scans = Load::start(vec![SnapshotScan { client: Rc::clone(client), keys, snapshot }], Pace::Closed);
        let begin = executor::now();
        let beside = subject
            .paced(&format!("{name} at half load, beside full scans"), crew(OPEN_IN_FLIGHT), rate, waiting)
            .await;
        let seconds = executor::now().since(begin).as_secs_f64();
        let note = format!("{:.0} rows/s", scans.recorder.operations.get() as f64 / seconds);
        scans.stop().await?;
        found.cells.push(Cell { note, ..beside? });
    }
    Ok(())
}

/// Reads all keys of a region that transactions use, in one request, again and again. An operation is a row.
struct SnapshotScan {
    client: Rc<Tikv>,
    keys: u64,
    snapshot: u64,
}

impl Work for SnapshotScan {
    async fn once(&mut self) -> Result<Done, String> {
        let start_key = key(txn::SIDE_A, 0);
        let place = memcomparable(&start_key);
        let request = ScanRequest {
            start_key,
            limit: u32::MAX,
            sample_step: SAMPLE_ROWS as u32,
            version: self.snapshot,
            ..ScanRequest::default()
        };
        let answer = self.client.ask((0, Carriage::Unary), &place, request).await?;
        let (rows, wanted) = (answer.pairs.len() as u64, self.keys.div_ceil(SAMPLE_ROWS));
        let is_good = answer.error.is_none() && rows == wanted;
        if is_good {
            Ok(Done::now(self.keys))
        } else {
            Err(format!("a scan found {rows} of {wanted} rows: {:?}", answer.error))
        }
    }
}

/// Reads all keys of the raw workloads page by page, again and again. An operation is a row.
struct FullScan {
    client: Rc<Tikv>,
    /// Where the next page begins.
    next: Bytes,
}

impl Work for FullScan {
    async fn once(&mut self) -> Result<Done, String> {
        let request = RawScanRequest {
            start_key: self.next.clone(),
            limit: PAGE_ROWS as u32,
            key_only: true,
            ..RawScanRequest::default()
        };
        let rows = self.client.ask((0, Carriage::Unary), &self.next, request).await?.kvs;
        self.next = match rows.last() {
            // The next key that there may be.
            Some(last) if rows.len() == PAGE_ROWS => [&last.key[..], &[0]].concat().into(),
            _ => key(RAW, 0),
        };
        Ok(Done::now(rows.len() as u64))
    }
}

/// Writes large values over older ones, so that there is something to compact. An operation is a byte.
struct Overwrite {
    client: Rc<Tikv>,
    values: Values,
    prng: Prng,
}

impl Work for Overwrite {
    async fn once(&mut self) -> Result<Done, String> {
        let key = key(LARGE, self.prng.below(LARGE_KEYS));
        let value = self.values.value(&mut self.prng, LARGE_BYTES);
        raw::put(&self.client, (0, Carriage::Unary), key, value).await?;
        executor::sleep(LARGE_PAUSE).await;
        Ok(Done::now(LARGE_BYTES as u64))
    }
}
