//! Serves `basalt.Replica` on the core of each request's region.

use std::rc::Rc;
use std::sync::Arc;

use base::RegionId;
use proto::basalt::{Replica, ReplicaRequest, ReplicaResponse};
use proto::kvrpcpb::KeyRange;
use proto::rpc::{CallContext, Status};
use shard::consistency::session;
use shard::{CoreHost, Shard, TaskError, maintenance};

use crate::Node;
use crate::node::destroyed::destroyed_in;

const STOPPING: &str = "the node is stopping";

/// One core's handle to the service.
pub(crate) struct Endpoint {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Rc<CoreHost>,
}

/// A request on the core of its region.
struct Call {
    node: Arc<Node>,
    host: Rc<CoreHost>,
    request: ReplicaRequest,
}

impl Call {
    fn region(&self) -> RegionId {
        RegionId(self.request.region().id)
    }

    fn shard(&self) -> Result<Rc<Shard>, TaskError> {
        Ok(self.host.local(self.region())?)
    }

    async fn destroyed(&self) -> Result<Vec<KeyRange>, TaskError> {
        destroyed_in(&self.node, &self.host, self.request.region()).await.ok_or(TaskError::Refused(STOPPING))
    }
}

impl Endpoint {
    async fn serve(
        &self,
        request: ReplicaRequest,
        work: impl AsyncFnOnce(Call) -> Result<ReplicaResponse, TaskError> + Send + 'static,
    ) -> Result<ReplicaResponse, Status> {
        if (request.cluster_id, request.store_id) != (self.host.node.cluster.0, self.host.node.store.0) {
            return Err(Status::invalid_argument("the request is for another cluster or store"));
        }
        let (node, core) = (self.node.clone(), self.host.route(RegionId(request.region().id)));
        let work = async move |host: Rc<CoreHost>| Box::pin(work(Call { node, host, request })).await;
        let response = self.host.run_on(core, work).await.ok_or_else(|| Status::unavailable(STOPPING))?;
        response.map_err(|error| Status::aborted(error.to_string()))
    }
}

impl Replica for Endpoint {
    async fn open(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        let open = async |call: Call| {
            let mut response = session::open(&call.shard()?, &call.request).await?;
            response.removals.get_or_insert_default().destroyed = call.destroyed().await?;
            Ok(response)
        };
        self.serve(request, open).await
    }

    async fn barrier(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        self.serve(request, async |call: Call| session::barrier(&*call.shard()?, &call.request).await).await
    }

    async fn hash(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        let hash = async |call: Call| {
            let response = session::hash(&*call.shard()?, &call.request, &call.node.compare_io).await?;
            if response.hash.is_some() && !session::excludes(&call.request, &call.destroyed().await?) {
                return Err(TaskError::Refused("a range was destroyed during the comparison"));
            }
            Ok(response)
        };
        self.serve(request, hash).await
    }

    async fn close(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        let close = async |call: Call| {
            session::close(&*call.shard()?, call.region(), call.request.session);
            Ok(ReplicaResponse::default())
        };
        self.serve(request, close).await
    }

    async fn rebuild(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        let rebuild = async |call: Call| {
            maintenance::rebuild(&*call.shard()?, &call.request).await?;
            Ok(ReplicaResponse::default())
        };
        self.serve(request, rebuild).await
    }

    async fn reload(&self, _: CallContext, request: ReplicaRequest) -> Result<ReplicaResponse, Status> {
        let reload = async |call: Call| {
            super::verdicts::reload(&call.node).await.ok_or(TaskError::Refused("PD is unavailable"))?;
            Ok(ReplicaResponse::default())
        };
        self.serve(request, reload).await
    }
}
