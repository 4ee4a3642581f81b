//! The `logbackup.LogBackup` service. Each call first asks PD for the task, so it never reports on an earlier one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use futures_util::FutureExt as _;
use proto::errorpb;
use proto::logbackup::{self as pb, LogBackup};
use proto::rpc::{CallContext, Outbound, Status};
use shard::{CoordinatorMessage, CoreHost, Reply, reply};

use super::run::Outcome;
use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::log_task::refresh;

/// Precedes the task's revision in the client id of Basalt's advancer.
pub(super) const ADVANCER: &str = "basalt-advancer-";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PD_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// One core's instance of the service.
pub(crate) struct Endpoint {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Rc<CoreHost>,
}

/// Handles [`CoordinatorMessage::LogTask`].
pub(crate) async fn identify(coordinator: Rc<Coordinator>) -> Outcome<Option<(i64, String)>> {
    let task =
        executor::timeout(PD_TIMEOUT, refresh(&coordinator)).await.map_err(|_| "PD did not respond in time")??;
    Ok(task.map(|task| (task.revision, task.info.name.clone())))
}

/// Handles [`CoordinatorMessage::FlushLog`].
pub(crate) async fn flush(coordinator: Rc<Coordinator>) -> bool {
    let (state, deadline) = (&coordinator.log_task, executor::now() + FLUSH_TIMEOUT);
    let before = state.flushes_requested.replace(state.flushes_requested.get() + 1);
    while state.flushes_served.get() <= before {
        if executor::now() >= deadline || state.task().is_none_or(|task| task.is_paused) {
            return false;
        }
        executor::sleep(POLL_INTERVAL).await;
    }
    true
}

/// After any other status, TiDB's advancer would not subscribe again.
fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

impl Endpoint {
    async fn ask<T: Send + 'static>(&self, message: fn(Reply<T>) -> CoordinatorMessage) -> Result<T, Status> {
        let (reply, receiver) = reply();
        self.host.control(CoreId(0), message(reply));
        receiver.wait().await.ok_or_else(stopping)
    }

    async fn task(&self) -> Result<Option<(i64, String)>, Status> {
        self.ask(|reply| CoordinatorMessage::LogTask { reply })
            .await?
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn send_flushes(
        &self,
        client: &str,
        responses: Outbound<pb::SubscribeFlushEventResponse>,
    ) -> Result<(), Status> {
        let is_wanted = |(revision, _): &(i64, String)| {
            client.strip_prefix(ADVANCER).is_none_or(|wanted| wanted == revision.to_string())
        };
        let (revision, _) = self
            .task()
            .await?
            .filter(is_wanted)
            .ok_or_else(|| Status::unavailable("the log backup task does not exist"))?;
        let mut last = self.node.log_checkpoints.last();
        loop {
            for message in last.messages.iter().filter(|_| last.revision == revision) {
                responses.send_encoded(message.clone()).await?;
            }
            while Arc::ptr_eq(&last, &self.node.log_checkpoints.last()) {
                executor::sleep(POLL_INTERVAL).await;
            }
            last = self.node.log_checkpoints.last();
            if last.revision != revision {
                return Err(Status::unavailable("another log backup task has started"));
            }
        }
    }
}

impl LogBackup for Endpoint {
    async fn get_last_flush_ts_of_region(
        &self,
        _: CallContext,
        request: pb::GetLastFlushTsOfRegionRequest,
    ) -> Result<pb::GetLastFlushTsOfRegionResponse, Status> {
        let (revision, last) = (self.task().await?.map(|(revision, _)| revision), self.node.log_checkpoints.last());
        let describe = |region: pb::RegionIdentity| {
            let mut error =
                errorpb::Error { message: "this store has no checkpoint for the region".into(), ..Default::default() };
            match last.regions.get(&region.id).filter(|_| revision == Some(last.revision)) {
                Some(&(version, checkpoint)) if version == region.epoch_version => {
                    return pb::RegionCheckpoint { err: None, region: Some(region), checkpoint };
                }
                Some(_) => error.epoch_not_match = Some(Default::default()),
                None => error.not_leader = Some(errorpb::NotLeader { region_id: region.id, leader: None }),
            }
            pb::RegionCheckpoint { err: Some(error), region: Some(region), checkpoint: 0 }
        };
        Ok(pb::GetLastFlushTsOfRegionResponse { checkpoints: request.regions.into_iter().map(describe).collect() })
    }

    async fn subscribe_flush_event(
        &self,
        _: CallContext,
        request: pb::SubscribeFlushEventRequest,
        responses: Outbound<pb::SubscribeFlushEventResponse>,
    ) -> Result<(), Status> {
        futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => Err(stopping()),
            result = self.send_flushes(&request.client_id, responses).fuse() => result,
        }
    }

    async fn flush_now(&self, _: CallContext, _: pb::FlushNowRequest) -> Result<pb::FlushNowResponse, Status> {
        let Some((_, task_name)) = self.task().await? else { return Ok(pb::FlushNowResponse::default()) };
        let success = self.ask(|reply| CoordinatorMessage::FlushLog { reply }).await?;
        let error_message = if success { "" } else { "the task is paused, or the storage fails or is slow" }.into();
        Ok(pb::FlushNowResponse { results: vec![pb::FlushResult { task_name, success, error_message }] })
    }
}
