//! A minimal gRPC client on `h2`. It shares only the protobuf messages with the server.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};

/// The gRPC status codes that the tests use.
pub(crate) mod code {
    pub(crate) const INVALID_ARGUMENT: u32 = 3;
    pub(crate) const DEADLINE_EXCEEDED: u32 = 4;
    pub(crate) const NOT_FOUND: u32 = 5;
    pub(crate) const RESOURCE_EXHAUSTED: u32 = 8;
    pub(crate) const FAILED_PRECONDITION: u32 = 9;
    pub(crate) const UNIMPLEMENTED: u32 = 12;
    pub(crate) const INTERNAL: u32 = 13;
    pub(crate) const DATA_LOSS: u32 = 15;
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// The gRPC status of a finished call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) code: u32,
    pub(crate) message: String,
}

/// One connection.
#[derive(Clone)]
pub(crate) struct Rpc {
    requests: SendRequest<Bytes>,
}

/// One open call.
pub(crate) struct Call {
    requests: SendStream<Bytes>,
    response: Option<ResponseFuture>,
    body: Option<RecvStream>,
    received: BytesMut,
    status: Option<Status>,
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("a response within a minute")
}

/// Prefixes a message with the five-byte gRPC frame header.
pub(crate) fn framed(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(5 + message.len());
    out.put_u8(0);
    out.put_u32(u32::try_from(message.len()).expect("a message is below 4 GiB"));
    out.put_slice(message);
    out.freeze()
}

fn parse_status(headers: &HeaderMap) -> Option<Status> {
    let text = |name| headers.get(name).map(|value| value.to_str().expect("ASCII").to_string());
    let code = text("grpc-status")?.parse().expect("a number");
    Some(Status { code, message: percent_decoded(&text("grpc-message").unwrap_or_default()) })
}

fn percent_decoded(text: &str) -> String {
    let mut out = Vec::new();
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' => out.extend(hex::decode([0; 2].map(|_| bytes.next().expect("two digits"))).expect("hex digits")),
            other => out.push(other),
        }
    }
    String::from_utf8(out).expect("UTF-8")
}

impl Rpc {
    pub(crate) async fn connect(address: SocketAddr) -> Rpc {
        let socket = tokio::net::TcpStream::connect(address).await.expect("the server accepts");
        socket.set_nodelay(true).expect("a socket");
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(16 << 20).initial_connection_window_size(64 << 20);
        let (requests, connection) = with_timeout(builder.handshake(socket)).await.expect("the HTTP/2 handshake");
        tokio::spawn(connection);
        Rpc { requests }
    }

    /// Opens a call to `path`, such as `/tikvpb.Tikv/RawGet`.
    pub(crate) async fn open(&self, path: &str, headers: &[(&str, &str)]) -> Call {
        let mut request = Request::post(format!("http://test{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(()).expect("a request");
        let mut ready = with_timeout(self.requests.clone().ready()).await.expect("the connection is open");
        let (response, requests) = ready.send_request(request, false).expect("a stream");
        Call { requests, response: Some(response), body: None, received: BytesMut::new(), status: None }
    }

    /// Makes a unary call with an encoded request.
    pub(crate) async fn bytes(&self, path: &str, body: &[u8], headers: &[(&str, &str)]) -> Result<Bytes, Status> {
        let mut call = self.open(path, headers).await;
        call.send(body, true);
        let response = call.next().await;
        match call.finish().await {
            Status { code: 0, .. } => Ok(response.expect("a response before status OK")),
            failure => Err(failure),
        }
    }

    pub(crate) async fn call<A: prost::Message + Default>(
        &self,
        path: &str,
        request: &impl prost::Message,
    ) -> Result<A, Status> {
        let response = self.bytes(path, &request.encode_to_vec(), &[]).await?;
        Ok(A::decode(response).expect("a response of the expected type"))
    }

    /// A call of `tikvpb.Tikv` that must not fail.
    pub(crate) async fn tikv<A: prost::Message + Default>(&self, method: &str, request: &impl prost::Message) -> A {
        self.call(&format!("/tikvpb.Tikv/{method}"), request).await.expect("a response")
    }

    /// A call of `pdpb.PD` that must not fail.
    pub(crate) async fn pd<A: prost::Message + Default>(&self, method: &str, request: &impl prost::Message) -> A {
        self.call(&format!("/pdpb.PD/{method}"), request).await.expect("a response")
    }
}

impl Call {
    /// Sends a message. h2 buffers what exceeds the window. Ignores errors, since the server may have ended the call.
    pub(crate) fn send(&mut self, body: &[u8], is_last: bool) {
        drop(self.requests.send_data(framed(body), is_last));
    }

    /// Sends bytes without framing.
    pub(crate) fn send_raw(&mut self, bytes: Bytes) {
        drop(self.requests.send_data(bytes, false));
    }

    /// Half-closes the stream.
    pub(crate) fn close(&mut self) {
        drop(self.requests.send_data(Bytes::new(), true));
    }

    /// Returns the next message, or `None` at the end of the call.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        with_timeout(self.next_message()).await
    }

    async fn next_message(&mut self) -> Option<Bytes> {
        loop {
            if self.received.len() >= 5 {
                let len = u32::from_be_bytes(self.received[1..5].try_into().expect("four bytes")) as usize;
                if self.received.len() >= 5 + len {
                    assert_eq!(self.received[0], 0, "unexpected compression");
                    self.received.advance(5);
                    return Some(self.received.split_to(len).freeze());
                }
            }
            if !self.receive().await {
                assert!(self.received.is_empty(), "the call ended inside a message");
                return None;
            }
        }
    }

    /// Receives more bytes. Returns false at the end of the call.
    async fn receive(&mut self) -> bool {
        if self.status.is_some() {
            return false;
        }
        if let Some(response) = self.response.take() {
            match response.await {
                Ok(response) => {
                    assert_eq!(response.status(), 200);
                    self.status = parse_status(response.headers());
                    self.body = Some(response.into_body());
                }
                Err(error) => self.status = Some(h2_status(&error)),
            }
            return self.status.is_none();
        }
        let body = self.body.as_mut().expect("there was a response");
        match body.data().await {
            Some(Ok(data)) => {
                drop(body.flow_control().release_capacity(data.len()));
                self.received.extend_from_slice(&data);
                true
            }
            Some(Err(error)) => {
                self.status = Some(h2_status(&error));
                false
            }
            None => {
                let trailers = body.trailers().await;
                self.status = Some(match trailers {
                    Ok(trailers) => trailers.as_ref().and_then(parse_status).expect("a call ends with its status"),
                    Err(error) => h2_status(&error),
                });
                false
            }
        }
    }

    /// Drains the call and returns its status.
    pub(crate) async fn finish(&mut self) -> Status {
        while self.next().await.is_some() {}
        self.status.clone().expect("set at the end")
    }
}

/// Maps an HTTP/2 error to a pseudo status code: 1000 plus h2's reason.
fn h2_status(error: &h2::Error) -> Status {
    let reason = error.reason().map_or(999, u32::from);
    Status { code: 1000 + reason, message: error.to_string() }
}
