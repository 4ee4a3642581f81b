//! A server on loopback that records requests, grants and checks tokens, and injects faults. Behind that, it plays one
//! of the providers, or passes the requests on to an emulator. It checks no signatures.

mod azure;
mod gcs;
pub(crate) mod http;
mod s3;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::json;

use self::http::{Request, Response};

pub(crate) const KEY: &str = "key-id-of-the-test";
pub(crate) const SECRET: &str = "secret+of/the+test00";
pub(crate) const TOKEN: &str = "token-of-the-test";

/// The entries in a page of a listing.
const PAGE_ENTRIES: usize = 7;
const MARK: &str = "basaltwrite";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Gcs,
    Azure,
}

/// What happens to the first attempt of each request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It gets this status.
    Throttle(u16),
    /// It gets this status and this body, unless its response has none.
    Refuse(u16, &'static str),
    /// It takes effect, and the connection closes. Only for writes.
    LoseAnswer,
}

#[derive(Default)]
pub(crate) struct Object {
    data: Vec<u8>,
    mark: String,
}

/// An upload in parts.
#[derive(Default)]
pub(crate) struct Upload {
    key: String,
    mark: String,
    parts: BTreeMap<String, Vec<u8>>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Object>,
    pub(crate) upload: Option<Upload>,
    /// The heads of all requests, in lower case.
    pub(crate) requests: Vec<String>,
    /// Requests whose head has this text get this status, and a body that quotes the head.
    pub(crate) failure: Option<(&'static str, u16)>,
    /// Responses end after this many bytes.
    pub(crate) cut_after: Option<usize>,
    pub(crate) fault: Option<Fault>,
    /// The attempts that `fault` has hit.
    pub(crate) faults: usize,
    /// An hour by default.
    pub(crate) token_lifetime: Option<Duration>,
    /// The requests for tokens, and when each token ends.
    pub(crate) grants: Vec<(Request, Instant)>,
    pub(crate) refused_tokens: usize,
    /// The address of the server that has the objects.
    pub(crate) emulator: Option<String>,
    pub(crate) quirks: Quirks,
    is_retry: bool,
}

/// What the documentation of a provider, or of a compatible server, allows.
#[derive(Default)]
pub(crate) struct Quirks {
    /// S3 refuses a conditional put with this status.
    pub(crate) refuses_conditions: Option<u16>,
    /// S3 takes data only with a checksum. Google and Azure neither replace nor delete an object.
    pub(crate) has_retention: bool,
    /// Listings have the order of the reversed names.
    pub(crate) is_unsorted: bool,
    /// So many parts of Google's uploads are dropped.
    pub(crate) dropped_parts: usize,
}

pub(crate) struct Mock {
    provider: Provider,
    pub(crate) endpoint: String,
    state: Arc<Mutex<State>>,
    dir: tempfile::TempDir,
}

impl Mock {
    pub(crate) fn start(provider: Provider) -> Mock {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        let endpoint = http::serve(move |request| shared.lock().expect("no panic").respond(provider, request));
        Mock { provider, endpoint, state, dir: tempfile::tempdir().expect("a directory") }
    }

    /// Returns a URL with credentials.
    pub(crate) fn url(&self, parameters: &str) -> String {
        let (scheme, credentials) = match self.provider {
            Provider::S3 => ("s3", format!("access-key={KEY}&secret-access-key={SECRET}&session-token={TOKEN}")),
            Provider::Gcs => ("gcs", format!("credentials-file={}", self.google_user())),
            Provider::Azure => ("azure", format!("account-name=account&account-key={SECRET}")),
        };
        format!("{scheme}://bucket/prefix?endpoint={}&{credentials}&{parameters}", self.endpoint)
    }

    /// Returns the path of Google credentials whose tokens come from this server.
    pub(crate) fn google_user(&self) -> String {
        let (kind, url) = ("authorized_user", format!("{}/token", self.endpoint));
        let user = json!({ "type": kind, "client_id": KEY, "client_secret": SECRET, "refresh_token": TOKEN, "token_uri": url });
        self.file("user.json", &user.to_string())
    }

    /// Writes a temporary file, and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path.display().to_string()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }
}

impl State {
    pub(crate) fn revoke_tokens(&mut self) {
        self.grants.iter_mut().for_each(|(_, end)| *end = Instant::now());
    }

