//! Receives Raft messages and snapshots from other stores.

use std::future::poll_fn;
use std::rc::Rc;

use base::{ClusterId, StoreId};
use bytes::Bytes;
use proto::raft_serverpb::Done;
use proto::rpc::{CallContext, Code, Inbound, Outbound, RawInbound, RawOutbound, Status};

use shard::{CLUSTER_ID_KEY, CoreHost, RaftClient, RaftMessages, TO_STORE_ID_KEY, decode_frame, snapshot};

/// Messages to receive before yielding to other tasks.
const MESSAGES_PER_PASS: usize = 256;

/// Returns whether the caller is a store of another cluster. This happens when an address is reused.
pub(super) fn is_from_other_cluster(cluster: ClusterId, cx: &CallContext) -> bool {
    let Some(remote_cluster) = cx.metadata.get_str(CLUSTER_ID_KEY).filter(|id| *id != cluster.to_string()) else {
        return false;
    };
    tracing::warn!(peer = ?cx.peer, local_cluster = %cluster, remote_cluster, "rejected a store of another cluster");
    true
}

/// Returns whether the caller names a recipient other than `store`. Older nodes name none.
pub(super) fn is_misaddressed(store: StoreId, cx: &CallContext) -> bool {
    cx.metadata.get_str(TO_STORE_ID_KEY).is_some_and(|recipient| recipient != store.to_string())
}

/// The error for a misaddressed call. It closes the stream, and the sender then resolves the address with PD again.
pub(super) fn wrong_store(store: StoreId) -> Status {
    Status::new(Code::FailedPrecondition, format!("this is store {store}, not the recipient; ask PD for its address"))
}

/// Serves one stream from another store. A message stream stays open until the sender closes it or it fails.
pub(super) async fn serve(
    host: Rc<CoreHost>,
    method: String,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    inbound.skip_memory_queue();
    if method != "Snapshot" {
        inbound.accept_large_messages(RaftClient::BATCH_BYTES_MAX);
    }
    let done = match method.as_str() {
        "Raft" => receive_messages(&host, inbound, |one| Ok(vec![proto::rpc::decode(one.clone())?])).await?,
        "BatchRaft" => receive_messages(&host, inbound, decode_frame).await?,
        _ => snapshot::receive(&host, Inbound::new(inbound)).await?,
    };
    Outbound::new(outbound).send(&done).await
}

async fn receive_messages(
    host: &Rc<CoreHost>,
    mut inbound: Box<dyn RawInbound>,
    decode: fn(&Bytes) -> Result<RaftMessages, Status>,
) -> Result<Done, Status> {
    let mut received = 0;
    while let Some(frame) = poll_fn(|cx| inbound.poll_message(cx)).await.transpose()? {
        let messages = decode(&frame)?;
        drop(frame);
        host.node.resources.removed_stores.check(messages.first().and_then(|message| message.from_peer))?;
        let mut recipients = messages.iter().filter_map(|message| message.to_peer);
        if recipients.any(|to| to.store_id != 0 && to.store_id != host.node.store.0) {
            return Err(wrong_store(host.node.store));
        }
        received += messages.len();
        host.deliver(messages);
        if received >= MESSAGES_PER_PASS {
            received = 0;
            executor::yield_now().await;
        }
    }
    Ok(Done::default())
}
