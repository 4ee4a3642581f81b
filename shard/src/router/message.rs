//! The contents of a core's mailbox, and one-shot reply channels between cores.

use base::{Cancellation, CoreId, RegionId, ShardId};
use bytes::Bytes;
use executor::{MailboxReceiver, MailboxSender};

use crate::router::control::Control;
use crate::types::Origin;

/// A message in a core's mailbox.
pub enum CoreMessage {
    /// An accepted connection for this core to serve.
    Connection(net::PlacedConnection),
    /// Requests for regions of this core, from the core that holds the client's connection.
    Requests {
        /// The core that receives the responses.
        from: CoreId,
        /// The requests.
        requests: Vec<RemoteRequest>,
    },
    /// Responses to the requests that this core forwarded, by token.
    Replies(Vec<(u64, RemoteResponse)>),
    /// An internal message.
    Control(Box<Control>),
}

/// The result of a request that was forwarded to another core.
#[derive(Clone, Debug)]
pub enum RemoteResponse {
    /// The encoded response.
    Bytes(Bytes),
    /// A `ServerIsBusy` response, which the connection's core holds back for `hold_ms`.
    Rejected {
        /// The encoded response.
        response: Bytes,
        /// Slows down a client that retries at once.
        hold_ms: u32,
    },
    /// The region is not on that core, or cannot serve yet. Nothing was done, and the request must be routed again.
    NeedsReroute(RegionId),
    /// The command may or may not be applied. Clients understand this only as a failed RPC.
    Undetermined,
    /// The request cannot be decoded.
    Malformed(String),
}

/// A request forwarded to the core of its region.
#[derive(Debug)]
pub struct RemoteRequest {
    /// Identifies the request on the sending core.
    pub token: u64,
    /// The command's field number in `BatchCommands`.
    pub tag: u32,
    /// When it arrived and expires.
    pub times: RequestTimes,
    /// The encoded request.
    pub body: Bytes,
    /// Given to reads that may take long.
    pub cancellation: Option<Cancellation>,
}

/// The times that travel with a request, and its origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestTimes {
    /// When the node received the request.
    pub arrived: base::Instant,
    /// Since when it has waited for a core. Later than `arrived` if it has also waited for a migration or a merge.
    pub queued: base::Instant,
    /// The client's deadline, if it set one.
    pub deadline: Option<base::Instant>,
    /// Who is charged for the request.
    pub origin: Origin,
}

/// A region and its shard; `None` if the region has left this node.
pub type Route = (RegionId, Option<ShardId>);

/// The sending half of a one-shot channel between cores.
pub struct Reply<T>(MailboxSender<T>);

impl<T: Send + 'static> Reply<T> {
    /// Sends the response, or drops it if the receiver is gone.
    pub fn send(self, response: T) {
        drop(self.0.try_send(response));
    }
}

/// The receiving half of a one-shot channel between cores.
pub struct ReplyReceiver<T>(MailboxReceiver<T>);

impl<T: Send + 'static> ReplyReceiver<T> {
    /// Waits for the response. Returns `None` if the sender was dropped.
    pub async fn wait(mut self) -> Option<T> {
        self.next().await
    }

    /// Like [`wait`](ReplyReceiver::wait), but borrows the receiver, so that a cancelled wait can be resumed.
    pub async fn next(&mut self) -> Option<T> {
        self.0.recv().await
    }
}

/// Creates a one-shot channel between cores.
pub fn reply<T: Send + 'static>() -> (Reply<T>, ReplyReceiver<T>) {
    let (sender, receiver) = executor::mailbox(1);
    (Reply(sender), ReplyReceiver(receiver))
}