    fn respond(&mut self, provider: Provider, mut request: Request) -> Vec<u8> {
        let head = request.head.to_lowercase();
        self.requests.push(head.clone());
        // fake-gcs-server appends a repeated part, where Google skips it.
        let is_spared =
            self.emulator.is_some() && request.header("content-range").is_some_and(|range| range.ends_with('*'));
        let is_write = !matches!(request.method(), "GET" | "HEAD") && !is_spared;
        let fault = self.fault.filter(|fault| match fault {
            _ if self.is_retry => false,
            Fault::Throttle(_) => true,
            Fault::Refuse(..) => request.method() != "HEAD",
            Fault::LoseAnswer => is_write,
        });
        (self.is_retry, self.faults) = (fault.is_some(), self.faults + usize::from(fault.is_some()));
        let mut response = if let Some((_, status)) = self.failure.filter(|(text, _)| head.contains(text)) {
            Response::new(status, format!("<Code>Refused</Code>{head}")).encode(&request)
        } else if let Some(Fault::Throttle(status)) = fault {
            Response::new(status, "<Code>SlowDown</Code>").encode(&request)
        } else if let Some(Fault::Refuse(status, body)) = fault {
            Response::new(status, body).encode(&request)
        } else if !self.accepts_token(&request) {
            self.refused_tokens += 1;
            Response::new(if provider == Provider::S3 { 400 } else { 401 }, "<Code>ExpiredToken</Code>")
                .encode(&request)
        } else if request.method() == "POST" && (request.path() == "/" || request.path().ends_with("token")) {
            self.grant(request)
        } else if let Some(address) = &self.emulator {
            // fake-gcs-server has pages only on request.
            request.head = request.head.replacen("/o?prefix=", &format!("/o?maxResults={PAGE_ENTRIES}&prefix="), 1);
            request.forward(address).expect("an emulator")
        } else {
            match provider {
                Provider::S3 => s3::answer(self, &request),
                Provider::Gcs => gcs::answer(self, &request),
                Provider::Azure => azure::answer(self, &request),
            }
            .encode(&request)
        };
        response.truncate(if fault == Some(Fault::LoseAnswer) { 0 } else { self.cut_after.unwrap_or(usize::MAX) });
        response
    }

    fn accepts_token(&self, request: &Request) -> bool {
        let number = request.head.lines().find_map(|line| line.split_once(" granted-")?.1.parse::<usize>().ok());
        number.is_none_or(|number| self.grants.get(number).is_some_and(|(_, end)| Instant::now() < *end))
    }

    fn grant(&mut self, request: Request) -> Vec<u8> {
        let (token, lifetime) =
            (format!("granted-{}", self.grants.len()), self.token_lifetime.unwrap_or(Duration::from_secs(3600)));
        let response = match request.path().as_str() {
            "/" => s3::role(&request, &token, lifetime),
            "/account-token" => Response::json(200, json!({ "accessToken": token })),
            _ => Response::json(200, json!({ "access_token": token, "expires_in": lifetime.as_secs() })),
        };
        let response = response.encode(&request);
        self.grants.push((request, Instant::now() + lifetime));
        response
    }

    /// Returns the keys and sizes from the key `first` on, and the first key of the next page.
    fn page(&self, prefix: Option<String>, first: Option<String>) -> (Vec<(&str, usize)>, Option<&str>) {
        let rank = |key: &str| if self.quirks.is_unsorted { key.chars().rev().collect() } else { key.to_owned() };
        let (prefix, first) = (prefix.unwrap_or_default(), rank(&first.unwrap_or_default()));
        let mut objects = Vec::from_iter(self.objects.iter().map(|(key, object)| (key.as_str(), object.data.len())));
        objects.retain(|(key, _)| key.starts_with(&prefix) && rank(key) >= first);
        objects.sort_by_cached_key(|(key, _)| rank(key));
        let mut objects = objects.into_iter();
        (objects.by_ref().take(PAGE_ENTRIES).collect(), objects.next().map(|(key, _)| key))
    }

    fn read(&self, key: &str, request: &Request, mark_header: &str) -> Response {
        let Some(Object { data, mark }) = self.objects.get(key) else { return Response::new(404, "") };
        let response = match request.header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) {
            None => Response::new(200, data.clone()),
            Some((first, last)) => {
                let (first, end) = (
                    first.parse().expect("a start"),
                    last.parse().map_or(data.len(), |last: usize| data.len().min(last + 1)),
                );
                if first >= end {
                    return Response::new(416, "");
                }
                Response::new(206, &data[first..end])
                    .with("content-range", &format!("bytes {first}-{}/{}", end - 1, data.len()))
            }
        };
        response.with(mark_header, mark)
    }

    fn retains(&self, key: &str) -> bool {
        self.quirks.has_retention && self.objects.contains_key(key)
    }

    /// Returns `false` if the object exists and `may_replace` is not set.
    fn write(&mut self, key: &str, data: Vec<u8>, mark: &str, may_replace: bool) -> bool {
        let is_written = may_replace || !self.objects.contains_key(key);
        if is_written {
            self.objects.insert(key.into(), Object { data, mark: mark.into() });
        }
        is_written
    }

    /// Joins the parts of the open upload in the order of their names. Returns `false` if there is none.
    fn complete(&mut self) -> bool {
        let upload = self.upload.take();
        upload.is_some_and(|Upload { key, mark, parts }| {
            self.write(&key, Vec::from_iter(parts.into_values()).concat(), &mark, true)
        })
    }
}
