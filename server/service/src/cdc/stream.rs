//! One client's stream: its registrations, and the responses of all its subscriptions.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use cdc::{Extras, Selection};
use futures_util::future::select;
use mvcc::txn::{TimeStamp, key};
use proto::cdcpb::change_data_request::{KvApi, Request};
use proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest, Event, ResolvedTs};
use proto::rpc::{self, Inbound, Outbound, Status};
use shard::{ApiMode, Control};

use super::CdcEndpoint;
use super::consumer::Consumer as _;
use super::error::FeedError;
use super::sink::{Message, Payload, Receiver, Sink, Subscriber};
use super::subscription::Registration;
use crate::state::metrics::count;

/// The first version of TiCDC that reads [`ResolvedTs`].
const BATCHING_VERSION: [u64; 3] = [4, 0, 8];

/// The first version of TiCDC that sends a cluster id.
const CLUSTER_ID_VERSION: [u64; 3] = [5, 3, 0];

/// Slows down a client that has too many subscriptions, because TiCDC registers again at once.
const REFUSAL_PAUSE: Duration = Duration::from_millis(1);

/// Each table of TiCDC needs a message in each round. With more tables than this, a stream skips rounds.
const TABLES_AT_FULL_RATE: u64 = 50;
const PERIOD_MS_PER_TABLE: u64 = 2;
/// TiKV's default interval.
const PERIOD_MS_MAX: u64 = 1000;
const COUNT_INTERVAL: Duration = Duration::from_secs(2);

struct Stream<'a> {
    endpoint: &'a CdcEndpoint,
    /// The user, if its registrations must be authorized.
    caller: Option<std::rc::Rc<net::Caller>>,
    is_multiplexed: bool,
    extras: Extras,
    /// The client's version, from its first request.
    version: OnceCell<[u64; 3]>,
    sink: Arc<Sink>,
    /// By region and request id.
    subscribers: RefCell<BTreeMap<(RegionId, u64), Arc<Subscriber>>>,
    responses: Outbound<ChangeDataEvent>,
}

/// Serves a stream until the client closes its half, which ends all of its subscriptions.
pub(super) async fn serve(
    endpoint: &CdcEndpoint,
    cx: &rpc::CallContext,
    is_multiplexed: bool,
    requests: Inbound<ChangeDataRequest>,
    responses: Outbound<ChangeDataEvent>,
) -> Result<(), Status> {
    let (receiver, (version, subscribers)) = (Receiver::new(&endpoint.limits), Default::default());
    let (caller, sink) = (net::Caller::restricted(cx), receiver.sink.clone());
    let is_tikv = endpoint.service.host.shards().iter().any(|shard| shard.ctx.config.testing.poses_as_tikv);
    let [range_deletes, imports, commits_only] = [Extras::RANGE_DELETES, Extras::IMPORTS, Extras::COMMITS_ONLY]
        .map(|name| cx.metadata.get_str(name).is_some() && !is_tikv);
    let extras = Extras { range_deletes, imports, commits_only };
    let stream = Stream { endpoint, caller, is_multiplexed, extras, version, sink, subscribers, responses };
    select(pin!(stream.write(receiver)), pin!(stream.read(requests))).await.factor_first().0
}

