//! How long a range cannot be written after the node that leads it was killed.
//!
//! Each range is a region with a writer of its own, which never stops. What a user would notice is counted: from the kill to
//! the acknowledgement of the first write that began after it. Every write has a key of its own, so one that is lost stays
//! missing.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use executor::{Class, Task};
use proto::kvrpcpb::{RawPutRequest, RawScanRequest};

use crate::client::tikv::{Carriage, Tikv};
use crate::server::multi_node::Fleet;
use crate::workload::data::{RAW, key};
use crate::workload::raw;

/// Ranges that are written.
const RANGES: u64 = 24;
/// Between two writes of a range: what its gap is told to.
const WRITE_PAUSE: Duration = Duration::from_millis(5);
/// A write without an answer for so long is made again.
const WRITE_TIME: Duration = Duration::from_secs(5);
/// How long a range may stay unwritable before the measurement is given up.
const GAP_MAX: Duration = Duration::from_secs(30);
/// Before each kill: the placement driver evens out the leaders meanwhile.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Between two looks at what the writers have noted.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Keys of a page when they are counted.
const PAGE_KEYS: u32 = 1000;
/// Rows of a histogram at most, and how many milliseconds each may have.
const SLOTS_MAX: f64 = 12.0;
const SLOT_MILLIS: [f64; 9] = [10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 2000.0, 5000.0];

/// What kills of leaders did.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Failover {
    pub(crate) server: String,
    pub(crate) kills: u32,
    /// Acknowledged writes. None is lost, or there would be no result.
    pub(crate) writes: u64,
    /// Regions that were compared afterwards. Their replicas are equal, or there would be no result.
    pub(crate) regions: usize,
    /// How long each range that a killed node led could not be written.
    pub(crate) gaps_millis: Gaps,
    /// For each kill, until every range could be written.
    pub(crate) whole_millis: Gaps,
}

/// Times in milliseconds, sorted.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Gaps(Vec<f64>);

impl FromIterator<Duration> for Gaps {
    fn from_iter<T: IntoIterator<Item = Duration>>(gaps: T) -> Gaps {
        let mut gaps: Vec<f64> = gaps.into_iter().map(|gap| gap.as_nanos() as f64 / 1e6).collect();
        gaps.sort_by(f64::total_cmp);
        Gaps(gaps)
    }
}

impl Gaps {
    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// The least gap that `quantile` (0 to 1) of all gaps do not exceed; 0 without gaps.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        let rank = (quantile * self.0.len() as f64).ceil() as usize;
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or(0.0)
    }

    /// A few slots of the same round width, from the shortest gap's to the longest's: where each begins and ends, and how many
    /// gaps it has.
    pub(crate) fn histogram(&self) -> Vec<(f64, f64, usize)> {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else {
            return Vec::new();
        };
        let fits = |width: &f64| (last / width).floor() - (first / width).floor() < SLOTS_MAX;
        let width = SLOT_MILLIS.into_iter().find(fits).unwrap_or(last - first);
        let slot = |gap: &f64| (gap / width) as usize;
        let count = |at: usize| self.0.iter().filter(|gap| slot(gap) == at).count();
        (slot(first)..=slot(last)).map(|at| (at as f64 * width, (at + 1) as f64 * width, count(at))).collect()
    }
}

/// Kills the node that leads most ranges of the first `keys` keys, and starts it again, `kills` times.
///
/// # Errors
/// If a range stays unwritable, a node does not come back, an acknowledged write is lost, or replicas differ in the end.
pub(crate) async fn measure(fleet: &mut Fleet<'_>, server: &str, keys: u64, kills: u32) -> Result<Failover, String> {
    // Each range has a key of its own at least.
    let (client, keys) = (fleet.client().await?, keys.max(RANGES));
    raw::split(&client, keys, RANGES).await?;
    fleet.wait_for_replicas().await?;
    let writers = Writers::start(&client, keys);
    let (mut gaps, mut whole) = (Vec::new(), Vec::new());
    for kill in 1..=kills {
        executor::sleep(SETTLE_TIME).await;
        let leaders = writers.leaders(&client).await?;
        let led = |store: &u64| leaders.iter().filter(|leader| *leader == store).count();
        let stores = fleet.stores();
        let victim = (0..stores.len()).max_by_key(|number| led(&stores[*number])).ok_or("no node to kill")?;
        writers.watch(executor::now());
        fleet.kill(victim).await;
        let found = writers.gaps().await?;
        let longest = found.iter().max().copied().unwrap_or_default();
        eprintln!("{server}: kill {kill} of {kills}: all ranges writable after {longest:.0?}");
        whole.push(longest);
        gaps.extend(
            found.into_iter().zip(&leaders).filter(|(_, leader)| **leader == stores[victim]).map(|(gap, _)| gap),
        );
        fleet.launch(victim).await?;
        fleet.wait_for_replicas().await?;
    }
    Ok(Failover {
        server: server.to_owned(),
        kills,
        writes: writers.finish(&client).await?,
        regions: fleet.compare().await?,
        gaps_millis: gaps.into_iter().collect(),
        whole_millis: whole.into_iter().collect(),
    })
}

