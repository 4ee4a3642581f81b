//! Serves the streams of QueryRegion on every member.
//!
//! PD's client may send a batch of lookups to any member, and does not repeat a failed one. Followers have no region
//! tree, so each request goes to the current leader, as one of etcd's does. A stream thus outlives leader changes.

use super::{Member, etcd};
use crate::leader::not_leader;
use proto::pdpb::{PD_NAME, Pd, QueryRegionRequest, QueryRegionResponse};
use proto::rpc::{CallContext, Code, Inbound, Outbound, Status};
use std::rc::Rc;

pub(super) struct QueryHandler(pub(super) Rc<Member>);

impl Pd for QueryHandler {
    async fn query_region(
        &self,
        cx: CallContext,
        mut requests: Inbound<QueryRegionRequest>,
        responses: Outbound<QueryRegionResponse>,
    ) -> Result<(), Status> {
        let relay = async {
            while let Some(request) = requests.next_encoded().await? {
                let response = etcd::execute(&self.0, PD_NAME, etcd::QUERY_REGION, cx.clone(), request).await?;
                responses.send_encoded(response).await?;
            }
            Ok(())
        };
        // On this text, unlike on etcd's, the client looks for the leader before its next batch.
        let for_client = |status: Status| if status.code == Code::Unavailable { not_leader() } else { status };
        self.0.while_available(&cx, relay).await.map_err(for_client)
    }
}
