//! The flags that select a mode and a keyspace, and the detection of the cluster's API version.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use client::Failure;
use proto::keyspacepb::{KeyspaceClient, KeyspaceState, LoadKeyspaceRequest};
use proto::kvrpcpb::ApiVersion;

use super::session::{Mode, Scope, Session};
use crate::ctl::cluster::{Cluster, rpc_context};

/// The ID of the keyspace `DEFAULT`.
const DEFAULT_KEYSPACE: u32 = 0;
const LOCK_WAIT_DEFAULT_S: u32 = 30;

/// The flags of the commands that take keys. Explicit IDs avoid clashes with the arguments of subcommands.
#[derive(clap::Args, Default, PartialEq)]
pub(in crate::ctl) struct KeyArgs {
    /// Use transactional keys instead of raw keys.
    #[arg(id = "keys-txn", long = "txn", global = true)]
    txn: bool,
    /// Keyspace of the keys, under API V2. Defaults to DEFAULT.
    #[arg(id = "keys-keyspace", long = "keyspace", value_name = "NAME", global = true)]
    keyspace: Option<String>,
    /// API version of the requests, 1 or 2. Defaults to the cluster's.
    #[arg(id = "keys-api-version", long = "api-version", value_name = "VERSION", global = true)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=2))]
    api_version: Option<u8>,
    /// Take key arguments as they are, without replacing \xNN by a byte.
    #[arg(id = "keys-literal", long = "literal", global = true)]
    pub(super) literal: bool,
    /// Seconds to wait for the lock of a running transaction. Defaults to 30.
    #[arg(id = "keys-lock-wait", long = "lock-wait", value_name = "SECONDS", global = true)]
    lock_wait: Option<u32>,
}

impl KeyArgs {
    pub(super) fn mode(&self) -> Mode {
        if self.txn { Mode::Txn } else { Mode::Raw }
    }

    /// Returns whether the flags name a keyspace or an API version.
    pub(super) fn is_explicit(&self) -> bool {
        self.keyspace.is_some() || self.api_version.is_some()
    }

    /// Returns the keyspace, if that is the only flag.
    pub(in crate::ctl) fn sole_keyspace(&self) -> Option<String> {
        self.keyspace.clone().filter(|_| *self == KeyArgs { keyspace: self.keyspace.clone(), ..KeyArgs::default() })
    }

    /// Returns the client for the selected keys.
    pub(super) async fn client(&self, cluster: &Cluster) -> Result<Session> {
        let mut stores = cluster.store_client().await?;
        let probe = async || stores.find_api_version().await;
        let is_v2 = match self.api_version {
            Some(version) => version == 2,
            None => stores.retry("find the API version", probe).await? == ApiVersion::V2,
        };
        let keyspace = match &self.keyspace {
            None => is_v2.then_some(DEFAULT_KEYSPACE),
            Some(name) if is_v2 => Some(cluster.keyspace_id(name).await?),
            Some(_) => bail!("--keyspace needs API V2, but API V1 is in use; see `storage.api-version`"),
        };
        let lock_wait = Duration::from_secs(self.lock_wait.unwrap_or(LOCK_WAIT_DEFAULT_S).into());
        stores.api = if is_v2 { ApiVersion::V2 } else { ApiVersion::V1 };
        Ok(Session { stores: stores.into(), scope: Scope { mode: self.mode(), keyspace }, lock_wait })
    }
}

impl Cluster {
    /// Learns the API version from the first store that responds. PD does not know it.
    pub(in crate::ctl) async fn is_api_v2(&self) -> Result<bool> {
        match Box::pin(self.store_client().await?.find_api_version()).await {
            Ok(version) => Ok(version == ApiVersion::V2),
            Err(Failure::Transient(cause) | Failure::Unknown(cause) | Failure::Permanent(cause)) => bail!(cause),
        }
    }

    async fn keyspace_id(&self, name: &str) -> Result<u32> {
        let client = KeyspaceClient::new(net::Channel::new(self.pd_url.clone(), self.channels.clone()));
        let request = LoadKeyspaceRequest { header: self.header(), name: name.to_owned() };
        let response = client.load_keyspace(rpc_context(), &request).await?;
        let Some(keyspace) = response.keyspace else {
            let reason = response.header.and_then(|header| header.error).unwrap_or_default().message;
            bail!("failed to load the keyspace `{name}`: {reason}; see `basalt ctl keyspace list`");
        };
        let state = keyspace.state();
        ensure!(state == KeyspaceState::Enabled, "the keyspace `{name}` is {}", state.as_str_name().to_lowercase());
        Ok(keyspace.id)
    }
}
