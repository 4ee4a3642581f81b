//! The core heartbeat, which only Basalt's PD serves.

use proto::corepb;
use proto::rpc::{Code, Status};

use crate::client::check_header;
use crate::{PdClient, PdClientError};

impl PdClient {
    /// Reports the load of the store's cores. Returns PD's running moves for the store, or `None` if this PD does not
    /// schedule cores.
    ///
    /// The call is not retried, because the next report supersedes it. A failure starts no search for the leader,
    /// because that would reopen the region heartbeat stream and make the store report all its regions.
    pub async fn core_heartbeat(
        &self,
        report: corepb::CoreHeartbeatRequest,
    ) -> Result<Option<Vec<corepb::Move>>, PdClientError> {
        let request = corepb::CoreHeartbeatRequest { header: self.0.header(), ..report };
        let call = async {
            let stub = corepb::CoreSchedulerClient::new(self.0.members.route().await?.channel.clone());
            match stub.core_heartbeat(self.0.call_context(), &request).await {
                Ok(response) => check_header(response.header.as_ref()).map(|()| Some(response.moves)),
                Err(status) if status.code == Code::Unimplemented => Ok(None),
                Err(status) => Err(status.into()),
            }
        };
        let timed_out = |_| Err(Status::deadline_exceeded("PD did not answer the core heartbeat in time").into());
        executor::timeout(self.0.call_timeout(), call).await.unwrap_or_else(timed_out)
    }
}
