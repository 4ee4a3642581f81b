//! Finds the leader of a key, and sends it a request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use net::{Channel, ChannelConfig};
use pd_client::PdClient;
use proto::command::{DIRECT_SOURCE, RegionCommand};
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::metapb;
use proto::rpc::CallContext;
use proto::tikvpb::TikvClient;

use crate::{Attempt, Failure, check};
use base::KeyRange;

/// The time limits of a client.
#[derive(Clone, Copy)]
pub struct Timeouts {
    /// The limit of one request.
    pub call: Duration,
    /// How long an action is retried without progress.
    pub retry: Duration,
}

/// A connection to a cluster, bound to one core.
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Client {
    pub pd: PdClient,
    pub api: ApiVersion,
    pub timeouts: Timeouts,
    pub config: ChannelConfig,
    /// The address of each store that was looked up since the last failure.
    addresses: RefCell<BTreeMap<u64, String>>,
    channels: RefCell<BTreeMap<String, Channel>>,
}

/// A region and its leader, as PD knows them.
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Region {
    pub meta: metapb::Region,
    pub leader: metapb::Peer,
    pub range: KeyRange,
}

/// Returns the context of a command with the [`DIRECT_SOURCE`], for [`Client::send`].
pub fn direct_context() -> Option<kv::Context> {
    Some(kv::Context { request_source: DIRECT_SOURCE.into(), ..Default::default() })
}

impl Client {
    /// Creates a client, which connects to each store at first use.
    pub fn new(pd: PdClient, config: ChannelConfig, api: ApiVersion, timeouts: Timeouts) -> Client {
        Client { pd, api, timeouts, config, addresses: RefCell::default(), channels: RefCell::default() }
    }

    /// Returns the channel to a store.
    pub async fn channel(&self, store: u64) -> Attempt<Channel> {
        let known = self.addresses.borrow().get(&store).cloned();
        let address = match known {
            Some(address) => address,
            None => self.pd.store(store).await?.address,
        };
        self.addresses.borrow_mut().insert(store, address.clone());
        let connect = |address: &String| Channel::new(address.clone(), self.config.clone());
        Ok(self.channels.borrow_mut().entry(address).or_insert_with_key(connect).clone())
    }

    /// Makes the next calls look their stores up again, because a store may restart at another address.
    pub fn forget_addresses(&self) {
        self.addresses.borrow_mut().clear();
    }

    /// Returns a stub for the store of the region's leader.
    pub async fn leader_of(&self, region: &Region) -> Attempt<TikvClient<Channel>> {
        Ok(TikvClient::new(self.channel(region.leader.store_id).await?))
    }

    /// Returns the region of a key in its stored form.
    pub async fn locate(&self, stored: &[u8]) -> Attempt<Region> {
        match self.pd.region(Bytes::copy_from_slice(stored)).await? {
            Some((meta, Some(leader))) if leader.store_id != 0 => {
                Ok(Region { range: KeyRange::new(&meta.start_key, &meta.end_key), meta, leader })
            }
            _ => Err(Failure::Transient(format!("the region of key \"{}\" has no leader", stored.escape_ascii()))),
        }
    }

    /// Returns those of the first `limit` regions of a range of stored keys that have a leader.
    pub async fn locate_all(&self, stored: &KeyRange, limit: i32) -> Attempt<Vec<Region>> {
        let found = self.pd.scan_with_leaders(&stored.start, &stored.end, limit).await?.regions.into_iter();
        let led = found.filter_map(|region| region.region.zip(region.leader.filter(|leader| leader.store_id != 0)));
        Ok(led
            .map(|(meta, leader)| Region { range: KeyRange::new(&meta.start_key, &meta.end_key), meta, leader })
            .collect())
    }

    /// Returns the context of a request to the leader of `region` about user keys like `key`. Under API V2, TiDB's keys
    /// need a V1 request.
    pub fn context(&self, region: &Region, key: &[u8]) -> kv::Context {
        let has_keyspace = self.api == ApiVersion::V2 && !matches!(key.first(), Some(b'm' | b't'));
        kv::Context {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            peer: Some(region.leader),
            api_version: if has_keyspace { ApiVersion::V2 } else { ApiVersion::V1 } as i32,
            not_fill_cache: true,
            ..Default::default()
        }
    }

    /// Sends a command to the leader of `region`, once. Of its own context, it keeps the keyspace, the resolved locks
    /// and the sources.
    pub async fn send<C: RegionCommand>(&self, region: &Region, key: &[u8], mut command: C) -> Attempt<C::Response> {
        let kv::Context { keyspace_id, resolved_locks, request_source, txn_source, .. } =
            command.context().take().unwrap_or_default();
        *command.context() =
            Some(kv::Context { keyspace_id, resolved_locks, request_source, txn_source, ..self.context(region, key) });
        let store = self.leader_of(region).await?;
        let mut response =
            command.send(&store, CallContext::with_deadline(executor::now() + self.timeouts.call)).await?;
        check(C::region_error(&mut response))?;
        Ok(response)
    }
}
