//! Subscribers that follow the workloads through the real client, which fails on a commit behind its resolved timestamp.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ::client::{Change, ChangeFeed, Client, Extras, FeedOptions, LockPolicy, Timeouts};
use base::KeyRange;
use base::Prng;
use bytes::Bytes;
use checkers::txn::Txn;
use pd_client::PdClient;
use proto::kvrpcpb::ApiVersion;

use super::Feature;
use super::pd_group::PD_ENDPOINTS;
use super::workload::History;

const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(3), retry: Duration::from_secs(5) };

/// The values of a range, by key.
pub(super) type Contents = BTreeMap<Bytes, Bytes>;

/// What one subscriber has received.
struct Received {
    range: KeyRange,
    resolved: u64,
    changes: Vec<Change>,
}

/// The subscribers of a run, and the changes that they must receive.
#[derive(Default)]
pub(super) struct ChangeFeeds {
    /// Keys, commit timestamps and values. The timestamp of a raw write is unknown, and 0.
    expected: RefCell<BTreeSet<(Bytes, u64, Option<Bytes>)>>,
    /// What scans have found in a range at a timestamp.
    contents: RefCell<Vec<(KeyRange, u64, Contents)>>,
    started: Cell<usize>,
    finished: RefCell<Vec<Received>>,
    is_ending: Cell<bool>,
}

impl ChangeFeeds {
    pub(super) fn expect(&self, key: &Bytes, commit_ts: u64, value: Option<Bytes>) {
        if self.started.get() > 0 {
            self.expected.borrow_mut().insert((key.clone(), commit_ts, value));
        }
    }

    pub(super) fn expect_contents(&self, range: KeyRange, ts: u64, contents: Contents) {
        self.contents.borrow_mut().push((range, ts, contents));
    }

    /// Counts subscribers, each of which must [`deliver`](Self::deliver) once the run [is ending](Self::is_ending).
    pub(super) fn add_subscribers(&self, count: usize) {
        self.started.update(|started| started + count);
    }

    pub(super) fn is_ending(&self) -> bool {
        self.is_ending.get()
    }

    /// Checks all that a subscriber has received.
    pub(super) fn deliver(&self, range: KeyRange, resolved: u64, changes: Vec<Change>) {
        let received = Received { range, resolved, changes };
        self.check_expected(&received, received.range.start[0] == b'r');
        self.check_contents(&received);
        self.finished.borrow_mut().push(received);
    }

    /// Excuses the changes of keys whose history is destroyed.
    pub(super) fn forget(&self, prefix: &[u8]) {
        self.expected.borrow_mut().retain(|(key, ..)| !key.starts_with(prefix));
    }

    /// Makes the subscribers catch up and stop. Returns whether they have.
    pub(super) fn finish(&self) -> bool {
        self.is_ending.set(true);
        self.finished.borrow().len() == self.started.get()
    }

    /// Checks that the subscribers of `txns` have exactly their commits, with the right old values.
    pub(super) fn check_transactions(&self, txns: &[Txn]) {
        let mut commits = BTreeMap::new();
        for (txn, commit_ts) in txns.iter().filter_map(|txn| Some((txn, txn.commit_ts()?))) {
            commits.extend(
                txn.writes.iter().map(|(key, value)| ((commit_ts, key.clone()), (txn.start_ts, value.clone()))),
            );
        }
        for feed in self.finished.borrow().iter().filter(|feed| feed.range.start == checkers::keys::FIRST) {
            let (mut received, mut values) = (feed.changes.iter(), BTreeMap::new());
            for ((commit_ts, key), (start_ts, value)) in
                commits.clone().into_iter().take_while(|((ts, _), _)| *ts <= feed.resolved)
            {
                let old_value = values.insert(key.clone(), value.clone()).flatten().unwrap_or_default();
                assert_eq!(
                    received.next(),
                    Some(&Change { commit_ts, start_ts, key, value, old_value, ..Change::default() }),
                    "a feed differs"
                );
            }
            assert_eq!(received.next(), None, "a feed has a change that was not committed");
        }
    }

    /// Checks that the changes up to each observed moment add up to its contents, except where a later range delete says
    /// that changes are missing.
    fn check_contents(&self, Received { range: followed, changes, .. }: &Received) {
        let observed = self.contents.borrow();
        for (range, ts, expected) in observed.iter().filter(|(range, ..)| followed.covers(range) && !has_lost_records())
        {
            let (mut copy, mut expected) = (Contents::new(), expected.clone());
            for change in changes.iter().filter(|change| base::keys::contains(&range.start, &range.end, &change.key)) {
                let is_kept = |key: &Bytes, _: &mut Bytes| match &change.range {
                    Some(deleted) => !base::keys::contains(&change.key, &deleted.end, key),
                    None => *key != change.key,
                };
                if change.commit_ts <= *ts {
                    copy.retain(is_kept);
                    copy.extend(change.value.clone().map(|value| (change.key.clone(), value)));
                } else if change.range.as_ref().is_some_and(|deleted| deleted.is_incomplete) {
                    copy.retain(is_kept);
                    expected.retain(is_kept);
                }
            }
            assert_eq!(copy, expected, "a feed of {range} differs at {ts}");
        }
    }

