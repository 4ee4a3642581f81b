//! The HTTP clients for object storage, which all requests of a process share, and the texts of their errors.

use std::sync::OnceLock;
use std::time::Duration;

use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError};
use reqwest::{Client, ClientBuilder, StatusCode, redirect};
use url::{Host, Url};

use super::attempt::SILENCE_MAX;
use super::retry::Transport;
use crate::{Error, ErrorKind, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Below the 20 s after which S3 closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// How `object_store` introduces a response's status and body.
const RESPONSE_MARK: &str = "Server returned ";

/// Whether a client may use the connections and tokens of others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// It runs on the storage threads.
    Shared,
    /// It has a runtime of its own.
    Alone,
}

/// Gives `object_store` a transport.
#[derive(Debug, derive_more::From)]
pub(crate) struct Connector(Transport);

impl Connector {
    /// Returns one of the shared clients. It honours `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, unless `endpoint` is on
    /// this machine or is its metadata service.
    pub(crate) fn new(endpoint: &Url) -> Result<Connector> {
        static CLIENTS: [OnceLock<Transport>; 2] = [OnceLock::new(), OnceLock::new()];
        let shared = &CLIENTS[usize::from(is_direct(endpoint))];
        if let Some(client) = shared.get() {
            return Ok(Connector(client.clone()));
        }
        let Connector(client) = Connector::unshared(endpoint)?;
        Ok(Connector(shared.get_or_init(|| client).clone()))
    }

    /// Like [`new`](Self::new), with connections of its own.
    pub(crate) fn unshared(endpoint: &Url) -> Result<Connector> {
        let is_direct = is_direct(endpoint);
        let client = client_builder(is_direct).build().or_else(|error| {
            tracing::warn!(%error, "cannot load the system's CA certificates; only http endpoints will work");
            client_builder(is_direct).tls_certs_only([]).build()
        });
        client
            .map(|client| Connector(Transport::new(client)))
            .map_err(|error| Error::new(ErrorKind::Unavailable, error))
    }

    pub(crate) fn with(endpoint: &Url, sharing: Sharing) -> Result<Connector> {
        if sharing == Sharing::Shared { Connector::new(endpoint) } else { Connector::unshared(endpoint) }
    }

    pub(crate) fn transport(&self) -> Transport {
        self.0.clone()
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.transport()))
    }
}

fn client_builder(is_direct: bool) -> ClientBuilder {
    let builder = Client::builder()
        .user_agent(concat!("basalt/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        // A redirect would take the session token to another host.
        .redirect(redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_user_timeout(SILENCE_MAX)
        .pool_idle_timeout(IDLE_TIMEOUT);
    if is_direct { builder.no_proxy() } else { builder }
}

fn is_direct(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback() || address.is_link_local(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        Some(Host::Domain(name)) => name.rsplit('.').next() == Some("localhost") || name == "metadata.google.internal",
        None => false,
    }
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Error {
        use object_store::Error::{InvalidPath, NotFound, PermissionDenied, Unauthenticated};
        let kind = match error {
            NotFound { .. } => ErrorKind::NotFound,
            PermissionDenied { .. } | Unauthenticated { .. } => ErrorKind::PermissionDenied,
            InvalidPath { .. } => ErrorKind::Invalid,
            _ => ErrorKind::Unavailable,
        };
        describe(kind, &error)
    }
}

impl From<HttpError> for Error {
    fn from(error: HttpError) -> Error {
        describe(ErrorKind::Unavailable, &error)
    }
}

/// Classifies a response by its status and its error code.
pub(crate) fn kind_of(status: StatusCode, code: &str) -> ErrorKind {
    match (status.as_u16(), code) {
        (401 | 403, _) | (409, "BlobImmutableDueToPolicy" | "BlobImmutableDueToLegalHold") => {
            ErrorKind::PermissionDenied
        }
        (404, _) => ErrorKind::NotFound,
        (416, _) => ErrorKind::Invalid,
        (501, _) | (400, "NotImplemented") => ErrorKind::Unsupported,
        _ => ErrorKind::Unavailable,
    }
}

fn describe(kind: ErrorKind, error: &(dyn std::error::Error + 'static)) -> Error {
    let causes = || std::iter::successors(error.source(), |cause| (*cause).source());
    if let Some(own) = causes().find_map(|cause| cause.downcast_ref::<Error>()) {
        return own.clone();
    }
    let text = error.to_string();
    if let Some((_, response)) = text.split_once(RESPONSE_MARK) {
        return describe_response(kind, response);
    }
    match causes().last().map(ToString::to_string) {
        Some(cause) if cause.contains("timed out") => {
            Error::new(kind, "the server does not respond (timeout after all retries)")
        }
        Some(cause) if !text.contains(&cause) => Error::new(kind, format!("{text}: {cause}")),
        _ => Error::new(kind, text),
    }
}

/// Keeps only the status and the error code of a response. The rest of its body may quote the key and session token.
fn describe_response(kind: ErrorKind, response: &str) -> Error {
    let status = response.strip_prefix("non-2xx status code: ").and_then(|rest| rest.split(':').next());
    let mut text = format!("the server answered {}", status.unwrap_or("with an error"));
    let code = error_code(response);
    if let Some(code) = code {
        // BR looks for some codes with their tags.
        text += &format!(" <Code>{code}</Code>");
    }
    // `object_store` does not classify the failures of listings.
    let status = status.and_then(|status| status.get(..3)?.parse().ok());
    Error::new(status.map_or(kind, |status| kind_of(status, code.unwrap_or_default())), text)
}

pub(crate) fn error_code(response: &str) -> Option<&str> {
    let (code, _) = response.split_once("<Code>")?.1.split_once("</Code>")?;
    (code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')).then_some(code)
}
