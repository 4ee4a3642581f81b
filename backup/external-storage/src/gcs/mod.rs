//! A bucket of Google Cloud Storage, through its JSON API, which `br` uses too. `object_store` has only the XML API.

pub(crate) mod credentials;
mod download;
mod upload;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::client::HttpRequest;
use proto::backup::Gcs;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use url::Url;

use crate::Result;
use crate::backend::{Entry, Source};
use crate::cloud::http::{Connector, Sharing};
use crate::cloud::rest::{self, Backoff, Reply};
use crate::cloud::retry::Transport;
use crate::cloud::settings::{check, is_label, is_name, join, process_env, server_url};
use crate::cloud::tokens::Tokens;
use crate::cloud::{Bucket, Head, MARK, Parts};
use crate::threads::block_on;

const DEFAULT_ENDPOINT: &str = "https://storage.googleapis.com";

/// The client for one bucket.
#[derive(Clone)]
pub(crate) struct Client {
    transport: Transport,
    /// The collection of the bucket's objects.
    objects: Url,
    /// The same for uploads.
    uploads: Url,
    storage_class: String,
    predefined_acl: String,
}

/// Refuses malformed settings, and returns the server's URL.
pub(crate) fn validate(gcs: &Gcs) -> Result<Url> {
    check([
        (is_name(&gcs.bucket), "the GCS bucket name is missing or malformed"),
        (is_label(&gcs.storage_class) && is_label(&gcs.predefined_acl), "storage-class or predefined-acl is malformed"),
    ])?;
    // `br` needs the API's path in the endpoint.
    let endpoint = gcs.endpoint.trim_end_matches('/').trim_end_matches("/storage/v1");
    server_url("the GCS endpoint", if gcs.endpoint.is_empty() { DEFAULT_ENDPOINT } else { endpoint })
}

impl Client {
    /// Makes no request.
    pub(crate) fn open(gcs: &Gcs) -> Result<Arc<Client>> {
        let endpoint = validate(gcs)?;
        let grant = credentials::of_request(&gcs.credentials_blob, &endpoint, &process_env)?;
        let path = ["storage", "v1", "b", &gcs.bucket, "o"];
        Ok(Arc::new(Client {
            transport: Connector::new(&endpoint)?.transport().with_tokens(Tokens::of(grant, Sharing::Shared)),
            objects: join(&endpoint, path),
            uploads: join(&join(&endpoint, ["upload"]), path),
            storage_class: gcs.storage_class.clone(),
            predefined_acl: gcs.predefined_acl.clone(),
        }))
    }

    fn object(&self, key: &str, query: &[(&str, &str)]) -> Url {
        with_query(&join(&self.objects, [key]), query)
    }

    fn exchange(&self, request: &HttpRequest) -> Result<Reply> {
        block_on(rest::exchange(&self.transport, request, Backoff::LONG))
    }

    /// Makes a request without a body, which must succeed.
    fn call(&self, method: Method, url: &Url) -> Result<Reply> {
        self.exchange(&rest::request(method, url, &[], Bytes::new())?)?.success()
    }

    /// Returns the entries of a page of a listing, and the next page's token.
    fn page(&self, listing: &Url, token: &str) -> Result<(Vec<Entry>, Option<String>)> {
        let page = self.call(Method::GET, &with_query(listing, &[("pageToken", token)]))?.json();
        let entry =
            |item: &Value| Some(Entry { name: item["name"].as_str()?.into(), size: rest::number(&item["size"])? });
        let entries: Option<Vec<_>> = page["items"].as_array().into_iter().flatten().map(entry).collect();
        let mut entries = entries.filter(|_| page.is_object()).ok_or_else(rest::malformed)?;
        // Google's console makes such objects for folders.
        entries.retain(|entry| !entry.name.ends_with('/'));
        Ok((entries, page["nextPageToken"].as_str().filter(|token| !token.is_empty()).map(str::to_owned)))
    }
}

/// Appends the parameters that have a value.
fn with_query(url: &Url, query: &[(&str, &str)]) -> Url {
    let mut url = url.clone();
    for (name, value) in query.iter().filter(|(_, value)| !value.is_empty()) {
        url.query_pairs_mut().append_pair(name, value);
    }
    url
}

impl Bucket for Client {
    fn put(&self, key: &str, data: Bytes, mark: &str, may_replace: bool) -> Result<bool> {
        match self.exchange(&upload::whole(self, key, &data, mark, may_replace)?)? {
            reply if reply.status == StatusCode::PRECONDITION_FAILED && !may_replace => Ok(false),
            reply => reply.success().map(|_| true),
        }
    }

    fn start_upload(&self, key: &str, mark: &str) -> Result<Box<dyn Parts>> {
        Ok(Box::new(upload::Session::start(self, key, mark)?))
    }

    fn head(&self, key: &str) -> Result<Head> {
        let object = self.call(Method::GET, &self.object(key, &[]))?.json();
        let size = rest::number(&object["size"]).ok_or_else(rest::malformed)?;
        Ok(Head { size, mark: object["metadata"][MARK].as_str().map(str::to_owned) })
    }

    fn open(&self, key: &str) -> Result<(u64, Source<Bytes>)> {
        download::open(self, key)
    }

    fn read_range(&self, key: &str, range: Range<u64>) -> Result<Bytes> {
        // Servers read the bounds as signed numbers.
        let bytes = format!("bytes={}-{}", range.start, (range.end - 1).min(u64::MAX >> 2));
        let url = self.object(key, &[("alt", "media")]);
        let reply = self.exchange(&rest::request(Method::GET, &url, &[("range", &bytes)], Bytes::new())?)?.success()?;
        if reply.status == StatusCode::PARTIAL_CONTENT {
            return Ok(reply.body);
        }
        let within = |offset: u64| offset.min(reply.body.len() as u64) as usize;
        Ok(reply.body.slice(within(range.start)..within(range.end)))
    }

    fn list(&self, directory: &str, after: Option<&str>) -> Result<Source<Entry>> {
        let fields = ("fields", "items(name,size),nextPageToken");
        let listing = with_query(&self.objects, &[("prefix", directory), ("startOffset", after.unwrap_or("")), fields]);
        let (client, mut token) = (self.clone(), Some(String::new()));
        let pages = std::iter::from_fn(move || {
            Some(match client.page(&listing, &token.take()?) {
                Ok((entries, next)) => {
                    token = next;
                    Vec::from_iter(entries.into_iter().map(Ok))
                }
                Err(error) => vec![Err(error)],
            })
        });
        Ok(Box::new(pages.flatten()))
    }

    fn delete(&self, key: &str) -> Result<()> {
        self.call(Method::DELETE, &self.object(key, &[])).map(drop)
    }
}
