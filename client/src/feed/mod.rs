//! Follows the changes of a key range, in commit order or as they arrive.
//!
//! Each key is in one subscription or one *gap*. A subscription that ends leaves a gap at its resolved timestamp, from
//! which the next ones start. The lowest timestamp of them all is that of the feed.

mod change;
mod locks;
mod sorter;
mod subscription;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use proto::cdcpb::change_data_request::KvApi;
use proto::cdcpb::event::Event;
use proto::cdcpb::{self, ChangeDataClient, ChangeDataEvent, ChangeDataRequest};
use proto::kvrpcpb::ScanLockRequest;
use proto::rpc::{CallContext, Inbound, Outbound, Status};

use crate::{Attempt, Client, Error, Extras, Failure, LockPolicy, Region};
use base::KeyRange;
pub use change::{Change, DeletedRange};
use sorter::Sorter;
use subscription::Subscription;

/// The version of TiCDC whose protocol this speaks.
const PROTOCOL_VERSION: &str = "8.5.0";

/// The pause before gaps are filled again, and the longest wait for a response.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long responses are gathered after the first.
const GATHER_TIME: Duration = Duration::from_millis(5);

/// The limit of one registration, during which no responses are read.
const WORK_TIMEOUT: Duration = Duration::from_secs(3);

const REGIONS_PER_LOOKUP: i32 = 1024;

type Resolving<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// What a [`ChangeFeed`] follows.
pub struct FeedOptions {
    /// User keys, with their keyspace's prefix.
    pub range: KeyRange,
    /// Raw keys of API V2 instead of transactional ones.
    pub is_raw: bool,
    /// The feed has the changes above this timestamp.
    pub checkpoint: u64,
    /// Memory for sorting. A larger backlog waits in temporary files. An [unsorted](ChangeFeed::unsorted) feed has this
    /// much for one batch of changes, and again for the prewrites that await their commits.
    pub sort_bytes: usize,
    /// The further kinds of changes. TiKV sends none.
    pub extras: Extras,
}

/// The changes of a range. The caller must hold GC back at [`resolved`](Self::resolved).
pub struct ChangeFeed<'a> {
    /// What happens to a running transaction that holds the feed up.
    pub lock_policy: LockPolicy,
    /// How long a lock may hold a subscription up before its transaction is checked.
    pub lock_wait: Duration,
    client: &'a Client,
    options: FeedOptions,
    streams: BTreeMap<u64, (Outbound<ChangeDataRequest>, Inbound<ChangeDataEvent>)>,
    /// By request id and region id.
    subscriptions: BTreeMap<(u64, u64), Subscription>,
    /// Encoded ranges with their checkpoints.
    gaps: Vec<(KeyRange, u64)>,
    /// The encoded keys at which the next subscriptions must end, because a scan across them was interrupted.
    cuts: BTreeSet<Bytes>,
    retry_at: Instant,
    request_id: u64,
    sorter: Sorter,
    /// Replaces the sorter in an unsorted feed: the next batch, and its size.
    batch: Option<(Vec<Change>, usize)>,
    /// The memory that is left for prewrites.
    prewrite_quota: usize,
    /// By region: the scans for the locks of subscriptions that have ended as congested.
    congested: BTreeMap<u64, ScanLockRequest>,
    resolving: Option<Resolving<'a>>,
    last_failure: Option<String>,
}

impl<'a> ChangeFeed<'a> {
    /// The default of [`lock_wait`](Self::lock_wait).
    pub const LOCK_WAIT: Duration = Duration::from_secs(2);

