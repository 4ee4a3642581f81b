//! Mutual exclusion between commands, through a key in PD's etcd.
//!
//! The owner rewrites the key every second. Another command that sees it change is refused, and one that sees it stand
//! still takes it over. No clocks are compared.

use std::time::Duration;

use bytes::Bytes;
use client::{Attempt, Failure};

use super::guard::{keep, tidy};
use super::{Cluster, unique_id};
use crate::{Error, Result};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A claim that was not renewed for this long is abandoned.
const EXPIRY: Duration = Duration::from_secs(5);

/// The right to run one backup or restore.
pub(crate) struct Claim<'a> {
    cluster: &'a Cluster,
    /// `backup` or `restore`.
    kind: &'static str,
    key: Bytes,
    owner: Bytes,
}

impl<'a> Claim<'a> {
    /// Claims the backup or restore `name`.
    ///
    /// # Errors
    /// [`Error::Busy`] if a running command has claimed it.
    pub(crate) async fn acquire(cluster: &'a Cluster, kind: &'static str, name: &str) -> Result<Claim<'a>> {
        let (key, owner) = (format!("/basalt/{kind}/owner/{name}").into(), hex::encode(unique_id()?).into());
        let claim = Claim { cluster, kind, key, owner };
        let is_acquired = cluster.retry("exclude other commands", async || claim.try_acquire().await).await?;
        if is_acquired { Ok(claim) } else { Err(Error::Busy(kind)) }
    }

    async fn try_acquire(&self) -> Attempt<bool> {
        let (pd, started) = (&self.cluster.pd, executor::now());
        let first = pd.etcd_get(&self.key).await?;
        let mut current = first.clone();
        while let Some(other) = current.as_ref().filter(|entry| entry.value != self.owner) {
            if Some(other) != first.as_ref() {
                return Ok(false);
            }
            if executor::now().since(started) >= EXPIRY {
                break;
            }
            executor::sleep(POLL_INTERVAL).await;
            current = pd.etcd_get(&self.key).await?;
        }
        Ok(pd.etcd_swap(&self.key, current.map_or(0, |entry| entry.mod_revision), Some(self.owner.clone())).await?)
    }

    /// Sets or deletes the key if it is still ours, and returns whether it is.
    async fn replace(&self, value: Option<Bytes>) -> Attempt<bool> {
        let current = self.cluster.pd.etcd_get(&self.key).await?;
        let Some(current) = current.filter(|entry| entry.value == self.owner) else { return Ok(false) };
        let is_swapped = self.cluster.pd.etcd_swap(&self.key, current.mod_revision, value).await?;
        if is_swapped { Ok(true) } else { Err(Failure::Transient("the claim changed concurrently".into())) }
    }

    /// Renews the claim until another command has taken it over.
    pub(crate) async fn keep(&self) -> Result<!> {
        let renew = async || self.replace(Some(self.owner.clone())).await;
        keep(RENEWAL_INTERVAL, async || {
            let is_ours = self.cluster.retry("exclude other commands", &renew).await?;
            if is_ours { Ok(()) } else { Err(Error::Busy(self.kind)) }
        })
        .await
    }

    pub(crate) async fn release(&self) {
        tidy(self.replace(None)).await;
    }
}
