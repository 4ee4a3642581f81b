//! The requests that `object_store` does not make for us, with the same retries and errors.

use std::time::Duration;

use bytes::Bytes;
use object_store::client::{HttpRequest, HttpResponse, HttpService as _};
use reqwest::header::{CONTENT_LENGTH, HeaderMap, HeaderValue};
use reqwest::{Method, StatusCode};
use serde_json::Value;
use url::Url;

use super::http::{error_code, kind_of};
use super::retry::{Transport, WHILE_BUSY, is_busy};
use crate::threads::{is_abandoned, sleep};
use crate::{Error, ErrorKind, Result, random_iv};

/// The pauses between the attempts at a busy server. Each may be twice as long as the one before.
#[derive(Clone, Copy)]
pub(crate) struct Backoff {
    next: Duration,
    retries: usize,
}

impl Backoff {
    /// Minutes, for a request of a backup.
    pub(crate) const LONG: Backoff = Backoff { next: WHILE_BUSY.backoff.init_backoff, retries: WHILE_BUSY.max_retries };
    /// Up to 13 s, for tokens and keys.
    pub(crate) const SHORT: Backoff = Backoff { next: Duration::from_millis(200), retries: 6 };

    /// Waits, and returns whether to try again.
    pub(crate) async fn pause(&mut self) -> bool {
        if self.retries == 0 || is_abandoned() {
            return false;
        }
        let share = random_iv().map_or(1., |random| 0.5 + f64::from(random[0]) / 512.);
        sleep(self.next.mul_f64(share)).await;
        *self = Backoff { next: WHILE_BUSY.backoff.max_backoff.min(self.next * 2), retries: self.retries - 1 };
        true
    }
}

/// A whole response.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) async fn of(response: HttpResponse) -> Result<Reply> {
        let (head, body) = response.into_parts();
        Ok(Reply { status: head.status, headers: head.headers, body: body.bytes().await? })
    }

    pub(crate) fn into_response(self) -> HttpResponse {
        let mut response = HttpResponse::new(self.body.into());
        (*response.status_mut(), *response.headers_mut()) = (self.status, self.headers);
        response
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns null for any other body.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the error code of OAuth, Google or Azure, if there is one.
    pub(crate) fn code(&self) -> String {
        let (json, text) = (self.json(), String::from_utf8_lossy(&self.body));
        let error = &json["error"];
        let places = [error, &error["status"], &error["errors"][0]["reason"], &error["code"]];
        let is_code =
            |code: &&str| code.len() <= 40 && code.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
        places.into_iter().find_map(Value::as_str).filter(is_code).or(error_code(&text)).unwrap_or_default().into()
    }

    /// Keeps only the status and the error code. The rest of the body may quote credentials.
    pub(crate) fn describe(&self) -> String {
        format!("{} {}", self.status, self.code()).trim_end().into()
    }

    pub(crate) fn refusal(&self) -> Error {
        Error::new(kind_of(self.status, &self.code()), format!("the server answered {}", self.describe()))
    }

    pub(crate) fn success(self) -> Result<Reply> {
        if self.status.is_success() { Ok(self) } else { Err(self.refusal()) }
    }
}

pub(crate) fn malformed() -> Error {
    Error::new(ErrorKind::Unavailable, "the server's response is malformed; check the endpoint")
}

/// Returns a number that JSON has as such or as a string.
pub(crate) fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

pub(crate) fn request(method: Method, url: &Url, headers: &[(&'static str, &str)], body: Bytes) -> Result<HttpRequest> {
    let length = body.len();
    let mut request = HttpRequest::new(body.into());
    if method != Method::GET {
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    *request.method_mut() = method;
    *request.uri_mut() = url.as_str().parse().map_err(|_| Error::invalid("the server's URL is malformed"))?;
    for (name, value) in headers {
        request.headers_mut().insert(*name, HeaderValue::from_str(value).map_err(Error::invalid)?);
    }
    Ok(request)
}

pub(crate) fn post_json(url: &Url, body: &Value) -> Result<HttpRequest> {
    request(Method::POST, url, &[("content-type", "application/json")], body.to_string().into())
}

/// Repeats `request` while the server is busy, and returns the last response.
pub(crate) async fn send(transport: &Transport, request: &HttpRequest, backoff: &mut Backoff) -> Result<HttpResponse> {
    loop {
        let response = transport.call(request.clone()).await?;
        if !is_busy(response.status()) || !backoff.pause().await {
            return Ok(response);
        }
    }
}

/// Like [`send`], and also repeats `request` if the response breaks off.
pub(crate) async fn exchange(transport: &Transport, request: &HttpRequest, mut backoff: Backoff) -> Result<Reply> {
    loop {
        let reply = Reply::of(send(transport, request, &mut backoff).await?).await;
        if reply.is_ok() || !backoff.pause().await {
            return reply;
        }
    }
}
