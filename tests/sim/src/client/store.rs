//! The connection to one store, and whether the store is reachable.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use executor::Class;
use proto::health::health_check_response::ServingStatus;
use proto::health::{HealthCheckRequest, HealthClient};
use proto::rpc::{CallContext, Channel, LocalFuture, Status, Streams};

use super::batch::{self, Batcher};
use super::call_context;

/// The timeout of a health check, and the interval between checks of an unreachable store.
const HEALTH_CHECK: Duration = Duration::from_secs(1);

pub(super) struct Store {
    channel: net::Channel,
    /// `None` if all calls are unary.
    batcher: Option<Batcher>,
    is_reachable: Cell<bool>,
}

impl Store {
    pub(super) fn new(address: String, uses_batches: bool) -> Rc<Store> {
        let channel = net::Channel::new(address, net::ChannelConfig::default());
        let batcher = uses_batches.then(|| Batcher::new(channel.clone()));
        Rc::new(Store { channel, batcher, is_reachable: Cell::new(true) })
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable.get()
    }

    /// Checks the store's health after a transport error. On failure it is unreachable until a later check passes.
    pub(super) async fn check_liveness(self: &Rc<Self>) {
        if self.is_reachable() && !is_serving(self.channel.clone()).await && self.is_reachable.replace(false) {
            executor::spawn_local(Class::Foreground, watch(Rc::downgrade(self), self.channel.clone()));
        }
    }
}

async fn is_serving(channel: net::Channel) -> bool {
    let response = HealthClient::new(channel).check(call_context(HEALTH_CHECK), &HealthCheckRequest::default()).await;
    response.is_ok_and(|response| response.status() == ServingStatus::Serving)
}

async fn watch(store: Weak<Store>, channel: net::Channel) {
    while store.strong_count() > 0 {
        executor::sleep(HEALTH_CHECK).await;
        if is_serving(channel.clone()).await {
            return store.upgrade().iter().for_each(|store| store.is_reachable.set(true));
        }
    }
}

/// The channel of one attempt. It picks the batch stream or a unary call, as client-go does.
#[derive(Clone)]
pub(crate) struct Transport {
    store: Rc<Store>,
    is_sent: Rc<Cell<bool>>,
}

impl Transport {
    pub(super) fn new(store: Rc<Store>) -> Transport {
        Transport { store, is_sent: Rc::default() }
    }

    /// Returns false if the request has certainly not left the client.
    pub(super) fn may_have_sent(&self) -> bool {
        self.is_sent.get()
    }
}

impl Channel for Transport {
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let Transport { store, is_sent } = self.clone();
        Box::pin(async move {
            let (Some(batcher), Some(tag), Some(deadline)) = (&store.batcher, batch::tag_of(path), cx.deadline) else {
                is_sent.set(true);
                return store.channel.unary(path, cx, request).await;
            };
            let response = executor::timeout(deadline.since(executor::now()), batcher.call(tag, request, is_sent));
            response.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response on the batch stream")))
        })
    }

    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>> {
        self.store.channel.stream(path, cx)
    }
}
