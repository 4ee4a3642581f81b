//! The client side of a `BatchCommands` stream. Commands that are issued together share a message.
//!
//! A command that times out is not cancelled: the store may receive and apply it at any later time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use executor::{Class, Notify, Task};
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use proto::rpc::{CallContext, Channel as _, RawInbound, RawOutbound, Status};
use proto::shallow::{self, Command, tag};

/// client-go's default `max-batch-size`.
const COMMANDS_PER_MESSAGE: usize = 128;

/// Returns a method's batch command tag, if client-go batches the method. Compare-and-swap is always unary.
pub(super) fn tag_of(path: &str) -> Option<u32> {
    Some(match path.strip_prefix("/tikvpb.Tikv/")? {
        "RawGet" => tag::RAW_GET,
        "RawPut" => tag::RAW_PUT,
        "RawDelete" => tag::RAW_DELETE,
        "RawScan" => tag::RAW_SCAN,
        "RawDeleteRange" => tag::RAW_DELETE_RANGE,
        "KvGet" => tag::GET,
        "KvBatchGet" => tag::BATCH_GET,
        "KvScan" => tag::SCAN,
        "KvScanLock" => tag::SCAN_LOCK,
        "KvPrewrite" => tag::PREWRITE,
        "KvFlush" => tag::FLUSH,
        "KvCommit" => tag::COMMIT,
        "KvCleanup" => tag::CLEANUP,
        "KvBatchRollback" => tag::BATCH_ROLLBACK,
        "KvResolveLock" => tag::RESOLVE_LOCK,
        "KvCheckTxnStatus" => tag::CHECK_TXN_STATUS,
        "KvTxnHeartBeat" => tag::TXN_HEART_BEAT,
        "KvCheckSecondaryLocks" => tag::CHECK_SECONDARY_LOCKS,
        "KvPessimisticLock" => tag::PESSIMISTIC_LOCK,
        "KVPessimisticRollback" => tag::PESSIMISTIC_ROLLBACK,
        "KvDeleteRange" => tag::DELETE_RANGE,
        _ => return None,
    })
}

/// Keeps one stream to a store. A broken stream fails its commands, and the next command opens a new one.
pub(super) struct Batcher {
    shared: Rc<Shared>,
    task: Option<Task<()>>,
}

#[derive(Default)]
struct Shared {
    last_id: Cell<u64>,
    unsent: RefCell<Vec<Command>>,
    has_unsent: Notify,
    /// Commands without a response, sent or not.
    pending: RefCell<BTreeMap<u64, Pending>>,
}

struct Pending {
    tag: u32,
    is_sent: Rc<Cell<bool>>,
    response: oneshot::Sender<Result<Bytes, Status>>,
}

impl Batcher {
    pub(super) fn new(channel: net::Channel) -> Batcher {
        let shared = Rc::new(Shared::default());
        let task = executor::spawn_local(Class::Foreground, shared.clone().run(channel));
        Batcher { shared, task: Some(task) }
    }

    /// Queues a command and waits for its response. `is_sent` is set once the store may receive the command. Dropping
    /// the future before that cancels the command.
    pub(super) async fn call(&self, tag: u32, body: Bytes, is_sent: Rc<Cell<bool>>) -> Result<Bytes, Status> {
        let shared = &self.shared;
        let id = shared.last_id.get() + 1;
        shared.last_id.set(id);
        let (response, received) = oneshot::channel();
        shared.pending.borrow_mut().insert(id, Pending { tag, is_sent, response });
        shared.unsent.borrow_mut().push(Command { id, tag, body });
        shared.has_unsent.notify();
        received.await.unwrap_or_else(|_| Err(Status::unavailable("the batch stream is closed")))
    }
}

impl Drop for Batcher {
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            task.cancel();
        }
    }
}

impl Shared {
    async fn run(self: Rc<Self>, channel: net::Channel) {
        loop {
            self.until_unsent().await;
            let status = match channel.stream("/tikvpb.Tikv/BatchCommands", CallContext::default()).await {
                Err(status) => status,
                Ok((inbound, outbound)) => {
                    let (mut receiving, mut sending) =
                        (pin!(self.receive(inbound).fuse()), pin!(self.send(outbound).fuse()));
                    futures_util::select_biased! {
                        status = receiving => status,
                        status = sending => status,
                    }
                }
            };
            self.unsent.take();
            for pending in self.pending.take().into_values() {
                // The caller may have timed out.
                drop(pending.response.send(Err(status.clone())));
            }
        }
    }

    async fn until_unsent(&self) {
        while self.unsent.borrow().is_empty() {
            self.has_unsent.notified().await;
        }
    }

    /// Sends until the stream breaks, and returns the error.
    async fn send(&self, outbound: Rc<dyn RawOutbound>) -> Status {
        loop {
            self.until_unsent().await;
            let commands = self.take_message();
            if commands.is_empty() {
                continue;
            }
            let mut message = Some(shallow::encode_batch_request(&commands));
            if let Err(status) = poll_fn(|cx| outbound.poll_send(cx, &mut message)).await {
                return status;
            }
        }
    }

    /// Takes the next commands whose callers are still waiting, and marks them as sent.
    fn take_message(&self) -> Vec<Command> {
        let (mut unsent, mut pending) = (self.unsent.borrow_mut(), self.pending.borrow_mut());
        let count = unsent.len().min(COMMANDS_PER_MESSAGE);
        let mut commands: Vec<Command> = unsent.drain(..count).collect();
        commands.retain(|command| {
            let is_awaited = !pending[&command.id].response.is_canceled();
            match is_awaited {
                true => pending[&command.id].is_sent.set(true),
                false => drop(pending.remove(&command.id)),
            }
            is_awaited
        });
        commands
    }

    /// Delivers responses until the stream breaks, and returns the error.
    ///
    /// # Panics
    /// If the store responds twice to a command, or with another kind of command.
    async fn receive(&self, mut inbound: Box<dyn RawInbound>) -> Status {
        loop {
            let message = match poll_fn(|cx| inbound.poll_message(cx)).await {
                Some(Ok(message)) => message,
                Some(Err(status)) => return status,
                None => return Status::unavailable("the store closed the batch stream"),
            };
            for Command { id, tag, body } in shallow::batch_responses(&message).expect("a valid batch of responses") {
                let pending = self.pending.borrow_mut().remove(&id).expect("one response to each command");
                assert!(tag == pending.tag || tag == 0, "the response to command {id} is of another kind");
                // client-go treats a response without a command as a failed call.
                let result = if tag == 0 { Err(Status::unavailable("a response without a command")) } else { Ok(body) };
                drop(pending.response.send(result));
            }
        }
    }
}
