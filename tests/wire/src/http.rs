//! HTTP requests, with or without TLS, and a parser for Prometheus metrics.

use std::time::Duration;

use serde_json::Value;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::certificates::{Certificates, Identity};

/// A request whose URI is only a path.
pub type Request = ureq::http::Request<String>;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    pub(crate) status: u16,
    /// The body.
    pub body: String,
}

impl Response {
    /// Returns whether the status is 200.
    pub fn is_ok(&self) -> bool {
        self.status == 200
    }

    /// Returns the body.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn expect_ok(self, what: &str) -> String {
        assert!(self.is_ok(), "{what}: {self:?}");
        self.body
    }
}

/// Returns a GET request.
pub fn get(path: &str) -> Request {
    request("GET", path, &Value::Null)
}

/// Returns a POST request.
pub fn post(path: &str, body: &Value) -> Request {
    request("POST", path, body)
}

/// Returns a request with any method. A `Null` body is omitted.
pub fn request(method: &str, path: &str, body: &Value) -> Request {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    ureq::http::Request::builder().method(method).uri(path).body(body).expect("a valid request")
}

/// Sends a request to `host:port`, over TLS if `certificates` is set, and returns the response.
///
/// # Panics
/// If no response arrives within a minute.
pub fn send(address: &str, certificates: Option<&Certificates>, request: &Request) -> Response {
    try_send(address, certificates, request).unwrap_or_else(|error| panic!("{address}: {error}"))
}

/// Like [`send`], for a process that may be exiting.
///
/// # Errors
/// Fails on a connection error, a truncated response, or a one-minute timeout.
pub fn try_send(
    address: &str,
    certificates: Option<&Certificates>,
    request: &Request,
) -> Result<Response, ureq::Error> {
    exchange(address, certificates.map(Certificates::read).as_ref().map(|(ca, own)| (ca.as_str(), own)), request)
}

/// Sends a request on a new connection. `tls` has the trusted CA in PEM, and the client's identity.
pub(crate) fn exchange(
    address: &str,
    tls: Option<(&str, &Identity)>,
    request: &Request,
) -> Result<Response, ureq::Error> {
    let mut config = ureq::Agent::config_builder().proxy(None).max_redirects(0).http_status_as_error(false);
    if let Some((ca, identity)) = tls {
        let [ca, own] = [ca, &identity.certificate].map(|pem| Certificate::from_pem(pem.as_bytes()));
        let own = ClientCert::new_with_certs(&[own?], PrivateKey::from_pem(identity.key.as_bytes())?);
        let tls = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&[ca?])).client_cert(Some(own));
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        config = config.tls_config(tls.unversioned_rustls_crypto_provider(provider.into()).build());
    }
    let agent = config.timeout_global(Some(Duration::from_secs(60))).build().new_agent();
    let url = format!("{}://{address}{}", if tls.is_some() { "https" } else { "http" }, request.uri());
    let (head, body) = (ureq::http::Request::builder().method(request.method()).uri(url), request.body());
    let mut response = if body.is_empty() { agent.run(head.body(())?) } else { agent.run(head.body(body)?) }?;
    Ok(Response { status: response.status().as_u16(), body: response.body_mut().with_config().read_to_string()? })
}

/// Returns a metric from a Prometheus text page, summed over all labels.
///
/// # Panics
/// If the page lacks the metric.
pub fn metric(page: &str, name: &str) -> u64 {
    let mut values = page
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])))
        .map(|line| line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok()).expect("a number"))
        .peekable();
    assert!(values.peek().is_some(), "there is no metric {name}");
    values.sum()
}
