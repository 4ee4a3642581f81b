//! A client that runs on the executor, and so in the simulator. It reads errors and retries as client-go does, in both versions
//! that the interop tests pin, and sends what client-go batches over `BatchCommands`.
//!
//! ```text
//!   raw ─▶ sender ─▶ store ─▶ batch      the API; retries in one region; a connection; its stream
//!            ├── selector, backoff       which peer is next, and when
//!            └── regions ─▶ pd           the region cache
//! ```
//!
//! Only the limits are shorter than client-go's, so that a run of a minute reaches them: an attempt times out after 3 s instead
//! of 30 s, and a call stops retrying 2 s later.

mod backoff;
mod batch;
mod pd;
mod raw;
mod region_cache;
mod selector;
mod sender;
mod store;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use proto::rpc::{CallContext, Status};

pub(crate) use backoff::{Backoff, Wait};
pub(crate) use region_cache::CachedRegion;
pub(crate) use selector::Route;
pub(crate) use sender::{Call, Failure, Next, Stub};

use pd::Pd;
use region_cache::RegionCache;
use store::Store;

/// What became of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate<T> {
    /// The client reports this result.
    Done(T),
    /// The client reports an error, and every attempt was refused or never sent.
    Refused(String),
    /// The client reports an error, and an attempt may have been applied or may yet be.
    Unknown(String),
}

/// What became of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome<T> {
    /// What the client reports.
    pub fate: Fate<T>,
    /// Attempts that may have been applied or may yet be, apart from the one that gave a result. Each is an operation of its
    /// own in a history.
    pub unknown_attempts: u32,
}

const TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer than one attempt a call may retry.
const RETRY_MARGIN: Duration = Duration::from_secs(2);

/// The version of client-go whose behaviour is followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    /// Of December 2024.
    Oldest,
    /// Of October 2025. It asks the leader after a follower's RegionNotFound, and does not retry an invalid `max_ts` update.
    Newest,
}

/// A client of one cluster.
pub struct Client {
    pub(crate) pd: Pd,
    regions: RegionCache,
    stores: RefCell<BTreeMap<u64, Rc<Store>>>,
    version: Version,
    /// False is client-go with `max-batch-size = 0`.
    uses_batches: bool,
    /// Attempts that failed, whatever the reason.
    pub retries: Cell<u64>,
    /// The time-out of one attempt.
    pub timeout: Cell<Duration>,
}

/// An RPC that ends after `limit`.
pub(crate) fn within(limit: Duration) -> CallContext {
    CallContext::with_deadline(executor::now() + limit)
}

impl Client {
    /// A client of the cluster whose PD is at these addresses, which are separated by commas.
    pub fn new(pd: &str) -> Client {
        Client {
            pd: Pd::new(pd),
            regions: RegionCache::default(),
            stores: RefCell::default(),
            version: Version::Newest,
            uses_batches: true,
            retries: Cell::new(0),
            timeout: Cell::new(TIMEOUT),
        }
    }

    /// A client of either version. One in four makes only unary calls.
    pub fn arbitrary(pd: &str, prng: &mut Prng) -> Client {
        let version = if prng.one_in(2) { Version::Oldest } else { Version::Newest };
        Client { version, uses_batches: !prng.one_in(4), ..Client::new(pd) }
    }

    /// A call with retries. The store may work on an attempt until it times out.
    pub(crate) fn call(&self, route: Route) -> Call {
        let timeout = self.timeout.get();
        let backoff = Backoff::new(timeout + RETRY_MARGIN);
        Call { backoff, route, timeout, max_execution: timeout, is_retry: false, unknown_attempts: 0 }
    }

    /// A call of a write other than a raw put. client-go gives the store two thirds of the time-out for those.
    pub(crate) fn write_call(&self, route: Route) -> Call {
        Call { max_execution: self.timeout.get() * 2 / 3, ..self.call(route) }
    }

    /// The region of a stored key, from the cache or else from PD.
    ///
    /// # Errors
    /// PD's last error, once `backoff` is spent.
    pub(crate) async fn locate(&self, key: &[u8], backoff: &mut Backoff) -> Result<Rc<CachedRegion>, Failure> {
        loop {
            if let Some(cached) = self.regions.find(key) {
                return Ok(cached);
            }
            match self.pd.region(key).await {
                Ok((region, leader_store)) => return Ok(self.regions.insert(region, leader_store)),
                Err(_) if backoff.wait(Wait::PdRpc).await => {}
                Err(status) => return Err(Failure { why: status.message, next: Next::GiveUp }),
            }
        }
    }

    async fn store(&self, id: u64) -> Result<Rc<Store>, Status> {
        if let Some(store) = self.stores.borrow().get(&id) {
            return Ok(store.clone());
        }
        let address = self.pd.store_address(id).await?;
        Ok(self.stores.borrow_mut().entry(id).or_insert_with(|| Store::new(address, self.uses_batches)).clone())
    }
}

impl Call {
    /// The same call without retries.
    pub(crate) fn once(self) -> Call {
        Call { backoff: Backoff::new(Duration::ZERO), ..self }
    }
}
