//! The ranges of recent `UnsafeDestroyRange` requests, which comparisons exclude.
//!
//! Each store destroys a range at its own time, and a lagging follower or a snapshot can bring parts of it back. TiDB
//! therefore repeats the request a day later. A range counts as destroyed for a week after the last request, if the
//! store of any replica has recorded it. A Raft snapshot passes the record on with the data.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use bytes::Bytes;
use futures_util::lock::Mutex;
use proto::{kvrpcpb, metapb};
use shard::read::{TimeBounds, cluster_time};
use shard::{CoreHost, DestroyedRange as Range, NodeResources};

use crate::{Node, state_file};

pub(crate) const FILE: &str = "destroyed-ranges.json";
const RETENTION_S: u64 = 7 * 86_400;
/// A range from further in the future stems from a wrong clock.
const AHEAD_MAX_S: u64 = 3600;
/// How often old ranges are forgotten, and a failed write is repeated.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Above this many ranges, neighbours are merged. Merging excludes more keys, never fewer.
const RANGES_MAX: usize = 4096;

/// A node's destroyed ranges. Only core 0 takes the lock.
#[derive(Default)]
pub(crate) struct DestroyedRangesFile(Mutex<Ranges>);

#[derive(Default)]
struct Ranges {
    /// Ascending.
    ranges: Vec<Range>,
    is_saved: bool,
}

impl Ranges {
    fn add(&mut self, mut new: Vec<Range>) {
        new.retain(|range| !self.covers(range));
        if new.is_empty() {
            return;
        }
        self.ranges.append(&mut new);
        self.ranges.sort();
        self.merge_where(|_, left, right| left.start_key == right.start_key && left.end_key == right.end_key);
        if self.ranges.len() > RANGES_MAX {
            self.merge_closest(self.ranges.len() - RANGES_MAX);
        }
        self.is_saved = false;
    }

    /// Returns whether a neighbour of `new` contains it, and is as recent. A resumed restore needs the time of the last request.
    fn covers(&self, new: &Range) -> bool {
        let at = self.ranges.partition_point(|old| (&old.start_key, &old.end_key) < (&new.start_key, &new.end_key));
        self.ranges.iter().skip(at.saturating_sub(1)).take(2).any(|old| {
            let is_as_recent = new.destroyed_at_s <= old.destroyed_at_s && new.ts() <= old.ts();
            is_as_recent && old.start_key <= new.start_key && new.end_key <= old.end_key
        })
    }

    /// Merges `count` pairs of neighbours: those that touch, or else have the longest common prefix around their gap.
    fn merge_closest(&mut self, count: usize) {
        let mut gaps: Vec<usize> = (1..self.ranges.len()).collect();
        gaps.sort_by_cached_key(|at| {
            let (end, start) = (&self.ranges[at - 1].end_key, &self.ranges[*at].start_key);
            (end >= start, end.bytes().zip(start.bytes()).take_while(|(a, b)| a == b).count())
        });
        let closed: BTreeSet<usize> = gaps.into_iter().rev().take(count).collect();
        self.merge_where(|at, _, _| closed.contains(&at));
    }

    /// Merges each range into the one before it if `merges(index, before, range)`.
    fn merge_where(&mut self, merges: impl Fn(usize, &Range, &Range) -> bool) {
        for (at, right) in std::mem::take(&mut self.ranges).into_iter().enumerate() {
            match self.ranges.last_mut().filter(|left| merges(at, left, &right)) {
                Some(left) => {
                    left.destroyed_ts = left.ts().max(right.ts());
                    left.end_key = right.end_key.max(std::mem::take(&mut left.end_key));
                    left.destroyed_at_s = left.destroyed_at_s.max(right.destroyed_at_s);
                }
                None => self.ranges.push(right),
            }
        }
    }

