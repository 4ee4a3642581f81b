//! Meters a command that is served individually.

use bytes::Bytes;
use proto::rpc::LocalFuture;
use shard::RemoteResponse;

use super::commands;
use crate::request::Request;
use crate::shared::Usage;

/// Serves one encoded request on this core, and charges its client while metering is on.
#[inline]
pub(super) fn execute(request: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    if request.service.meter.is_on() { with_account(request, tag, body) } else { commands::execute(request, tag, body) }
}

#[inline(never)]
fn with_account(mut request: Request, tag: u32, body: Bytes) -> LocalFuture<RemoteResponse> {
    request.account = request.service.meter.open(tag, &body, &request.origin);
    let (account, is_nested, request_bytes) = (request.account.clone(), request.origin.is_nested, body.len() as u64);
    let mut work = commands::execute(request, tag, body);
    Box::pin(async move {
        let response = account.time(std::pin::Pin::new(&mut work)).await;
        if let RemoteResponse::Bytes(encoded) | RemoteResponse::Rejected { response: encoded, .. } = &response
            && !is_nested
        {
            let response_bytes = encoded.len() as u64;
            account.charge(|| Usage { requests: 1, request_bytes, response_bytes, ..Usage::default() });
        }
        response
    })
}
