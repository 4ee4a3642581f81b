//! The gRPC client: a channel that connects lazily and reconnects after failures.

mod connect;
mod driver;
mod request;
mod stream;
mod transport;

pub use transport::Transport;

use crate::config::ChannelConfig;
use crate::grpc::status;
use crate::memory::{ConnectionMemory, OutMessage};
use crate::metrics::{NetMetrics, add, sub};
use bytes::Bytes;
use connect::{ConnectionState, Target};
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use proto::rpc::{self, CallContext, LocalFuture, Status, Streams};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use stream::{ClientReader, ClientWriter};

/// A gRPC channel to one server over one HTTP/2 connection. It connects at the first call, and reconnects after a
/// failure. Clones are cheap and share the connection, which closes when the last clone and the last call are dropped.
///
/// A call waits while the channel connects. After a failed attempt, calls fail immediately with UNAVAILABLE until the
/// backoff expires. The channel never sends a call twice.
#[derive(Clone)]
pub struct Channel(Rc<Inner>);

struct Inner {
    target: Result<Target, Status>,
    config: ChannelConfig,
    connection: RefCell<ConnectionState>,
    metrics: Rc<NetMetrics>,
}

/// A call's handle to an established connection.
#[derive(Clone)]
struct ConnectionHandle {
    send: SendRequest<OutMessage>,
    memory: Rc<ConnectionMemory>,
    /// The number of calls in progress. The driver sends keepalive pings only while there are any.
    open_calls: Rc<Cell<u64>>,
    id: u64,
}

/// A call whose request headers are queued for sending.
struct StartedCall {
    response: ResponseFuture,
    send: SendStream<OutMessage>,
    connection: ConnectionHandle,
    open: OpenCall,
}

impl Channel {
    /// Creates a channel to `address`, which is `host:port`, `http://host:port` or `https://host:port`. Only
    /// [`ChannelConfig::tls`] selects TLS. The channel does not connect before the first call.
    pub fn new(address: String, config: ChannelConfig) -> Channel {
        Channel::with_metrics(address, config, Rc::default())
    }

    /// Creates a channel that records into `metrics`, which other channels on the core may share.
    pub fn with_metrics(address: String, config: ChannelConfig, metrics: Rc<NetMetrics>) -> Channel {
        let target = Target::parse(&address, config.tls.is_some());
        Channel(Rc::new(Inner { target, config, connection: RefCell::default(), metrics }))
    }

    /// Returns the channel's metrics.
    pub fn metrics(&self) -> &Rc<NetMetrics> {
        &self.0.metrics
    }

    /// Returns whether the channel has a connection.
    pub fn is_connected(&self) -> bool {
        self.0.connection.borrow().is_up()
    }

    async fn start_call(&self, path: &'static str, cx: &CallContext) -> Result<StartedCall, Status> {
        let target = self.0.target.as_ref().map_err(Clone::clone)?;
        let mut connection = self.connected().await?;
        if poll_fn(|cx| connection.send.poll_ready(cx)).await.is_err() {
            // The connection broke while idle. Nothing was sent yet, so retry once on a new connection.
            self.0.connection.borrow_mut().mark_broken(connection.id);
            connection = self.connected().await?;
            poll_fn(|cx| connection.send.poll_ready(cx)).await.map_err(|error| status::from_h2(&error))?;
        }
        let request = request::head(target, path, cx, &self.0.config.metadata)?;
        let (response, send) = connection
            .send
            .send_request(request, false)
            .map_err(|error| Status::unavailable(format!("HTTP/2: {error}")))?;
        add(&self.0.metrics.requests_total, 1);
        let open = OpenCall::new(&connection.open_calls, &self.0.metrics);
        Ok(StartedCall { response, send, connection, open })
    }

    async fn call(self, path: &'static str, cx: CallContext, request: Bytes) -> Result<Bytes, Status> {
        let mut started = self.start_call(path, &cx).await?;
        let memory = &started.connection.memory;
        poll_fn(|cx| {
            if memory.has_outbound_quota() || memory.is_closed() {
                return Poll::Ready(());
            }
            memory.wait_for_outbound_quota(cx.waker());
            Poll::Pending
        })
        .await;
        let message = OutMessage::new(memory, None, false, request);
        // If the server has already finished the call, its response carries the reason.
        drop(started.send.send_data(message, true));
        let mut reader = ClientReader::new(started.response, self.0.config.message_bytes_max, None);
        let message = poll_fn(|cx| reader.poll_next(cx)).await?;
        let message = message.ok_or_else(|| Status::internal("the server returned OK without a response message"))?;
        match poll_fn(|cx| reader.poll_next(cx)).await? {
            None => Ok(message),
            Some(_) => Err(Status::internal("more than one response message for a unary call")),
        }
    }
}

impl rpc::Channel for Channel {
    fn unary(&self, path: &'static str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let channel = self.clone();
        Box::pin(async move {
            let metrics = Rc::clone(&channel.0.metrics);
            let result = match cx.deadline {
                None => channel.call(path, cx, request).await,
                Some(deadline) => with_deadline(deadline, channel.call(path, cx, request)).await,
            };
            if result.is_err() {
                add(&metrics.errors_total, 1);
            }
            result
        })
    }

    fn stream(&self, path: &'static str, cx: CallContext) -> LocalFuture<Result<Streams, Status>> {
        let channel = self.clone();
        Box::pin(async move {
            let deadline = cx.deadline;
            let start = channel.start_call(path, &cx);
            let started = match deadline {
                None => start.await?,
                Some(deadline) => with_deadline(deadline, start).await?,
            };
            let config = &channel.0.config;
            let writer = ClientWriter::new(started.send, &started.connection.memory, config.stream_outbound_bytes);
            let writer = Rc::new(writer);
            let mut reader = ClientReader::new(started.response, config.message_bytes_max, deadline);
            reader.attach(&writer, started.open);
            Ok((Box::new(reader) as Box<dyn rpc::RawInbound>, writer as Rc<dyn rpc::RawOutbound>))
        })
    }
}

/// Runs `call` until `deadline`. A call that times out is dropped, which resets its stream.
async fn with_deadline<T>(deadline: base::Instant, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let mut call = pin!(call);
    let mut timer = pin!(executor::sleep_until(deadline));
    poll_fn(|cx| {
        if let Poll::Ready(result) = call.as_mut().poll(cx) {
            return Poll::Ready(result);
        }
        timer.as_mut().poll(cx).map(|()| Err(deadline_exceeded()))
    })
    .await
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("deadline exceeded while waiting for the response")
}

/// Counts a call as open until it is dropped.
pub(super) struct OpenCall {
    open: Rc<Cell<u64>>,
    metrics: Rc<NetMetrics>,
}

impl OpenCall {
    fn new(open: &Rc<Cell<u64>>, metrics: &Rc<NetMetrics>) -> OpenCall {
        add(open, 1);
        add(&metrics.streams, 1);
        OpenCall { open: Rc::clone(open), metrics: Rc::clone(metrics) }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        sub(&self.open, 1);
        sub(&self.metrics.streams, 1);
    }
}
