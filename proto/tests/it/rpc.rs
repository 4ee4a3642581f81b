//! Tests the generated traits, adapters and stubs over a loopback channel made of two bounded queues.

use bytes::Bytes;
use proto::health::{HealthCheckRequest, HealthCheckResponse};
use proto::kvrpcpb::{RawGetRequest, RawGetResponse};
use proto::pdpb::{self, GetMembersRequest, GetMembersResponse, Pd, PdClient, PdService, TsoRequest, TsoResponse};
use proto::rpc::{
    CallContext, Channel, Code, Inbound, LocalFuture, Outbound, RawInbound, RawOutbound, Service, Shape, Status,
    Streams,
};
use proto::{health, raft_serverpb, tikvpb};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

#[test]
fn unary_call_carries_its_context_and_returns_a_response() {
    struct Member;
    impl Pd for Member {
        async fn get_members(&self, cx: CallContext, request: GetMembersRequest) -> Result<GetMembersResponse, Status> {
            assert_eq!(cx.deadline, Some(base::Instant(7)));
            assert_eq!(cx.metadata.get_str("caller"), Some("test"));
            let cluster_id = request.header.ok_or_else(|| Status::invalid_argument("no header"))?.cluster_id;
            let header = Some(pdpb::ResponseHeader { cluster_id, error: None });
            Ok(GetMembersResponse { header, ..Default::default() })
        }
    }
    let client = PdClient::new(Loopback::new(PdService::new(Rc::new(Member))));
    let mut cx = CallContext::with_deadline(base::Instant(7));
    cx.metadata.push("Caller", "test");
    let header = Some(pdpb::RequestHeader { cluster_id: 42, ..Default::default() });
    let response = run(client.get_members(cx.clone(), &GetMembersRequest { header })).expect("the call succeeds");
    assert_eq!(response.header.map(|header| header.cluster_id), Some(42));

    let rejected = run(client.get_members(cx, &GetMembersRequest { header: None }));
    assert_eq!(rejected, Err(Status::invalid_argument("no header")));
}

#[test]
fn default_handlers_return_unimplemented() {
    struct Nothing;
    impl Pd for Nothing {}
    let service = PdService::new(Rc::new(Nothing));
    assert_eq!(service.name(), "pdpb.PD");
    assert_eq!(service.shape("GetMembers"), Some(Shape::Unary));
    assert_eq!(service.shape("Tso"), Some(Shape::Bidi));
    assert_eq!(service.shape("WatchGlobalConfig"), Some(Shape::ServerStream));
    assert_eq!(service.shape("get_members"), None);

    // A method without a handler, an unknown method, and a streaming method.
    for method in ["GetMembers", "Nonsense", "Tso"] {
        let status = run(service.unary(method, CallContext::default(), Bytes::new())).expect_err("no handler");
        assert_eq!(status.code, Code::Unimplemented);
        assert!(status.message.contains(method) && status.message.contains("pdpb.PD"), "{status}");
    }
    let client = PdClient::new(Loopback::new(service));
    let (_requests, mut responses) = run(client.tso(CallContext::default())).expect("the stream starts");
    assert_eq!(run(responses.next()).expect_err("no handler").code, Code::Unimplemented);
}

#[test]
fn garbage_is_internal_and_never_a_panic() {
    struct Nothing;
    impl Pd for Nothing {}
    let service = PdService::new(Rc::new(Nothing));
    // etcd's transactions nest: a level is `TxnRequest.success { request_txn { … } }`.
    let mut deep = Vec::new();
    for key in [0x22, 0x12].into_iter().cycle().take(1_000) {
        let mut outer = vec![key];
        prost::encoding::encode_varint(deep.len() as u64, &mut outer);
        outer.append(&mut deep);
        deep = outer;
    }
    assert_eq!(
        proto::rpc::decode::<proto::etcdserverpb::TxnRequest>(deep.into()).expect_err("too deep").code,
        Code::Internal
    );
    for garbage in [&[0xff; 32][..], &[0x0a, 0xff, 0xff, 0xff, 0xff, 0x7f], &[0x0a, 5, 1], &[0x08, 1], &[0x0c]] {
        let status =
            run(service.unary("GetMembers", CallContext::default(), Bytes::from_static(garbage))).expect_err("garbage");
        assert_eq!(status.code, Code::Internal, "{status}");
        assert!(status.message.starts_with("malformed message"), "{status}");
    }
    for seed in 0..5_000 {
        let prng = &mut base::Prng::new(seed);
        let mut bytes = vec![0; prng.below(100) as usize];
        prng.fill(&mut bytes);
        let _ = proto::rpc::decode::<proto::etcdserverpb::TxnRequest>(Bytes::from(bytes.clone()));
        let _ = proto::rpc::decode::<tikvpb::BatchCommandsRequest>(Bytes::from(bytes.clone()));
        let _ = proto::rpc::decode::<proto::raft_cmdpb::RaftCmdRequest>(Bytes::from(bytes));
    }
}

