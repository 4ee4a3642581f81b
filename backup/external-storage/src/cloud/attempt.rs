//! One attempt of an HTTP request. It times out when its bytes stop moving, however long it takes as a whole.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};
use reqwest::header::CONTENT_LENGTH;
use tokio::time::{Instant, timeout};

/// How long a server may take no byte of a request, or send none of its response.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A body counts as sent in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;

/// Socket buffers hide the progress of up to this many bytes, which may leave at [`SLOW_BYTES_PER_SECOND`].
const BUFFERED_BYTES_MAX: usize = 4 << 20;
const SLOW_BYTES_PER_SECOND: usize = 32 << 10;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

static SENT_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes that this process has sent to object storage. They grow while a slow write has yet to return.
pub fn sent_bytes() -> u64 {
    SENT_BYTES.load(Ordering::Relaxed)
}

/// Sends `request`, and returns the response once its head has arrived.
pub(super) async fn send(client: &reqwest::Client, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = request.into_parts();
    let (data, sent) = (body.collect().await?.to_bytes(), Arc::new(AtomicU64::new(0)));
    let silence_max =
        SILENCE_MAX + Duration::from_secs((data.len().min(BUFFERED_BYTES_MAX) / SLOW_BYTES_PER_SECOND) as u64);
    let mut builder = client.request(head.method, head.uri.to_string());
    if !data.is_empty() {
        head.headers.insert(CONTENT_LENGTH, data.len().into());
        builder = builder.body(counted(data, sent.clone()));
    }
    let mut response = pin!(builder.headers(head.headers).send());
    let mut progress = (0, Instant::now());
    loop {
        if let Ok(response) = timeout(POLL_INTERVAL, &mut response).await {
            return response.map(with_timed_body).map_err(failure);
        }
        match sent.load(Ordering::Relaxed) {
            bytes if bytes > progress.0 => progress = (bytes, Instant::now()),
            _ if progress.1.elapsed() >= silence_max => return Err(timed_out()),
            _ => {}
        }
    }
}

/// Returns a body that adds each piece to `sent` when the connection takes it.
fn counted(data: Bytes, sent: Arc<AtomicU64>) -> reqwest::Body {
    let pieces = stream::iter((0..data.len()).step_by(PIECE_BYTES)).map(move |start| {
        let piece = data.slice(start..data.len().min(start + PIECE_BYTES));
        sent.fetch_add(piece.len() as u64, Ordering::Relaxed);
        SENT_BYTES.fetch_add(piece.len() as u64, Ordering::Relaxed);
        Ok::<_, Infallible>(Frame::data(piece))
    });
    reqwest::Body::wrap(StreamBody::new(pieces))
}

fn with_timed_body(mut response: reqwest::Response) -> HttpResponse {
    let (status, headers) = (response.status(), std::mem::take(response.headers_mut()));
    let frames = stream::try_unfold(response, async |mut response| {
        let piece = timeout(SILENCE_MAX, response.chunk()).await.map_err(|_| timed_out())?.map_err(failure)?;
        Ok(piece.map(|piece| (Frame::data(piece), response)))
    });
    let mut timed = HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames)));
    (*timed.status_mut(), *timed.headers_mut()) = (status, headers);
    timed
}

fn timed_out() -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, io::Error::from(io::ErrorKind::TimedOut))
}

/// Drops the URL, which may have a signature.
fn failure(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() { HttpErrorKind::InvalidRequest } else { HttpErrorKind::Interrupted };
    HttpError::new(kind, error.without_url())
}
