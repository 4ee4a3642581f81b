//! Asks transactions' primaries with the rights of the node: for users who may only read the locks, for requests whose
//! decision needs a check, and for flashbacks.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::KeyRange;
use bytes::Bytes;
use client::{Client, Extent, LockPolicy, Resolution, Timeouts};
use pd_client::PdClient;
use proto::kvrpcpb::{self as kv, ApiVersion, LockInfo};
use proto::rpc::LocalFuture;
use shard::{ApiMode, CoreHost};

use crate::Node;
use crate::lock_search::{Positions, Search};

/// The user's client retries, and has a deadline of its own.
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(3), retry: Duration::from_secs(3) };

/// One core's resolver. It connects at its first use.
pub(crate) struct Resolver {
    node: Arc<Node>,
    cluster_id: u64,
    client: RefCell<Option<Rc<Client>>>,
    positions: Positions,
}

impl Resolver {
    pub(crate) fn new(node: &Arc<Node>, host: &CoreHost) -> Rc<Resolver> {
        let (client, positions) = Default::default();
        Rc::new(Resolver { node: node.clone(), cluster_id: host.node.cluster.0, client, positions })
    }

    async fn client(&self) -> Result<Rc<Client>, String> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok(client);
        }
        let (config, endpoints) = (&self.node.config, self.node.pd_endpoints.load_full());
        let connect =
            PdClient::connect_with(&endpoints, config.channel_config(), config.pd_options, Some(self.cluster_id));
        let pd =
            executor::timeout(TIMEOUTS.retry, Box::pin(connect)).await.map_err(|_| "PD did not respond in time")?;
        let api = if config.api == ApiMode::V2 { ApiVersion::V2 } else { ApiVersion::V1 };
        let client = Client::new(pd.map_err(|error| error.to_string())?, config.channel_config(), api, TIMEOUTS);
        Ok(self.client.borrow_mut().get_or_insert(Rc::new(client)).clone())
    }

    async fn resolve_with(&self, locks: &[LockInfo], policy: LockPolicy) -> Result<Resolution, String> {
        self.client().await?.resolve_locks(locks, policy, Extent::Keys).await.map_err(|error| error.to_string())
    }
}

impl service::LockResolver for Resolver {
    fn resolve(self: Rc<Self>, locks: Vec<LockInfo>) -> LocalFuture<Result<bool, String>> {
        Box::pin(async move { Ok(self.resolve_with(&locks, LockPolicy::Wait).await?.has_removed) })
    }

    fn force(self: Rc<Self>, locks: Vec<LockInfo>) -> LocalFuture<Result<(), String>> {
        Box::pin(async move {
            match self.resolve_with(&locks, LockPolicy::Force).await?.has_running {
                true => Err("a transaction is still running".into()),
                false => Ok(()),
            }
        })
    }

    fn decide(self: Rc<Self>, lock: LockInfo) -> LocalFuture<Result<u64, String>> {
        Box::pin(async move { self.client().await?.decide(&lock).await.map_err(|error| error.to_string()) })
    }

    fn find(
        self: Rc<Self>,
        ranges: Vec<kv::KeyRange>,
        start_ts: u64,
        primary: Bytes,
    ) -> LocalFuture<Result<Option<LockInfo>, String>> {
        Box::pin(async move {
            let client = self.client().await?;
            let ranges = ranges.into_iter().map(|range| KeyRange { start: range.start_key, end: range.end_key });
            let search = Search { ranges: ranges.collect(), start_ts, primary };
            Box::pin(search.resume(&client, &self.positions)).await.map_err(|error| error.to_string())
        })
    }
}