/// What the writer of a range has noted.
#[derive(Default)]
struct Range {
    /// What the keys of its writes begin with. Their numbers follow, from 1.
    key: Bytes,
    /// The number of the last write, and those without an acknowledgement: they may have arrived.
    last: Cell<u64>,
    unsure: RefCell<Vec<u64>>,
    /// From when on a gap is looked for.
    since: Cell<Option<Instant>>,
    gap: Cell<Option<Duration>>,
}

/// One writer for each range. They stop when this is dropped.
struct Writers {
    ranges: Vec<Rc<Range>>,
    tasks: Vec<Task<()>>,
    is_over: Rc<Cell<bool>>,
}

impl Writers {
    fn start(client: &Rc<Tikv>, keys: u64) -> Writers {
        // The middle of each range: no border is near.
        let key = |range: u64| key(RAW, keys * (2 * range + 1) / (2 * RANGES));
        let range = |number| Rc::new(Range { key: key(number), ..Range::default() });
        let ranges: Vec<Rc<Range>> = (0..RANGES).map(range).collect();
        let is_over = Rc::new(Cell::new(false));
        let writer = |(number, range): (usize, &Rc<Range>)| {
            let work = write(Rc::clone(client), number, Rc::clone(range), Rc::clone(&is_over));
            executor::spawn_local(Class::Foreground, work)
        };
        let tasks = ranges.iter().enumerate().map(writer).collect();
        Writers { ranges, tasks, is_over }
    }

    /// The stores that lead the ranges.
    async fn leaders(&self, client: &Tikv) -> Result<Vec<u64>, String> {
        let mut leaders = Vec::with_capacity(self.ranges.len());
        for range in &self.ranges {
            leaders.push(client.leader(&range.key).await?);
        }
        Ok(leaders)
    }

    /// Looks for gaps from `since` on.
    fn watch(&self, since: Instant) {
        for range in &self.ranges {
            range.since.set(Some(since));
            range.gap.set(None);
        }
    }

    /// Waits until all ranges can be written again, and returns how long each could not.
    async fn gaps(&self) -> Result<Vec<Duration>, String> {
        let begin = executor::now();
        while executor::now().since(begin) < GAP_MAX {
            let gaps: Option<Vec<Duration>> = self.ranges.iter().map(|range| range.gap.get()).collect();
            if let Some(gaps) = gaps {
                return Ok(gaps);
            }
            executor::sleep(LOOK_PAUSE).await;
        }
        Err(format!("a range cannot be written for {} s after a node was killed", GAP_MAX.as_secs()))
    }

    /// Ends the writers and looks for what they wrote. Returns how many writes were acknowledged.
    async fn finish(mut self, client: &Tikv) -> Result<u64, String> {
        self.is_over.set(true);
        for task in std::mem::take(&mut self.tasks) {
            task.await;
        }
        let mut writes = 0;
        for range in &self.ranges {
            let (last, unsure) = (range.last.get(), range.unsure.take());
            let lost = lost(last, &unsure, &numbers(client, &range.key).await?);
            if let Some(first) = lost.first() {
                return Err(format!("{} acknowledged writes of a range are lost, number {first} first", lost.len()));
            }
            writes += last - unsure.len() as u64;
        }
        Ok(writes)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.is_over.set(true);
    }
}

