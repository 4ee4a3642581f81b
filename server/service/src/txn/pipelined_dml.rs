//! Pipelined DML: transactions that flush their locks as they run (`mvcc::txn::command::flush`), and broadcast their
//! status to all stores.

use std::sync::Arc;

use base::CoreId;
use mvcc::txn::{TimeStamp, command};
use proto::kvrpcpb as kv;

use super::full_disk::prewrite_context;
use super::scheduler::Job;
use super::scheduler::run_command;
use super::{check_inside, check_txn, record_keys_read};
use super::{encode_all, reader};
use crate::request::Request;
use crate::types::response::{Outcome, check_response_size};
use engine::RegionView;
use shard::TxnMessage;

pub(crate) async fn kv_flush(request: &mut Request, message: kv::FlushRequest) -> Outcome<kv::FlushResponse> {
    super::check_is_set("start_ts", message.start_ts)?;
    super::check_primary(&message.primary_key)?;
    let lock_bytes = super::lock_bytes(request, &message.context, &message.primary_key, &message.mutations)?;
    let keys = message.mutations.iter().map(|mutation| mutation.key.clone()).collect();
    let raises_max_ts_to = command::flush_read_ts(&message);
    let job = Job {
        is_prewrite: true,
        lock_bytes,
        raises_max_ts_to,
        stored_ts: TimeStamp(message.start_ts.max(message.min_commit_ts)),
        ..Job::new(prewrite_context(request, &message.context, &message.mutations), keys)
            .with_locking_txn(message.start_ts)
    };
    run_command(request, job, move |reader| command::flush(reader, &message)).await
}

/// Reads the values that a transaction has flushed. They are in its own locks, so other transactions do not matter.
pub(crate) async fn kv_buffer_batch_get(
    request: &mut Request,
    message: kv::BufferBatchGetRequest,
) -> Outcome<kv::BufferBatchGetResponse> {
    let context = message.context.unwrap_or_default();
    let (keys, start_ts) = (message.keys, TimeStamp(message.version));
    request.in_slices(&keys, |keys| check_txn(request, &context, keys)).await?;
    let (encoded, keys) = request.for_keys(keys.len(), move || (encode_all(&keys), keys)).await;
    let (encoded, keys) = (request.pool_dropped(encoded), request.pool_dropped(keys));
    let read = request.leader_snapshot(&context).await?.1;
    request.in_slices(&encoded, |encoded| check_inside(request, &read, encoded)).await?;
    let work = move |view: &RegionView| {
        let reader = reader(view);
        let (mut found, mut bytes) = (Vec::new(), 0);
        for key in &*keys {
            if let Some(value) = command::buffer_get(&reader, key, start_ts)? {
                bytes += key.len() + value.len();
                check_response_size(bytes)?;
                found.push(kv::KvPair { key: key.clone(), value, ..Default::default() });
            }
        }
        Ok((found, bytes))
    };
    let (pairs, bytes) = request.point_read(&read, encoded.len(), |(_, bytes)| *bytes, work).await?;
    record_keys_read(request, &context, pairs.len() as u64, bytes as u64);
    Ok(kv::BufferBatchGetResponse { pairs, ..Default::default() })
}

/// Updates the status cache of every core. A busy core may miss the update; its readers then check the primary.
pub(crate) async fn broadcast_txn_status(
    request: &mut Request,
    message: kv::BroadcastTxnStatusRequest,
) -> Outcome<kv::BroadcastTxnStatusResponse> {
    let (service, statuses) = (&request.service, Arc::new(message.txn_status));
    service.record_txn_statuses(&statuses);
    let cores = (0..service.host.node.mailboxes.len()).map(|core| CoreId(core as u16));
    for other in cores.filter(|core| *core != service.host.core) {
        service.host.control_lossy(other, TxnMessage::TxnStatus(statuses.clone()));
    }
    Ok(kv::BroadcastTxnStatusResponse::default())
}