#[test]
fn a_bidi_stream_flows_both_ways_under_back_pressure() {
    struct Oracle;
    impl Pd for Oracle {
        async fn tso(
            &self,
            _: CallContext,
            mut request: Inbound<TsoRequest>,
            responses: Outbound<TsoResponse>,
        ) -> Result<(), Status> {
            while let Some(request) = request.next().await? {
                responses.send(&TsoResponse { count: request.count, ..Default::default() }).await?;
            }
            Err(Status::unavailable("no more"))
        }
    }
    let client = PdClient::new(Loopback::new(PdService::new(Rc::new(Oracle))));
    let (requests, mut responses) = run(client.tso(CallContext::default())).expect("the stream starts");
    let send = async {
        for count in 1..=100 {
            requests.send(&TsoRequest { count, ..Default::default() }).await?;
        }
        requests.close();
        Ok::<(), Status>(())
    };
    let receive = async {
        let mut seen = Vec::new();
        loop {
            match responses.next().await {
                Ok(Some(response)) => seen.push(response.count),
                Ok(None) => panic!("the stream must end with an error status"),
                Err(status) => return (seen, status),
            }
        }
    };
    let (sent, (seen, status)) = run(join(send, receive));
    assert_eq!(sent, Ok(()));
    assert_eq!(seen, (1..=100).collect::<Vec<_>>());
    assert_eq!(status, Status::unavailable("no more"));
}

#[test]
fn server_stream_sends_many_responses() {
    struct Healthy;
    impl health::Health for Healthy {
        async fn watch(
            &self,
            _: CallContext,
            request: HealthCheckRequest,
            responses: Outbound<HealthCheckResponse>,
        ) -> Result<(), Status> {
            assert_eq!(request.service, "tikvpb.Tikv");
            for status in [2, 1] {
                responses.clone().send(&HealthCheckResponse { status }).await?;
            }
            Ok(())
        }
    }
    let service = health::HealthService::new(Rc::new(Healthy));
    assert_eq!(service.name(), "grpc.health.v1.Health");
    let client = health::HealthClient::new(Rc::new(Loopback::new(service)) as Rc<dyn Channel>);
    let request = HealthCheckRequest { service: "tikvpb.Tikv".into() };
    let mut responses = run(client.watch(CallContext::default(), &request)).expect("the stream starts");
    for status in [2, 1] {
        assert_eq!(run(responses.next()), Ok(Some(HealthCheckResponse { status })));
    }
    assert_eq!(run(responses.next()), Ok(None));
}

#[test]
fn client_stream_gets_one_response() {
    struct Store(Cell<u64>);
    impl tikvpb::Tikv for Store {
        async fn raft(
            &self,
            _: CallContext,
            mut request: Inbound<raft_serverpb::RaftMessage>,
        ) -> Result<raft_serverpb::Done, Status> {
            while let Some(message) = request.next().await? {
                self.0.set(self.0.get() + message.region_id);
            }
            Ok(raft_serverpb::Done::default())
        }
        async fn raw_get(&self, _: CallContext, request: RawGetRequest) -> Result<RawGetResponse, Status> {
            Ok(RawGetResponse { value: request.key, ..Default::default() })
        }
    }
    let store = Rc::new(Store(Cell::new(0)));
    let client = tikvpb::TikvClient::new(Loopback::new(tikvpb::TikvService::new(Rc::clone(&store))));
    let (messages, response) = run(client.raft(CallContext::default())).expect("the stream starts");
    let send = async {
        for region_id in 1..=10 {
            messages.send(&raft_serverpb::RaftMessage { region_id, ..Default::default() }).await.expect("sent");
        }
        messages.close();
    };
    let ((), done) = run(join(send, response.one()));
    assert_eq!(done, Ok(raft_serverpb::Done::default()));
    assert_eq!(store.0.get(), 55);

    let request = RawGetRequest { key: Bytes::from_static(b"k"), ..Default::default() };
    let response = run(client.raw_get(CallContext::default(), &request)).expect("the call succeeds");
    assert_eq!(response.value, "k");
}

#[test]
fn a_stream_that_ends_without_its_message_is_internal() {
    struct Healthy;
    impl health::Health for Healthy {}
    let service = health::HealthService::new(Rc::new(Healthy));
    let empty = Pipe::default();
    empty.finish(Ok(()));
    let status = run(service.stream("Watch", CallContext::default(), Box::new(empty.clone()), Rc::new(empty)));
    assert_eq!(status.expect_err("there was no request").code, Code::Internal);
}

