//! The ranges of recent `UnsafeDestroyRange` requests, which comparisons exclude.
//!
//! Each store destroys a range at its own time, and a lagging follower or a snapshot can bring parts of it back. TiDB
//! therefore repeats the request a day later. A range counts as destroyed for a week after the last request, if the
//! store of any replica has recorded it. A Raft snapshot passes the record on with the data.

use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;
use bytes::Bytes;
use futures_util::lock::Mutex;
use proto::{kvrpcpb, metapb};
use shard::{CoreHost, DestroyedRange as Range, NodeResources};

use crate::{Node, state_file};

const FILE: &str = "destroyed-ranges.json";
const RETENTION_S: u64 = 7 * 86_400;
/// A request that is repeated within this time is not recorded again. Every core reports each request.
const REPEAT_S: u64 = 3600;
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
    fn add(&mut self, new: Range) {
        let by_keys = |old: &Range| (&old.start_key, &old.end_key).cmp(&(&new.start_key, &new.end_key));
        if let Ok(at) = self.ranges.binary_search_by(by_keys) {
            if new.destroyed_at_s.saturating_sub(self.ranges[at].destroyed_at_s) < REPEAT_S {
                return;
            }
            self.ranges.remove(at);
        }
        if self.ranges.len() >= RANGES_MAX {
            self.merge_closest();
        }
        self.ranges.insert(self.ranges.partition_point(|old| *old < new), new);
        self.is_saved = false;
    }

    /// Merges two neighbours that touch, or else those with the longest common prefix around their gap.
    fn merge_closest(&mut self) {
        let closeness = |at: &usize| {
            let (end, start) = (&self.ranges[at - 1].end_key, &self.ranges[*at].start_key);
            (end >= start, end.bytes().zip(start.bytes()).take_while(|(a, b)| a == b).count())
        };
        let Some(at) = (1..self.ranges.len()).max_by_key(closeness) else { return };
        let (right, left) = (self.ranges.remove(at), &mut self.ranges[at - 1]);
        left.end_key = right.end_key.max(std::mem::take(&mut left.end_key));
        left.destroyed_at_s = left.destroyed_at_s.max(right.destroyed_at_s);
    }

    fn forget_old(&mut self, now_s: u64) {
        self.ranges.retain(|range| is_recent(range, now_s));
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

/// Reads the stored ranges. Call it before any shard can send a snapshot.
pub(crate) async fn load(node: &Node, resources: &NodeResources) {
    let ranges: Vec<Range> = state_file::load(&node.config.data_dir.join(FILE)).await.unwrap_or_default();
    resources.destroyed_ranges.publish(&ranges);
    *node.destroyed_ranges.0.lock().await = Ranges { ranges, is_saved: true };
}

/// Runs `work` on core 0, and then saves any change. A full disk must not stop a destruction, so the next use repeats
/// a failed write. Returns `None` if the node is stopping.
async fn with_ranges<T: Send + 'static>(
    node: &Arc<Node>,
    host: &CoreHost,
    work: impl AsyncFnOnce(&mut Ranges) -> T + Send + 'static,
) -> Option<T> {
    let node = node.clone();
    let on_core_0 = async move |host: Rc<CoreHost>| {
        let mut current = node.destroyed_ranges.0.lock().await;
        current.forget_old(executor::unix_time().seconds());
        let result = work(&mut current).await;
        if !current.is_saved {
            host.node.resources.destroyed_ranges.publish(&current.ranges);
            current.is_saved = state_file::save(&node.config.data_dir.join(FILE), &current.ranges).await;
        }
        result
    };
    host.run_on(CoreId(0), on_core_0).await
}

/// Records that the encoded range `[start, end)` is about to be destroyed. Returns `false` if the node is stopping.
pub(crate) async fn record_destruction(node: &Arc<Node>, host: &CoreHost, start: &Bytes, end: &Bytes) -> bool {
    let destroyed_at_s = executor::unix_time().seconds();
    let range = Range { start_key: shard::hex(start), end_key: shard::hex(end), destroyed_at_s };
    record_ranges(node, host, vec![range]).await
}

/// Records ranges with their original times, so that snapshots do not prolong them. Returns `false` if the node is
/// stopping.
pub(crate) async fn record_ranges(node: &Arc<Node>, host: &CoreHost, mut new: Vec<Range>) -> bool {
    new.retain(|range| is_recent(range, executor::unix_time().seconds()));
    let add = async move |ranges: &mut Ranges| {
        for range in new {
            ranges.add(range);
            executor::yield_now().await;
        }
    };
    with_ranges(node, host, add).await.is_some()
}

/// Returns the destroyed ranges that overlap `region`, or `None` if the node is stopping.
pub(crate) async fn destroyed_in(
    node: &Arc<Node>,
    host: &CoreHost,
    region: &metapb::Region,
) -> Option<Vec<kvrpcpb::KeyRange>> {
    let (start, end) = (region.start_key.clone(), region.end_key.clone());
    with_ranges(node, host, async move |ranges: &mut Ranges| ranges.overlapping(&start, &end)).await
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
        all.add(Range { destroyed_at_s: 101, ..all.ranges[0].clone() });
        assert!(all.is_saved);
        all.add(Range { destroyed_at_s: 9000, ..all.ranges[0].clone() });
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
            destroyed_at_s: 0,
        };
        let mut all = Ranges { ranges: (0..RANGES_MAX).map(|at| range(2 * at, 2 * at + 1)).collect(), is_saved: true };
        all.ranges[5] = range(10, 12);
        all.add(range(60_000, 60_001));
        assert_eq!((all.ranges.len(), &all.ranges[5]), (RANGES_MAX, &range(10, 13)));
    }
}
