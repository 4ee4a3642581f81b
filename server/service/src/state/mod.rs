//! The state of one core's service, which outlives requests. No other core touches it, so it needs no locks.

pub(crate) mod admission;
pub(crate) mod backup_metrics;
pub(crate) mod causal_ts;
pub(crate) mod cdc_metrics;
pub(crate) mod concurrency_manager;
pub(crate) mod fences;
pub(crate) mod health;
pub(crate) mod intake;
pub(crate) mod late_commits;
pub(crate) mod log_follower;
pub(crate) mod meter;
pub(crate) mod metrics;
pub(crate) mod pd_clock;
mod recent_latencies;
pub(crate) mod request_stats;
pub(crate) mod stale_reads;
pub(crate) mod tikv_metrics;
pub(crate) mod time_zone;
pub(crate) mod waiter_manager;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use mvcc::txn::{TimeStamp, TxnStatusCache};
use proto::kvrpcpb;
use proto::rpc::{LocalFuture, Status};
use shard::{ApiMode, CoreHost, Latches};

use crate::config::ServiceConfig;
use crate::shared::ServiceResources;
use crate::state::admission::Admission;
use crate::state::causal_ts::CausalTsProvider;
use crate::state::concurrency_manager::ConcurrencyManager;
use crate::state::meter::Meter;
use crate::state::metrics::ServiceMetrics;
use crate::state::request_stats::RequestStats;
use crate::state::time_zone::TimeZones;
use crate::state::waiter_manager::WaiterManager;
use crate::types::header::Header;
use crate::types::response_quota::ResponseQuota;
use backup_metrics::BackupMetrics;
use cdc_metrics::CdcMetrics;
use stale_reads::StaleReads;

/// TiKV's error text for a request that addresses another cluster.
pub(crate) const WRONG_CLUSTER: &str = "the cluster id of the request does not match the TiKV cluster";

/// Resolves locks with the rights of the node, wherever their primaries are.
pub trait LockResolver {
    /// Commits or rolls back those of `locks` whose transactions have finished or expired. Returns whether there were any.
    fn resolve(self: Rc<Self>, locks: Vec<kvrpcpb::LockInfo>) -> LocalFuture<Result<bool, String>>;

    /// Like [`resolve`](Self::resolve), but aborts the transactions that are running, so that no lock stays.
    fn force(self: Rc<Self>, locks: Vec<kvrpcpb::LockInfo>) -> LocalFuture<Result<(), String>>;

    /// Returns the commit timestamp of a prewritten lock's transaction, or 0 after a rollback. Aborts a running one.
    fn decide(self: Rc<Self>, lock: kvrpcpb::LockInfo) -> LocalFuture<Result<u64, String>>;

    /// Searches `ranges` of user keys for a lock of the transaction `start_ts` that names `primary`.
    fn find(
        self: Rc<Self>,
        ranges: Vec<kvrpcpb::KeyRange>,
        start_ts: u64,
        primary: bytes::Bytes,
    ) -> LocalFuture<Result<Option<kvrpcpb::LockInfo>, String>>;
}