    /// Forgets old ranges. Those from a clock that was far ahead count as destroyed now.
    fn forget_old(&mut self, now_s: u64) {
        self.ranges.retain_mut(|range| {
            let is_ahead = range.destroyed_at_s > now_s + AHEAD_MAX_S;
            if is_ahead {
                range.destroyed_at_s = now_s;
            }
            self.is_saved &= !is_ahead && is_recent(range, now_s);
            is_recent(range, now_s)
        });
    }

    fn overlapping(&self, start: &[u8], end: &[u8]) -> Vec<kvrpcpb::KeyRange> {
        let (start, end) = (shard::hex(start), shard::hex(end));
        let decode = |range: &Range| {
            let (start, end) = (hex::decode(&range.start_key).ok()?, hex::decode(&range.end_key).ok()?);
            Some(kvrpcpb::KeyRange { start_key: start.into(), end_key: end.into() })
        };
        self.ranges.iter().filter(|range| range.overlaps(&start, &end)).filter_map(decode).collect()
    }
}

fn is_recent(range: &Range, now_s: u64) -> bool {
    now_s.saturating_sub(range.destroyed_at_s) < RETENTION_S
}

fn time_bounds(host: &CoreHost) -> TimeBounds {
    let unchecked = || TimeBounds { earliest: 0, latest: executor::unix_time().seconds() };
    cluster_time(&host.node.resources).now().unwrap_or_else(unchecked)
}

/// Reads the stored ranges. Call it before any shard can send a snapshot.
pub(crate) async fn load(node: &Node, resources: &NodeResources) {
    let ranges: Vec<Range> = state_file::load_encrypted(&node.config.data_dir.join(FILE), node.config.encryption())
        .await
        .unwrap_or_default();
    resources.destroyed_ranges.publish(&ranges);
    *node.destroyed_ranges.0.lock().await = Ranges { ranges, is_saved: true };
}

/// Runs `work` on core 0, and then saves any change. A full disk must not stop a destruction, so the next use repeats
/// a failed write. Returns `None` if the node is stopping.
async fn with_ranges<T: Send + 'static>(
    node: &Arc<Node>,
    host: &CoreHost,
    work: impl FnOnce(&mut Ranges) -> T + Send + 'static,
) -> Option<T> {
    let node = node.clone();
    let on_core_0 = async move |host: Rc<CoreHost>| {
        let mut current = node.destroyed_ranges.0.lock().await;
        let now = cluster_time(&host.node.resources).now();
        if let Some(now) = now.filter(|now| now.latest - now.earliest < AHEAD_MAX_S) {
            current.forget_old(now.earliest);
        }
        let result = work(&mut current);
        if !current.is_saved {
            host.node.resources.destroyed_ranges.publish(&current.ranges);
            current.is_saved =
                state_file::save_encrypted(&node.config.data_dir.join(FILE), &current.ranges, node.config.encryption())
                    .await;
        }
        result
    };
    host.run_on(CoreId(0), on_core_0).await
}

/// Records that the encoded range `[start, end)` is about to be destroyed. Returns `false` if the node is stopping.
pub(crate) async fn record_destruction(
    node: &Arc<Node>,
    host: &CoreHost,
    (start, end): (&Bytes, &Bytes),
    destroyed_ts: u64,
) -> bool {
    let destroyed_at_s = time_bounds(host).latest;
    let range = Range { start_key: shard::hex(start), end_key: shard::hex(end), destroyed_at_s, destroyed_ts };
    record_ranges(node, host, vec![range]).await
}

/// Records ranges with the times of their requests. Returns `false` if the node is stopping.
pub(crate) async fn record_ranges(node: &Arc<Node>, host: &CoreHost, mut new: Vec<Range>) -> bool {
    let now = time_bounds(host);
    new.retain(|range| is_recent(range, now.earliest));
    new.iter_mut().for_each(|range| range.destroyed_at_s = range.destroyed_at_s.min(now.latest));
    with_ranges(node, host, move |ranges| ranges.add(new)).await.is_some()
}

