//! The queue from all cores to one stream. Sending never waits, and the memory quota bounds it.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use base::RegionId;
use bytes::Bytes;
use executor::{MailboxReceiver, MailboxSender};
use mvcc::txn::TimeStamp;
use proto::cdcpb::{self, ChangeDataEvent, event};

use super::CdcLimits;
use super::consumer::{Budget, Consumer};
use super::error::FeedError;
use super::quota::{Account, Charge};

/// The memory of a queued message besides its rows.
const MESSAGE_BYTES: usize = 128;

/// The memory of a subscription without locks or changes.
const SUBSCRIPTION_BYTES: usize = 2048;

/// A scan pauses while its stream has this many steps unsent.
const UNSENT_STEPS_MAX: usize = 8;
/// The size at which a batch ends.
const BATCH_BYTES: usize = 128 << 10;

pub(super) enum Payload {
    /// An encoded `ChangeDataEvent`.
    Rows(Bytes),
    Resolved(TimeStamp),
    End(Box<FeedError>),
}

impl Payload {
    fn bytes(&self) -> usize {
        MESSAGE_BYTES + if let Payload::Rows(rows) = self { rows.len() } else { 0 }
    }
}

pub(super) struct Message {
    pub(super) subscriber: Arc<Subscriber>,
    pub(super) payload: Payload,
    _charge: Option<Charge>,
}

pub(super) struct Sink {
    budget: Budget,
    subscription_quota: Arc<Account>,
    step_bytes: usize,
    queue: mpsc::Sender<Message>,
    queued_bytes: AtomicUsize,
    wake: MailboxSender<()>,
    /// Unless it is 0, each subscription sends one resolved timestamp in this many milliseconds.
    pub(super) period_ms: AtomicU64,
}

pub(super) struct Receiver {
    pub(super) sink: Arc<Sink>,
    queue: mpsc::Receiver<Message>,
    woken: MailboxReceiver<()>,
}

impl Receiver {
    pub(super) fn new(limits: &CdcLimits) -> Receiver {
        let ((sender, queue), (wake, woken)) = (mpsc::channel(), executor::mailbox(1));
        Receiver {
            sink: Arc::new(Sink {
                budget: Budget::new(limits),
                subscription_quota: limits.memory.open_account(),
                step_bytes: limits.config.step_bytes,
                queue: sender,
                queued_bytes: AtomicUsize::new(0),
                wake,
                period_ms: AtomicU64::new(0),
            }),
            queue,
            woken,
        }
    }

    /// Waits for messages, and returns them in order.
    pub(super) async fn next_batch(&mut self) -> Vec<Message> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES {
            match self.queue.try_recv() {
                Ok(message) => {
                    bytes += message.payload.bytes();
                    batch.push(message);
                }
                Err(_) if batch.is_empty() => self.woken.recv().await.expect("the sink has a sender"),
                Err(_) => break,
            }
        }
        self.sink.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        batch
    }
}

/// The client's side of one subscription. Messages name this, not its ids, which a later subscription may reuse.
pub(super) struct Subscriber {
    pub(super) region: RegionId,
    pub(super) request_id: u64,
    sink: Arc<Sink>,
    is_cancelled: AtomicBool,
    /// The number of the period of its last resolved timestamp.
    period: AtomicU64,
    _charge: Charge,
}

impl Subscriber {
    pub(super) fn new(
        sink: &Arc<Sink>,
        region: RegionId,
        request_id: u64,
        key_bytes: usize,
    ) -> Result<Arc<Subscriber>, FeedError> {
        let _charge = sink.subscription_quota.charge(SUBSCRIPTION_BYTES + key_bytes)?;
        Ok(Arc::new(Subscriber {
            region,
            request_id,
            sink: sink.clone(),
            is_cancelled: AtomicBool::new(false),
            period: AtomicU64::new(0),
            _charge,
        }))
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    fn send(self: &Arc<Self>, payload: Payload) -> Result<(), FeedError> {
        self.sink.budget.quota.charge(payload.bytes()).map(|charge| self.push(payload, Some(charge)))
    }

    fn push(self: &Arc<Self>, payload: Payload, _charge: Option<Charge>) {
        self.sink.queued_bytes.fetch_add(payload.bytes(), Ordering::Relaxed);
        // The stream may have ended, or have a wake-up pending.
        let _ = self.sink.queue.send(Message { subscriber: self.clone(), payload, _charge });
        let _ = self.sink.wake.try_send(());
    }
}

impl Consumer for Subscriber {
    fn region(&self) -> RegionId {
        self.region
    }

    fn budget(&self) -> &Budget {
        &self.sink.budget
    }

    fn check(&self) -> Result<(), FeedError> {
        let is_gone = self.is_cancelled.load(Ordering::Relaxed) || self.sink.wake.is_closed();
        if is_gone { Err(FeedError::Cancelled) } else { Ok(()) }
    }

    fn has_room(&self) -> bool {
        self.sink.queued_bytes.load(Ordering::Relaxed) <= UNSENT_STEPS_MAX * self.sink.step_bytes
    }

    fn encode(&self, rows: event::Entries) -> Bytes {
        let event = Some(event::Event::Entries(rows));
        let events = vec![cdcpb::Event { region_id: self.region.0, request_id: self.request_id, index: 0, event }];
        proto::rpc::encode(&ChangeDataEvent { events, resolved_ts: None })
    }

    fn send_rows(self: Arc<Self>, encoded: Bytes) -> Result<(), FeedError> {
        self.send(Payload::Rows(encoded))
    }

    fn send_resolved(self: Arc<Self>, ts: TimeStamp) -> Result<(), FeedError> {
        let period_ms = std::num::NonZero::new(self.sink.period_ms.load(Ordering::Relaxed));
        match period_ms.map(|period_ms| executor::unix_time().millis() / period_ms) {
            Some(period) if self.period.swap(period, Ordering::Relaxed) == period => Ok(()),
            _ => self.send(Payload::Resolved(ts)),
        }
    }

    /// The subscription's own charge covers this message.
    fn end(self: Arc<Self>, error: FeedError) {
        self.push(Payload::End(Box::new(error)), None);
    }
}
