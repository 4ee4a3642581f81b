//! RawKV commands: dispatch, and the checks that reads and writes share.

pub(crate) mod kinds;
pub(crate) mod order;
pub(crate) mod read;
pub(crate) mod write;

use std::time::Duration;

use self::read::{batch_get, batch_scan, checksum, coprocessor, get, scan, ttl};
use self::write::{batch_delete, batch_put, compare_and_swap, delete, delete_range, put};
use bytes::Bytes;
use mvcc::Cf;
use mvcc::raw::{RawMode, RawReader};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::LocalFuture;
use proto::shallow::tag;

use crate::request::{Request, ttl_time};
use crate::state::pd_clock::PD_TIMEOUT;
use crate::types::command;
use crate::types::response::{CommandError, Outcome};
use shard::read::cluster_time;
use shard::{ApiMode, RegionError, RegionRead, RemoteResponse, hex};

const TIME_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serves an encoded raw request on this core.
pub(crate) fn execute(request: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    let lacks_time = |request: &Request| {
        raw_mode(request).has_ttl() && !cluster_time(&request.service.host.node.resources).is_known()
    };
    if !lacks_time(&request) {
        return dispatch(request, tag, body);
    }
    // The node has just started, and its first timestamp is on the way.
    Box::pin(async move {
        let deadline = executor::now() + PD_TIMEOUT;
        while lacks_time(&request) && executor::now() < deadline {
            executor::sleep(TIME_POLL_INTERVAL).await;
        }
        dispatch(request, tag, body).await
    })
}

fn dispatch(request: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    match tag {
        tag::RAW_GET => request.serve(tag, body, get),
        tag::RAW_BATCH_GET => request.serve(tag, body, batch_get),
        tag::RAW_PUT => request.serve(tag, body, put),
        tag::RAW_BATCH_PUT => request.serve(tag, body, batch_put),
        tag::RAW_DELETE => request.serve(tag, body, delete),
        tag::RAW_BATCH_DELETE => request.serve(tag, body, batch_delete),
        tag::RAW_SCAN => request.serve(tag, body, scan),
        tag::RAW_BATCH_SCAN => request.serve(tag, body, batch_scan),
        tag::RAW_DELETE_RANGE => request.serve(tag, body, delete_range),
        tag::RAW_COPROCESSOR => request.serve(tag, body, coprocessor),
        command::RAW_GET_KEY_TTL => request.serve(tag, body, ttl),
        command::RAW_COMPARE_AND_SWAP => request.serve(tag, body, compare_and_swap),
        command::RAW_CHECKSUM => request.serve(tag, body, checksum),
        other => Box::pin(std::future::ready(RemoteResponse::Malformed(format!("command {other} is not supported")))),
    }
}

/// Returns the encoding of raw keys and values under `api`.
pub(crate) fn mode_of(api: ApiMode) -> RawMode {
    match api {
        ApiMode::V1 => RawMode::V1,
        ApiMode::V1Ttl => RawMode::V1Ttl,
        ApiMode::V2 => RawMode::V2,
    }
}

pub(crate) fn raw_mode(request: &Request) -> RawMode {
    mode_of(request.service.host.node.api)
}

/// Checks the API version, the CF name and, under API V2, that every key starts with `r`, the prefix of raw keys.
/// Returns a reader for the CF.
pub(crate) fn check_raw_request<'a>(
    request: &Request,
    context: &Context,
    cf: &str,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Outcome<RawReader> {
    let (mode, cf) = (raw_mode(request), check_raw_keys(request, context, cf, keys)?);
    // The clocks are read only if values can expire.
    let now = if mode.has_ttl() { ttl_time(&request.service.host)?.earliest } else { 0 };
    Ok(RawReader { mode, cf, now })
}

/// The checks of [`check_raw_request`], for a caller that has a reader.
pub(crate) fn check_raw_keys<'a>(
    request: &Request,
    context: &Context,
    cf: &str,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Outcome<Cf> {
    let mode = raw_mode(request);
    check_api(request, context)?;
    let cf = match (mode, cf) {
        (RawMode::V2, "") => Cf::Default,
        (RawMode::V2, other) => {
            return Err(CommandError::Request(format!("cf is deprecated in API V2, cf name: {other}")));
        }
        (_, name) => match Cf::from_name(name) {
            Some(Cf::Raft) | None => return Err(CommandError::Request(format!("invalid cf name: {name}"))),
            Some(cf) => cf,
        },
    };
    for key in keys {
        if mode == RawMode::V2 && key.first() != Some(&b'r') {
            let (storage, key) = (request.storage_version(), hex(key));
            return Err(CommandError::Request(format!(
                "invalid key mode, command: raw, storage_api_version: {storage}, key: {key}"
            )));
        }
    }
    Ok(cf)
}

fn check_api(request: &Request, context: &Context) -> Outcome<()> {
    let expected = match request.service.host.node.api {
        ApiMode::V1 | ApiMode::V1Ttl => kv::ApiVersion::V1,
        ApiMode::V2 => kv::ApiVersion::V2,
    };
    if context.api_version == expected as i32 {
        return Ok(());
    }
    let requested = kv::ApiVersion::try_from(context.api_version).map_or("unknown", |version| version.as_str_name());
    let storage = request.storage_version();
    Err(CommandError::Request(format!(
        "api version does not match, command: raw, storage_api_version: {storage}, req_api_version: {requested}"
    )))
}

/// Under API V2, checks that both bounds lie within the raw key mode.
pub(crate) fn check_range(request: &Request, start: &[u8], end: &[u8]) -> Outcome<()> {
    if raw_mode(request) != RawMode::V2 || base::keyspace::is_within_mode(b'r', start, end) {
        return Ok(());
    }
    let (start, end) = (hex(start), hex(end));
    Err(CommandError::Request(format!(
        "invalid key range mode, command: raw, storage_api_version: V2, range: ({start}, {end})"
    )))
}

/// Checks that the user keys lie within the region.
pub(crate) fn check_keys<'a>(
    request: &Request,
    read: &RegionRead,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Outcome<()> {
    let mode = raw_mode(request);
    for key in keys {
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let inside = match mode {
            RawMode::V2 => base::keys::contains(start, end, &mode.prefix(key)),
            _ => base::keys::contains(start, end, key),
        };
        if !inside {
            let (key, region) = (key.to_vec(), Box::new((*read.region).clone()));
            return Err(RegionError::KeyNotInRegion { key, region }.into());
        }
        request.sample_key(read, || mode.prefix(key));
    }
    Ok(())
}