impl Stream<'_> {
    async fn read(&self, mut requests: Inbound<ChangeDataRequest>) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            match request.request {
                None | Some(Request::Register(_)) => {
                    if let Err(error) = self.register(&request) {
                        if matches!(error, FeedError::Congested) {
                            count(&self.endpoint.service.cdc.congested);
                            executor::sleep(REFUSAL_PAUSE).await;
                        }
                        let events = vec![error.into_event(request.region_id, request.request_id)];
                        self.responses.send(&ChangeDataEvent { events, resolved_ts: None }).await?;
                    }
                }
                Some(Request::Deregister(_)) => self.remove(RegionId(request.region_id), request.request_id),
                Some(Request::NotifyTxnStatus(_)) => {
                    return Err(Status::unimplemented("notify_txn_status is not supported"));
                }
            }
            executor::yield_now().await;
        }
        Ok(())
    }

    fn register(&self, request: &ChangeDataRequest) -> Result<(), FeedError> {
        let (host, region, request_id) = (&self.endpoint.service.host, RegionId(request.region_id), request.request_id);
        if let Some(first) = self.subscribers.borrow_mut().remove(&(region, request_id)) {
            // The client takes the error for the end of this one too.
            first.cancel();
            return Err(FeedError::Duplicate);
        }
        let header = request.header.clone().unwrap_or_default();
        let version = *self.version.get_or_init(|| parse_version(&header.ticdc_version).unwrap_or_default());
        if header.cluster_id != host.node.cluster.0 && version >= CLUSTER_ID_VERSION {
            let mismatch = cdcpb::ClusterIdMismatch { current: host.node.cluster.0, request: header.cluster_id };
            return Err(FeedError::WrongCluster(mismatch));
        }
        let is_raw = match KvApi::try_from(request.kv_api) {
            Ok(KvApi::TiDb) => false,
            Ok(KvApi::RawKv) if host.node.api == ApiMode::V2 => true,
            _ => return Err(FeedError::Refused("kv_api must be TiDB, or RawKV under API V2".into())),
        };
        let (start, end) = (bound(&request.start_key), bound(&request.end_key));
        if let Some(caller) = &self.caller {
            let checked = caller.check(&"a change feed", |rights| rights.check_feed(&start, &end));
            checked.map_err(|refusal| {
                if refusal.is_temporary { FeedError::Congested } else { FeedError::Refused(refusal.message) }
            })?;
        }
        let subscriber = Subscriber::new(&self.sink, region, request_id, start.len() + end.len())?;
        self.subscribers.borrow_mut().insert((region, request_id), subscriber.clone());
        let (filters_loop, extras) = (request.filter_loop, self.extras);
        let selection = Selection { start, end, is_raw, filters_loop, is_log: extras.commits_only, extras };
        let (epoch, checkpoint) = (request.region_epoch, TimeStamp(request.checkpoint_ts));
        host.control(
            host.route(region),
            Control::Subscribe(Box::new(Registration { subscriber, epoch, selection, checkpoint })),
        );
        Ok(())
    }

    /// Region 0 stands for all regions.
    fn remove(&self, region: RegionId, request_id: u64) {
        let last = if region.0 == 0 { RegionId(u64::MAX) } else { region };
        let mut subscribers = self.subscribers.borrow_mut();
        let removed = subscribers.extract_if((region, request_id)..=(last, request_id), |(_, id), _| *id == request_id);
        removed.for_each(|(_, subscriber)| subscriber.cancel());
    }

    async fn write(&self, mut receiver: Receiver) -> Result<(), Status> {
        let mut counted_at = executor::now();
        loop {
            // The request ids of Basalt's own client are no tables.
            if !self.extras.range_deletes && executor::now().since(counted_at) >= COUNT_INTERVAL {
                let tables = self.subscribers.borrow().keys().map(|(_, id)| *id).collect::<BTreeSet<_>>().len() as u64;
                let period_ms = if tables > TABLES_AT_FULL_RATE { tables * PERIOD_MS_PER_TABLE } else { 0 };
                self.sink.period_ms.store(period_ms.min(PERIOD_MS_MAX), Ordering::Relaxed);
                counted_at = executor::now();
            }
            for response in self.encode(receiver.next_batch().await) {
                self.responses.send_encoded(response).await?;
            }
            executor::yield_now().await;
        }
    }

    /// Returns the responses for a batch. Its resolved timestamps may fall behind later rows, but never pass any.
    fn encode(&self, batch: Vec<Message>) -> Vec<Bytes> {
        let (mut events, mut resolved) = (Vec::new(), Vec::new());
        let single = |event| rpc::encode(&ChangeDataEvent { events: vec![event], resolved_ts: None });
        for Message { subscriber, payload, .. } in batch.into_iter().filter(|next| next.subscriber.check().is_ok()) {
            let (region_id, request_id) = (subscriber.region.0, subscriber.request_id);
            match payload {
                Payload::Rows(rows) => events.push(rows),
                Payload::Resolved(ts) if self.can_batch(subscriber.region) => resolved.push((subscriber, ts.0)),
                Payload::Resolved(ts) => {
                    let event = Some(cdcpb::event::Event::ResolvedTs(ts.0));
                    events.push(single(Event { region_id, request_id, index: 0, event }));
                }
                Payload::End(error) => {
                    subscriber.cancel();
                    self.subscribers.borrow_mut().remove(&(subscriber.region, request_id));
                    events.push(single(error.into_event(region_id, request_id)));
                }
            }
        }
        // Concatenated protobuf messages are one message with all their events.
        let mut responses = if events.len() > 1 { vec![events.concat().into()] } else { events };
        let mut groups = BTreeMap::<_, Vec<u64>>::new();
        for (subscriber, ts) in resolved.into_iter().filter(|(subscriber, _)| subscriber.check().is_ok()) {
            let request_id = if self.is_multiplexed { subscriber.request_id } else { 0 };
            groups.entry((ts, request_id)).or_default().push(subscriber.region.0);
        }
        responses.extend(groups.into_iter().map(|((ts, request_id), regions)| {
            rpc::encode(&ChangeDataEvent {
                events: Vec::new(),
                resolved_ts: Some(ResolvedTs { regions, ts, request_id }),
            })
        }));
        responses
    }

    /// Without multiplexing, a client applies a [`ResolvedTs`] to all its subscriptions of a region.
    fn can_batch(&self, region: RegionId) -> bool {
        self.version.get() >= Some(&BATCHING_VERSION)
            && (self.is_multiplexed
                || self.subscribers.borrow().range((region, 0)..=(region, u64::MAX)).nth(1).is_none())
    }
}

/// Copies a bound out of its request. One that is not an encoded key stands for the region's bound.
fn bound(encoded: &[u8]) -> Bytes {
    if key::decode(encoded).is_ok() { Bytes::copy_from_slice(encoded) } else { Bytes::new() }
}

fn parse_version(text: &str) -> Option<[u64; 3]> {
    let mut numbers = text.split(['.', '-', '+']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}
