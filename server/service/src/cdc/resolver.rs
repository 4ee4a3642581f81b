//! The rounds in which a core advances the resolved timestamps of its subscriptions.
//!
//! A round gets a timestamp from PD, and makes all later commits of this core land above it. A lease after that proves
//! the same for later leaders. Only the writes in flight and the stored locks can then still commit below it.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use executor::Class;
use mvcc::txn::TimeStamp;
use shard::read::TapStatus;
use shard::{ApiMode, InjectedBug};

use super::CdcLimits;
use super::feed::Feed;
use crate::TikvService;
use crate::state::cdc_metrics::CdcMetrics;
use crate::state::pd_clock::PD_TIMEOUT;

const FEEDS_PER_SLICE: usize = 256;
/// A core that gets no timestamp for this long hands its subscribed leaders to stores that do.
const HANDOVER_DELAY: Duration = Duration::from_secs(10);

/// The least time from one round to the next, besides `cdc.min-ts-interval`.
pub(crate) struct Pace {
    pub(crate) least: Duration,
    /// For each subscription, which bounds the rounds' share of the core.
    pub(crate) per_feed: Duration,
}

pub(super) struct Resolver {
    service: Rc<TikvService>,
    limits: Arc<CdcLimits>,
    metrics: Rc<CdcMetrics>,
    pace: Pace,
    /// The feeds that no round has visited yet.
    added: RefCell<Vec<Weak<Feed>>>,
    is_running: Cell<bool>,
}

impl Resolver {
    pub(super) fn new(
        service: &Rc<TikvService>,
        limits: Arc<CdcLimits>,
        metrics: Rc<CdcMetrics>,
        pace: Pace,
    ) -> Rc<Resolver> {
        Rc::new(Resolver {
            service: service.clone(),
            limits,
            metrics,
            pace,
            added: RefCell::default(),
            is_running: Cell::new(false),
        })
    }

    /// Includes `feed` in the rounds for as long as it exists.
    pub(super) fn add(self: &Rc<Self>, feed: &Rc<Feed>) {
        self.added.borrow_mut().push(Rc::downgrade(feed));
        if !self.is_running.replace(true) {
            executor::spawn_local(Class::Foreground, self.clone().run());
        }
    }

    async fn run(self: Rc<Self>) {
        let (mut feeds, resources, mut outage) = (self.added.take(), &self.service.host.node.resources, None);
        while !feeds.is_empty() {
            let interval = self.service.shared.cdc_interval.get();
            let next = executor::now() + interval.max(self.pace.least).max(self.pace.per_feed * feeds.len() as u32);
            let fresh = self.fetch_timestamp().await;
            // The report comes first, so that no leader moves if PD is down for all.
            outage = fresh
                .is_none()
                .then(|| outage.take().unwrap_or_else(|| (executor::now(), resources.report_pd_outage())));
            if outage.as_ref().is_some_and(|(since, _)| executor::now().since(*since) >= HANDOVER_DELAY) {
                feeds
                    .iter()
                    .filter_map(Weak::upgrade)
                    .for_each(|feed| self.service.require_pd(feed.subscriber.region()));
            }
            self.run_round(&feeds, fresh).await;
            executor::sleep(next.since(executor::now())).await;
            feeds.extend(self.added.take());
            feeds.retain(|feed| feed.strong_count() > 0);
        }
        self.metrics.lag_seconds.set(0);
        self.is_running.set(false);
    }

    async fn run_round(self: &Rc<Self>, feeds: &[Weak<Feed>], fresh: Option<TimeStamp>) {
        let mut oldest = TimeStamp::MAX;
        for slice in feeds.chunks(FEEDS_PER_SLICE) {
            for feed in slice.iter().filter_map(Weak::upgrade) {
                self.visit(&feed, fresh);
                oldest = oldest.min(feed.resolved.get());
            }
            executor::yield_now().await;
        }
        let now_ms = fresh.map_or_else(|| executor::unix_time().seconds() * 1000, TimeStamp::millis);
        self.metrics.lag_seconds.set(now_ms.saturating_sub(oldest.millis()) / 1000);
        self.limits.lag_seconds.fetch_max(self.metrics.lag_seconds.get(), Ordering::Relaxed);
    }

    /// Returns a fresh timestamp, above which this core chooses all its commit timestamps from now on.
    async fn fetch_timestamp(&self) -> Option<TimeStamp> {
        let TikvService { host, concurrency, causal_ts, .. } = &*self.service;
        let fresh = match host.node.api {
            ApiMode::V2 => TimeStamp(causal_ts.renew(host, PD_TIMEOUT).await?),
            _ => concurrency.clock.fetch(host, PD_TIMEOUT).await.ok()?,
        };
        concurrency.update_max_ts(fresh);
        self.service.late_commits.record_copy(fresh);
        Some(fresh)
    }

    fn visit(self: &Rc<Self>, feed: &Rc<Feed>, fresh: Option<TimeStamp>) {
        let status = feed.check();
        if status.is_err() || feed.has_writes() {
            feed.inbox.wake.notify();
        }
        let (Ok(status), Some(fresh)) = (status, fresh) else { return };
        if status.has_lease {
            self.advance(feed, &status, fresh);
        } else if !feed.is_confirming.replace(true) {
            // A region without a quorum must not delay the others.
            executor::spawn_local(Class::Foreground, self.clone().confirm(feed.clone(), fresh));
        }
    }

    async fn confirm(self: Rc<Self>, feed: Rc<Feed>, fresh: TimeStamp) {
        if feed.check().is_ok()
            && shard::read::confirm_leadership(feed.tap.shard(), feed.subscriber.region()).await.is_ok()
            && let Ok(status) = feed.check()
        {
            self.advance(&feed, &status, fresh);
        }
        feed.is_confirming.set(false);
    }

    fn advance(&self, feed: &Feed, status: &TapStatus, fresh: TimeStamp) {
        if status.is_in_flashback && !feed.has_bug(InjectedBug::FeedIgnoresFlashback) {
            return;
        }
        let in_flight = if feed.selection.is_raw {
            let oldest = self.service.causal_ts.oldest_write(feed.subscriber.region());
            oldest.map(|ts| TimeStamp(ts).prev()).filter(|_| !feed.has_bug(InjectedBug::FeedIgnoresRawWrites))
        } else {
            let oldest = self.service.concurrency.min_lock_ts(&feed.selection.start, &feed.selection.end);
            oldest.filter(|_| !feed.has_bug(InjectedBug::FeedIgnoresMemoryLocks))
        };
        let deleting = self.service.fences.floor(&feed.selection.start, &feed.selection.end);
        let frontier = self.service.host.node.resources.mirror.frontier();
        feed.advance(in_flight.into_iter().chain(deleting).chain(frontier).fold(fresh, TimeStamp::min));
    }
}
