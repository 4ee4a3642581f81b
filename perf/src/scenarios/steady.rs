//! Whether a node stays as it was under a load that goes on: throughput, latency and memory over time.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;

use crate::case::{self, Name, Section, Settings};
use crate::client::tikv::Carriage;
use crate::load::pace::{Pace, Waiting};
use crate::load::{Done, Load, Work};
use crate::report::compare::median;
use crate::scenarios::{Found, Run, on_a_node};
use crate::suite::{MANY, OPEN_IN_FLIGHT, Subject};
use crate::workload::raw::{RawOperation, RawWork};

/// Length of a slot, of which there are two at least.
pub(crate) const SLOT_SECONDS: u64 = 10;

/// Requests that nobody had time for within this are given up. So a stall shows in the throughput of its slot, and a backlog
/// does not outlive its cause.
const PATIENCE: Duration = Duration::from_millis(100);

/// A node under raw gets and puts at a fixed rate, slot by slot.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct SteadyLoad {
    pub(crate) server: String,
    /// Half of what a closed loop reached before.
    pub(crate) offered_per_second: f64,
    /// [`SLOT_SECONDS`] each, one after another.
    pub(crate) slots: Vec<Slot>,
}

/// A part of the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Slot {
    /// Completed, not offered.
    pub(crate) operations_per_second: f64,
    /// In microseconds, from when a request was due.
    pub(crate) p99: f64,
    /// The node's CPU time for an operation, in microseconds.
    pub(crate) cpu_micros: f64,
    /// CPUs that all processes kept busy that are neither the node nor the generator.
    pub(crate) other_cpus: f64,
    /// As [`Cell::stalled_share`](crate::case::Cell::stalled_share).
    #[serde(default)]
    pub(crate) stalled_share: f64,
    /// The node's memory at the end.
    pub(crate) resident_bytes: u64,
}

impl Slot {
    /// The node's memory in MiB.
    pub(crate) fn resident_mebibytes(&self) -> f64 {
        self.resident_bytes as f64 / f64::from(1 << 20)
    }
}

impl SteadyLoad {
    /// How much a figure of the slots varies: its standard deviation, in percent of its mean.
    pub(crate) fn spread_percent(&self, of: impl Fn(&Slot) -> f64) -> f64 {
        let count = self.slots.len() as f64;
        let mean = self.slots.iter().map(&of).sum::<f64>() / count;
        let variance = self.slots.iter().map(|slot| (of(slot) - mean).powi(2)).sum::<f64>() / count;
        variance.sqrt() / mean * 100.0
    }

    /// The median of a figure over some quarters of the time, which are numbered from 0; 0 if no slot is in them.
    pub(crate) fn median(&self, quarters: Range<usize>, of: impl Fn(&Slot) -> f64) -> f64 {
        let slot = |quarter| self.slots.len() * quarter / 4;
        median(self.slots[slot(quarters.start)..slot(quarters.end)].iter().map(of).collect())
    }

    /// By how many percent more memory the node has in the last quarter than in the second: the first is warm-up. `None` if
    /// there are fewer slots than quarters.
    pub(crate) fn growth_percent(&self) -> Option<f64> {
        let resident = |quarter| self.median(quarter..quarter + 1, Slot::resident_mebibytes);
        (self.slots.len() >= 4).then(|| (resident(3) / resident(1) - 1.0) * 100.0)
    }
}

/// Measures a node of its own.
///
/// # Errors
/// If it does not start.
pub(crate) async fn run(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("steady");
    run.cpus.pin_to_server();
    let measure = async |subject: &Subject, found: &mut Found| against(subject, run.steady_seconds, found).await;
    on_a_node(&run, run.cluster(&io, &folder), measure).await
}

