//! Failover time: how long a range is unwritable after the node with its leader is killed.
//!
//! Each range is a region with its own continuous writer. An outage lasts from the kill to the acknowledgement of the
//! first write that started after the kill. Every write uses a new key, so a later write cannot mask a lost one.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use base::Instant;
use bytes::Bytes;
use executor::{Class, Task};
use proto::kvrpcpb::{RawPutRequest, RawScanRequest};

use crate::client::tikv::{RpcMode, Tikv};
use crate::results::outcomes::Failover;
use crate::server::multi_node::MultiNode;
use crate::workload::data::{RAW, key, key_number};
use crate::workload::raw;

const RANGES: u64 = 24;
/// Pause between the writes to a range. It sets the resolution of the measured outages.
const WRITE_PAUSE: Duration = Duration::from_millis(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer outage fails the measurement.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// Wait before each kill, during which PD balances the leaders.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Page size of the verification scan.
const PAGE_KEYS: u32 = 1000;

/// Splits the first `keys` keys into ranges, then kills and restarts the node with the most leaders `kills` times.
///
/// # Errors
/// Fails if a range stays unwritable, a node fails to restart, an acknowledged write is lost, or replicas differ.
pub(crate) async fn measure(cluster: &mut MultiNode<'_>, server: &str, keys: u64, kills: u32) -> Result<Failover> {
    // Each range needs at least one key.
    let (client, keys) = (cluster.client().await?, keys.max(RANGES));
    raw::split(&client, keys, RANGES).await?;
    cluster.wait_for_replicas().await?;
    let writers = Writers::start(&client, keys);
    let (mut outages, mut all_ranges) = (Vec::new(), Vec::new());
    for kill in 1..=kills {
        executor::sleep(SETTLE_TIME).await;
        let leaders = writers.leaders(&client).await?;
        let led = |store: &u64| leaders.iter().filter(|leader| *leader == store).count();
        let stores = cluster.stores();
        let victim = (0..stores.len()).max_by_key(|number| led(&stores[*number])).context("no node to kill")?;
        writers.watch(executor::now());
        cluster.kill(victim).await;
        let found = writers.outages().await?;
        let longest = found.iter().max().copied().unwrap_or_default();
        eprintln!("{server}: kill {kill} of {kills}: all ranges writable after {longest:.0?}");
        all_ranges.push(longest);
        outages.extend(
            found.into_iter().zip(&leaders).filter(|(_, leader)| **leader == stores[victim]).map(|(outage, _)| outage),
        );
        cluster.launch(victim).await?;
        cluster.wait_for_replicas().await?;
    }
    Ok(Failover {
        server: server.to_owned(),
        kills,
        writes: writers.finish(&client).await?,
        regions: cluster.compare().await?,
        range_millis: outages.into_iter().collect(),
        all_ranges_millis: all_ranges.into_iter().collect(),
    })
}

/// State shared with the writer of one range.
#[derive(Default)]
struct Range {
    /// Key prefix. Each write appends its sequence number, starting at 1.
    key: Bytes,
    /// The last sequence number.
    last: Cell<u64>,
    /// The unacknowledged writes, whose outcome is undetermined.
    undetermined: RefCell<Vec<u64>>,
    /// Start of the outage being measured.
    since: Cell<Option<Instant>>,
    outage: Cell<Option<Duration>>,
}

/// One writer for each range. They stop when this is dropped.
struct Writers {
    ranges: Vec<Rc<Range>>,
    tasks: Vec<Task<()>>,
    is_stopped: Rc<Cell<bool>>,
}

impl Writers {
    fn start(client: &Rc<Tikv>, keys: u64) -> Writers {
        // Write to the middle of each range, away from region boundaries.
        let key = |range: u64| key(RAW, keys * (2 * range + 1) / (2 * RANGES));
        let range = |number| Rc::new(Range { key: key(number), ..Range::default() });
        let ranges: Vec<Rc<Range>> = (0..RANGES).map(range).collect();
        let is_stopped = Rc::new(Cell::new(false));
        let writer = |(number, range): (usize, &Rc<Range>)| {
            let work = write(Rc::clone(client), number, Rc::clone(range), Rc::clone(&is_stopped));
            executor::spawn_local(Class::Foreground, work)
        };
        let tasks = ranges.iter().enumerate().map(writer).collect();
        Writers { ranges, tasks, is_stopped }
    }

    /// Returns the store ID of each range's leader.
    async fn leaders(&self, client: &Tikv) -> Result<Vec<u64>> {
        let mut leaders = Vec::with_capacity(self.ranges.len());
        for range in &self.ranges {
            leaders.push(client.leader(&range.key).await?);
        }
        Ok(leaders)
    }

    /// Starts measuring outages from `since`.
    fn watch(&self, since: Instant) {
        for range in &self.ranges {
            range.since.set(Some(since));
            range.outage.set(None);
        }
    }

    /// Waits until all ranges are writable again and returns the outage of each.
    async fn outages(&self) -> Result<Vec<Duration>> {
        let started = executor::now();
        while executor::now().since(started) < OUTAGE_MAX {
            let outages: Option<Vec<Duration>> = self.ranges.iter().map(|range| range.outage.get()).collect();
            if let Some(outages) = outages {
                return Ok(outages);
            }
            executor::sleep(POLL_INTERVAL).await;
        }
        Err(anyhow!("a range is still unwritable {} s after a node was killed", OUTAGE_MAX.as_secs()))
    }

    /// Stops the writers and verifies their writes. Returns the number of acknowledged writes.
    async fn finish(mut self, client: &Tikv) -> Result<u64> {
        self.is_stopped.set(true);
        for task in std::mem::take(&mut self.tasks) {
            task.await;
        }
        let mut writes = 0;
        for range in &self.ranges {
            let (last, undetermined) = (range.last.get(), range.undetermined.take());
            let lost = lost(last, &undetermined, &numbers(client, &range.key).await?);
            if let Some(first) = lost.first() {
                bail!("a range lost {} acknowledged writes, starting at number {first}", lost.len());
            }
            writes += last - undetermined.len() as u64;
        }
        Ok(writes)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.is_stopped.set(true);
    }
}

/// Returns the sequence numbers stored in a range, in ascending order.
async fn numbers(client: &Tikv, range: &Bytes) -> Result<Vec<u64>> {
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
        let rows = client.send((0, RpcMode::Unary), &next, request).await?.kvs;
        next = match rows.last() {
            Some(last) => [&last.key[..], &[0]].concat().into(),
            None => client.region_bounds(&next).await?.1,
        };
        numbers.extend(rows.iter().filter_map(|row| key_number(&row.key)));
        if next.is_empty() || next >= end_key {
            return Ok(numbers);
        }
    }
}

