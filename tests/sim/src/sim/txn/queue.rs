//! Queues that are trimmed by range deletes while they are written, and then restored to a random moment.
//!
//! No model predicts which writes a concurrent delete removes. Scans observe that instead, and the feeds, the log and the
//! restore must all agree with them. Each round has its own range.

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use ::client::{ChangeFeed, Extras, FeedOptions};
use base::KeyRange;
use base::Prng;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use proto::kvrpcpb as kv;

use super::delete_range::remove_part;
use super::requests::{RpcError, RpcFaults, TxnClient};
use crate::client::CallResult;
use crate::sim::Feature;
use crate::sim::backup_client::{self, Mode, Selection};
use crate::sim::change_feeds::{self, Contents};
use crate::sim::log_backup::{self, Excuses};
use crate::sim::workload::{Blocked, History, QUEUE_PREFIX, count};

const KEYS: u64 = 8;
const MOMENTS: u64 = 3;
/// It outlasts all faults of a run.
const RETRY_LIMIT: Duration = Duration::from_secs(240);
/// How much older than its write the timestamp of a raw version may be.
const RAW_MARGIN: Duration = Duration::from_secs(1);

struct Queue {
    mode: Mode,
    client: TxnClient,
    history: Rc<History>,
    round: Cell<u64>,
    values_generated: Cell<u64>,
    /// Whether a request of this round has had no clear success, so that it may arrive late or leave a lock.
    is_in_doubt: Cell<bool>,
}

/// Returns the client task, unless nothing follows versioned keys in this run.
pub(in crate::sim) fn task(
    history: Rc<History>,
    stop: Rc<Cell<bool>>,
    prng: &mut Prng,
) -> Option<impl Future<Output = ()> + use<>> {
    let has = |feature| history.plan.has(feature);
    let has_raw = has(Feature::Raw) && has(Feature::ApiV2);
    if !(has(Feature::LogBackup) || has(Feature::ChangeFeeds)) || !(has_raw || has(Feature::Tables)) {
        return None;
    }
    let mode = if has_raw && (!has(Feature::Tables) || prng.one_in(2)) { Mode::Raw } else { Mode::Txn };
    let (inner, prng) = (Rc::new(history.raw_client(prng)), RefCell::new(prng.fork()));
    let client = TxnClient { inner, prng, faults: RpcFaults::default(), delayed: Rc::default() };
    let (round, values_generated, is_in_doubt) = Default::default();
    let queue = Queue { mode, client, history, round, values_generated, is_in_doubt };
    Some(async move {
        while !stop.get() {
            if queue.history.blocked.get() == Blocked::Nothing {
                count(&queue.round);
                queue.is_in_doubt.set(false);
                Box::pin(queue.run_round()).await;
            }
            queue.client.pause(1000).await;
        }
        count(&queue.history.workers_done);
    })
}

impl Queue {
    async fn run_round(&self) {
        let (has, location) = (|feature| self.history.plan.has(feature), format!("queue-{}", self.round.get()));
        let hold = self.history.gc_holds.hold();
        join_all((0..KEYS).map(|number| self.put(number, true))).await;
        if !has(Feature::LogBackup) {
            return drop(self.make_moments().await);
        }
        let selection = Selection { keyspace: None, start: self.key(0), end: self.key(KEYS) };
        if backup_client::back_up(&location, self.mode, selection).await.is_err() {
            return;
        }
        let (stalls, end) = (log_backup::buffer_stalls(), Cell::new(false));
        let work = async {
            let is_current = log_backup::reaches(self.timestamp().await).await;
            // A destruction elsewhere in the region interrupts the log's subscription, and not that of the witness.
            let (started, ended) = (&self.history.destructions.0, self.history.destructions.1.get());
            let moments = self.make_moments().await;
            let is_current = is_current && started.get() == ended;
            let is_logged = log_backup::reaches(self.timestamp().await).await;
            end.set(true);
            (moments, is_current, is_logged)
        };
        let (was_interrupted, (mut moments, is_current, is_logged)) =
            join(Box::pin(self.witness(&end)), Box::pin(work)).await;
        if !is_logged {
            return;
        }
        let is_disturbed =
            was_interrupted || !is_current || self.is_in_doubt.get() || log_backup::buffer_stalls() > stalls;
        let excuses = Excuses { has_gap: false, may_lose_history: is_disturbed };
        let (to, expected) = moments.swap_remove(self.client.below(MOMENTS) as usize);
        let restore = async || log_backup::restore(&location, to, excuses).await;
        if has(Feature::Cancellation) && self.client.one_in(4) {
            hold.keep();
            drop(executor::timeout(Duration::from_millis(40 << self.client.below(8)), Box::pin(restore())).await);
        }
        if self.retry(restore).await {
            assert_eq!(self.observe().await.1, expected, "{} differs from its moment {to}", self.range());
            base::rare::reached("queue restored across range deletes");
        }
    }

