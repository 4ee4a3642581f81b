//! The uploads of Google Cloud Storage: a single request, or a resumable session. Both are checked with CRC-32C.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use object_store::client::{HttpRequest, HttpService as _};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use url::Url;

use super::{Client, with_query};
use crate::cloud::rest::{self, Backoff, Reply};
use crate::cloud::{Bucket as _, MARK, Parts};
use crate::threads::block_on;
use crate::{Error, ErrorKind, Result};

const CONTENT_TYPE: &str = "application/octet-stream";

/// A cancellation usually follows a failure of the server, and should not delay the error much.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

fn metadata(client: &Client, key: &str, mark: &str) -> Value {
    let mut metadata = json!({ "name": key, "contentType": CONTENT_TYPE, "metadata": { MARK: mark } });
    if !client.storage_class.is_empty() {
        metadata["storageClass"] = client.storage_class.as_str().into();
    }
    metadata
}

fn url(client: &Client, kind: &str, may_replace: bool) -> Url {
    let condition = ("ifGenerationMatch", if may_replace { "" } else { "0" });
    with_query(&client.uploads, &[("uploadType", kind), ("predefinedAcl", &client.predefined_acl), condition])
}

fn encode(crc: u32) -> String {
    BASE64.encode(crc.to_be_bytes())
}

/// Returns the request that writes a whole object. The random mark also separates the two parts of its body.
pub(super) fn whole(client: &Client, key: &str, data: &[u8], mark: &str, may_replace: bool) -> Result<HttpRequest> {
    let (mut metadata, boundary) = (metadata(client, key, mark), format!("={mark}"));
    metadata["crc32c"] = encode(crc32c::crc32c(data)).into();
    let part = |kind: &str| format!("--{boundary}\r\nContent-Type: {kind}\r\n\r\n");
    let start = format!("{}{metadata}\r\n{}", part("application/json; charset=UTF-8"), part(CONTENT_TYPE));
    let body = [start.as_bytes(), data, format!("\r\n--{boundary}--\r\n").as_bytes()].concat();
    let kind = format!("multipart/related; boundary=\"{boundary}\"");
    rest::request(Method::POST, &url(client, "multipart", may_replace), &[("content-type", &kind)], body.into())
}

/// A resumable upload. The server skips the bytes of a repeated part that it has.
pub(super) struct Session {
    client: Client,
    key: String,
    /// Grants access to the upload, so no error may quote it.
    url: Url,
    stored_bytes: u64,
    crc: u32,
    is_open: bool,
}

impl Session {
    pub(super) fn start(client: &Client, key: &str, mark: &str) -> Result<Session> {
        let request = rest::post_json(&url(client, "resumable", true), &metadata(client, key, mark))?;
        let reply = client.exchange(&request)?.success()?;
        let location = reply.header("location").and_then(|location| Url::parse(location).ok());
        // The data and the token go only to the configured server, whatever name it has for itself.
        let mut url = client.uploads.clone();
        url.set_query(location.ok_or_else(rest::malformed)?.query());
        Ok(Session { client: client.clone(), key: key.into(), url, stored_bytes: 0, crc: 0, is_open: true })
    }

    /// Sends `data` until the server has all of it. Returns the response that ends the upload, if there is one.
    fn send(&mut self, mut data: Bytes, is_last: bool) -> Result<Option<Reply>> {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let (end, hash) = (self.stored_bytes + data.len() as u64, format!("crc32c={}", encode(self.crc)));
        let total = if is_last { end.to_string() } else { "*".into() };
        let mut backoff = Backoff::SHORT;
        while !data.is_empty() {
            let range = format!("bytes {}-{}/{total}", self.stored_bytes, end - 1);
            let headers = [("content-range", range.as_str()), ("x-goog-hash", &hash)];
            let headers = if is_last { &headers[..] } else { &headers[..1] };
            let reply = self.client.exchange(&rest::request(Method::PUT, &self.url, headers, data.clone())?)?;
            if reply.status != StatusCode::PERMANENT_REDIRECT {
                return reply.success().map(Some);
            }
            // Without the header, no byte is stored yet.
            let last = reply.header("range").and_then(|range| range.strip_prefix("bytes=0-")?.parse::<u64>().ok());
            let stored = last.map_or(0, |last| last.saturating_add(1));
            if !(self.stored_bytes..=end).contains(&stored) || stored == self.stored_bytes && !block_on(backoff.pause())
            {
                return Err(Error::new(ErrorKind::Unavailable, "the server has not kept a part"));
            }
            data = data.slice((stored - self.stored_bytes) as usize..);
            self.stored_bytes = stored;
        }
        Ok(None)
    }

    /// Removes the object if its checksum is wrong. Not every server honours `x-goog-hash`.
    fn verify(&self, object: &Value) -> Result<()> {
        if object["crc32c"].as_str().is_none_or(|crc| crc == encode(self.crc)) {
            return Ok(());
        }
        self.client.delete(&self.key)?;
        Err(Error::new(ErrorKind::Unavailable, "the server has stored other bytes than were sent; try again"))
    }
}

impl Parts for Session {
    fn put(&mut self, part: Bytes) -> Result<()> {
        self.send(part, false)?.map_or(Ok(()), |_| Err(rest::malformed()))
    }

    fn complete(&mut self, last: Bytes) -> Result<()> {
        let reply = self.send(last, true)?.ok_or_else(rest::malformed)?;
        self.is_open = false;
        self.verify(&reply.json())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Google discards a session after a week, so a failure needs no warning.
        if self.is_open
            && let Ok(request) = rest::request(Method::DELETE, &self.url, &[], Bytes::new())
        {
            drop(block_on(async { tokio::time::timeout(CANCEL_TIMEOUT, self.client.transport.call(request)).await }));
        }
    }
}
