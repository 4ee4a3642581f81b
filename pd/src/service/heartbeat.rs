//! The region heartbeat stream: region leaders report on it, and PD sends them operator steps.

use super::LeaderState;
use crate::metrics::add;
use pd_core::region_tree::UpdateError;
use proto::pdpb::{
    ErrorType, RegionHeartbeatRequest, RegionHeartbeatResponse, ReportBucketsRequest, ReportBucketsResponse,
};
use proto::rpc::{Inbound, Outbound, Status};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval of empty keepalive responses.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// How long a send waits for the store to read its stream.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The heartbeat streams, at most one per store.
#[derive(Default)]
pub(crate) struct Streams {
    by_store: RefCell<BTreeMap<u64, Stream>>,
    /// The last token given to a stream.
    tokens: Cell<u64>,
}

struct Stream {
    /// Identifies the stream, so that an old stream that ends does not unregister its store's newer one.
    token: u64,
    responses: Outbound<RegionHeartbeatResponse>,
}

impl Streams {
    /// Sends a message to a store. Returns false if the store has no stream or does not read it.
    pub(super) async fn send(&self, store: u64, message: &RegionHeartbeatResponse) -> bool {
        let responses = self.by_store.borrow().get(&store).map(|stream| stream.responses.clone());
        match responses {
            Some(responses) => matches!(executor::timeout(SEND_TIMEOUT, responses.send(message)).await, Ok(Ok(()))),
            None => false,
        }
    }
}

/// Registers a stream for the store that reports on it, until dropped.
struct Binding<'a> {
    leader_state: &'a LeaderState,
    /// The store ended the stream in an orderly way. Any other end suggests that the store has died, and makes lookups
    /// of its regions wait for new leaders.
    is_closed_by_store: bool,
    token: u64,
    store: Option<u64>,
    responses: Outbound<RegionHeartbeatResponse>,
}

impl<'a> Binding<'a> {
    fn new(leader_state: &'a LeaderState, responses: Outbound<RegionHeartbeatResponse>) -> Binding<'a> {
        let token = leader_state.streams.tokens.get() + 1;
        leader_state.streams.tokens.set(token);
        Binding { leader_state, is_closed_by_store: false, token, store: None, responses }
    }

    /// Makes this the store's stream. PD sends on the stream on which the store reported last.
    fn bind(&mut self, store: u64) {
        if self.store != Some(store) {
            self.unbind();
            self.store = Some(store);
        }
        self.leader_state.pending_lookups.stream_restored(store);
        let stream = Stream { token: self.token, responses: self.responses.clone() };
        self.leader_state.streams.by_store.borrow_mut().insert(store, stream);
    }

    /// Unregisters the stream. Returns its store, unless a newer stream has replaced it.
    fn unbind(&mut self) -> Option<u64> {
        let mut by_store = self.leader_state.streams.by_store.borrow_mut();
        let store = self.store.take()?;
        by_store.get(&store).filter(|stream| stream.token == self.token)?;
        by_store.remove(&store);
        Some(store)
    }
}

impl Drop for Binding<'_> {
    fn drop(&mut self) {
        let store = self.unbind();
        if let Some(store) = store.filter(|_| !self.is_closed_by_store) {
            self.leader_state.pending_lookups.stream_broken(store);
        }
    }
}