async fn against(subject: &Subject, seconds: u64, found: &mut Found) -> Result<(), String> {
    subject.load_raw().await?;
    let path = "raw get or put at full load";
    let name = Name { section: Section::Mixed, server: &subject.name, path, in_flight: MANY };
    // Long enough for flushes and compactions to be in it.
    let settings = Settings { window: subject.settings.window * 10, ..subject.settings };
    let peak = case::measure(name, &subject.watched, crew(subject, MANY), Pace::Closed, &settings).await?;
    let offered_per_second = peak.operations_per_second / 2.0;
    eprintln!("{}: raw get or put, {offered_per_second:.0}/s for {seconds} s", subject.name);
    let load =
        Load::start(crew(subject, OPEN_IN_FLIGHT), Pace::open(offered_per_second, Some(PATIENCE), Waiting::Rests));
    let (pace, count, mut slots) = (Rc::clone(&load.pace), seconds.div_ceil(SLOT_SECONDS), Vec::new());
    let observed = pace.keep(observe(subject, &load, count, &mut slots)).await;
    // What was seen before a failure may tell its cause.
    if !slots.is_empty() {
        found.steady_loads.push(SteadyLoad { server: subject.name.clone(), offered_per_second, slots });
    }
    load.stop().await?;
    observed
}

/// Watches `count` slots, or until something fails.
async fn observe(subject: &Subject, load: &Load, count: u64, slots: &mut Vec<Slot>) -> Result<(), String> {
    for _ in 0..count {
        let cell = case::observe(load, &subject.watched, Duration::from_secs(SLOT_SECONDS)).await?;
        if load.has_failed() {
            break;
        }
        slots.push(Slot {
            operations_per_second: cell.operations_per_second,
            p99: cell.latency.p99,
            cpu_micros: cell.per_operation.cpu_micros,
            other_cpus: cell.other_cpus,
            stalled_share: cell.stalled_share,
            resident_bytes: cell.server_resident_bytes,
        });
    }
    Ok(())
}

/// Workers of one operation each, on the keys that there are: the data does not grow.
fn crew(subject: &Subject, workers: usize) -> Vec<GetOrPut> {
    let mut prng = Prng::new(subject.settings.seed);
    let mut raw = |operation| {
        let way = (operation, Carriage::Unary);
        RawWork::crew(&subject.client, way, (workers, 1), subject.settings.keys, &mut prng)
    };
    let (gets, puts) = (raw(RawOperation::Get), raw(RawOperation::Put));
    gets.into_iter().zip(puts).map(|(get, put)| GetOrPut { get, put, prng: prng.fork() }).collect()
}

/// One worker: each time a get or a put, as a coin falls.
struct GetOrPut {
    get: RawWork,
    put: RawWork,
    prng: Prng,
}

impl Work for GetOrPut {
    async fn once(&mut self) -> Result<Done, String> {
        let work = if self.prng.one_in(2) { &mut self.get } else { &mut self.put };
        work.once().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(slots: impl IntoIterator<Item = Slot>) -> SteadyLoad {
        SteadyLoad { slots: slots.into_iter().collect(), ..SteadyLoad::default() }
    }

    #[test]
    fn spread_is_the_standard_deviation_over_the_mean() {
        let rates = |rates: [f64; 4]| {
            let slots = rates.map(|operations_per_second| Slot { operations_per_second, ..Slot::default() });
            load(slots).spread_percent(|slot| slot.operations_per_second)
        };
        assert_eq!(rates([500.0; 4]), 0.0);
        assert!((rates([980.0, 1020.0, 1020.0, 980.0]) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn memory_grows_from_the_second_quarter_to_the_last() {
        let growth = |mebibytes: &[u64]| {
            load(mebibytes.iter().map(|size| Slot { resident_bytes: size << 20, ..Slot::default() })).growth_percent()
        };
        let grown = growth(&[10, 50, 90, 100, 100, 900, 300, 300, 300, 105, 110, 110]);
        assert!(grown.is_some_and(|percent| (percent - 10.0).abs() < 1e-9), "{grown:?}");
        assert_eq!(growth(&[10, 100, 110]), None, "no quarter for the warm-up");
    }

    #[test]
    fn halves_are_two_quarters_each() {
        let slots = [1.0, 2.0, 3.0, 40.0, 50.0, 60.0].map(|p99| Slot { p99, ..Slot::default() });
        let half = |quarters| load(slots).median(quarters, |slot| slot.p99);
        assert_eq!([half(0..2), half(2..4)], [2.0, 50.0]);
    }
}
