//! etcd's Watch service. One stream carries many watches, each with its events in revision order.

use super::watchers::Watchers;
use crate::member::Member;
use base::Instant;
use futures_util::FutureExt as _;
use proto::etcdserverpb::{ResponseHeader, Watch, WatchRequest, WatchResponse};
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

/// How often an idle watch that asked for it is told the current revision; etcd's default.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct WatchHandler(pub(super) Rc<Member>);

impl Watch for WatchHandler {
    async fn watch(
        &self,
        cx: CallContext,
        requests: Inbound<WatchRequest>,
        responses: Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        self.0.while_available(&cx, self.serve(requests, responses)).await
    }
}

impl WatchHandler {
    async fn serve(
        &self,
        mut requests: Inbound<WatchRequest>,
        responses: Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        // A member that has no state yet cannot tell the current revision.
        self.0.etcd_header()?;
        let mut watchers = Watchers::default();
        let mut progress_due = executor::now() + PROGRESS_INTERVAL;
        // The watches go on after the client has closed its half of the stream.
        let mut is_open = true;
        while is_open || !watchers.is_empty() {
            let input = self.next_input(is_open.then_some(&mut requests), watchers.least_seen(), progress_due).await?;
            match input {
                Input::Request(request) => {
                    let response = watchers.handle(request, self.0.applied_revision());
                    self.send(response, &responses).await?;
                }
                Input::ProgressDue => {
                    progress_due = executor::now() + PROGRESS_INTERVAL;
                    self.send(watchers.periodic_progress(self.0.applied_revision()), &responses).await?;
                }
                Input::Closed => is_open = false,
                Input::Applied => {}
            }
            self.send_events(&mut watchers, &responses).await?;
        }
        Ok(())
    }

    /// Waits for a request, for `progress_due`, or for a revision above `seen`.
    async fn next_input(
        &self,
        requests: Option<&mut Inbound<WatchRequest>>,
        seen: i64,
        progress_due: Instant,
    ) -> Result<Input, Status> {
        let request = async {
            match requests {
                Some(requests) => requests.next().await,
                None => pending().await,
            }
        };
        Ok(futures_util::select_biased! {
            request = request.fuse() => request?.map_or(Input::Closed, Input::Request),
            () = executor::sleep_until(progress_due).fuse() => Input::ProgressDue,
            () = self.0.until_applied_after(seen).fuse() => Input::Applied,
        })
    }

    /// Sends each watch its next batch of events, and then the progress notification if one was requested.
    async fn send_events(&self, watchers: &mut Watchers, responses: &Outbound<WatchResponse>) -> Result<(), Status> {
        for id in watchers.lagging_ids(self.0.applied_revision()) {
            let batch = watchers.advance(id, self.0.node.borrow().state().space());
            self.send(batch, responses).await?;
        }
        self.send(watchers.requested_progress(self.0.applied_revision()), responses).await
    }

    /// Completes the headers of `batch`, which have only a revision, and sends it.
    async fn send(
        &self,
        batch: impl IntoIterator<Item = WatchResponse>,
        responses: &Outbound<WatchResponse>,
    ) -> Result<(), Status> {
        for response in batch {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            let header = self.0.etcd_header()?.map(|header| ResponseHeader { revision, ..header });
            responses.send(&WatchResponse { header, ..response }).await?;
        }
        Ok(())
    }
}

/// What wakes a stream.
enum Input {
    Request(WatchRequest),
    Closed,
    ProgressDue,
    Applied,
}