    /// Follows the range until `end` is set. Returns whether that was interrupted, as the log's subscription then was too.
    async fn witness(&self, end: &Cell<bool>) -> bool {
        let (client, checkpoint) = (change_feeds::connect(&self.history).await, self.timestamp().await);
        let (range, is_raw, extras) = (self.range(), self.mode == Mode::Raw, Extras::default());
        let mut feed =
            ChangeFeed::new(&client, FeedOptions { range, is_raw, checkpoint, sort_bytes: usize::MAX, extras });
        while !end.get() {
            feed.next().await.expect("a feed fails");
        }
        let (now, deadline) = (self.timestamp().await, executor::now() + RAW_MARGIN);
        while feed.resolved() < now && executor::now() < deadline {
            feed.next().await.expect("a feed fails");
        }
        feed.was_interrupted() || feed.resolved() < now
    }

    /// Each moment lies between range deletes.
    async fn make_moments(&self) -> Vec<(u64, Contents)> {
        let mut moments = Vec::new();
        for _ in 0..MOMENTS {
            let race = async |number| {
                self.client.pause(20).await;
                self.put(number, true).await;
            };
            self.put(self.client.below(KEYS), false).await;
            join(self.trim(), join_all((0..KEYS).filter(|_| self.client.one_in(2)).map(race))).await;
            let (ts, contents) = self.observe().await;
            tracing::debug!(ts, ?contents, "a queue has a moment");
            self.history.feeds.expect_contents(self.range(), ts, contents.clone());
            moments.push((ts, contents));
        }
        self.trim().await;
        moments
    }

    /// Returns a moment and its contents, which no late request was changing.
    async fn observe(&self) -> (u64, Contents) {
        loop {
            let (before, ts) = (self.scan().await, self.timestamp().await);
            match self.mode {
                Mode::Raw => executor::sleep(RAW_MARGIN).await,
                Mode::Txn => self.wait_for_deletes(ts).await,
            }
            if self.scan().await == before {
                return (ts, before);
            }
        }
    }

    /// A range delete takes its timestamp before it is applied. Reads do not wait for it, but commands do, even idle ones.
    async fn wait_for_deletes(&self, start_version: u64) {
        let wait = async |key: Bytes| {
            let request =
                kv::PessimisticRollbackRequest { start_version, keys: vec![key.clone()], ..Default::default() };
            self.retry(async || self.client.send_once(&key, &request, None, false).await).await;
        };
        join_all((0..KEYS).map(|number| wait(self.key(number)))).await;
    }

    async fn scan(&self) -> Contents {
        let scan = async || match self.mode {
            Mode::Txn => self.client.scan(&self.key(0), &self.key(KEYS), self.timestamp().await).await,
            Mode::Raw => {
                let pairs = done(self.client.inner.scan(&self.name(0), &self.name(KEYS)).await)?;
                Ok(pairs.into_iter().map(|(name, value)| (self.client.inner.codec.request_key(&name), value)).collect())
            }
        };
        self.retry(scan).await.into_iter().collect()
    }

