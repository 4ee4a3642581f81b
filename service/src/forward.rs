//! Requests for another store: a client that cannot reach it sends them to one that it can reach, and names the other one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::OnceLock;

use base::CoreId;
use bytes::Bytes;
use proto::rpc::{CallContext, Channel as _, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use proto::tikvpb;

use crate::{ServiceHandle, TikvService};
use shard::{Control, reply};

/// Names the store that a call is meant for, `host:port`.
const FORWARDED_HOST: &str = "tikv-forwarded-host";

static PATHS: OnceLock<net::Paths> = OnceLock::new();

/// The service of one core as clients see it: what names another store of the cluster goes on to it as it is.
pub struct Forwarding {
    here: ServiceHandle,
    ways: Rc<Ways>,
}

/// Connections to other stores, apart from those of raft.
struct Ways {
    service: Rc<TikvService>,
    settings: net::ChannelConfig,
    /// By address, which the placement driver has confirmed; `None` is this store itself.
    known: RefCell<BTreeMap<String, Option<net::Channel>>>,
}

impl Forwarding {
    /// `service`, and the way to its like by connections with these settings.
    pub fn new(service: Rc<TikvService>, settings: net::ChannelConfig) -> Forwarding {
        let ways = Ways { service: service.clone(), settings, known: RefCell::default() };
        Forwarding { here: ServiceHandle(service), ways: Rc::new(ways) }
    }
}

impl Ways {
    /// The way to the store at an address; `None` if that is this one.
    async fn to(&self, address: &str) -> Result<Option<net::Channel>, Status> {
        if let Some(way) = self.known.borrow().get(address) {
            return Ok(way.clone());
        }
        let host = &self.service.host;
        let (reply, answer) = reply();
        host.control(CoreId(0), Control::StoreAt { address: address.to_owned(), reply });
        let unknown = || Status::unavailable(format!("no store of this cluster is known at {address}"));
        let store = answer.wait().await.flatten().ok_or_else(unknown)?;
        let way = (store != host.node.store).then(|| net::Channel::new(address.to_owned(), self.settings.clone()));
        self.known.borrow_mut().insert(address.to_owned(), way.clone());
        Ok(way)
    }
}

/// The store that a call names.
fn named(cx: &CallContext) -> Option<String> {
    cx.metadata.get_str(FORWARDED_HOST).filter(|address| !address.is_empty()).map(str::to_owned)
}

fn path_of(method: &str) -> Result<&'static str, Status> {
    let paths = PATHS.get_or_init(|| net::Paths::new(&[(tikvpb::TIKV_NAME, tikvpb::TIKV_METHODS)]));
    paths.find(tikvpb::TIKV_NAME, method).ok_or_else(|| Status::no_method(tikvpb::TIKV_NAME, method))
}

impl Service for Forwarding {
    fn name(&self) -> &'static str {
        self.here.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.here.shape(method)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let Some(address) = named(&cx) else { return self.here.unary(method, cx, request) };
        let (ways, method) = (self.ways.clone(), method.to_owned());
        Box::pin(async move {
            match ways.to(&address).await? {
                Some(way) => way.unary(path_of(&method)?, net::onward(&cx, FORWARDED_HOST), request).await,
                None => ServiceHandle(ways.service.clone()).unary(&method, cx, request).await,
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
        let Some(address) = named(&cx) else { return self.here.stream(method, cx, inbound, outbound) };
        let (ways, method) = (self.ways.clone(), method.to_owned());
        Box::pin(async move {
            match ways.to(&address).await? {
                Some(way) => {
                    let streams = way.stream(path_of(&method)?, net::onward(&cx, FORWARDED_HOST)).await?;
                    net::relay(streams, inbound, outbound).await
                }
                None => ServiceHandle(ways.service.clone()).stream(&method, cx, inbound, outbound).await,
            }
        })
    }
}
