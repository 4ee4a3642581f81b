//! Resolves locks for users who may only read them. The node then asks each transaction's primary itself.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Error, Extent, Failure, KeyRange, LockPolicy, Region, Timeouts};
use mvcc::txn::holder_infos;
use pd_client::PdClient;
use proto::kvrpcpb::{self as kv, ApiVersion, LockInfo};
use proto::rpc::LocalFuture;
use shard::{ApiMode, CoreHost};

use crate::Node;

/// The user's client retries, and has a deadline of its own.
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(3), retry: Duration::from_secs(3) };
const LOCKS_PER_SCAN: u32 = 1024;

/// One core's resolver. It connects at its first use.
pub(crate) struct Resolver {
    node: Arc<Node>,
    cluster_id: u64,
    client: RefCell<Option<Rc<Client>>>,
}

impl Resolver {
    pub(crate) fn new(node: &Arc<Node>, host: &CoreHost) -> Rc<Resolver> {
        Rc::new(Resolver { node: node.clone(), cluster_id: host.node.cluster.0, client: RefCell::default() })
    }

    async fn client(&self) -> Result<Rc<Client>, String> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok(client);
        }
        let config = &self.node.config;
        let connect =
            PdClient::connect_with(&config.pd, config.channel_config(), config.pd_options, Some(self.cluster_id));
        let pd =
            executor::timeout(TIMEOUTS.retry, Box::pin(connect)).await.map_err(|_| "PD did not respond in time")?;
        let api = if config.api == ApiMode::V2 { ApiVersion::V2 } else { ApiVersion::V1 };
        let client = Client::new(pd.map_err(|error| error.to_string())?, config.channel_config(), api, TIMEOUTS);
        Ok(self.client.borrow_mut().get_or_insert(Rc::new(client)).clone())
    }
}

impl service::LockResolver for Resolver {
    fn resolve(self: Rc<Self>, locks: Vec<LockInfo>) -> LocalFuture<Result<bool, String>> {
        Box::pin(async move {
            let resolution = self.client().await?.resolve_locks(&locks, LockPolicy::Wait, Extent::Keys).await;
            Ok(resolution.map_err(|error| error.to_string())?.has_removed)
        })
    }

    fn find(
        self: Rc<Self>,
        ranges: Vec<kv::KeyRange>,
        start_ts: u64,
        primary: Bytes,
    ) -> LocalFuture<Result<Option<LockInfo>, String>> {
        Box::pin(async move {
            let client = self.client().await?;
            for kv::KeyRange { start_key: start, end_key: end } in ranges {
                let found = Box::pin(find_lock(&client, KeyRange { start, end }, start_ts, &primary)).await;
                if let Some(lock) = found.map_err(|error| error.to_string())? {
                    return Ok(Some(lock));
                }
            }
            Ok(None)
        })
    }
}

/// Returns the first lock in `keys` of the transaction `start_ts` that names `primary`.
async fn find_lock(client: &Client, keys: KeyRange, start_ts: u64, primary: &Bytes) -> Result<Option<LockInfo>, Error> {
    let search = async |region: &Region, _: &KeyRange| {
        let (start_key, end_key) = (keys.start.clone(), keys.end.clone());
        let mut scan =
            kv::ScanLockRequest { max_version: start_ts, start_key, end_key, limit: LOCKS_PER_SCAN, context: None };
        loop {
            let page = client.send(region, primary, scan.clone()).await?;
            if page.error.is_some() {
                return Err(Failure::Transient("a lock is being written".into()));
            }
            let holders = || page.locks.iter().flat_map(holder_infos);
            let found = holders().find(|lock| lock.lock_version == start_ts && lock.primary_lock == primary);
            // The limit may have cut the holders of a shared lock short.
            let is_full = holders().count() >= scan.limit as usize;
            match page.locks.last().filter(|_| found.is_none()) {
                Some(_) if is_full && page.locks.len() == 1 => scan.limit *= 2,
                Some(last) if is_full => scan.start_key = last.key.clone(),
                Some(last) => scan.start_key = [&last.key[..], &[0]].concat().into(),
                None => return Ok(found.cloned()),
            }
        }
    };
    let mut regions = client.walk("find a lock", keys.encode());
    while let Some(found) = regions.next(&search).await? {
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}
