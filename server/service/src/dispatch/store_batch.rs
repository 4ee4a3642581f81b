//! TiDB's store batches: one coprocessor request with tasks for further regions of this store.

use std::convert::identity;
use std::sync::Arc;

use bytes::Bytes;
use executor::PoolDrop;
use futures_util::future::{join, poll_immediate};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use prost::Message as _;
use proto::coprocessor as cop;
use proto::kvrpcpb::Context;
use proto::shallow::tag;

use super::router::unless_cancelled;
use crate::request::Request;
use crate::txn::coprocessor::coprocess_region;
use crate::types::response::Outcome;
use crate::types::response_quota::RESPONSE_BYTES_MAX;

/// The most tasks of a store batch that are served. TiDB sends the others again, one by one.
const BATCHED_TASKS_MAX: usize = 64;
/// The same for the size of the tasks' requests, which the core encodes. Each has a copy of the plan.
const BATCHED_BYTES_MAX: usize = 1 << 20;
/// The tasks that are started between two yields. A small task runs to its end without yielding.
const STARTS_PER_POLL: usize = 8;

pub(super) async fn coprocess(request: &mut Request, mut message: cop::Request) -> Outcome<cop::Response> {
    if message.tasks.is_empty() {
        return coprocess_region(request, &Arc::new(PoolDrop::new(request.are_many(message.ranges.len()), message)))
            .await;
    }
    let (service, arrived, deadline) = (request.service.clone(), request.tracker.arrived, request.deadline);
    let (cancellation, origin) = (request.cancellation.clone(), request.origin.nested());
    let (plan_bytes, mut total) = (message.data.len(), 0);
    let tasks = std::mem::take(&mut message.tasks).into_iter().take(BATCHED_TASKS_MAX).take_while(|task| {
        total += plan_bytes + task.encoded_len();
        total <= BATCHED_BYTES_MAX
    });
    let message = Arc::new(PoolDrop::new(request.are_many(message.ranges.len()), message));
    // The regions of a batch's tasks may be on other cores, so each is routed like a request of its own.
    let batched = tasks.map(async |task| {
        let task_id = task.task_id;
        let body = request_of(task, &message).encode_to_vec().into();
        let call = service.call(tag::COPROCESSOR, body, arrived, deadline, origin);
        task_response(task_id, unless_cancelled(cancellation.clone(), call).await?.ok()?)
    });
    let (mut response, batched) = if message.execute_batch_tasks_serially {
        let response = coprocess_region(request, &message).await?;
        (response, Box::pin(futures_util::stream::iter(batched).then(identity).collect()).await)
    } else {
        let (response, batched) = join(coprocess_region(request, &message), join_staggered(batched)).await;
        (response?, batched)
    };
    let mut bytes = response.data.len();
    let fits = |task: &cop::StoreBatchTaskResponse| {
        bytes += task.data.len();
        bytes as u64 <= RESPONSE_BYTES_MAX
    };
    response.batch_responses = batched.into_iter().flatten().take_while(fits).collect();
    Ok(response)
}

/// Runs `tasks` concurrently and returns their results in order. It yields between the starts of many tasks.
async fn join_staggered<F: Future>(tasks: impl Iterator<Item = F>) -> Vec<F::Output> {
    let (mut running, mut results) = (FuturesOrdered::new(), Vec::new());
    for (task, count) in tasks.zip(1..) {
        running.push_back(task);
        if count % STARTS_PER_POLL == 0 {
            while let Some(Some(result)) = poll_immediate(running.next()).await {
                results.push(result);
            }
            executor::yield_now().await;
        }
    }
    while let Some(result) = running.next().await {
        results.push(result);
    }
    results
}

/// Returns the request that a task of a store batch stands for. It uses neither paging nor TiDB's result cache.
fn request_of(task: cop::StoreBatchTask, message: &cop::Request) -> cop::Request {
    let cop::StoreBatchTask { region_id, region_epoch, peer, ranges, .. } = task;
    let context = Some(Context { region_id, region_epoch, peer, ..message.context.clone().unwrap_or_default() });
    let (tp, data, start_ts) = (message.tp, message.data.clone(), message.start_ts);
    cop::Request { context, tp, data, start_ts, ranges, max_keys_read: message.max_keys_read, ..Default::default() }
}

fn task_response(task_id: u64, encoded: Bytes) -> Option<cop::StoreBatchTaskResponse> {
    // Such a response cannot fit the batch, and the other tasks may need its memory.
    if encoded.len() as u64 > RESPONSE_BYTES_MAX {
        return None;
    }
    // A task's response cannot say that it ends early. TiDB sends the task again by itself.
    let cop::Response { data, region_error, locked, other_error, exec_details_v2, range: None, .. } =
        cop::Response::decode(encoded).ok()?
    else {
        return None;
    };
    Some(cop::StoreBatchTaskResponse { data, region_error, locked, other_error, task_id, exec_details_v2 })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use executor::sim::{Sim, SimConfig};

    use super::*;

    #[test]
    fn few_tasks_start_in_one_poll() {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", [10, 0, 0, 1].into());
        sim.start(node, 1, |_| Box::pin(std::future::pending()));
        let run = async {
            for count in 0..=BATCHED_TASKS_MAX {
                let (started, mut polls) = (Cell::new(0), 0);
                let task = async |position| {
                    assert!(started.replace(started.get() + 1) < STARTS_PER_POLL, "{position} of {count}");
                    position
                };
                let mut all = std::pin::pin!(join_staggered((0..count).map(&task)));
                let results = std::future::poll_fn(|cx| {
                    started.set(0);
                    polls += 1;
                    all.as_mut().poll(cx)
                });
                assert_eq!(results.await, Vec::from_iter(0..count));
                assert_eq!(polls, 1 + count / STARTS_PER_POLL);
            }
        };
        sim.block_on(node, run, Duration::from_secs(60)).expect("the test finishes");
    }
}
