//! Request forwarding. A client that cannot reach a store uses another store as a proxy.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::OnceLock;

use base::CoreId;
use bytes::Bytes;
use proto::rpc::{CallContext, Channel as _, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use proto::tikvpb;

use crate::{ServiceHandle, TikvService};
use shard::{CoordinatorMessage, reply};

/// Metadata key with the target store's `host:port`.
const FORWARDED_HOST: &str = "tikv-forwarded-host";

static PATHS: OnceLock<net::MethodPaths> = OnceLock::new();

/// Wraps one core's service. Calls that name another store of the cluster are forwarded unchanged.
pub struct Forwarding {
    local: ServiceHandle,
    stores: Rc<StoreChannels>,
}

/// Connections to other stores, separate from the Raft connections.
struct StoreChannels {
    service: Rc<TikvService>,
    config: net::ChannelConfig,
    /// Channels by store address, which PD has confirmed. `None` stands for this store.
    channels: RefCell<BTreeMap<String, Option<net::Channel>>>,
}

impl Forwarding {
    /// Wraps `service`. Connections to other stores use `config`.
    pub fn new(service: Rc<TikvService>, config: net::ChannelConfig) -> Forwarding {
        let stores = StoreChannels { service: service.clone(), config, channels: RefCell::default() };
        Forwarding { local: ServiceHandle(service), stores: Rc::new(stores) }
    }
}

impl StoreChannels {
    /// Returns the channel to the store at `address`, or `None` if that is this store.
    async fn channel_to(&self, address: &str) -> Result<Option<net::Channel>, Status> {
        if let Some(channel) = self.channels.borrow().get(address) {
            return Ok(channel.clone());
        }
        let host = &self.service.host;
        let (reply, receiver) = reply();
        host.control(CoreId(0), CoordinatorMessage::StoreAt { address: address.to_owned(), reply });
        let unknown = || Status::unavailable(format!("no store of this cluster is known at {address}"));
        let store = receiver.wait().await.flatten().ok_or_else(unknown)?;
        let channel = (store != host.node.store).then(|| net::Channel::new(address.to_owned(), self.config.clone()));
        self.channels.borrow_mut().insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

fn forwarded_host(cx: &CallContext) -> Option<String> {
    cx.metadata.get_str(FORWARDED_HOST).filter(|address| !address.is_empty()).map(str::to_owned)
}

fn path_of(method: &str) -> Result<&'static str, Status> {
    let paths = PATHS.get_or_init(|| net::MethodPaths::new(&[(tikvpb::TIKV_NAME, tikvpb::TIKV_METHODS)]));
    paths.find(tikvpb::TIKV_NAME, method).ok_or_else(|| Status::no_method(tikvpb::TIKV_NAME, method))
}

impl Service for Forwarding {
    fn name(&self) -> &'static str {
        self.local.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.local.shape(method)
    }

    fn busy_response(&self, method: &str, reason: &str) -> Option<Bytes> {
        self.local.busy_response(method, reason)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let Some(address) = forwarded_host(&cx) else { return self.local.unary(method, cx, request) };
        let (stores, method) = (self.stores.clone(), method.to_owned());
        Box::pin(async move {
            match stores.channel_to(&address).await? {
                Some(channel) => {
                    channel.unary(path_of(&method)?, net::forwarded_context(&cx, FORWARDED_HOST), request).await
                }
                None => ServiceHandle(stores.service.clone()).unary(&method, cx, request).await,
            }
        })
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        let Some(address) = forwarded_host(&cx) else { return self.local.stream(method, cx, inbound, outbound) };
        let (stores, method) = (self.stores.clone(), method.to_owned());
        Box::pin(async move {
            match stores.channel_to(&address).await? {
                Some(channel) => {
                    let streams =
                        channel.stream(path_of(&method)?, net::forwarded_context(&cx, FORWARDED_HOST)).await?;
                    net::relay(streams, inbound, outbound).await
                }
                None => ServiceHandle(stores.service.clone()).stream(&method, cx, inbound, outbound).await,
            }
        })
    }
}
