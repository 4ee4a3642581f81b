//! The task of one subscription, on its region's core. The blocking pool reads and encodes all rows.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::keys;
use bytes::Bytes;
use cdc::{Capture, IncrementalScan, RangeDelete, Rows, Selection};
use engine::RegionView;
use executor::{Class, PoolDrop};
use mvcc::txn::TimeStamp;
use mvcc::{Cf, Modify, ReadError};
use proto::cdcpb::event::Entries;
use proto::kvrpcpb::Context;
use proto::metapb::RegionEpoch;
use shard::read::Tap;
use shard::{InjectedBug, RangePlan, RegionError};

use super::CdcEndpoint;
use super::consumer::Consumer;
use super::error::FeedError;
use super::feed::{Feed, Inbox};
use super::quota::Charge;
use crate::request::start_repair_on;
use crate::state::backup_metrics::{Tracked, add};
use crate::state::pd_clock::{PD_TIMEOUT, busy};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a registration waits for an election, a merge or an engine write.
const TRANSITION_WAIT: Duration = Duration::from_millis(100);

/// A scan that is paused for this long ends, because it keeps a snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for a log backup, whose flush may take minutes. A scan keeps SSTs from being deleted.
const LOG_STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Delays an error that is likely to recur, because TiCDC registers again at once.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// The age up to which a checkpoint is that of a feed that was up to date.
const RECENT_MS: u64 = 30_000;
/// A step with no more rows does not wait for the rate limit that other scans have used up.
const SMALL_STEP_BYTES: usize = 4096;

/// A valid request, on its way to the core of its region.
pub(crate) struct Registration {
    pub(crate) subscriber: Arc<dyn Consumer>,
    pub(crate) epoch: Option<RegionEpoch>,
    pub(crate) selection: Selection,
    pub(crate) checkpoint: TimeStamp,
}

/// Serves a subscription, and tells its client why it has ended.
pub(crate) async fn serve(endpoint: Rc<CdcEndpoint>, registration: Box<Registration>) {
    let (metrics, region) = (&endpoint.metrics, registration.subscriber.region());
    let _tracked = Tracked::new(&metrics.subscriptions);
    let error = match Box::pin(Subscription::start(&endpoint, &registration)).await {
        Ok(subscription) => subscription.follow().await,
        Err(error) => error,
    };
    endpoint.forget_ended_feeds(region);
    if matches!(error, FeedError::Read(ReadError::Corrupt(_))) {
        Box::pin(start_repair_on(&endpoint.service.host, region)).await;
    }
    if matches!(error, FeedError::Congested | FeedError::Read(_) | FeedError::Refused(_)) {
        add(if matches!(error, FeedError::Congested) { &metrics.congested } else { &metrics.failures }, 1);
        endpoint.limits.failures.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(%region, ?error, "a subscription to changes has failed");
        executor::sleep(FAILURE_PAUSE).await;
    }
    registration.subscriber.end(error);
}

struct Subscription<'a> {
    endpoint: &'a CdcEndpoint,
    feed: Rc<Feed>,
    capture: Capture,
    lock_charge: Charge,
    checkpoint: TimeStamp,
    /// The range deletes up to this index may have removed versions before the scan found them.
    scanned_at: u64,
}

