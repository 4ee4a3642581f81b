//! A client that runs in the simulator. It handles errors and retries like the two client-go versions that the interop
//! tests pin, and uses `BatchCommands` for the same methods.
//!
//! ```text
//!   raw ─▶ sender ─▶ store ─▶ batch      API; retries within a region; connection; batch stream
//!            ├── selector, backoff       the peer and the time of the next attempt
//!            └── region_cache ─▶ pd      region lookups
//! ```
//!
//! The timeouts are shorter than client-go's, so that a one-minute run reaches them: an attempt times out after 3 s
//! instead of 30 s, and a call stops retrying 2 s later.

mod backoff;
mod batch;
mod import;
mod keys;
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
pub(crate) use import::ImportKind;
pub(crate) use keys::KeyCodec;
pub(crate) use region_cache::CachedRegion;
pub(crate) use selector::Route;
pub(crate) use sender::{Call, Failure, NextStep, Stub};

use pd::Pd;
use region_cache::RegionCache;
use store::Store;

/// The result of a call, including its retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult<T> {
    /// The call succeeded.
    Done(T),
    /// The call failed, and every attempt was rejected or never sent.
    Rejected(String),
    /// The call failed, and an attempt may have been applied or may still be.
    Unknown(String),
}

/// The outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome<T> {
    /// The result that the client reports.
    pub result: CallResult<T>,
    /// Attempts with an unknown outcome. A history records each as a separate operation.
    pub unknown_attempts: u32,
}

const TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer than one attempt a call may retry.
const RETRY_MARGIN: Duration = Duration::from_secs(2);

/// The client-go version to imitate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    /// December 2024.
    Oldest,
    /// October 2025. Tries the leader after a follower's RegionNotFound. Does not retry an invalid `max_ts` update.
    Newest,
}

/// A client of one cluster.
pub struct Client {
    pub(crate) pd: Pd,
    regions: RegionCache,
    stores: RefCell<BTreeMap<u64, Rc<Store>>>,
    version: Version,
    /// False corresponds to `max-batch-size = 0` in client-go.
    uses_batches: bool,
    pub(crate) codec: KeyCodec,
    /// One attempt in this many is cancelled shortly after it starts. 0 means never.
    cancel_one_in: u64,
    /// Whether the cluster's role in a mirror may refuse a write.
    expects_refusals: bool,
    /// Number of failed attempts.
    pub retries: Cell<u64>,
    /// The timeout of one attempt.
    pub timeout: Cell<Duration>,
}

/// Returns an RPC context that times out after `limit`.
pub(crate) fn call_context(limit: Duration) -> CallContext {
    CallContext::with_deadline(executor::now() + limit)
}

/// Runs `rpc`. One time in `one_in`, drops it after 50 µs to 0.1 s, which makes the store drop a unary call's handler.
async fn maybe_cancel<T>(one_in: u64, rpc: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let rpc = std::pin::pin!(rpc);
    if one_in == 0 || !executor::with_rng(|prng| prng.one_in(one_in)) {
        return rpc.await;
    }
    let limit = Duration::from_micros(executor::with_rng(|prng| prng.range(50, 100) << prng.below(11)));
    executor::timeout(limit, rpc).await.unwrap_or_else(|_| Err(Status::unavailable("the client cancelled the call")))
}

impl Client {
    /// Creates a client from comma-separated PD addresses.
    pub fn new(pd: &str) -> Client {
        Client {
            pd: Pd::new(pd),
            regions: RegionCache::default(),
            stores: RefCell::default(),
            version: Version::Newest,
            uses_batches: true,
            codec: KeyCodec::V1,
            cancel_one_in: 0,
            expects_refusals: false,
            retries: Cell::new(0),
            timeout: Cell::new(TIMEOUT),
        }
    }

    /// Creates a client of a random version. One in four makes only unary calls.
    pub fn arbitrary(pd: &str, prng: &mut Prng) -> Client {
        let version = if prng.one_in(2) { Version::Oldest } else { Version::Newest };
        Client { version, uses_batches: !prng.one_in(4), ..Client::new(pd) }
    }

    pub(crate) fn with_codec(self, codec: KeyCodec) -> Client {
        Client { codec, ..self }
    }

    pub(crate) fn expecting_refusals(self) -> Client {
        Client { expects_refusals: true, ..self }
    }

    /// Makes the client cancel one attempt in `one_in`.
    pub(crate) fn cancelling(self, one_in: u64) -> Client {
        Client { cancel_one_in: one_in, ..self }
    }

    /// Creates a call with retries. The store may work on an attempt until it times out.
    pub(crate) fn call(&self, route: Route) -> Call {
        let timeout = self.timeout.get();
        let backoff = Backoff::new(timeout + RETRY_MARGIN);
        Call { backoff, route, timeout, max_execution: timeout, is_retry: false, unknown_attempts: 0 }
    }

    /// Creates a call for a write other than a raw put. client-go gives the store two thirds of the timeout for those.
    pub(crate) fn write_call(&self, route: Route) -> Call {
        Call { max_execution: self.timeout.get() * 2 / 3, ..self.call(route) }
    }

    /// Returns the region of an encoded key, from the cache or else from PD.
    ///
    /// # Errors
    /// Returns PD's last error once `backoff` is exhausted.
    pub(crate) async fn locate(&self, key: &[u8], backoff: &mut Backoff) -> Result<Rc<CachedRegion>, Failure> {
        loop {
            if let Some(cached) = self.regions.find(key) {
                return Ok(cached);
            }
            match self.pd.region(key).await {
                Ok((region, leader_store)) => return Ok(self.regions.insert(region, leader_store)),
                Err(_) if backoff.wait(Wait::PdRpc).await => {}
                Err(status) => return Err(Failure { reason: status.message, next: NextStep::GiveUp }),
            }
        }
    }

    /// Returns a stub for requests that concern a whole store.
    pub(crate) async fn stub(&self, store: u64) -> Result<Stub, Status> {
        Ok(Stub::new(store::Transport::new(self.store(store).await?)))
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
    /// Limits the call to a single attempt.
    pub(crate) fn once(self) -> Call {
        Call { backoff: Backoff::new(Duration::ZERO), ..self }
    }
}