    fn check_expected(&self, Received { range, changes, .. }: &Received, is_raw: bool) {
        // The record of a range may start at a key, or at another range, of the same timestamp.
        let is_in_order = |a: &Change, b: &Change| match (a.commit_ts, &a.key).cmp(&(b.commit_ts, &b.key)) {
            std::cmp::Ordering::Equal => a.range != b.range,
            order => order.is_lt(),
        };
        assert_eq!(changes.array_windows().find(|[a, b]| !is_in_order(a, b)), None, "a feed is out of order");
        let entry =
            |change: &Change| (change.key.clone(), if is_raw { 0 } else { change.commit_ts }, change.value.clone());
        let (received, expected) = (changes.iter().map(entry).collect(), self.expected.borrow());
        let missed =
            expected.difference(&received).find(|(key, ..)| base::keys::contains(&range.start, &range.end, key));
        assert_eq!(missed, None, "a feed has missed a change");
    }
}

/// Returns whether a store has dropped a corrupt SST with records of range deletes.
pub(super) fn has_lost_records() -> bool {
    base::rare::counts().contains_key("records of range deletes lost")
}

/// Returns the ranges of a run's workloads.
pub(super) fn ranges(history: &History) -> Vec<KeyRange> {
    let has = |feature| history.plan.has(feature);
    let ranges = [
        (has(Feature::Transactions), KeyRange::new(checkers::keys::FIRST.as_bytes(), checkers::keys::LAST.as_bytes())),
        (has(Feature::Tables), KeyRange::of_keyspace(b'x', 0)),
        (has(Feature::Raw), KeyRange::of_keyspace(b'r', 0)),
    ];
    ranges.into_iter().filter_map(|(is_used, range)| is_used.then_some(range)).collect()
}

/// Returns the task of a subscriber. It occasionally stops reading, or restarts from its resolved timestamp.
pub(super) fn subscriber(history: Rc<History>, range: KeyRange, mut prng: Prng) -> impl Future<Output = ()> {
    history.feeds.add_subscribers(1);
    let (hold, checkpoint, is_raw) = (history.gc_holds.hold(), history.gc_holds.safe_point(), range.start[0] == b'r');
    let sort_bytes = if prng.one_in(3) { 30_000 } else { usize::MAX };
    async move {
        let client = Box::pin(connect(&history)).await;
        let open = |checkpoint| {
            let extras = Extras { range_deletes: !has_lost_records(), ..Extras::default() };
            ChangeFeed::new(&client, FeedOptions { range: range.clone(), is_raw, checkpoint, sort_bytes, extras })
        };
        let (mut feed, mut changes, mut end) = (open(checkpoint), Vec::new(), None);
        while end.is_none_or(|end| feed.resolved() < end) {
            match feed.next().await {
                Err(error) if has_lost_records() && error.to_string().contains("no longer knows") => {
                    changes.retain(|change: &Change| change.commit_ts <= feed.resolved());
                    (feed, end) = (open(feed.resolved()), None);
                }
                next => {
                    let is_import = |change: &Change| change.range.as_ref().is_some_and(|range| range.is_import);
                    changes.extend(next.expect("a feed fails").into_iter().filter(|change| !is_import(change)));
                }
            }
            hold.raise(feed.resolved());
            match prng.below(100) {
                _ if end.is_some() => tracing::debug!(%range, cause = feed.last_failure(), "a feed catches up"),
                // A delayed request may have left a lock that never expires.
                _ if history.feeds.is_ending.get() => {
                    (feed.lock_policy, end) = (LockPolicy::Force, client.timestamp().await.ok())
                }
                0 => {
                    tracing::debug!(%range, resolved = feed.resolved(), "a feed restarts");
                    // The changes of one timestamp may come in several batches, and the new feed repeats them all.
                    changes.retain(|change: &Change| change.commit_ts <= feed.resolved());
                    feed = open(feed.resolved());
                }
                1 => executor::sleep(Duration::from_millis(prng.below(2000))).await,
                _ => {}
            }
        }
        history.feeds.deliver(range, feed.resolved(), changes);
    }
}

pub(super) async fn connect(history: &History) -> Client {
    let endpoints: Vec<String> = PD_ENDPOINTS.split(',').map(str::to_owned).collect();
    let api = if history.plan.has(Feature::ApiV2) { ApiVersion::V2 } else { ApiVersion::V1 };
    loop {
        match PdClient::connect(&endpoints, Default::default()).await {
            Ok(pd) => return Client::new(pd, Default::default(), api, TIMEOUTS),
            Err(_) => executor::sleep(Duration::from_millis(200)).await,
        }
    }
}
