//! What writers notice while a cluster grows from one node to three, while a node stands still, and while its disk is slow.

use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::case::{Cell, Name, Section};
use crate::client::tikv::{Carriage, Tikv};
use crate::load::pace::{Pace, Waiting};
use crate::load::{Done, Load, Work};
use crate::scenarios::{Found, Run, replicas};
use crate::server::cluster::ClusterConfig;
use crate::server::multi_node::{Fleet, MAY_BE_SLOW};
use crate::suite::{OPEN_IN_FLIGHT, REPLICAS};
use crate::workload::data::{RAW, VALUE_BYTES, Values, key};
use crate::workload::raw;

/// Regions of the keys, and what each key holds at first.
const REGIONS: u64 = 24;
const LOADED_BYTES: usize = 1 << 10;
/// Puts a second: so few that there are workers left for the others while a third of them waits for seconds.
const RATE: f64 = 400.0;
/// A put without an answer for so long is made again, wherever its region is led by then.
const ANSWER_TIME: Duration = Duration::from_millis(400);
/// Attempts of one put at most.
const ATTEMPTS: u64 = 40;
/// What a slow disk adds to each log write, in turn.
const SLOWER_MILLIS: [u64; 3] = [10, 100, 1000];
/// Between two looks at whether the leaders are spread, and how many there are at most.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
const LOOKS: u32 = 1200;

/// Measures a cluster of its own.
///
/// # Errors
/// If its placement driver does not start.
pub(crate) async fn run(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("trouble");
    let config = ClusterConfig { settings: replicas::SETTINGS, ..run.cluster(&io, &folder) };
    let mut fleet = Fleet::start(config, run.cpus, 0).await?;
    let mut found = Found::default();
    found.failure = against(&run, &io, &mut fleet, &mut found.cells).await.err();
    fleet.stop().await;
    Ok(found)
}

async fn against(run: &Run, io: &str, fleet: &mut Fleet<'_>, cells: &mut Vec<Cell>) -> Result<(), String> {
    fleet.add(MAY_BE_SLOW).await?;
    let (client, keys, mut prng) = (fleet.client().await?, run.settings.keys, Prng::new(run.settings.seed));
    raw::write_all(&client, keys, LOADED_BYTES, |number| key(RAW, number), &mut prng).await?;
    raw::split(&client, keys, REGIONS).await?;
    let mut writers = Writers { server: io, client, keys, prng };
    cells.push(grow(fleet, &mut writers).await?);
    let time = run.settings.window * 2;
    let calm = async {
        executor::sleep(time).await;
        Ok(())
    };
    cells.push(writers.during("nothing happens", calm).await?);
    for millis in SLOWER_MILLIS {
        let slow = fleet.slow_down(spread(fleet).await?, millis, time);
        cells.push(writers.during(&format!("a node's disk takes {millis} ms longer"), slow).await?);
    }
    let victim = spread(fleet).await?;
    let pause = async {
        fleet.pause(victim, time).await;
        Ok(())
    };
    cells.push(writers.during("a node stands still", pause).await?);
    fleet.wait_for_replicas().await?;
    fleet.compare().await.map(drop)
}

/// From the start of the second node until all have every region, and lead their share.
async fn grow(fleet: &mut Fleet<'_>, writers: &mut Writers<'_>) -> Result<Cell, String> {
    let joining = async {
        for _ in 1..REPLICAS {
            fleet.add(MAY_BE_SLOW).await?;
        }
        fleet.lift_store_limits().await?;
        fleet.replicate().await?;
        spread(fleet).await.map(drop)
    };
    let cell = writers.during("two nodes join", joining).await?;
    let bytes = fleet.watched()?.counters().await?.value("basalt_shard_snapshot_read_bytes_total");
    let mebibytes = bytes / f64::from(1 << 20);
    Ok(Cell { note: format!("{mebibytes:.0} MiB copied, {:.1} MiB/s", mebibytes / cell.seconds), ..cell })
}

/// Waits until no node leads more than two regions above another. Returns the one that leads most.
async fn spread(fleet: &Fleet<'_>) -> Result<usize, String> {
    for _ in 0..LOOKS {
        let leaders = fleet.leaders().await?;
        let most = (0..leaders.len()).max_by_key(|number| leaders[*number]).ok_or("there is no node")?;
        if leaders.iter().all(|count| count + 2 >= leaders[most]) {
            return Ok(most);
        }
        executor::sleep(LOOK_PAUSE).await;
    }
    Err(format!("leaders stay as they are: {:?}", fleet.leaders().await?))
}

/// Who writes meanwhile.
struct Writers<'a> {
    server: &'a str,
    client: Rc<Tikv>,
    keys: u64,
    prng: Prng,
}

impl Writers<'_> {
    /// The puts that are due while `event` goes on.
    async fn during(&mut self, path: &str, event: impl Future<Output = Result<(), String>>) -> Result<Cell, String> {
        let (values, keys) = (Values::new(&mut self.prng), self.keys);
        let worker = |number| {
            let client = Rc::clone(&self.client);
            InsistentPut { client, number, keys, values: values.clone(), prng: self.prng.fork() }
        };
        let load = Load::start((0..OPEN_IN_FLIGHT).map(worker).collect(), Pace::open(RATE, None, Waiting::Rests));
        let (recorder, begin) = (Rc::clone(&load.recorder), executor::now());
        recorder.resume();
        let watch = async {
            event.await?;
            Ok((executor::now().since(begin).as_secs_f64(), load.stragglers().await?))
        };
        let watched: Result<_, String> = load.pace.keep(watch).await;
        load.stop().await?;
        let (seconds, latency) = watched?;
        eprintln!("{}: {path}: {seconds:.1} s, p99 {:.0} µs", self.server, latency.quantile(0.99));
        let cell = Cell {
            offered_per_second: Some(RATE),
            operations: latency.count(),
            seconds,
            operations_per_second: latency.count() as f64 / seconds,
            retries_per_operation: recorder.retries.get() as f64 / latency.count().max(1) as f64,
            latency: latency.summary(),
            tail: latency.tail(),
            ..Cell::default()
        };
        Ok(cell.named(Name { section: Section::Trouble, server: self.server, path, in_flight: OPEN_IN_FLIGHT }))
    }
}

/// A put that is made until it is acknowledged.
struct InsistentPut {
    client: Rc<Tikv>,
    number: usize,
    keys: u64,
    values: Values,
    prng: Prng,
}

impl Work for InsistentPut {
    async fn once(&mut self) -> Result<Done, String> {
        let key = key(RAW, self.prng.below(self.keys));
        let value = self.values.value(&mut self.prng, VALUE_BYTES);
        for retries in 0..ATTEMPTS {
            let put = raw::put(&self.client, (self.number, Carriage::Unary), key.clone(), value.clone());
            match executor::timeout(ANSWER_TIME, put).await {
                Ok(done) => return done.map(|()| Done { retries, ..Done::now(1) }),
                Err(_) => self.client.mislaid(&key).await,
            }
        }
        Err(format!("a put has no answer after {ATTEMPTS} attempts"))
    }
}