    async fn trim(&self) {
        let first = self.client.below(KEYS / 2);
        let end = first + 1 + self.client.below(KEYS - first);
        self.client.pause(20).await;
        if self.mode == Mode::Raw {
            return self
                .retry(async || done(self.client.inner.delete_range(&self.name(first), &self.name(end)).await.result))
                .await;
        }
        let mut cursor = self.key(first);
        while cursor < self.key(end) {
            cursor = self.retry(async || remove_part(&self.client, &cursor, &self.key(end)).await).await;
        }
    }

    async fn put(&self, number: u64, try_one_pc: bool) {
        let attempt = async || {
            count(&self.values_generated);
            let value = Bytes::from(format!("{:01$}", self.values_generated.get(), if try_one_pc { 0 } else { 300 }));
            if self.mode == Mode::Raw {
                return done(self.client.inner.put(&self.name(number), &value).await.result);
            }
            let result = self.commit(self.key(number), value, try_one_pc).await;
            if result.is_err() {
                self.is_in_doubt.set(true);
                // A read resolves the lock of an earlier attempt.
                self.scan().await;
            }
            result
        };
        self.retry(attempt).await;
    }

    async fn commit(&self, key: Bytes, value: Bytes, try_one_pc: bool) -> Result<(), RpcError> {
        let (start_version, primary_lock) = (self.timestamp().await, key.clone());
        let mutations = vec![kv::Mutation { key: key.clone(), value, ..Default::default() }];
        let request = kv::PrewriteRequest {
            mutations,
            primary_lock,
            start_version,
            try_one_pc,
            lock_ttl: 200,
            ..Default::default()
        };
        let mut response = self.client.send_once(&key, &request, None, false).await?;
        if response.errors.is_empty() && response.one_pc_commit_ts == 0 {
            self.is_in_doubt.set(self.is_in_doubt.get() || try_one_pc);
            let (keys, commit_version) = (vec![key.clone()], self.timestamp().await);
            let request = kv::CommitRequest { keys, start_version, commit_version, ..Default::default() };
            response.errors.extend(self.client.send_once(&key, &request, None, false).await?.error);
        }
        // The next moment must include the commit.
        while self.timestamp().await < response.one_pc_commit_ts {}
        response.errors.first().map_or(Ok(()), |error| Err(RpcError::Rejected(format!("{error:?}"))))
    }

    /// Returns a key without the prefix of its keyspace.
    fn name(&self, number: u64) -> Bytes {
        format!("{QUEUE_PREFIX}{:03}-{number}", self.round.get()).into()
    }

    fn key(&self, number: u64) -> Bytes {
        [&[if self.mode == Mode::Raw { b'r' } else { b'x' }, 0, 0, 0], &self.name(number)[..]].concat().into()
    }

    fn range(&self) -> KeyRange {
        KeyRange { start: self.key(0), end: self.key(KEYS) }
    }

    async fn timestamp(&self) -> u64 {
        self.retry(async || self.client.timestamp().await).await
    }

    async fn retry<T, E: Debug>(&self, step: impl AsyncFn() -> Result<T, E>) -> T {
        let deadline = executor::now() + RETRY_LIMIT;
        loop {
            match Box::pin(step()).await {
                Ok(result) => return result,
                Err(error) => assert!(executor::now() < deadline, "the queue {} is stuck: {error:?}", self.range()),
            }
            self.client.pause(300).await;
        }
    }
}

fn done<T>(result: CallResult<T>) -> Result<T, RpcError> {
    match result {
        CallResult::Done(value) => Ok(value),
        CallResult::Rejected(reason) | CallResult::Unknown(reason) => Err(RpcError::Rejected(reason)),
    }
}