impl<'a> Subscription<'a> {
    /// Taps the region and completes the incremental scan.
    async fn start(endpoint: &'a CdcEndpoint, registration: &Registration) -> Result<Subscription<'a>, FeedError> {
        // A wrong registration fails before the queue. A right one keeps neither a snapshot nor writes while in it.
        open_when_settled(endpoint, registration).await?;
        // A raw feed starts from 0 for the present values. A log has only what follows its start.
        let wants_present = registration.selection.is_raw && registration.checkpoint.0 == 0;
        if !registration.selection.is_log && !wants_present {
            let gate = &endpoint.service.host.node.resources.mirror;
            gate.check_changes_after(registration.checkpoint).map_err(FeedError::Refused)?;
        }
        let waiting = Tracked::new(&endpoint.metrics.waiting_scans);
        let subscriber = &registration.subscriber;
        let (checkpoint, budget) = (registration.checkpoint, subscriber.budget());
        let is_recent = checkpoint.millis() + RECENT_MS > executor::unix_time().millis();
        let places = if is_recent { &budget.recent_scans } else { &budget.old_scans };
        budget.follow(&endpoint.limits);
        let _place = places.acquire().await;
        wait_for_room(&**subscriber, || subscriber.check()).await?;
        if registration.selection.is_raw && !endpoint.service.causal_ts.is_above(registration.checkpoint.0) {
            // An old batch would put the next writes below the checkpoint.
            let renewed = endpoint.service.causal_ts.renew(&endpoint.service.host, PD_TIMEOUT).await;
            renewed.ok_or_else(|| busy("PD did not respond in time".into()))?;
        }
        drop(waiting);
        let (feed, plan) = open_when_settled(endpoint, registration).await?;
        let view = feed.tap.view()?.fill_cache(false);
        endpoint.resolver.add(&feed);
        if feed.selection.is_log && !feed.selection.extras.commits_only {
            endpoint.log_feeds.borrow_mut().entry(subscriber.region()).or_default().push(Rc::downgrade(&feed));
        }
        let lock_charge = subscriber.budget().lock_quota.force(0);
        let mut subscription = Subscription {
            endpoint,
            capture: Capture::new(feed.selection.clone()),
            feed,
            lock_charge,
            checkpoint,
            scanned_at: u64::MAX,
        };
        if registration.selection.extras.range_deletes && !subscription.feed.has_bug(InjectedBug::ScanOmitsRangeDeletes)
        {
            subscription.scan_range_deletes(&plan, &view).await?;
        }
        subscription.scan(&plan, begin_scan(&subscription.feed, view, checkpoint)).await?;
        subscription.scanned_at = subscription.feed.tap.last_range_delete();
        subscriber.on_scanned();
        Ok(subscription)
    }

    /// Sends the range deletes that lie between the checkpoint and the snapshot.
    async fn scan_range_deletes(&mut self, plan: &RangePlan, view: &RegionView) -> Result<(), FeedError> {
        let (mut position, intact_until) = (self.checkpoint.0, Some(self.checkpoint.0));
        loop {
            self.wait_for_room().await?;
            let (snapshot, selection) = (view.snapshot().clone(), &self.feed.selection);
            let page = plan
                .run(move || shard::range_deletes_after(&snapshot, position))
                .await
                .map_err(RegionError::from)??;
            let Some(last) = page.last() else { return Ok(()) };
            position = last.ts;
            let parts = page.iter().filter_map(|delete| delete.within(&selection.start, &selection.end));
            let row = |part: RangeDelete| {
                RangeDelete { intact_until, is_unknown: part.is_unknown && !part.is_destruction, ..part }.to_row()
            };
            let rows = parts.filter(|part| selection.takes(part)).map(row).collect();
            self.send(Ok(Output::new(&*self.feed.subscriber, Rows { rows, ..Rows::default() })))?;
        }
    }

    async fn wait_for_room(&self) -> Result<(), FeedError> {
        let is_log_backup = self.feed.selection.is_log && !self.feed.selection.extras.commits_only;
        let limit = if is_log_backup { LOG_STALL_TIMEOUT } else { STALL_TIMEOUT };
        let room = wait_for_room(&*self.feed.subscriber, || self.feed.check().map(drop));
        executor::timeout(limit, room).await.map_err(|_| FeedError::Congested)?
    }

    async fn scan(&mut self, plan: &RangePlan, mut scan: IncrementalScan<RegionView>) -> Result<(), FeedError> {
        let (limits, step_bytes) = (&self.endpoint.limits, self.endpoint.limits.config.step_bytes);
        // TiKV sends the rows of its scan and of later writes independently, so a commit may overtake its prewrite.
        let mut delayed = self.feed.tap.shard().ctx.config.testing.poses_as_tikv.then(Vec::new);
        // Its scan of raw keys has only the newest version of each.
        let has_newest_only = delayed.is_some() && self.feed.selection.is_raw;
        while !scan.is_done() {
            self.wait_for_room().await?;
            self.feed.subscriber.budget().follow(limits);
            if scan.has_read_locks() && self.feed.has_writes() {
                base::rare::reached("write during an incremental scan");
                self.convert_writes().await?;
            }
            let (mut capture, subscriber) = (std::mem::take(&mut self.capture), self.feed.subscriber.clone());
            let step = move || {
                let output = scan.step(&mut capture, step_bytes).map(|mut rows| {
                    if has_newest_only {
                        rows.rows.dedup_by(|older, newer| older.key == newer.key);
                    }
                    Output::new(&*subscriber, rows)
                });
                (output, capture, scan)
            };
            let output;
            let permit = limits.scans.acquire().await;
            (output, self.capture, scan) = plan.run(step).await.map_err(RegionError::from)?;
            drop(permit);
            if let Some(delayed) = &mut delayed {
                delayed.push(output);
                continue;
            }
            let bytes = self.send(output)?;
            let pause = limits.scan_rate.take(executor::now(), bytes as u64);
            if bytes > SMALL_STEP_BYTES && !pause.is_zero() {
                executor::sleep(pause).await;
            }
        }
        if let Some(delayed) = delayed {
            self.convert_writes().await?;
            delayed.into_iter().try_for_each(|output| self.send(output).map(drop))?;
        }
        Ok(())
    }

    /// Sends rows and resolved timestamps until the subscription ends.
    async fn follow(mut self) -> FeedError {
        loop {
            // The bound comes first: the writes that it rests on are then in the inbox.
            let bound = self.feed.bound.take();
            if let Err(error) = Box::pin(self.convert_writes()).await {
                return error;
            }
            let oldest_lock = self.capture.oldest_lock().filter(|_| !self.feed.has_bug(InjectedBug::FeedIgnoresLocks));
            let limit = oldest_lock.unwrap_or(TimeStamp::MAX);
            if let Some(bound) = bound {
                self.feed.resolve(bound.min(limit));
            }
            self.feed.idle_limit.set(Some(limit));
            self.feed.inbox.wake.notified().await;
            self.feed.idle_limit.set(None);
        }
    }

    /// Sends the rows of the writes that are in the inbox now.
    async fn convert_writes(&mut self) -> Result<(), FeedError> {
        self.feed.check()?;
        let (mut writes, step_bytes) = (self.feed.inbox.take().into_iter(), self.endpoint.limits.config.step_bytes);
        let (mut charges, mut delete_index) = (Vec::new(), None);
        while writes.len() > 0 || !self.capture.is_idle() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            if self.capture.is_idle() {
                charges.clear();
                // The writes after a range delete need a later view.
                while bytes < step_bytes
                    && delete_index.is_none()
                    && let Some((write, charge)) = writes.next()
                {
                    bytes += write.bytes();
                    if !write.range_deletes.is_empty() {
                        let intact_until = (write.index() <= self.scanned_at).then_some(self.checkpoint.0);
                        let deletes =
                            write.range_deletes.iter().map(|delete| RangeDelete { intact_until, ..delete.clone() });
                        self.capture.push_range_deletes(deletes);
                        delete_index = Some(write.index());
                    }
                    batch.push(write);
                    charges.push(charge);
                }
            }
            let (mut capture, subscriber) = (std::mem::take(&mut self.capture), self.feed.subscriber.clone());
            let (view, resolved) = (self.feed.tap.view()?, self.feed.resolved.get());
            // TiKV takes all live writes of keys that start with `r` for raw ones. It drops them, and ends the region's
            // subscriptions at those that it cannot decode.
            let drops_r = self.feed.tap.shard().ctx.config.testing.poses_as_tikv && !self.feed.selection.is_raw;
            let is_r = |change: &Modify| matches!(change, Modify::Put { key, .. } if key.starts_with(b"r"));
            if drops_r && batch.iter().any(|write| write.index() % 3 == 0 && write.changes().iter().any(is_r)) {
                return Err(FeedError::Congested);
            }
            let step = move || {
                for mut changes in batch.iter().map(shard::AppliedWrite::changes) {
                    changes.retain(|change| !(drops_r && is_r(change)));
                    capture.push(changes);
                }
                (capture.step(&view, resolved, step_bytes).map(|rows| Output::new(&*subscriber, rows)), capture)
            };
            let output;
            let _permit = self.endpoint.conversions.acquire().await;
            (output, self.capture) = executor::blocking(Class::Foreground, step).await;
            self.send(output)?;
            if let Some(index) = delete_index.take_if(|_| self.capture.is_idle()) {
                self.feed.tap.release(index);
            }
        }
        Ok(())
    }