    /// Creates a feed, which connects at first use.
    pub fn new(client: &'a Client, options: FeedOptions) -> ChangeFeed<'a> {
        ChangeFeed {
            lock_policy: LockPolicy::Wait,
            lock_wait: ChangeFeed::LOCK_WAIT,
            client,
            streams: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            gaps: vec![(options.range.encode(), options.checkpoint)],
            cuts: BTreeSet::new(),
            retry_at: executor::now(),
            request_id: 0,
            sorter: Sorter::new(options.sort_bytes),
            batch: None,
            prewrite_quota: usize::MAX,
            congested: BTreeMap::new(),
            resolving: None,
            last_failure: None,
            options,
        }
    }

    /// Creates a feed that returns changes as they arrive: in any order, above [`resolved`](Self::resolved) too, and some
    /// more than once.
    pub fn unsorted(client: &'a Client, options: FeedOptions) -> ChangeFeed<'a> {
        ChangeFeed { batch: Some(Default::default()), ..ChangeFeed::new(client, options) }
    }

    /// Returns whether the stores have sent all that they had when the feed subscribed.
    pub fn has_scanned(&self) -> bool {
        self.gaps.is_empty() && self.subscriptions.values().all(|part| part.is_initialized)
    }

    /// Returns the timestamp up to which all changes have been returned.
    pub fn resolved(&self) -> u64 {
        self.options.checkpoint
    }

    /// Returns whether the feed has ever needed more than its first subscriptions.
    pub fn was_interrupted(&self) -> bool {
        self.request_id > 1 || !self.gaps.is_empty()
    }

    /// Returns whether the feed has only ever had one subscription, whose scan sends its keys in order.
    pub fn is_one_scan(&self) -> bool {
        !self.was_interrupted() && self.subscriptions.len() == 1
    }

    /// Returns the last obstacle since the feed has advanced.
    pub fn last_failure(&self) -> Option<&str> {
        self.last_failure.as_deref()
    }

    /// Returns the next changes, ordered by timestamp and key, or none after a short wait. Those of one timestamp may take
    /// several calls. It is not cancel-safe.
    ///
    /// # Errors
    /// A store refuses the feed for good or breaks the protocol, or a temporary file fails. All other failures are retried without limit.
    pub async fn next(&mut self) -> Result<Vec<Change>, Error> {
        if self.batch.is_some() {
            let used: usize = self.subscriptions.values().map(|part| part.prewrite_bytes).sum();
            self.prewrite_quota = self.options.sort_bytes.saturating_sub(used);
        }
        if executor::now() >= self.retry_at {
            while let Some(store) = self.subscriptions.values().find(|part| part.needs_scan).map(|part| part.store) {
                self.disconnect(store);
            }
            Box::pin(self.fill_gaps()).await?;
            self.resolving = self.resolving.take().or_else(|| self.resolve_locks());
            self.retry_at = executor::now() + RETRY_PAUSE;
        }
        self.receive().await?;
        let received = self.received();
        let (changes, resolved) = match &mut self.batch {
            Some(batch) => (std::mem::take(batch).0, received),
            None => self.sorter.take_up_to(received).await.map_err(|error| {
                refused(format!("failed to keep the backlog in a temporary file: {error}; set TMPDIR to a larger disk"))
            })?,
        };
        if resolved > self.options.checkpoint {
            (self.options.checkpoint, self.last_failure) = (resolved, None);
        }
        Ok(changes)
    }

    /// Returns the timestamp up to which all changes have arrived.
    fn received(&self) -> u64 {
        let subscribed = self.subscriptions.values().map(|part| part.resolved);
        subscribed.chain(self.gaps.iter().map(|gap| gap.1)).min().unwrap_or(self.options.checkpoint)
    }

    async fn fill_gaps(&mut self) -> Result<(), Error> {
        // Joining neighbours gives a merged region one subscription.
        self.gaps.sort_by(|a, b| a.0.start.cmp(&b.0.start));
        let cuts = std::mem::take(&mut self.cuts);
        self.gaps.dedup_by(|next, gap| {
            let is_adjacent = gap.0.end == next.0.start && !cuts.contains(&next.0.start);
            if is_adjacent {
                *gap = (gap.0.hull(&next.0), gap.1.min(next.1));
            }
            is_adjacent
        });
        let (deadline, mut regions) = (executor::now() + RETRY_PAUSE, Vec::new());
        for (range, checkpoint) in std::mem::take(&mut self.gaps) {
            // The regions of a gap share an id, and so share their resolved timestamps' messages.
            self.request_id += 1;
            let mut rest = Some(range);
            while let Some(range) =
                rest.as_ref().filter(|rest| executor::now() < deadline || find(&regions, rest).is_some())
            {
                let attempt = executor::timeout(WORK_TIMEOUT, self.subscribe(range, checkpoint, &mut regions)).await;
                match attempt.unwrap_or_else(|_| Err(Failure::Transient("PD or a store does not respond".into()))) {
                    Ok(part) => rest = range.after(&part),
                    Err(failure) => {
                        self.tolerate(failure)?;
                        if executor::now() >= deadline {
                            regions.clear();
                        }
                        break;
                    }
                }
            }
            self.gaps.extend(rest.map(|range| (range, checkpoint)));
        }
        Ok(())
    }

    /// Subscribes to the part of `range` that is in its first region, and returns that part. `regions` is a cache.
    async fn subscribe(
        &mut self,
        range: &KeyRange,
        checkpoint_ts: u64,
        regions: &mut Vec<Region>,
    ) -> Attempt<KeyRange> {
        if find(regions, range).is_none() {
            let rest = KeyRange { start: range.start.clone(), ..self.options.range.encode() };
            *regions = self.client.locate_all(&rest, REGIONS_PER_LOOKUP).await?;
        }
        let region =
            find(regions, range).ok_or_else(|| Failure::Transient(format!("a region of {range} has no leader")))?;
        let (store, id) = (region.leader.store_id, (self.request_id, region.meta.id));
        let part = range.intersect(&region.range).filter(|_| !self.subscriptions.contains_key(&id));
        let part = part.ok_or_else(|| Failure::Transient("the regions are changing".into()))?;
        let (requests, _) = match self.streams.entry(store) {
            Entry::Occupied(stream) => stream.into_mut(),
            Entry::Vacant(slot) => {
                let mut cx = CallContext::default();
                cx.metadata.push("features", "stream-multiplexing");
                let Extras { range_deletes, imports, commits_only } = self.options.extras;
                let headers = [
                    range_deletes.then_some(Extras::RANGE_DELETES),
                    imports.then_some(Extras::IMPORTS),
                    commits_only.then_some(Extras::COMMITS_ONLY),
                ];
                headers.into_iter().flatten().for_each(|name| cx.metadata.push(name, "1"));
                slot.insert(ChangeDataClient::new(self.client.channel(store).await?).event_feed_v2(cx).await?)
            }
        };
        let request = ChangeDataRequest {
            header: Some(cdcpb::Header {
                cluster_id: self.client.pd.cluster_id(),
                ticdc_version: PROTOCOL_VERSION.into(),
            }),
            request_id: id.0,
            region_id: id.1,
            region_epoch: region.meta.region_epoch,
            checkpoint_ts,
            start_key: part.start.clone(),
            end_key: part.end.clone(),
            kv_api: (if self.options.is_raw { KvApi::RawKv } else { KvApi::TiDb }).into(),
            ..Default::default()
        };
        requests.send(&request).await?;
        let takes_late_rows = self.options.extras.commits_only || self.batch.is_some();
        self.subscriptions.insert(id, Subscription::new(store, part.clone(), checkpoint_ts, takes_late_rows));
        Ok(part)
    }

    async fn receive(&mut self) -> Result<(), Error> {
        let has_backlog = self.sorter.has_backlog(self.received());
        let mut deadline = executor::now() + if has_backlog { GATHER_TIME } else { RETRY_PAUSE };
        while let Some(now) = Some(executor::now()).filter(|now| *now < deadline) {
            let one_of_each = poll_fn(|cx| {
                self.resolving.take_if(|work| work.as_mut().poll(cx).is_ready());
                let polled = self.streams.iter_mut().map(|(store, (_, responses))| (*store, responses.poll_next(cx)));
                let ready = polled
                    .filter_map(|(store, poll)| if let Poll::Ready(next) = poll { Some((store, next)) } else { None });
                Some(ready.collect::<Vec<_>>()).filter(|ready| !ready.is_empty()).map_or(Poll::Pending, Poll::Ready)
            });
            let Ok(responses) = executor::timeout(deadline.since(now), one_of_each).await else { break };
            for (store, response) in responses {
                match response.and_then(|response| response.ok_or_else(|| Status::unavailable("the stream has ended")))
                {
                    Ok(response) => self.on_response(response).map_err(refused)?,
                    Err(status) => {
                        self.disconnect(store);
                        self.tolerate(Failure::from(status).at(store))?;
                    }
                }
            }
            if self.sorter.is_full() || self.batch.as_ref().is_some_and(|(_, bytes)| *bytes >= self.options.sort_bytes)
            {
                break;
            }
            deadline = deadline.min(executor::now() + GATHER_TIME);
        }
        Ok(())
    }

    fn on_response(&mut self, response: ChangeDataEvent) -> Result<(), String> {
        for cdcpb::Event { request_id, region_id, event, .. } in response.events {
            let Entry::Occupied(mut part) = self.subscriptions.entry((request_id, region_id)) else {
                return Err(format!("region {region_id} sends an event without a subscription"));
            };
            match event {
                Some(Event::Entries(rows)) => {
                    for row in &rows.entries {
                        let (part, has_memory) = (part.get_mut(), self.prewrite_quota > 0);
                        let before = part.prewrite_bytes;
                        match (part.on_row(row, has_memory)?, &mut self.batch) {
                            (Some(change), Some((changes, bytes))) => {
                                *bytes += change.bytes();
                                changes.push(change);
                            }
                            (Some(change), None) => self.sorter.insert(change),
                            (None, _) => {}
                        }
                        self.prewrite_quota =
                            self.prewrite_quota.saturating_add(before).saturating_sub(part.prewrite_bytes);
                    }
                }
                Some(Event::Error(error)) => {
                    if error.congested.is_some() {
                        let scan = locks::scan_from_oldest(part.get(), &self.options.range);
                        self.congested.extend(scan.map(|scan| (region_id, scan)));
                    }
                    self.last_failure = Some(format!("region {region_id} {}", retryable_cause(error)?));
                    let part = part.remove();
                    // TiKV scans the whole region for each raw subscription.
                    let Some(cut) = part.interrupted_at().filter(|_| !self.options.is_raw) else {
                        self.gaps.push((part.range, part.resolved));
                        continue;
                    };
                    // What has interrupted the scan may recur. Two shorter scans get further, and it may concern only one.
                    base::rare::reached("a feed divides an interrupted scan");
                    let KeyRange { start, end } = part.range;
                    let halves = [KeyRange { start, end: cut.clone() }, KeyRange { start: cut.clone(), end }];
                    self.gaps.extend(halves.map(|half| (half, part.resolved)));
                    self.cuts.insert(cut);
                }
                _ => {}
            }
        }
        let cdcpb::ResolvedTs { regions, ts, request_id } = response.resolved_ts.unwrap_or_default();
        for region in regions {
            self.subscriptions.entry((request_id, region)).and_modify(|part| part.on_resolved(ts));
        }
        Ok(())
    }

    /// Finishes the transactions of dead clients, which would hold the feed up until a reader met their locks.
    fn resolve_locks(&mut self) -> Option<Resolving<'a>> {
        let mut scans: Vec<_> = std::mem::take(&mut self.congested).into_values().collect();
        let (hides_locks, lock_wait) = (self.options.extras.commits_only, self.lock_wait);
        let is_stuck = |part: &&mut Subscription| executor::now().since(part.advanced_at) > lock_wait;
        for part in self.subscriptions.values_mut().filter(|_| !self.options.is_raw).filter(is_stuck) {
            if let Some((start_ts, key)) = part.prewrites.keys().next().filter(|(ts, _)| *ts <= part.resolved) {
                self.last_failure = Some(format!("transaction {start_ts} has locked \"{}\"", key.escape_ascii()));
                scans.extend(locks::scan_from_oldest(part, &self.options.range));
            } else if part.is_initialized && (hides_locks || part.has_discarded) {
                scans.extend(locks::scan_of_all(part));
            } else {
                continue;
            }
            part.advanced_at = executor::now();
        }
        (!scans.is_empty()).then(|| Box::pin(locks::resolve(self.client, scans, self.lock_policy)) as Resolving<'a>)
    }

    /// Turns the subscriptions of a store into gaps.
    fn disconnect(&mut self, store: u64) {
        self.streams.remove(&store);
        let lost = self.subscriptions.extract_if(.., |_, part| part.store == store);
        self.gaps.extend(lost.map(|(_, part)| (part.range, part.resolved)));
    }

    fn tolerate(&mut self, failure: Failure) -> Result<(), Error> {
        match failure {
            Failure::Permanent(cause) => return Err(refused(cause)),
            Failure::Transient(cause) | Failure::Unknown(cause) => self.last_failure = Some(cause),
        }
        self.client.forget_addresses();
        Ok(())
    }
}

/// Returns the region in which `range` starts.
fn find<'a>(regions: &'a [Region], range: &KeyRange) -> Option<&'a Region> {
    range.overlapping(regions, |region| &region.range).next().filter(|region| region.range.start <= range.start)
}

/// Describes an error. Fails if another subscription would get it too.
fn retryable_cause(error: cdcpb::Error) -> Result<&'static str, String> {
    match error {
        cdcpb::Error { compatibility: Some(refusal), .. } => Err(refusal.required_version),
        cdcpb::Error { cluster_id_mismatch: Some(_), .. } => Err("a store belongs to another cluster".into()),
        cdcpb::Error { congested: Some(_), .. } => Ok("is congested; see cdc.sink-memory-quota"),
        _ => Ok("has moved or changed, or is unavailable"),
    }
}

fn refused(cause: String) -> Error {
    Error::Refused { action: "follow the changes", cause }
}