impl LeaderState {
    /// Handles heartbeats until the store closes the stream.
    pub(super) async fn serve_region_heartbeats(
        &self,
        mut requests: Inbound<RegionHeartbeatRequest>,
        responses: Outbound<RegionHeartbeatResponse>,
    ) -> Result<(), Status> {
        let mut binding = Binding::new(self, responses.clone());
        let mut rebind_at = executor::now();
        let mut keepalive = executor::now() + KEEPALIVE;
        loop {
            let Ok(request) = executor::timeout(keepalive.since(executor::now()), requests.next()).await else {
                let alive = RegionHeartbeatResponse { header: self.header(), ..RegionHeartbeatResponse::default() };
                responses.send(&alive).await?;
                keepalive = executor::now() + KEEPALIVE;
                continue;
            };
            let Some(request) = request? else {
                binding.is_closed_by_store = true;
                return Ok(());
            };
            self.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
            if let Some(header) = self.not_bootstrapped_header() {
                let refusal = RegionHeartbeatResponse { header: Some(header), ..RegionHeartbeatResponse::default() };
                responses.send(&refusal).await?;
                return Ok(());
            }
            let store = request.leader.as_ref().map_or(0, |leader| leader.store_id);
            // A removed store may still lead its old regions, with epochs that would hide the recovered ones.
            if self.peek().is_failed_store(store) {
                return Err(Status::unknown(format!("store {store} was removed by an unsafe recovery")));
            }
            let now = executor::now();
            if binding.store != Some(store) || now >= rebind_at {
                if self.peek().store(store).is_none() {
                    return Err(Status::unknown(format!("invalid store ID {store}, not found")));
                }
                binding.bind(store);
                rebind_at = now + KEEPALIVE;
            }
            match self.handle_region_heartbeat(&request).await? {
                Ok(None) => {}
                Ok(Some(step)) => responses.send(&step).await?,
                Err(refused) => responses.send(&self.rejection(&request, &refused)).await?,
            }
        }
    }

    /// Applies a heartbeat to the region tree and returns the operator step to send, if any. Metadata changes are
    /// proposed without waiting for the commit, because the region's leader reports again after a PD restart.
    async fn handle_region_heartbeat(
        &self,
        request: &RegionHeartbeatRequest,
    ) -> Result<Result<Option<RegionHeartbeatResponse>, UpdateError>, Status> {
        self.proposals.admit().await?;
        request.region.iter().for_each(|region| self.skip_ids_of(region));
        let now_s = executor::unix_time().seconds();
        let reported = request.region.as_ref().zip(request.leader);
        let leader_move = reported.and_then(|(region, leader)| {
            self.resolved_ts.borrow().detect_leader_move(&self.region_tree.borrow(), region, leader.store_id)
        });
        let accepted = self.region_tree.borrow_mut().heartbeat(request, now_s);
        let accepted = match accepted {
            Ok(accepted) => accepted,
            Err(refused) => {
                add(&self.metrics.region_heartbeats_refused_total, 1);
                return Ok(Err(refused));
            }
        };
        add(&self.metrics.region_heartbeats_total, 1);
        let id = request.region.as_ref().map_or(0, |region| region.id);
        self.resolved_ts.borrow_mut().record_leader_move(id, leader_move);
        self.pending_lookups.reported(accepted.leaves_hole);
        if accepted.changed {
            let mut state = self.state.borrow_mut();
            accepted.overlapped.iter().for_each(|id| state.drop_region(*id));
            if let Some(region) = &request.region {
                state.put_region(region);
            }
            drop(state);
            self.proposals.enqueue_changes();
            self.regions_removed(&accepted.overlapped);
        }
        Ok(Ok(self.step_for(id)))
    }

    fn rejection(&self, request: &RegionHeartbeatRequest, refused: &UpdateError) -> RegionHeartbeatResponse {
        let region_id = request.region.as_ref().map_or(0, |region| region.id);
        tracing::debug!(region = region_id, %refused, "rejected a region heartbeat");
        RegionHeartbeatResponse {
            header: self.error(ErrorType::Unknown, refused),
            region_id,
            region_epoch: request.region.as_ref().and_then(|region| region.region_epoch),
            target_peer: request.leader,
            ..RegionHeartbeatResponse::default()
        }
    }

    /// Handles bucket reports until the store closes the stream.
    pub(super) async fn serve_bucket_reports(
        &self,
        mut requests: Inbound<ReportBucketsRequest>,
    ) -> Result<ReportBucketsResponse, Status> {
        while let Some(request) = requests.next().await? {
            self.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
            if let Some(buckets) = request.buckets {
                self.region_tree.borrow_mut().report_buckets(buckets);
            }
        }
        Ok(ReportBucketsResponse { header: self.header() })
    }
}
