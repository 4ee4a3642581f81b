//! `POST /compact`: compacts a key range of one CF of one shard, for `basalt ctl compact`.

use base::ShardId;
use mvcc::Cf;
use net::input::{Input, OTHER, Shape};
use net::{HttpRequest, HttpResponse};
use serde::Deserialize;
use shard::CoreHost;
use shard::maintenance::{CompactError, compact};

pub(super) const INPUT: Input = Input::body(Shape::Object(&[
    ("shard", Shape::Unsigned),
    ("cf", Shape::Text),
    ("start_key", Shape::Text),
    ("end_key", Shape::Text),
    // Without a misspelt bound, the whole shard would be compacted.
    (OTHER, Shape::Refused),
]));

#[derive(Deserialize)]
struct Body {
    shard: u32,
    cf: String,
    /// Hexadecimal, in the form of region bounds. An empty key is open.
    #[serde(default)]
    start_key: String,
    #[serde(default)]
    end_key: String,
}

/// Responds once the compaction has finished.
pub(super) async fn post(host: &CoreHost, request: &HttpRequest) -> HttpResponse {
    match run(host, request).await {
        Ok(response) => response,
        Err(reason) => HttpResponse::text(400, format!("{reason}\n")),
    }
}

async fn run(host: &CoreHost, request: &HttpRequest) -> Result<HttpResponse, String> {
    let body: Body = serde_json::from_slice(&request.body).map_err(|error| format!("invalid request body: {error}"))?;
    let cf = Cf::DATA.into_iter().find(|cf| cf.name() == body.cf).ok_or("cf must be default, lock or write")?;
    let decode = |key| hex::decode(key).map_err(|_| "start_key and end_key must be hexadecimal");
    let (start, end) = (decode(&body.start_key)?, decode(&body.end_key)?);
    if !end.is_empty() && start >= end {
        return Err("start_key must be below end_key".to_owned());
    }
    tracing::info!(shard = body.shard, "compacting the {} CF on request", cf.name());
    Ok(match compact(host, ShardId(body.shard), cf, (&start, &end)).await {
        Ok(compacted) => HttpResponse::json(200, super::to_json(&compacted)),
        Err(error @ CompactError::NoShard) => HttpResponse::text(410, format!("{error}\n")),
        Err(error) => HttpResponse::text(409, format!("{error}\n")),
    })
}
