//! Typed calls over a [`Channel`], used by the generated stubs.

use super::{CallContext, Channel, Inbound, Outbound, Status, decode, encode};
use prost::Message;

/// Makes a unary call.
///
/// # Errors
/// The call's status, or INTERNAL if the response cannot be decoded.
pub async fn unary<Request: Message, Response: Message + Default>(
    channel: &impl Channel,
    path: &'static str,
    cx: CallContext,
    request: &Request,
) -> Result<Response, Status> {
    decode(channel.unary(path, cx, encode(request)).await?)
}

/// Starts a server-streaming call.
///
/// # Errors
/// The call's status if it ends before the request is sent. A later status comes from the response stream.
pub async fn server_stream<Request: Message, Response: Message + Default>(
    channel: &impl Channel,
    path: &'static str,
    cx: CallContext,
    request: &Request,
) -> Result<Inbound<Response>, Status> {
    let (outbound, inbound) = stream::<Request, Response>(channel, path, cx).await?;
    outbound.send(request).await?;
    outbound.close();
    Ok(inbound)
}

/// Starts a client-streaming or bidirectional call. For the former, close the requests, then call [`Inbound::one`].
///
/// # Errors
/// The status if the call cannot be started. A later status comes from the response stream.
pub async fn stream<Request: Message, Response: Message + Default>(
    channel: &impl Channel,
    path: &'static str,
    cx: CallContext,
) -> Result<(Outbound<Request>, Inbound<Response>), Status> {
    let (inbound, outbound) = channel.stream(path, cx).await?;
    Ok((Outbound::new(outbound), Inbound::new(inbound)))
}
