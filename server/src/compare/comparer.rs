//! Compares the replicas of one region. It needs no local peer, so a change of leader does not interrupt it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pd_client::{Difference, PdClient, PdClientError, ReplicaHash};
use proto::basalt::{Removals, ReplicaClient, ReplicaRequest, ReplicaResponse};
use proto::metapb;
use proto::rpc::{CallContext, Code, Status};

use crate::coordinator::version_of;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A node that misses the news of a changed record learns it from its next poll.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    static DIFFERENCES_FOUND: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many background comparisons on this thread have reported a difference. In the simulator that covers all
/// nodes, and includes the differences that have been closed.
pub fn differences_found() -> u64 {
    DIFFERENCES_FOUND.get()
}

/// Why a comparison has no result.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum CompareError {
    #[error(transparent)]
    Pd(#[from] PdClientError),
    #[error("store {0} is unreachable: {1}")]
    Unreachable(u64, String),
    #[error("store {0}: {1}")]
    Replica(u64, String),
    #[error("the region has no leader")]
    NoLeader,
    #[error("the region has changed")]
    Changed,
}

impl CompareError {
    fn store(&self) -> Option<u64> {
        match self {
            CompareError::Unreachable(store, _) | CompareError::Replica(store, _) => Some(*store),
            CompareError::Pd(_) | CompareError::NoLeader | CompareError::Changed => None,
        }
    }

    fn of_call(store: u64, status: Status) -> CompareError {
        match status.code {
            Code::Aborted => CompareError::Replica(store, status.message),
            _ => CompareError::Unreachable(store, status.message),
        }
    }
}

/// A method of [`ReplicaClient`].
pub(super) trait Method:
    AsyncFnOnce(&ReplicaClient<net::Channel>, CallContext, &ReplicaRequest) -> Result<ReplicaResponse, Status>
{
}

impl<F> Method for F where
    F: AsyncFnOnce(&ReplicaClient<net::Channel>, CallContext, &ReplicaRequest) -> Result<ReplicaResponse, Status>
{
}

/// The result of a comparison.
#[derive(Debug)]
pub struct Compared {
    /// The applied index of the hashed data.
    pub index: u64,
    /// The garbage at this safe point is excluded.
    pub safe_point: u64,
    /// The number of ranges that are excluded, because a store has destroyed them.
    pub destroyed_ranges: usize,
    /// Each replica that has taken part, and the bytes that it has hashed.
    pub replicas: Vec<(ReplicaHash, u64)>,
}

impl Compared {
    fn hashes(&self) -> Vec<ReplicaHash> {
        self.replicas.iter().map(|(hash, _)| hash.clone()).collect()
    }

    /// Returns whether all replicas have the same data.
    pub fn is_equal(&self) -> bool {
        self.replicas.array_windows().all(|[(one, _), (next, _)]| one.hash == next.hash)
    }
}

/// A client that compares and rebuilds replicas. It is bound to one core.
pub struct Comparer {
    pub(super) pd: PdClient,
    config: net::ChannelConfig,
    /// By store. A failed channel is dropped, because the store's address may have changed.
    channels: RefCell<BTreeMap<u64, net::Channel>>,
}

impl Comparer {
    /// Creates a client whose connections to stores use `config`.
    pub fn new(pd: PdClient, config: net::ChannelConfig) -> Comparer {
        Comparer { pd, config, channels: RefCell::default() }
    }

    /// Compares all replicas of `region`, and records a difference in PD. `is_urgent` lifts the nodes' rate limits.
    ///
    /// The first comparison does not pause the compaction filters, which would otherwise stay paused for most of a
    /// pass. Only an exact second one can report a difference.
    pub async fn compare(&self, region: &metapb::Region, is_urgent: bool) -> Result<Compared, CompareError> {
        let first =
            self.run_session(ReplicaRequest { region: Some(region.clone()), is_urgent, ..Default::default() }).await?;
        if first.is_equal() { Ok(first) } else { Box::pin(self.examine(region, is_urgent)).await }
    }

    /// Returns the records that overlap `region`.
    pub(super) async fn records_of(&self, region: &metapb::Region) -> Result<Vec<Difference>, PdClientError> {
        Ok(Box::pin(self.pd.differences()).await?.into_iter().filter(|record| record.overlaps(region)).collect())
    }

    /// Compares exactly, and opens or updates the region's record.
    ///
    /// An update does without the replicas that fail, since one that is kept may be unable to catch up. But the record of
    /// a split region stays whole until the kept replicas have split too, because one snapshot would erase all parts.
    pub(super) async fn examine(&self, region: &metapb::Region, is_urgent: bool) -> Result<Compared, CompareError> {
        // Read first, so that the hashes cannot be older than the records that they change.
        let old = self.records_of(region).await?;
        let order = |region: &metapb::Region| region.region_epoch.map(|epoch| (epoch.version, epoch.conf_ver));
        let is_next = |old: metapb::Region| old.start_key >= region.start_key && order(&old) <= order(region);
        if !old.iter().map(Difference::compared_region).all(is_next) {
            return Err(CompareError::Changed);
        }
        let is_optional = |store: &u64| match &old[..] {
            [old] => version_of(&old.compared_region()) == version_of(region) || !old.kept_stores().contains(store),
            _ => false,
        };
        let mut request =
            ReplicaRequest { region: Some(region.clone()), is_exact: true, is_urgent, ..Default::default() };
        let compared = loop {
            let error = match Box::pin(self.run_session(request.clone())).await {
                Ok(compared) => break compared,
                Err(error) => error,
            };
            let peers = &mut request.region.get_or_insert_default().peers;
            let failed = error.store().filter(is_optional).filter(|_| peers.len() > 1).ok_or(error)?;
            peers.retain(|peer| peer.store_id != failed);
        };
        let new = Difference::successors(&old, region, compared.hashes());
        if let Some(difference) = new.first().filter(|_| old.is_empty() && !is_urgent) {
            DIFFERENCES_FOUND.set(differences_found() + 1);
            tracing::error!(%difference, "replicas differ; see `basalt ctl health`");
        }
        Box::pin(self.record(region, &old, &new)).await?;
        Ok(compared)
    }

