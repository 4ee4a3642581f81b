//! Tests of plain HTTP requests over HTTP/2.

use crate::common::client::block_on;
use crate::common::{TestServer, io_backends};
use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use http::{Request, Response};
use net::ServerConfig;
use std::time::Duration;

type Headers<'a> = &'a [(&'a str, &'a str)];

struct Client(SendRequest<Bytes>);

impl Client {
    /// Sends a request's head, and leaves its body open unless `is_complete`.
    async fn start(&self, line: &str, headers: Headers<'_>, is_complete: bool) -> (ResponseFuture, SendStream<Bytes>) {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder().method(method).uri(format!("http://test{path}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let mut sender = self.0.clone().ready().await.expect("an open connection");
        sender.send_request(request.body(()).expect("a request"), is_complete).expect("a stream")
    }

    async fn send(&self, line: &str, headers: Headers<'_>, body: &str) -> Response<String> {
        let (response, mut stream) = self.start(line, headers, body.is_empty()).await;
        if !body.is_empty() {
            // The server may have rejected the request already.
            let _ = stream.send_data(Bytes::from(body.to_owned()), true);
        }
        receive(response).await
    }
}

async fn receive(response: ResponseFuture) -> Response<String> {
    let (head, mut stream) = response.await.expect("a response").into_parts();
    let mut body = Vec::new();
    while !stream.is_end_stream()
        && let Some(data) = stream.data().await
    {
        let data = data.expect("the whole body");
        let _ = stream.flow_control().release_capacity(data.len());
        body.extend_from_slice(&data);
    }
    Response::from_parts(head, String::from_utf8(body).expect("text"))
}

/// Runs `test` with one connection on each I/O backend, and checks that nothing has leaked.
fn on_each(config: ServerConfig, test: impl AsyncFn(&TestServer, &Client)) {
    for io in io_backends() {
        let server = TestServer::start(io, config.clone());
        block_on(async {
            let socket = tokio::net::TcpStream::connect(server.address).await.expect("the server accepts");
            let (sender, connection) = h2::client::handshake(socket).await.expect("a handshake");
            tokio::spawn(connection);
            let client = Client(sender);
            tokio::time::timeout(Duration::from_secs(60), test(&server, &client)).await.expect("the test ends");
        });
        for gauge in ["connections", "streams", "inbound_bytes", "outbound_bytes"] {
            server.wait_for(gauge, |value| value == 0);
        }
    }
}

#[test]
fn requests_reach_the_handler() {
    let config = ServerConfig { stream_window_bytes: 1 << 16, ..ServerConfig::default() };
    on_each(config, async |server, client| {
        let large = "x".repeat(1 << 20);
        let cases: [(&str, Headers<'_>, &str, &str); 5] = [
            ("GET /metrics?a=b", &[], "", "GET /metrics \"a=b\" "),
            ("DELETE /store/1", &[], "", "DELETE /store/1 \"\" "),
            ("POST /config", &[("content-length", "2")], "{}", "POST /config \"\" "),
            ("POST /config", &[("expect", "100-continue")], "{}", "POST /config \"\" "),
            ("PUT /large", &[], &large, "PUT /large \"\" "),
        ];
        for (line, headers, body, echo) in cases {
            let response = client.send(line, headers, body).await;
            assert_eq!(response.status(), 200, "{line}");
            assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
            assert!(*response.body() == format!("{echo}{body}"), "{line}");
        }
        let head = client.send("HEAD /", &[], "").await;
        assert!(head.headers()["content-length"] == "9" && head.body().is_empty(), "{head:?}");
        assert_eq!((server.metric("http2_requests_total"), server.metric("requests_total")), (6, 0));
    });
}

#[test]
fn the_limits_of_http1_apply_and_leave_the_connection_usable() {
    let config = ServerConfig { http1_body_bytes_max: 1000, core_inbound_bytes: 30_000, ..ServerConfig::default() };
    on_each(config, async |server, client| {
        let (long_path, body) = (format!("GET /{}", "x".repeat(20_000)), "x".repeat(1001));
        let cases: [(&str, Headers<'_>, &str, u16); 5] = [
            (&long_path, &[], "", 431),
            ("GET /", &[("a", "b"); 101], "", 431),
            ("POST /", &[("content-length", "1001")], &body, 413),
            ("POST /", &[], &body, 413),
            ("POST /", &[], &body[1..], 200),
        ];
        for (index, (line, headers, body, status)) in cases.into_iter().enumerate() {
            assert_eq!(client.send(line, headers, body).await.status(), status, "case {index}");
        }
        assert_eq!(server.metric("http2_requests_total"), 1);
        let mut unfinished = Vec::new();
        for _ in 0..30 {
            unfinished.push(client.start("POST /", &[], false).await);
        }
        assert_eq!(client.send("POST /", &[], "x").await.status(), 503, "over the memory quota");
    });
}

#[test]
fn an_unfinished_body_times_out() {
    let config = ServerConfig { half_sent_timeout: Duration::from_millis(500), ..ServerConfig::default() };
    on_each(config, async |_, client| {
        let (response, _open) = client.start("POST /", &[], false).await;
        assert_eq!(receive(response).await.status(), 408);
    });
}

#[test]
fn requests_wait_for_outbound_quota() {
    let config = ServerConfig { core_outbound_bytes: 1000, ..ServerConfig::default() };
    on_each(config, async |_, client| {
        let (body, mut readers) = (Bytes::from("x".repeat(100_000)), Vec::new());
        for _ in 0..20 {
            let (response, mut stream) = client.start("POST /", &[], false).await;
            stream.send_data(body.clone(), true).expect("an open stream");
            readers.push(tokio::spawn(receive(response)));
        }
        for reader in readers {
            assert_eq!(reader.await.expect("a response").body().len(), "POST / \"\" ".len() + body.len());
        }
    });
}

#[test]
fn a_connection_runs_a_bounded_number_of_handlers() {
    let config = ServerConfig { calls_max: 20, ..ServerConfig::default() };
    on_each(config, async |server, client| {
        let mut hanging = Vec::new();
        for _ in 0..20 {
            hanging.push(client.start("GET /hang", &[], true).await);
        }
        assert_eq!(client.send("GET /", &[], "").await.status(), 503, "over `calls_max`");
        assert_eq!(server.metric("http2_requests_total"), 8);
        drop(hanging);
        server.wait_for("cancelled_total", |count| count == 12);
        assert_eq!(server.metric("streams"), 8, "a reset does not cancel a running handler");
    });
}

#[test]
fn a_handler_that_asks_learns_of_a_reset() {
    on_each(ServerConfig::default(), async |server, client| {
        let waiting = client.start("GET /departure", &[], true).await;
        assert_eq!(client.send("GET /", &[], "").await.status(), 200);
        server.wait_for("http2_requests_total", |count| count == 2);
        server.wait_for("streams", |count| count == 1);
        drop(waiting);
        assert_eq!(client.send("GET /", &[], "").await.status(), 200);
        server.wait_for("streams", |count| count == 0);
    });
}
