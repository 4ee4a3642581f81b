//! Requests that the node's PD client does not implement.

use executor::io::{AsyncReadExt, AsyncWriteExt};
use net::{Channel, ChannelConfig};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    KvClient, PutRequest, RangeRequest, WatchClient, WatchCreateRequest, WatchRequest, WatchResponse,
};
use proto::rpc::{CallContext, Inbound, Status};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

fn cx() -> CallContext {
    CallContext::with_deadline(executor::now() + REQUEST_TIMEOUT)
}

/// An etcd KV client that moves on to the next member after each error.
pub(crate) struct Kv {
    stubs: Vec<KvClient<Channel>>,
    current: std::cell::Cell<usize>,
}

impl Kv {
    pub(crate) fn new(addresses: Vec<String>) -> Kv {
        let stub = |address| KvClient::new(Channel::new(address, ChannelConfig::default()));
        Kv { stubs: addresses.into_iter().map(stub).collect(), current: std::cell::Cell::new(0) }
    }

    /// Sends one put. After an error, the outcome is unknown.
    pub(crate) async fn put(&self, key: &str, value: u64) -> Result<(), Status> {
        let put = PutRequest { key: key.to_owned().into(), value: value.to_string().into(), ..PutRequest::default() };
        let outcome = self.stubs[self.current.get()].put(cx(), &put).await.map(drop);
        if outcome.is_err() {
            self.next();
        }
        outcome
    }

    /// Returns a key's value (0 if it is absent), or `None` if the request failed. The request is marked as already
    /// forwarded, so followers refuse it. A reader therefore stays with the leader, and still reads from that member
    /// after it has lost leadership.
    pub(crate) async fn get(&self, key: &str) -> Option<u64> {
        let range = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        let mut cx = cx();
        cx.metadata.push("basalt-forwarded", "true");
        match self.stubs[self.current.get()].range(cx, &range).await {
            Ok(found) => {
                let value = found.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
                Some(value.map_or(0, |value| value.parse().expect("a number")))
            }
            Err(_) => {
                self.next();
                None
            }
        }
    }

    fn next(&self) {
        self.current.set((self.current.get() + 1) % self.stubs.len());
    }
}

/// Watches the keys under `/k/` on one member for a few seconds.
pub(crate) async fn watch_from(address: String, start_revision: i64) -> Option<Inbound<WatchResponse>> {
    let client = WatchClient::new(Channel::new(address, ChannelConfig::default()));
    let (requests, responses) = client.watch(cx()).await.ok()?;
    let create =
        WatchCreateRequest { key: "/k/".into(), range_end: "/k0".into(), start_revision, ..Default::default() };
    requests.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.ok()?;
    Some(responses)
}

/// Sends a REST request to a member. Returns the status and the body, or `None` if there is no response.
pub(crate) async fn http_request(address: &str, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let request = async {
        let address = address.parse().expect("an address");
        let mut stream = executor::net::TcpStream::connect(address).await.ok()?;
        let text = format!(
            "{method} {path} HTTP/1.1\r\nhost: pd\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(text.as_bytes()).await.ok()?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.ok()?;
        let response = String::from_utf8(response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    };
    executor::timeout(REQUEST_TIMEOUT, request).await.ok().flatten()
}
