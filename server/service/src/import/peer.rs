//! Serves `basalt.ImportPeer`: a region leader's calls about the files that this node has staged for an import.

use std::rc::Rc;

use proto::basalt::{ImportPeer, ImportProgress, StagedFiles, StagedFilesResponse};
use proto::rpc::{CallContext, Status};
use shard::CoreHost;
use shard::import::{confirm, give_up};

use crate::raft;
use crate::state::WRONG_CLUSTER;

pub(super) struct Endpoint(pub(super) Rc<CoreHost>);

impl Endpoint {
    /// Returns the core, unless the call is for another cluster or store.
    fn addressed(&self, cx: &CallContext) -> Result<&CoreHost, Status> {
        let node = &self.0.node;
        if raft::is_from_other_cluster(node.cluster, cx) {
            return Err(Status::invalid_argument(WRONG_CLUSTER));
        }
        if raft::is_misaddressed(node.store, cx) {
            return Err(raft::wrong_store(node.store));
        }
        Ok(&self.0)
    }
}

impl ImportPeer for Endpoint {
    async fn confirm(&self, cx: CallContext, files: StagedFiles) -> Result<StagedFilesResponse, Status> {
        confirm(self.addressed(&cx)?, &files).await.map(|()| StagedFilesResponse {})
    }

    async fn discard(&self, cx: CallContext, files: StagedFiles) -> Result<StagedFilesResponse, Status> {
        self.addressed(&cx)?.node.resources.staging.discard(&files.ssts);
        Ok(StagedFilesResponse {})
    }

    async fn give_up(&self, cx: CallContext, files: StagedFiles) -> Result<ImportProgress, Status> {
        give_up(self.addressed(&cx)?, files).await
    }
}
