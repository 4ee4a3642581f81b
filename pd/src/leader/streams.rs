//! The region heartbeat streams, on which PD sends operator steps to the stores.

use super::handle::LeaderState;
use proto::pdpb::RegionHeartbeatResponse;
use proto::rpc::Outbound;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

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
pub(crate) struct Binding<'a> {
    leader_state: &'a LeaderState,
    token: u64,
    store: Option<u64>,
    responses: Outbound<RegionHeartbeatResponse>,
}

impl<'a> Binding<'a> {
    pub(crate) fn new(leader_state: &'a LeaderState, responses: Outbound<RegionHeartbeatResponse>) -> Binding<'a> {
        let token = leader_state.streams.tokens.get() + 1;
        leader_state.streams.tokens.set(token);
        Binding { leader_state, token, store: None, responses }
    }

    /// Makes this the store's stream. PD sends on the stream on which the store reported last.
    pub(crate) fn bind(&mut self, store: u64) {
        if self.store != Some(store) {
            self.unbind();
            self.store = Some(store);
        }
        self.leader_state.regions.lookups().stream_restored(store);
        let stream = Stream { token: self.token, responses: self.responses.clone() };
        self.leader_state.streams.by_store.borrow_mut().insert(store, stream);
    }

    pub(crate) fn store(&self) -> Option<u64> {
        self.store
    }

    /// Ends the stream in an orderly way. Any other end suggests that the store has died, and makes lookups of its
    /// regions wait for new leaders.
    pub(crate) fn close(mut self) {
        self.unbind();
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
        if let Some(store) = self.unbind() {
            self.leader_state.regions.lookups().stream_broken(store);
        }
    }
}