/// Repeats failed writes, at intervals and when the node stops.
pub(crate) async fn keep_saved(node: Arc<Node>, host: Rc<CoreHost>) {
    loop {
        let is_stopping = executor::timeout(SAVE_INTERVAL, executor::shutdown_signal()).await.is_ok();
        if with_ranges(&node, &host, |_| ()).await.is_none() || is_stopping {
            return;
        }
    }
}

/// Returns the destroyed ranges that overlap `region`, or `None` if the node is stopping.
pub(crate) async fn destroyed_in(
    node: &Arc<Node>,
    host: &CoreHost,
    region: &metapb::Region,
) -> Option<Vec<kvrpcpb::KeyRange>> {
    let (start, end) = (region.start_key.clone(), region.end_key.clone());
    with_ranges(node, host, move |ranges| ranges.overlapping(&start, &end)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_range_lasts_a_week_from_its_last_request() {
        let format_1 = br#"{"format":1,"state":[{"start_key":"62","end_key":"6D","destroyed_at_s":100}]}"#;
        let mut all = Ranges { ranges: state_file::parse(format_1).expect("ranges"), is_saved: true };
        assert_eq!(all.overlapping(b"c", b""), [kvrpcpb::KeyRange { start_key: "b".into(), end_key: "m".into() }]);
        assert_eq!(all.overlapping(b"m", b""), []);
        all.add(all.ranges.clone());
        assert!(all.is_saved, "every core reports each request");
        all.add(vec![Range { destroyed_at_s: 101, ..all.ranges[0].clone() }]);
        assert_eq!(all.ranges[0].destroyed_at_s, 101);
        all.add(vec![Range { destroyed_at_s: 9000, ..all.ranges[0].clone() }]);
        all.forget_old(8999 + RETENTION_S);
        assert_eq!((all.ranges.len(), all.is_saved), (1, false));
        all.forget_old(9000 + RETENTION_S);
        assert_eq!(all.ranges, []);
    }

    #[test]
    fn ranges_above_the_limit_are_merged() {
        let range = |start: usize, end: usize| Range {
            start_key: format!("{start:04X}"),
            end_key: format!("{end:04X}"),
            ..Range::default()
        };
        let mut all = Ranges { ranges: (0..RANGES_MAX).map(|at| range(2 * at, 2 * at + 1)).collect(), is_saved: true };
        all.ranges[5] = range(10, 12);
        all.add(vec![range(60_000, 60_001)]);
        assert_eq!((all.ranges.len(), &all.ranges[5]), (RANGES_MAX, &range(10, 13)));
        let others: Vec<Range> = (0..RANGES_MAX).map(|at| range(20_000 + 2 * at, 20_001 + 2 * at)).collect();
        all.add(others.clone());
        all.is_saved = true;
        all.add(others);
        assert_eq!((all.ranges.len(), all.is_saved), (RANGES_MAX, true), "the merged ranges cover their parts");
    }

    #[test]
    fn a_range_from_the_future_lasts_a_week() {
        let mut all = Ranges { ranges: vec![Range { destroyed_at_s: u64::MAX, ..Range::default() }], is_saved: true };
        all.forget_old(100);
        assert_eq!((all.ranges[0].destroyed_at_s, all.is_saved), (100, false));
    }

    #[test]
    fn a_second_request_within_a_second_raises_the_stored_timestamp() {
        let stored = br#"{"format":1,"state":[{"start_key":"62","end_key":"6D","destroyed_at_s":1,"destroyed_ts":7}]}"#;
        let mut all = Ranges { ranges: state_file::parse(stored).expect("ranges"), is_saved: true };
        assert_eq!(all.ranges[0].ts(), 7);
        all.add(vec![Range { destroyed_ts: 8, ..all.ranges[0].clone() }]);
        assert_eq!((all.ranges.len(), all.ranges[0].ts(), all.is_saved), (1, 8, false));
    }
}