/// Returns the acknowledged writes in `1..=last` that are missing from the sorted list `found`.
fn lost(last: u64, undetermined: &[u64], found: &[u64]) -> Vec<u64> {
    (1..=last).filter(|number| found.binary_search(number).is_err() && !undetermined.contains(number)).collect()
}

/// Writes sequential keys to a range until stopped, continuing after errors.
async fn write(client: Rc<Tikv>, worker: usize, range: Rc<Range>, is_stopped: Rc<Cell<bool>>) {
    for number in 1_u64.. {
        if is_stopped.get() {
            return;
        }
        range.last.set(number);
        let started = executor::now();
        let value = Bytes::copy_from_slice(&number.to_be_bytes());
        let key = Bytes::from([&range.key[..], &value[..]].concat());
        let request = RawPutRequest { key: key.clone(), value, ..Default::default() };
        let response = executor::timeout(WRITE_TIMEOUT, client.send((worker, RpcMode::Unary), &key, request)).await;
        if matches!(response, Ok(Ok(response)) if response.error.is_empty()) {
            if let Some(since) = range.since.get().filter(|since| started > *since) {
                range.outage.set(Some(executor::now().since(since)));
                range.since.set(None);
            }
        } else {
            range.undetermined.borrow_mut().push(number);
            client.disconnect(&key);
        }
        executor::sleep(WRITE_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::outcomes::Outages;

    #[test]
    fn quantiles_are_observed_values() {
        let found: Outages = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(
            [0.0, 0.5, 0.9, 0.99, 1.0].map(|quantile| found.quantile(quantile)),
            [1.0, 100.0, 180.0, 198.0, 200.0]
        );
        assert_eq!(Outages(vec![7.0]).quantile(0.99), 7.0);
        assert_eq!(Outages::default().quantile(0.5), 0.0);
    }

    #[test]
    fn a_histogram_is_contiguous_and_counts_each_outage_once() {
        let found = Outages(vec![510.0, 599.9, 600.0, 805.0]).histogram();
        let counts = [1, 1, 1, 0, 0, 0, 1];
        let buckets = (0..).map(|at| 500.0 + 50.0 * f64::from(at)).map(|from| (from, from + 50.0));
        assert_eq!(found, buckets.zip(counts).map(|((from, to), count)| (from, to, count)).collect::<Vec<_>>());
        assert!(Outages::default().histogram().is_empty());
    }

    #[test]
    fn an_older_result_has_only_per_range_outages() {
        let old = r#"{ "server": "uring", "kills": 1, "writes": 5, "gaps_millis": [640.0, 660.5] }"#;
        let found: Failover = serde_json::from_str(old).expect("a valid result");
        assert_eq!((found.range_millis.quantile(1.0), found.all_ranges_millis.count()), (660.5, 0));
    }

    #[test]
    fn a_histogram_uses_the_narrowest_buckets_that_fit() {
        let width = |last| Outages(vec![600.0, last]).histogram().first().map(|(from, to, _)| to - from);
        assert_eq!([601.0, 719.9, 720.0, 5000.0, 30_000.0].map(width), [10.0, 10.0, 20.0, 500.0, 5000.0].map(Some));
    }

    #[test]
    fn only_acknowledged_writes_can_be_lost() {
        assert!(lost(5, &[2, 4], &[1, 3, 4, 5]).is_empty());
        assert_eq!(lost(6, &[2], &[1, 3, 5]), [4, 6]);
    }
}
