//! TiDB's store batches: one coprocessor request with tasks for further regions of this store.

use std::sync::Arc;

use bytes::Bytes;
use executor::PoolDrop;
use futures_util::future::{join, join_all};
use prost::Message as _;
use proto::coprocessor as cop;
use proto::kvrpcpb::Context;
use proto::shallow::tag;

use super::router::unless_cancelled;
use crate::request::Request;
use crate::types::memory_quota::RESPONSE_BYTES_MAX;
use crate::types::response::Outcome;

/// The most tasks of a store batch that are served. TiDB sends the others again, one by one.
const BATCHED_TASKS_MAX: usize = 64;
/// The same for the size of the tasks' requests, which the core encodes. Each has a copy of the plan.
const BATCHED_BYTES_MAX: usize = 1 << 20;

impl Request {
    pub(super) async fn coprocess(&mut self, mut message: cop::Request) -> Outcome<cop::Response> {
        let (service, arrived, deadline) = (self.service.clone(), self.tracker.arrived, self.deadline);
        let cancellation = self.cancellation.clone();
        let (plan_bytes, mut total) = (message.data.len(), 0);
        let tasks = std::mem::take(&mut message.tasks).into_iter().take(BATCHED_TASKS_MAX).take_while(|task| {
            total += plan_bytes + task.encoded_len();
            total <= BATCHED_BYTES_MAX
        });
        let message = Arc::new(PoolDrop::new(self.are_many(message.ranges.len()), message));
        // The regions of a batch's tasks may be on other cores, so each is routed like a request of its own.
        let batched = join_all(tasks.map(async |task| {
            let task_id = task.task_id;
            let body = request_of(task, &message).encode_to_vec().into();
            let call = service.call(tag::COPROCESSOR, body, arrived, deadline);
            task_response(task_id, unless_cancelled(cancellation.clone(), call).await?.ok()?)
        }));
        let (response, batched) = join(self.coprocess_region(&message), batched).await;
        let mut response = response?;
        let mut bytes = response.data.len();
        let fits = |task: &cop::StoreBatchTaskResponse| {
            bytes += task.data.len();
            bytes as u64 <= RESPONSE_BYTES_MAX
        };
        response.batch_responses = batched.into_iter().flatten().take_while(fits).collect();
        Ok(response)
    }
}

/// Returns the request that a task of a store batch stands for. It uses neither paging nor TiDB's result cache.
fn request_of(task: cop::StoreBatchTask, message: &cop::Request) -> cop::Request {
    let cop::StoreBatchTask { region_id, region_epoch, peer, ranges, .. } = task;
    let context = Some(Context { region_id, region_epoch, peer, ..message.context.clone().unwrap_or_default() });
    let (tp, data, start_ts) = (message.tp, message.data.clone(), message.start_ts);
    cop::Request { context, tp, data, start_ts, ranges, ..Default::default() }
}

fn task_response(task_id: u64, encoded: Bytes) -> Option<cop::StoreBatchTaskResponse> {
    // Such a response cannot fit the batch, and the other tasks may need its memory.
    if encoded.len() as u64 > RESPONSE_BYTES_MAX {
        return None;
    }
    let cop::Response { data, region_error, locked, other_error, exec_details_v2, .. } =
        cop::Response::decode(encoded).ok()?;
    Some(cop::StoreBatchTaskResponse { data, region_error, locked, other_error, task_id, exec_details_v2 })
}