    /// Sends the rows of a step if all that it has read was intact. Returns their size.
    fn send(&mut self, output: Result<Output, ReadError>) -> Result<usize, FeedError> {
        self.feed.check()?;
        self.check_horizon()?;
        let (Output { encoded, rows, late_versions, without_value }, metrics) = (output?, &self.endpoint.metrics);
        // A lagging replica may apply a commit after the destruction of its range. That must not stop the whole log.
        let destroyed = &self.endpoint.service.host.node.resources.destroyed_ranges;
        if let Some(encoded) = without_value.iter().find(|key| !destroyed.contains(key)) {
            let key = mvcc::txn::key::decode(encoded)?;
            return Err(
                ReadError::Failed(format!("the committed value of {} is missing", base::redact::Quoted(&key))).into()
            );
        }
        self.lock_charge.resize(self.capture.lock_bytes())?;
        let bytes = encoded.len();
        if rows > 0 {
            self.feed.subscriber.clone().send_rows(encoded)?;
        }
        add(&metrics.rows, rows);
        add(&metrics.late_versions, late_versions);
        Ok(bytes)
    }

    /// Compaction filters ignore engine snapshots, so this follows each read.
    fn check_horizon(&self) -> Result<(), FeedError> {
        let (Selection { start, end, is_raw, is_log, .. }, resolved) =
            (&self.feed.selection, self.feed.resolved.get().0);
        let gc = self.feed.tap.shard().ctx.engine.gc_context();
        // Raw keys have no horizon. Other subscribers check the safe point themselves.
        let horizon = match (is_raw, is_log) {
            (false, _) => gc.horizons().max_in_range(start, end).read_ts,
            (true, true) => gc.safe_points().map_or(0, |points| {
                points.split_range(start, end).iter().map(|(first, _)| points.for_key(first)).fold(0, u64::max)
            }),
            (true, false) => 0,
        };
        if horizon <= resolved || self.feed.tap.shard().ctx.config.testing.poses_as_tikv {
            return Ok(());
        }
        Err(FeedError::Refused(format!("GC has removed changes up to {horizon}, beyond the checkpoint {resolved}")))
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let is_large = self.capture.lock_bytes() > self.endpoint.limits.config.step_bytes;
        drop(PoolDrop::new(is_large, std::mem::take(&mut self.capture)));
    }
}

