//! A test server on its own thread, and the test service.

pub(crate) mod certificates;
pub(crate) mod client;
mod log;

use bytes::Bytes;
use executor::{Class, IoChoice, MailboxSender};
use log::Log;
use net::{Health, HttpHandler, HttpRequest, HttpResponse, NetMetrics, Router, Server, ServerConfig};
use proto::rpc::{CallContext, Code, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// Returns the I/O backends that this machine supports.
pub(crate) fn io_backends() -> Vec<IoChoice> {
    let mut backends = vec![IoChoice::Epoll];
    match executor::preflight(IoChoice::Uring, None) {
        Ok(_) => backends.extend([IoChoice::Uring, IoChoice::UringBasic, IoChoice::Glommio]),
        Err(error) => test_support::skip(error),
    }
    backends
}

/// Counters of handler activity.
#[derive(Debug, Default)]
pub(crate) struct HandlerCounts {
    /// Handlers that started.
    pub started: AtomicU64,
    /// Handlers that were dropped before they finished.
    pub dropped: AtomicU64,
    /// Handlers that have finished or were dropped.
    pub ended: AtomicU64,
}

impl HandlerCounts {
    pub(crate) fn started(&self) -> u64 {
        self.started.load(Ordering::SeqCst)
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::SeqCst)
    }
}

/// Service `test.Test`. A call's metadata holds the method's parameters, such as `millis` for `Sleep`.
pub(crate) struct TestService {
    pub handlers: Arc<HandlerCounts>,
}

/// Counts a handler as dropped unless `is_done` is set.
struct Guard {
    handlers: Arc<HandlerCounts>,
    is_done: Cell<bool>,
}