/// One core's instance of the `tikvpb.Tikv` service.
pub struct TikvService {
    pub(crate) host: Rc<CoreHost>,
    pub(crate) config: ServiceConfig,
    pub(crate) shared: Arc<ServiceResources>,
    pub(crate) metrics: ServiceMetrics,
    pub(crate) request_stats: RequestStats,
    pub(crate) meter: Rc<Meter>,
    pub(crate) backup: BackupMetrics,
    pub(crate) cdc: Rc<CdcMetrics>,
    pub(crate) admission: Admission,
    /// The bytes in the intakes of all streams.
    pub(crate) read_ahead: Rc<Cell<u64>>,
    pub(crate) concurrency: ConcurrencyManager,
    pub(crate) waiters: Rc<WaiterManager>,
    pub(crate) stale_reads: StaleReads,
    /// The transaction statuses received through `BroadcastTxnStatus`, if any.
    pub(crate) txn_statuses: RefCell<Option<Arc<TxnStatusCache>>>,
    pub(crate) time_zones: TimeZones,
    pub(crate) causal_ts: Rc<CausalTsProvider>,
    /// One latch per region; see `raw::order`.
    pub(crate) write_turns: Rc<Latches>,
    pub(crate) fences: fences::Fences,
    /// Those of raw writes under API V1; see `raw::kinds`.
    pub(crate) raw_fences: fences::Fences,
    pub(crate) late_commits: late_commits::LateCommits,
    /// By a flashback's `start_ts` and region: a timestamp from after the region was closed.
    pub(crate) flashback_closures: RefCell<BTreeMap<(TimeStamp, base::RegionId), TimeStamp>>,
    pub(crate) log_follower: RefCell<Option<std::rc::Weak<dyn log_follower::LogFollower>>>,
    pub(crate) response_quota: Rc<ResponseQuota>,
    pub(crate) key_bytes_max: usize,
    pub(crate) keys_on_core_max: usize,
    pub(crate) lock_resolver: OnceCell<Rc<dyn LockResolver>>,
}

impl TikvService {
    /// Creates the service for the core of `host`.
    pub fn new(
        host: Rc<CoreHost>,
        config: ServiceConfig,
        shared: Arc<ServiceResources>,
        key_bytes_max: usize,
    ) -> Rc<TikvService> {
        let sender = host.clone();
        let evict = move |clients: Arc<[std::net::SocketAddr]>| {
            for core in 0..sender.node.mailboxes.len() {
                sender.control_lossy(base::CoreId(core as u16), shard::Control::EvictIfStalled(clients.clone()));
            }
        };
        Rc::new(TikvService {
            admission: Admission::new(shared.clone()),
            meter: Meter::new(shared.metering.clone(), host.node.api == ApiMode::V2, config.metering.tags_max),
            read_ahead: Rc::default(),
            host,
            config,
            shared,
            metrics: ServiceMetrics::default(),
            request_stats: RequestStats::default(),
            backup: BackupMetrics::default(),
            cdc: Rc::default(),
            concurrency: ConcurrencyManager::default(),
            waiters: Rc::default(),
            stale_reads: StaleReads::default(),
            txn_statuses: RefCell::default(),
            time_zones: TimeZones::default(),
            causal_ts: Rc::default(),
            write_turns: Rc::default(),
            fences: fences::Fences::default(),
            raw_fences: fences::Fences::default(),
            late_commits: late_commits::LateCommits::default(),
            flashback_closures: RefCell::default(),
            log_follower: RefCell::default(),
            response_quota: ResponseQuota::new(config.response_bytes, evict),
            key_bytes_max,
            // Memory locks outside a batch are removed by key, so their latches must be released without a yield.
            keys_on_core_max: config.keys_on_core_max.clamp(1, shard::LATCHES_PER_SLICE),
            lock_resolver: OnceCell::new(),
        })
    }

    /// Sets the resolver that asks the primaries in other regions. Only the first call counts.
    pub fn set_lock_resolver(&self, resolver: Rc<dyn LockResolver>) {
        self.lock_resolver.get_or_init(|| resolver);
    }

    /// Adds broadcast transaction statuses to this core's cache.
    pub fn record_txn_statuses(&self, statuses: &[kvrpcpb::TxnStatus]) {
        let mut cache = self.txn_statuses.borrow_mut();
        // Copy on write: reads in progress keep the old cache.
        let cache = Arc::make_mut(cache.get_or_insert_default());
        statuses.iter().for_each(|status| cache.update(status));
    }

    /// Rejects a request that carries another cluster's id.
    pub(crate) fn check_cluster(&self, header: &Header) -> Result<(), Status> {
        match header.cluster {
            0 => Ok(()),
            id if id == self.host.node.cluster.0 => Ok(()),
            _ => Err(Status::invalid_argument(WRONG_CLUSTER)),
        }
    }
}
