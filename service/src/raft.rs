//! What other stores send: raft messages and snapshots.

use std::rc::Rc;

use base::{ClusterId, StoreId};
use proto::raft_serverpb::{Done, RaftMessage};
use proto::rpc::{CallContext, Code, Inbound, Outbound, RawInbound, RawOutbound, Status};
use proto::tikvpb::BatchRaftMessage;

use shard::{CLUSTER, CoreHost, RECIPIENT, SMALL_BATCH_BYTES, snapshots};

/// Messages that are taken in before other tasks get their turn.
const MESSAGES_PER_PASS: usize = 256;

/// Whether a store of another cluster calls: its address was once one of ours, or ours one of its.
pub(super) fn is_of_another(cluster: ClusterId, cx: &CallContext) -> bool {
    let Some(theirs) = cx.metadata.get_str(CLUSTER).filter(|theirs| *theirs != cluster.to_string()) else {
        return false;
    };
    tracing::warn!(peer = ?cx.peer, ours = %cluster, theirs, "a store of another cluster was refused");
    true
}

/// Whether the caller names another store than `store` as the recipient. Older nodes name none.
pub(super) fn is_misaddressed(store: StoreId, cx: &CallContext) -> bool {
    cx.metadata.get_str(RECIPIENT).is_some_and(|recipient| recipient != store.to_string())
}

/// The error for what is meant for another store. It ends the stream, after which the sender asks PD for the address again.
pub(super) fn wrong_store(store: StoreId) -> Status {
    Status::new(Code::FailedPrecondition, format!("this is store {store}, not the recipient; ask PD for its address"))
}

/// Serves one stream of another store. Streams of messages have no end of their own.
pub(super) async fn serve(
    host: Rc<CoreHost>,
    method: String,
    mut inbound: Box<dyn RawInbound>,
    outbound: Rc<dyn RawOutbound>,
) -> Result<(), Status> {
    if method != "Snapshot" {
        inbound.exempt_small_messages(SMALL_BATCH_BYTES);
    }
    let done = match method.as_str() {
        "Raft" => messages(&host, Inbound::new(inbound), |message: RaftMessage| vec![message]).await?,
        "BatchRaft" => messages(&host, Inbound::new(inbound), |batch: BatchRaftMessage| batch.msgs).await?,
        _ => snapshots::receive(&host, Inbound::new(inbound)).await?,
    };
    Outbound::new(outbound).send(&done).await
}

async fn messages<M: prost::Message + Default>(
    host: &Rc<CoreHost>,
    mut inbound: Inbound<M>,
    unpack: impl Fn(M) -> Vec<RaftMessage>,
) -> Result<Done, Status> {
    let mut taken = 0;
    while let Some(message) = inbound.next().await? {
        for letter in unpack(message) {
            if letter.to_peer.is_some_and(|to| to.store_id != 0 && to.store_id != host.node.store.0) {
                return Err(wrong_store(host.node.store));
            }
            host.deliver(Box::new(letter));
            taken += 1;
        }
        if taken >= MESSAGES_PER_PASS {
            taken = 0;
            executor::yield_now().await;
        }
    }
    Ok(Done::default())
}
