//! Reads an object of Google Cloud Storage, and resumes where a response breaks off.

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use object_store::client::{HttpError, HttpResponse};
use reqwest::{Method, StatusCode};
use url::Url;

use super::Client;
use crate::backend::Source;
use crate::cloud::objects;
use crate::cloud::rest::{self, Backoff, Reply};
use crate::cloud::retry::Transport;
use crate::threads::block_on;
use crate::{Error, ErrorKind, Result};

const GENERATION: &str = "x-goog-generation";

struct Download {
    transport: Transport,
    url: Url,
    /// The version of the object in the first response.
    generation: Option<u64>,
    size: u64,
    offset: u64,
    body: BoxStream<'static, std::result::Result<Bytes, HttpError>>,
    backoff: Backoff,
}

pub(super) fn open(client: &Client, key: &str) -> Result<(u64, Source<Bytes>)> {
    let (transport, url, mut backoff) =
        (client.transport.clone(), client.object(key, &[("alt", "media")]), Backoff::LONG);
    let response = block_on(get(&transport, &url, &[], &mut backoff))?;
    let size = number(&response, "content-length").or(number(&response, "x-goog-stored-content-length"));
    let (size, generation) = (size.ok_or_else(rest::malformed)?, number(&response, GENERATION));
    let body = response.into_body().bytes_stream();
    let download = Download { transport, url, generation, size, offset: 0, body, backoff };
    Ok((size, objects::chunks(stream::try_unfold(download, Download::next))))
}

impl Download {
    async fn next(mut self) -> Result<Option<(Bytes, Download)>> {
        loop {
            let error = match self.body.next().await {
                Some(Ok(piece)) => {
                    self.offset += piece.len() as u64;
                    return Ok(Some((piece, self)));
                }
                _ if self.offset == self.size => return Ok(None),
                Some(Err(error)) => error.into(),
                None => rest::malformed(),
            };
            if self.generation.is_none() || !self.backoff.pause().await {
                return Err(error);
            }
            let range = format!("bytes={}-", self.offset);
            let response = get(&self.transport, &self.url, &[("range", &range)], &mut self.backoff).await?;
            if number(&response, GENERATION) != self.generation {
                return Err(Error::new(ErrorKind::Unavailable, "the file was replaced while it was read"));
            } else if response.status() != StatusCode::PARTIAL_CONTENT && self.offset > 0 {
                return Err(error);
            }
            self.body = response.into_body().bytes_stream();
        }
    }
}

async fn get(
    transport: &Transport,
    url: &Url,
    headers: &[(&'static str, &str)],
    backoff: &mut Backoff,
) -> Result<HttpResponse> {
    let request = rest::request(Method::GET, url, headers, Bytes::new())?;
    let response = rest::send(transport, &request, backoff).await?;
    if response.status().is_success() { Ok(response) } else { Err(Reply::of(response).await?.refusal()) }
}

fn number(response: &HttpResponse, header: &str) -> Option<u64> {
    response.headers().get(header)?.to_str().ok()?.parse().ok()
}