#[test]
fn bytes_fields_share_the_messages_memory() {
    let request = RawGetRequest { key: Bytes::from(vec![b'k'; 100]), ..Default::default() };
    let encoded = proto::rpc::encode(&request);
    let decoded: RawGetRequest = proto::rpc::decode(encoded.clone()).expect("decodes");
    assert!(encoded.as_ptr_range().contains(&decoded.key.as_ptr()));
}

/// A channel that dispatches each call to a service in the same task.
struct Loopback {
    service: Rc<dyn Service>,
}

impl Loopback {
    fn new(service: impl Service) -> Loopback {
        Loopback { service: Rc::new(service) }
    }

    /// Returns the method of a path such as `/pdpb.PD/Tso`, and checks the service name.
    fn method(&self, path: &'static str) -> &'static str {
        let (service, method) = path[1..].split_once('/').expect("a path has two parts");
        assert_eq!(service, self.service.name());
        assert!(self.service.shape(method).is_some(), "the service must have the method");
        method
    }
}

impl Channel for Loopback {
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        self.service.unary(self.method(path), cx, request)
    }

    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>> {
        let (requests, responses) = (Pipe::default(), Pipe::default());
        let call = self.service.stream(self.method(path), cx, Box::new(requests.clone()), Rc::new(responses.clone()));
        let inbound = DrivingInbound { call: Some(call), responses };
        let streams: Streams = (Box::new(inbound), Rc::new(requests));
        Box::pin(std::future::ready(Ok(streams)))
    }
}

/// A queue of at most two messages, and the stream's final status.
#[derive(Clone, Default)]
struct Pipe {
    queue: Rc<RefCell<VecDeque<Bytes>>>,
    end: Rc<RefCell<Option<Result<(), Status>>>>,
}

impl Pipe {
    fn finish(&self, result: Result<(), Status>) {
        self.end.borrow_mut().get_or_insert(result);
    }
}

impl RawInbound for Pipe {
    fn poll_message(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(message) = self.queue.borrow_mut().pop_front() {
            return Poll::Ready(Some(Ok(message)));
        }
        match &mut *self.end.borrow_mut() {
            None => Poll::Pending,
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
        }
    }
}

impl RawOutbound for Pipe {
    fn poll_send(&self, _: &mut Context<'_>, message: &mut Option<Bytes>) -> Poll<Result<(), Status>> {
        let mut queue = self.queue.borrow_mut();
        if self.end.borrow().is_some() {
            return Poll::Ready(Err(Status::cancelled("closed")));
        }
        if queue.len() == 2 {
            return Poll::Pending;
        }
        queue.extend(message.take());
        Poll::Ready(Ok(()))
    }

    fn close(&self) {
        self.finish(Ok(()));
    }
}

#[test]
fn parts_are_joined_by_default_and_survive_backpressure() {
    let (pipe, cx) = (Pipe::default(), &mut Context::from_waker(std::task::Waker::noop()));
    let mut messages =
        [vec!["a"], vec!["b", "", "c"], vec!["d", "e"]].map(|parts| parts.into_iter().map(Bytes::from).collect());
    let sent = messages.each_mut().map(|parts| pipe.poll_send_parts(cx, parts).is_ready());
    assert_eq!((sent, pipe.queue.take()), ([true, true, false], ["a", "bc"].map(Bytes::from).into()));
    assert_eq!(pipe.poll_send_parts(cx, &mut messages[2]), Poll::Ready(Ok(())));
    assert_eq!(pipe.queue.take(), ["de"]);
    assert!(messages.iter().all(Vec::is_empty));
}

/// The client's inbound half, which drives the server's handler whenever it is polled.
struct DrivingInbound {
    call: Option<LocalFuture<Result<(), Status>>>,
    responses: Pipe,
}

impl RawInbound for DrivingInbound {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(call) = &mut self.call
            && let Poll::Ready(result) = call.as_mut().poll(cx)
        {
            self.responses.finish(result);
            self.call = None;
        }
        self.responses.poll_message(cx)
    }
}

/// Polls both futures until both are done.
async fn join<A: Future, B: Future>(a: A, b: B) -> (A::Output, B::Output) {
    let (mut a, mut b) = (pin!(a), pin!(b));
    let (mut a_output, mut b_output) = (None, None);
    std::future::poll_fn(move |cx| {
        if a_output.is_none()
            && let Poll::Ready(output) = a.as_mut().poll(cx)
        {
            a_output = Some(output);
        }
        if b_output.is_none()
            && let Poll::Ready(output) = b.as_mut().poll(cx)
        {
            b_output = Some(output);
        }
        match (a_output.take(), b_output.take()) {
            (Some(a), Some(b)) => Poll::Ready((a, b)),
            (a, b) => {
                (a_output, b_output) = (a, b);
                Poll::Pending
            }
        }
    })
    .await
}

/// Busy-polls a future a bounded number of times, because the queues do not use wakers.
fn run<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..10_000 {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
    }
    panic!("the future did not complete");
}
