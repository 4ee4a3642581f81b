//! Joining a running group with an empty data directory.

use super::conf_change::from_wire;
use super::group::full;
use crate::config::PdConfig;
use crate::raft::{Roster, Stored, bare};
use net::{Channel, ChannelConfig};
use proto::memberpb::{MemberAction, MemberAnswer, MemberCall, MembersClient};
use proto::rpc::{CallContext, Code, Status};
use std::time::Duration;

/// The timeouts for the whole join and for one request.
//RENAME JOIN_LIMIT JOIN_TIMEOUT
const JOIN_LIMIT: Duration = Duration::from_secs(30);
//RENAME CALL_LIMIT REQUEST_TIMEOUT
const CALL_LIMIT: Duration = Duration::from_secs(12);
/// The timeout for a query that needs no leader.
//RENAME TELL_LIMIT QUERY_TIMEOUT
const TELL_LIMIT: Duration = Duration::from_secs(1);
//RENAME PAUSE RETRY_INTERVAL
const PAUSE: Duration = Duration::from_millis(200);

/// Requests that the group add this member, which listens at `url`.
///
/// # Errors
/// The group's rejection, or the last error if it stays unreachable.
pub(crate) async fn join(config: &PdConfig, url: &str) -> Result<Stored, Status> {
    let request = MemberCall {
        action: MemberAction::Join.into(),
        id: 0,
        name: config.name.clone(),
        url: url.to_owned(),
        hops: 0,
    };
    let deadline = executor::now() + JOIN_LIMIT;
    loop {
        let mut last = Status::unavailable("--join names no other member");
        // Skip this member's own URL: the port is bound but not yet served.
        for member in config.join.iter().filter(|member| bare(member) != bare(url)) {
            match ask(config, member, &request, CALL_LIMIT).await {
                Ok(response) => {
                    let members = response.members.iter().map(from_wire).collect::<Option<Vec<_>>>();
                    let members = members
                        .ok_or_else(|| Status::internal("the group runs a newer version; upgrade this member"))?;
                    return Ok(Stored::joining(response.id, Roster::new(response.group, members, response.removed)));
                }
                Err(status) if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) => last = status,
                Err(status) => return Err(status),
            }
        }
        if executor::now() >= deadline {
            return Err(last);
        }
        executor::sleep(PAUSE).await;
    }
}

//RENAME ask send_request
async fn ask(config: &PdConfig, member: &str, request: &MemberCall, timeout: Duration) -> Result<MemberAnswer, Status> {
    let channels = ChannelConfig { tls: config.server.tls.clone(), ..ChannelConfig::default() };
    let client = MembersClient::new(Channel::new(full(member, config), channels));
    client.change(CallContext::with_deadline(executor::now() + timeout), request).await
}

/// Fetches the members' URLs from the first member in `config.join` that responds.
//RENAME where_they_are fetch_member_urls
pub(crate) async fn where_they_are(config: &PdConfig, url: &str, membership: &Roster) -> Vec<(u64, String)> {
    let request = MemberCall { action: MemberAction::Tell.into(), ..MemberCall::default() };
    for member in config.join.iter().filter(|member| bare(member) != bare(url)) {
        match ask(config, member, &request, TELL_LIMIT).await {
            Ok(response) if response.group == membership.group => {
                return response.members.into_iter().map(|member| (member.id, member.url)).collect();
            }
            _ => {}
        }
    }
    Vec::new()
}
