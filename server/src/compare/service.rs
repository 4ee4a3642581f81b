//! Serves the requests of `shard::consistency::protocol` on the core of their region.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use proto::rpc::{self, CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use shard::consistency::protocol::{Method, ReplicaRequest, ReplicaResponse, SERVICE};
use shard::consistency::session;
use shard::{CoreHost, TaskError, maintenance};

use crate::Node;
use crate::node::destroyed::destroyed_in;

const STOPPING: &str = "the node is stopping";

/// One core's handle to the service.
pub(crate) struct ReplicaService {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Rc<CoreHost>,
}

impl Service for ReplicaService {
    fn name(&self) -> &'static str {
        SERVICE
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        Method::named(method).map(|_| Shape::Unary)
    }

    fn unary(&self, name: &str, _: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let Some(method) = Method::named(name) else { return refuse(Status::no_method(SERVICE, name)) };
        let (node, host) = (self.node.clone(), self.host.clone());
        Box::pin(async move {
            let request: ReplicaRequest = rpc::decode(request)?;
            if (request.cluster_id, request.store_id) != (host.node.cluster.0, host.node.store.0) {
                return Err(Status::invalid_argument("the request is for another cluster or store"));
            }
            let core = host.route(RegionId(request.region.id));
            let work = async move |host: Rc<CoreHost>| serve(&node, &host, method, &request).await;
            let response = host.run_on(core, work).await.ok_or_else(|| Status::unavailable(STOPPING))?;
            Ok(rpc::encode(&response.map_err(|error| Status::aborted(error.to_string()))?))
        })
    }

    fn stream(
        &self,
        method: &str,
        _: CallContext,
        _: Box<dyn RawInbound>,
        _: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        refuse(Status::no_method(SERVICE, method))
    }
}

async fn serve(
    node: &Arc<Node>,
    host: &CoreHost,
    method: Method,
    request: &ReplicaRequest,
) -> Result<ReplicaResponse, TaskError> {
    let region = RegionId(request.region.id);
    let shard = host.local(region);
    let destroyed = async || destroyed_in(node, host, &request.region).await.ok_or(TaskError::Refused(STOPPING));
    let mut response = ReplicaResponse::default();
    match method {
        Method::Open => {
            response = session::open(&shard?, request).await?;
            response.removals.destroyed = destroyed().await?;
        }
        Method::Barrier => response = session::barrier(&*shard?, request).await?,
        Method::Hash => {
            response = session::hash(&*shard?, request, &node.compare_io).await?;
            if response.hash.is_some() && !request.removals.covers(&destroyed().await?) {
                return Err(TaskError::Refused("a range was destroyed during the comparison"));
            }
        }
        Method::Reload => super::verdicts::reload(node).await.ok_or(TaskError::Refused("PD is unavailable"))?,
        Method::Close => session::close(&*shard?, region, request.session),
        Method::Rebuild => maintenance::rebuild(&*shard?, request).await?,
    }
    Ok(response)
}
