//! Joining a running group with an empty data directory.

use super::conf_change::from_wire;
use super::facts;
use super::group::with_scheme;
use crate::config::PdConfig;
use crate::error::PdError;
use net::{Channel, ChannelConfig};
use pd_client::Past;
use pd_core::raft::{Membership, PersistentState, strip_scheme};
use proto::memberpb::{MemberAction, MemberRequest, MemberResponse, MembersClient};
use proto::rpc::{CallContext, Code, Status};
use std::time::Duration;

/// The timeouts for the whole join and for one request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// The timeout for a query that needs no leader.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Requests that the group add this member, which listens at `url`.
///
/// # Errors
/// The group's rejection, or the last error if it stays unreachable. The cluster facts are checked first, so that a
/// refused member leaves no trace in the group.
pub(crate) async fn join(config: &PdConfig, url: &str) -> Result<PersistentState, PdError> {
    let action = MemberAction::Join.into();
    let request = MemberRequest { action, name: config.name.clone(), url: url.to_owned(), ..MemberRequest::default() };
    let deadline = executor::now() + JOIN_TIMEOUT;
    loop {
        let mut last = Status::unavailable("--join names no other member");
        // Skip this member's own URL: the port is bound but not yet served.
        for member in config.join.iter().filter(|member| strip_scheme(member) != strip_scheme(url)) {
            let outcome = match Box::pin(facts::fetch(config, member)).await {
                Ok(record) => {
                    record.iter().try_for_each(|record| facts::admit(config, record, Past::New))?;
                    send_request(config, member, &request, REQUEST_TIMEOUT).await
                }
                Err(status) => Err(status),
            };
            match outcome {
                Ok(response) => {
                    let members = response.members.iter().map(from_wire).collect::<Option<Vec<_>>>();
                    let newer = || Status::internal("the group runs a newer version; upgrade this member");
                    let members = members.ok_or_else(|| PdError::Join(newer()))?;
                    let membership = Membership::new(response.group, members, response.removed);
                    return Ok(PersistentState::joining(response.id, membership));
                }
                Err(status) if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) => last = status,
                Err(status) => return Err(PdError::Join(status)),
            }
        }
        if executor::now() >= deadline {
            return Err(PdError::Join(last));
        }
        executor::sleep(RETRY_INTERVAL).await;
    }
}

async fn send_request(
    config: &PdConfig,
    member: &str,
    request: &MemberRequest,
    timeout: Duration,
) -> Result<MemberResponse, Status> {
    let channels = ChannelConfig { tls: config.server.tls.clone(), ..ChannelConfig::default() };
    let client = MembersClient::new(Channel::new(with_scheme(member, config), channels));
    client.change(CallContext::with_deadline(executor::now() + timeout), request).await
}

/// Queries the view of the group that the member at `url` has.
pub(super) async fn query(config: &PdConfig, url: &str) -> Result<MemberResponse, Status> {
    let request = MemberRequest { action: MemberAction::List.into(), ..MemberRequest::default() };
    send_request(config, url, &request, QUERY_TIMEOUT).await
}

/// Fetches the members' URLs from the first member in `config.join` that responds.
pub(crate) async fn fetch_member_urls(config: &PdConfig, url: &str, membership: &Membership) -> Vec<(u64, String)> {
    for member in config.join.iter().filter(|member| strip_scheme(member) != strip_scheme(url)) {
        match query(config, member).await {
            Ok(response) if response.group == membership.group => {
                return response.members.into_iter().map(|member| (member.id, member.url)).collect();
            }
            _ => {}
        }
    }
    Vec::new()
}