    /// Replaces the records `old` with `new`, and tells the nodes of `region`.
    pub(super) async fn record(
        &self,
        region: &metapb::Region,
        old: &[Difference],
        new: &[Difference],
    ) -> Result<(), CompareError> {
        if old == new {
            return Ok(());
        }
        if !self.pd.replace_differences(old, new).await? {
            return Err(CompareError::Changed);
        }
        let request = ReplicaRequest::default();
        let reload = |store| executor::timeout(RELOAD_TIMEOUT, self.call(store, ReplicaClient::reload, &request));
        join_all(region.peers.iter().map(|peer| reload(peer.store_id))).await;
        Ok(())
    }

    /// Hashes the replicas that the request's region lists.
    async fn run_session(&self, mut request: ReplicaRequest) -> Result<Compared, CompareError> {
        request.session = executor::with_rng(base::Prng::next_u64);
        let hashes = match self.pin(&mut request).await {
            Ok(()) => try_join_all(request.region().peers.iter().map(|peer| self.hash(peer.store_id, &request))).await,
            Err(error) => Err(error),
        };
        // A session that is not closed expires.
        let is_connected = |peer: &&metapb::Peer| self.channels.borrow().contains_key(&peer.store_id);
        let connected = request.region().peers.iter().filter(is_connected);
        join_all(connected.map(|peer| self.call(peer.store_id, ReplicaClient::close, &request))).await;
        let Removals { safe_point, destroyed, .. } = request.removals.unwrap_or_default();
        Ok(Compared { index: request.index, safe_point, destroyed_ranges: destroyed.len(), replicas: hashes? })
    }

    /// Has all replicas pin their data at one index. Sets that index and their removals in `request`.
    async fn pin(&self, request: &mut ReplicaRequest) -> Result<(), CompareError> {
        let mut opened = self.open(request).await?;
        request.index = opened.first().map_or(0, |first| first.index);
        if request.index == 0 || opened.iter().any(|replica| replica.index != request.index) {
            base::rare::reached("comparison at a barrier");
            let leader = opened.iter().position(|replica| replica.is_leader).ok_or(CompareError::NoLeader)?;
            request.index =
                self.call(request.region().peers[leader].store_id, ReplicaClient::barrier, request).await?.index;
            opened = self.open(request).await?;
        }
        let union = request.removals.get_or_insert_default();
        opened.into_iter().filter_map(|replica| replica.removals).for_each(|removals| union.join(removals));
        Ok(())
    }

    /// Waits for all responses, so that no `Close` overtakes its `Open`.
    async fn open(&self, request: &ReplicaRequest) -> Result<Vec<ReplicaResponse>, CompareError> {
        let calls = request.region().peers.iter().map(|peer| self.call(peer.store_id, ReplicaClient::open, request));
        join_all(calls).await.into_iter().collect()
    }

    async fn hash(&self, store: u64, request: &ReplicaRequest) -> Result<(ReplicaHash, u64), CompareError> {
        loop {
            let ReplicaResponse { hash, keys, bytes, pause_ms, .. } =
                self.call(store, ReplicaClient::hash, request).await?;
            executor::sleep(Duration::from_millis(pause_ms)).await;
            if let Some(hash) = hash {
                return Ok((ReplicaHash { store, hash: format!("{hash:016x}"), keys }, bytes));
            }
        }
    }

    pub(super) async fn call(
        &self,
        store: u64,
        method: impl Method,
        request: &ReplicaRequest,
    ) -> Result<ReplicaResponse, CompareError> {
        self.call_within(CALL_TIMEOUT, store, method, request).await
    }

    pub(super) async fn call_within(
        &self,
        timeout: Duration,
        store_id: u64,
        method: impl Method,
        request: &ReplicaRequest,
    ) -> Result<ReplicaResponse, CompareError> {
        let client = ReplicaClient::new(self.channel(store_id).await?);
        let request = ReplicaRequest { cluster_id: self.pd.cluster_id(), store_id, ..request.clone() };
        let response = method(&client, CallContext::with_deadline(executor::now() + timeout), &request).await;
        let response = response.map_err(|status| CompareError::of_call(store_id, status));
        if let Err(CompareError::Unreachable(..)) = response {
            self.channels.borrow_mut().remove(&store_id);
        }
        response
    }

    async fn channel(&self, store: u64) -> Result<net::Channel, PdClientError> {
        if let Some(channel) = self.channels.borrow().get(&store) {
            return Ok(channel.clone());
        }
        let channel = net::Channel::new(Box::pin(self.pd.store(store)).await?.address, self.config.clone());
        Ok(self.channels.borrow_mut().entry(store).or_insert(channel).clone())
    }
}
