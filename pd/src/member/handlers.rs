//! The handlers of `memberpb.Members`, which members call on each other.

use super::Member;
use super::conf_change::from_wire;
use super::raft_client::REMOVED;
use bytes::{Bytes, BytesMut};
use net::HttpRequest;
use pd_core::raft::{Membership, Snapshot};
use prost::Message as _;
use proto::memberpb::{
    ForwardedHttpRequest, ForwardedHttpResponse, MemberRequest, MemberResponse, Members, MembersService, RaftBatch,
    RaftResponse, SnapshotChunk, SnapshotResponse,
};
use proto::rpc::{self, CallContext, Inbound, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use raftstore::LogPosition;
use raftstore::eraftpb::Message;
use std::mem::DropGuard;
use std::rc::Rc;

/// The maximum snapshot size. The state is held in memory, so real snapshots are far smaller.
const SNAPSHOT_BYTES_MAX: u64 = 64 << 30;

/// A larger response to a forwarded REST request is encoded on the blocking pool.
const BODY_ON_CORE_BYTES_MAX: usize = 256 << 10;

/// The largest body that fits in a message to another member.
const BODY_BYTES_MAX: usize = (256 << 20) - 1024;

/// The generated service, except that it would encode every REST response on the core.
pub(super) struct MemberService {
    handler: Rc<MembersHandler>,
    generated: MembersService<MembersHandler>,
}

impl MemberService {
    pub(super) fn new(member: Rc<Member>) -> MemberService {
        let handler = Rc::new(MembersHandler(member));
        MemberService { generated: MembersService::new(Rc::clone(&handler)), handler }
    }
}

impl Service for MemberService {
    fn name(&self) -> &'static str {
        self.generated.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.generated.shape(method)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        if method != "Http" {
            return self.generated.unary(method, cx, request);
        }
        let handler = Rc::clone(&self.handler);
        Box::pin(async move {
            let response = handler.http(cx, rpc::decode(request)?).await?;
            if response.body.len() > BODY_BYTES_MAX {
                return Err(Status::resource_exhausted("the response exceeds 256 MiB; send the request to the leader"));
            }
            Ok(crate::slices::encode(response.body.len() > BODY_ON_CORE_BYTES_MAX, response).await)
        })
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        self.generated.stream(method, cx, inbound, outbound)
    }
}

struct MembersHandler(Rc<Member>);

impl MembersHandler {
    /// Checks the group id, not the membership: a new member may send messages before this one applies its addition.
    fn check(&self, group: u64, from: u64, to: u64) -> Result<(), Status> {
        let own = self.0.group();
        if group != own.id || to != own.own_id || from == to {
            return Err(Status::failed_precondition("the sender or recipient is not a member of this PD group"));
        }
        if self.0.node.borrow().has_removed(from) {
            return Err(Status::failed_precondition(REMOVED));
        }
        Ok(())
    }

    async fn receive_messages(
        &self,
        mut request: Inbound<RaftBatch>,
        from: &mut Option<u64>,
    ) -> Result<RaftResponse, Status> {
        while let Some(batch) = request.next().await? {
            self.check(batch.group, batch.from, batch.to)?;
            *from = Some(batch.from);
            for message in batch.messages {
                let bytes = message.len();
                let message = Message::decode(message)
                    .map_err(|error| Status::invalid_argument(format!("failed to decode a Raft message: {error}")))?;
                if message.from != batch.from {
                    return Err(Status::invalid_argument("the Raft message's sender differs from the batch's"));
                }
                self.0.enqueue_message(message, bytes);
            }
        }
        Ok(RaftResponse {})
    }
}

impl Members for MembersHandler {
    async fn raft(&self, _cx: CallContext, request: Inbound<RaftBatch>) -> Result<RaftResponse, Status> {
        // A dead process closes its connections at once, so when the stream ends or is cancelled, this member stops
        // referring clients to the sender.
        let mut sender = DropGuard::new(None, |sender| {
            if let Some(sender) = sender {
                self.0.node.borrow_mut().connection_closed(sender);
            }
        });
        self.receive_messages(request, &mut sender).await
    }

    async fn snapshot(
        &self,
        _cx: CallContext,
        mut request: Inbound<SnapshotChunk>,
    ) -> Result<SnapshotResponse, Status> {
        let first = request.next().await?.unwrap_or_default();
        let head = first.head.ok_or_else(|| Status::invalid_argument("the snapshot has no header"))?;
        self.check(head.group, head.from, head.to)?;
        if head.length > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted("the snapshot is too large"));
        }
        let members = head.members.iter().map(from_wire).collect::<Option<Vec<_>>>();
        let members = members.ok_or_else(|| Status::invalid_argument("the snapshot has an unknown member role"))?;
        let membership = Membership::new(head.group, members, head.removed);
        let mut data = BytesMut::from(&first.data[..]);
        while let Some(chunk) = request.next().await? {
            if (data.len() + chunk.data.len()) as u64 > head.length {
                return Err(Status::invalid_argument("the snapshot is longer than its header states"));
            }
            data.extend_from_slice(&chunk.data);
        }
        let data = data.freeze();
        if data.len() as u64 != head.length || crc32c::crc32c(&data) != head.crc32c {
            return Err(Status::invalid_argument("the snapshot's length or checksum does not match its header"));
        }
        let position = LogPosition { index: head.index, term: head.log_term };
        self.0.enqueue_snapshot(Snapshot { from: head.from, term: head.term, position, membership, data });
        Ok(SnapshotResponse {})
    }

    async fn change(&self, _cx: CallContext, call: MemberRequest) -> Result<MemberResponse, Status> {
        self.0.change_members(call).await
    }

    async fn http(&self, cx: CallContext, call: ForwardedHttpRequest) -> Result<ForwardedHttpResponse, Status> {
        if call.group != self.0.group().id {
            return Err(Status::failed_precondition("the sender is not a member of this PD group"));
        }
        let request = HttpRequest {
            method: call.method,
            path: call.path,
            query: call.query,
            headers: Vec::new(),
            body: call.body,
            peer: cx.peer,
            caller: net::Caller::of(&cx),
            departure: net::Departure::default(),
        };
        // The sender's policy may be older, or its authorization off.
        let handler =
            net::guarded_http(auth::table::Port::Pd, Rc::new(super::http::ForwardedHandler(Rc::clone(&self.0))));
        let response = handler.handle(request).await;
        Ok(ForwardedHttpResponse {
            status: response.status.into(),
            content_type: response.content_type,
            body: response.body,
            warnings: response.warnings,
        })
    }
}