/// The numbers of the writes that are there, in their order.
async fn numbers(client: &Tikv, range: &Bytes) -> Result<Vec<u64>, String> {
    let (mut next, end_key) = (Bytes::from([&range[..], &[0]].concat()), Bytes::from([&range[..], &[0xFF]].concat()));
    let mut numbers = Vec::new();
    loop {
        let request = RawScanRequest {
            start_key: next.clone(),
            end_key: end_key.clone(),
            limit: PAGE_KEYS,
            key_only: true,
            ..RawScanRequest::default()
        };
        let rows = client.ask((0, Carriage::Unary), &next, request).await?.kvs;
        let Some(last) = rows.last() else {
            return Ok(numbers);
        };
        next = [&last.key[..], &[0]].concat().into();
        numbers.extend(rows.iter().filter_map(|row| row.key.last_chunk()).map(|number| u64::from_be_bytes(*number)));
    }
}

/// The writes from 1 to `last` that were acknowledged, and are not among those that were `found` (sorted).
fn lost(last: u64, unsure: &[u64], found: &[u64]) -> Vec<u64> {
    (1..=last).filter(|number| found.binary_search(number).is_err() && !unsure.contains(number)).collect()
}

/// Writes one key after the other to a range, whatever becomes of each.
async fn write(client: Rc<Tikv>, worker: usize, range: Rc<Range>, is_over: Rc<Cell<bool>>) {
    for number in 1_u64.. {
        if is_over.get() {
            return;
        }
        range.last.set(number);
        let begin = executor::now();
        let value = Bytes::copy_from_slice(&number.to_be_bytes());
        let request = RawPutRequest { key: [&range.key[..], &value[..]].concat().into(), value, ..Default::default() };
        let answer = executor::timeout(WRITE_TIME, client.ask((worker, Carriage::Unary), &range.key, request)).await;
        if matches!(answer, Ok(Ok(answer)) if answer.error.is_empty()) {
            if let Some(since) = range.since.get().filter(|since| begin > *since) {
                range.gap.set(Some(executor::now().since(since)));
                range.since.set(None);
            }
        } else {
            range.unsure.borrow_mut().push(number);
            client.forget(&range.key);
        }
        executor::sleep(WRITE_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_gaps_that_were_seen() {
        let found: Gaps = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(
            [0.0, 0.5, 0.9, 0.99, 1.0].map(|quantile| found.quantile(quantile)),
            [1.0, 100.0, 180.0, 198.0, 200.0]
        );
        assert_eq!(Gaps(vec![7.0]).quantile(0.99), 7.0);
        assert_eq!(Gaps::default().quantile(0.5), 0.0);
    }

    #[test]
    fn a_histogram_has_every_gap_once_and_no_hole() {
        let found = Gaps(vec![510.0, 599.9, 600.0, 805.0]).histogram();
        let counts = [1, 1, 1, 0, 0, 0, 1];
        let slots = (0..).map(|at| 500.0 + 50.0 * f64::from(at)).map(|from| (from, from + 50.0));
        assert_eq!(found, slots.zip(counts).map(|((from, to), count)| (from, to, count)).collect::<Vec<_>>());
        assert!(Gaps::default().histogram().is_empty());
    }

    #[test]
    fn an_older_result_has_the_gaps_of_ranges_alone() {
        let old = r#"{ "server": "uring", "kills": 1, "writes": 5, "gaps_millis": [640.0, 660.5] }"#;
        let found: Failover = serde_json::from_str(old).expect("our own");
        assert_eq!((found.gaps_millis.quantile(1.0), found.whole_millis.count()), (660.5, 0));
    }

    #[test]
    fn the_slots_of_a_histogram_are_as_narrow_as_a_few_allow() {
        let width = |last| Gaps(vec![600.0, last]).histogram().first().map(|(from, to, _)| to - from);
        assert_eq!([601.0, 719.9, 720.0, 5000.0, 30_000.0].map(width), [10.0, 10.0, 20.0, 500.0, 5000.0].map(Some));
    }

    #[test]
    fn only_acknowledged_writes_can_be_lost() {
        assert!(lost(5, &[2, 4], &[1, 3, 4, 5]).is_empty());
        assert_eq!(lost(6, &[2], &[1, 3, 5]), [4, 6]);
    }
}
