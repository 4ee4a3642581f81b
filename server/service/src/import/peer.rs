//! Serves a region leader's calls about the files that this node has staged for an import. `Confirm` verifies the files
//! and keeps them for the Raft entry that ingests them. `Discard` deletes them. `GiveUp` asks whether the peer can still
//! apply that entry.

use std::rc::Rc;

use bytes::Bytes;
use proto::rpc::{self, CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use shard::CoreHost;
use shard::import::{CONFIRM_METHOD, DISCARD_METHOD, GIVE_UP_METHOD, PEER_SERVICE, StagedFiles, confirm, give_up};

use crate::raft;
use crate::state::WRONG_CLUSTER;

pub(super) struct PeerService(pub(super) Rc<CoreHost>);

impl Service for PeerService {
    fn name(&self) -> &'static str {
        PEER_SERVICE
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        matches!(method, CONFIRM_METHOD | DISCARD_METHOD | GIVE_UP_METHOD).then_some(Shape::Unary)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let (host, method) = (self.0.clone(), method.to_owned());
        if raft::is_from_other_cluster(host.node.cluster, &cx) {
            return refuse(Status::invalid_argument(WRONG_CLUSTER));
        }
        if raft::is_misaddressed(host.node.store, &cx) {
            return refuse(raft::wrong_store(host.node.store));
        }
        Box::pin(async move {
            let files: StagedFiles = rpc::decode(request)?;
            match &method[..] {
                GIVE_UP_METHOD => return give_up(&host, files).await.map(|progress| rpc::encode(&progress)),
                DISCARD_METHOD => host.node.resources.staging.discard(&files.ssts),
                _ => confirm(&host, &files).await?,
            }
            Ok(Bytes::new())
        })
    }

    fn stream(
        &self,
        method: &str,
        _: CallContext,
        _: Box<dyn RawInbound>,
        _: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        refuse(Status::no_method(PEER_SERVICE, method))
    }
}