/// The result of a step.
struct Output {
    encoded: Bytes,
    rows: u64,
    late_versions: u64,
    without_value: Vec<Bytes>,
}

impl Output {
    fn new(subscriber: &dyn Consumer, Rows { rows: entries, late_versions, without_value, .. }: Rows) -> Output {
        Output {
            rows: entries.len() as u64,
            encoded: subscriber.encode(Entries { entries }),
            late_versions,
            without_value,
        }
    }
}

fn begin_scan(feed: &Feed, view: RegionView, checkpoint: TimeStamp) -> IncrementalScan<RegionView> {
    let Selection { start, end, is_raw, is_log, .. } = &feed.selection;
    let gives_up = *is_log && feed.has_bug(InjectedBug::LogIgnoresFailedScan);
    let mut newer = view.keys_after(if *is_raw { Cf::Default } else { Cf::Write }, start, end, checkpoint.0);
    let find_newer = move |key: &[u8]| if gives_up { Ok(None) } else { newer.next_from(key) };
    IncrementalScan::new(view, &feed.selection, checkpoint, Box::new(find_newer))
}

async fn wait_for_room(subscriber: &dyn Consumer, check: impl Fn() -> Result<(), FeedError>) -> Result<(), FeedError> {
    let mut pause = POLL_INTERVAL;
    while !subscriber.has_room() {
        check()?;
        executor::sleep(pause).await;
        pause = FAILURE_PAUSE.min(pause + pause / 8);
    }
    Ok(())
}

async fn open_when_settled(
    endpoint: &CdcEndpoint,
    registration: &Registration,
) -> Result<(Rc<Feed>, RangePlan), FeedError> {
    use RegionError::{Merging, NeedsReroute, ServerIsBusy};
    let (mut pause, mut waited) = (Duration::from_millis(1), Duration::ZERO);
    loop {
        match open(endpoint, registration) {
            Err(FeedError::Region(NeedsReroute(_) | Merging(_) | ServerIsBusy { .. })) if waited < TRANSITION_WAIT => {}
            result => return result,
        }
        executor::sleep(pause).await;
        (waited, pause) = (waited + pause, pause * 2);
    }
}

fn open(endpoint: &CdcEndpoint, registration: &Registration) -> Result<(Rc<Feed>, RangePlan), FeedError> {
    let (subscriber, mut selection) = (registration.subscriber.clone(), registration.selection.clone());
    subscriber.check()?;
    let shard = endpoint.service.host.local(subscriber.region())?;
    let context = Context { region_id: subscriber.region().0, region_epoch: registration.epoch, ..Context::default() };
    let region = shard.read(&context, TimeStamp::ZERO)?.region;
    selection.start = selection.start.max(region.start_key.clone());
    if keys::ends_before(&region.end_key, &selection.end) {
        selection.end = region.end_key.clone();
    }
    if !keys::contains(&selection.start, &selection.end, &selection.start) {
        return Err(FeedError::Refused(format!("the range has no key of region {}", region.id)));
    }
    let inbox = Rc::<Inbox>::default();
    let (queue, quota) = (inbox.clone(), subscriber.budget().quota.clone());
    let range = match shard.ctx.config.testing.poses_as_tikv {
        true => (region.start_key.clone(), region.end_key.clone()),
        false => (selection.start.clone(), selection.end.clone()),
    };
    let plan = RangePlan::for_feed(&shard, subscriber.region(), range.clone()).map_err(RegionError::from)?;
    let tap = Tap::open(&shard, &context, range, move |write| queue.push(write, &quota))?;
    let (resolved, (bound, idle_limit, is_confirming)) = (registration.checkpoint.into(), Default::default());
    Ok((Rc::new(Feed { subscriber, selection, tap, inbox, resolved, bound, idle_limit, is_confirming }), plan))
}