impl Guard {
    fn new(handlers: &Arc<HandlerCounts>) -> Guard {
        handlers.started.fetch_add(1, Ordering::SeqCst);
        Guard { handlers: Arc::clone(handlers), is_done: Cell::new(false) }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.handlers.ended.fetch_add(1, Ordering::SeqCst);
        if !self.is_done.get() {
            self.handlers.dropped.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn number(cx: &CallContext, name: &str) -> u64 {
    cx.metadata.get_str(name).and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Service for TestService {
    fn name(&self) -> &'static str {
        "test.Test"
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        match method {
            "Echo" | "Fail" | "Sleep" | "Describe" | "Large" => Some(Shape::Unary),
            "Count" | "Context" => Some(Shape::ServerStream),
            "Sum" => Some(Shape::ClientStream),
            "Bidi" | "Ignore" | "EchoInParts" => Some(Shape::Bidi),
            _ => None,
        }
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let guard = Guard::new(&self.handlers);
        let method = method.to_owned();
        Box::pin(async move {
            let result = match method.as_str() {
                "Echo" => Ok(request),
                "Fail" => {
                    let code = Code::from_number(number(&cx, "code") as u32);
                    Err(Status::new(code, cx.metadata.get_str("message").unwrap_or_default()))
                }
                "Sleep" => {
                    executor::sleep(Duration::from_millis(number(&cx, "millis"))).await;
                    Ok(request)
                }
                "Describe" => {
                    let mut lines: Vec<String> =
                        cx.metadata.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
                    lines.sort();
                    lines.push(format!("peer={}", cx.peer.is_some()));
                    lines.push(format!("deadline={}", cx.deadline.is_some()));
                    Ok(Bytes::from(lines.join("\n")))
                }
                "Large" => Ok(Bytes::from(vec![7; number(&cx, "bytes") as usize])),
                _ => Err(Status::no_method("test.Test", &method)),
            };
            guard.is_done.set(true);
            result
        })
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        mut inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        let guard = Guard::new(&self.handlers);
        let method = method.to_owned();
        if self.shape(&method).is_none() {
            return refuse(Status::no_method("test.Test", &method));
        }
        Box::pin(async move {
            match method.as_str() {
                "Count" => {
                    let _ = poll_fn(|cx| inbound.poll_message(cx)).await.transpose()?;
                    let size = number(&cx, "bytes") as usize;
                    for i in 0..number(&cx, "messages") {
                        send(&outbound, Bytes::from(vec![i as u8; size])).await?;
                    }
                }
                "Context" => {
                    send(&outbound, Bytes::from(format!("deadline={}", cx.deadline.is_some()))).await?;
                }
                "Sum" => {
                    let mut sum = 0u64;
                    while let Some(message) = poll_fn(|cx| inbound.poll_message(cx)).await.transpose()? {
                        sum += message.len() as u64;
                    }
                    send(&outbound, Bytes::from(sum.to_string())).await?;
                }
                "EchoInParts" => {
                    while let Some(message) = poll_fn(|cx| inbound.poll_message(cx)).await.transpose()? {
                        let (first, last) = (message.len() / 100, message.len() - message.len() / 3);
                        let mut parts = vec![message.slice(..first), message.slice(first..last), message.slice(last..)];
                        poll_fn(|cx| outbound.poll_send_parts(cx, &mut parts)).await?;
                    }
                }
                "Ignore" => std::future::pending::<()>().await,
                _ => {
                    let end = number(&cx, "end-after");
                    let mut count = 0;
                    while let Some(message) = poll_fn(|cx| inbound.poll_message(cx)).await.transpose()? {
                        send(&outbound, message).await?;
                        count += 1;
                        if count == end {
                            guard.is_done.set(true);
                            return Err(Status::aborted("enough"));
                        }
                    }
                }
            }
            guard.is_done.set(true);
            Ok(())
        })
    }
}

async fn send(outbound: &Rc<dyn RawOutbound>, message: Bytes) -> Result<(), Status> {
    let mut message = Some(message);
    poll_fn(|cx| outbound.poll_send(cx, &mut message)).await
}

/// Echoes the method, path, query and body of an HTTP request. Never responds to the path `/hang`, and to
/// `/departure` only once the client has left.
struct EchoHttp;

impl HttpHandler for EchoHttp {
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse> {
        if request.path == "/hang" {
            return Box::pin(std::future::pending());
        }
        if request.path == "/departure" {
            return Box::pin(async move {
                request.departure.wait().await;
                HttpResponse::text(200, "")
            });
        }
        let text = format!(
            "{} {} {:?} {}",
            request.method,
            request.path,
            request.query,
            String::from_utf8_lossy(&request.body)
        );
        Box::pin(std::future::ready(HttpResponse::text(200, text)))
    }
}

enum Control {
    Metrics(Sender<Vec<(&'static str, u64)>>),
    Drain,
    GracefulStop(Duration, Sender<u64>),
    Exit,
}

/// A server on its own thread. It stops when this handle is dropped.
pub(crate) struct TestServer {
    pub address: SocketAddr,
    pub handlers: Arc<HandlerCounts>,
    pub log: Log,
    control: MailboxSender<Control>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl TestServer {
    pub(crate) fn start(io: IoChoice, config: ServerConfig) -> TestServer {
        let handlers = Arc::new(HandlerCounts::default());
        let for_server = Arc::clone(&handlers);
        let log = Log::default();
        let for_thread = log.clone();
        let (control, mut commands) = executor::mailbox(16);
        let (bound, address) = channel();
        let thread = std::thread::spawn(move || {
            executor::run_one(io, move || async move {
                let _recorded = for_thread.record();
                let any = "127.0.0.1:0".parse().expect("an address");
                let listener = executor::net::TcpListener::bind(any).await.expect("a free port");
                bound.send(listener.local_addr().expect("bound")).expect("the test waits");
                let metrics: Rc<NetMetrics> = Rc::default();
                let server = server(for_server, config, Rc::clone(&metrics));
                let accepting = server.clone();
                executor::spawn_local(Class::Foreground, async move {
                    loop {
                        if let Ok((stream, _)) = listener.accept().await {
                            let server = accepting.clone();
                            executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
                        }
                    }
                });
                while let Some(command) = commands.recv().await {
                    match command {
                        Control::Metrics(reply) => drop(reply.send(snapshot(&metrics))),
                        Control::Drain => server.drain(),
                        Control::GracefulStop(limit, reply) => {
                            let server = server.clone();
                            executor::spawn_local(Class::Foreground, async move {
                                // The test may have dropped the receiver.
                                let _ = reply.send(server.stop(limit).await);
                            });
                        }
                        Control::Exit => break,
                    }
                }
            });
        });
        let address = address.recv().expect("the server starts");
        TestServer { address, handlers, log, control, thread: Some(thread) }
    }

    /// Returns the value of a counter or gauge.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let (send, receive) = channel();
        let sent = self.control.try_send(Control::Metrics(send));
        assert!(sent.is_ok(), "the server runs");
        let all = receive.recv().expect("the server replies");
        all.iter().find(|(other, _)| *other == name).expect("a metric").1
    }

    /// Waits up to thirty seconds for a counter or gauge to satisfy `is_good`.
    pub(crate) fn wait_for(&self, name: &str, is_good: impl Fn(u64) -> bool) -> u64 {
        for _ in 0..3000 {
            let value = self.metric(name);
            if is_good(value) {
                return value;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("{name} stays at {}", self.metric(name));
    }

    /// Starts a graceful stop. The receiver yields the number of connections aborted at `limit`.
    pub(crate) fn stop(&self, limit: Duration) -> Receiver<u64> {
        let (send, receive) = channel();
        assert!(self.control.try_send(Control::GracefulStop(limit, send)).is_ok());
        receive
    }

    pub(crate) fn drain(&self) {
        assert!(self.control.try_send(Control::Drain).is_ok());
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        drop(self.control.try_send(Control::Exit));
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
            && !std::thread::panicking()
        {
            panic!("the server panicked");
        }
    }
}

/// Creates the server that the tests use.
pub(crate) fn server(handlers: Arc<HandlerCounts>, config: ServerConfig, metrics: Rc<NetMetrics>) -> Server {
    let health = Health::new();
    let router =
        Router::new().add(Rc::new(TestService { handlers })).add(Rc::new(net::echo::Echo)).add(health.service());
    Server::new(Rc::new(router), Some(Rc::new(EchoHttp)), config, metrics)
}

fn snapshot(metrics: &NetMetrics) -> Vec<(&'static str, u64)> {
    vec![
        ("connections_total", metrics.connections_total.get()),
        ("connections", metrics.connections.get()),
        ("connections_refused_total", metrics.connections_refused_total.get()),
        ("tls_handshakes_total", metrics.tls_handshakes_total.get()),
        ("tls_refused_total", metrics.tls_refused_total.get()),
        ("streams", metrics.streams.get()),
        ("requests_total", metrics.requests_total.get()),
        ("errors_total", metrics.errors_total.get()),
        ("cancelled_total", metrics.cancelled_total.get()),
        ("deadlines_total", metrics.deadlines_total.get()),
        ("refused_total", metrics.refused_total.get()),
        ("http1_requests_total", metrics.http1_requests_total.get()),
        ("http2_requests_total", metrics.http2_requests_total.get()),
        ("socket_reads_total", metrics.socket_reads_total.get()),
        ("socket_writes_total", metrics.socket_writes_total.get()),
        ("received_bytes_total", metrics.received_bytes_total.get()),
        ("sent_bytes_total", metrics.sent_bytes_total.get()),
        ("floods_total", metrics.floods_total.get()),
        ("stalled_total", metrics.stalled_total.get()),
        ("inbound_bytes", metrics.inbound_bytes.get()),
        ("outbound_bytes", metrics.outbound_bytes.get()),
    ]
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    let pages: u64 = statm.split(' ').nth(1).and_then(|text| text.parse().ok()).expect("a number");
    pages * 4096
}
