//! A log backup that stays with its cluster while the roles of a mirror change.

use std::collections::BTreeSet;
use std::time::Duration;

use backup::log::{self, Log};
use bytes::Bytes;

use super::commands::PAUSE;
use super::site::endpoints;
use crate::sim::backup_client::{Error, Selection, Silent, connect_to};

const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct SiteLog {
    pd: String,
    location: String,
}

impl SiteLog {
    pub(super) fn new(site: usize) -> SiteLog {
        SiteLog { pd: endpoints(site), location: format!("site-{site}-log-{}", executor::now().0) }
    }

    /// Returns a timestamp after the start. A task may be running after a failure too.
    pub(super) async fn start(&self) -> Result<u64, Error> {
        let (cluster, archive) = connect_to(&self.pd, &self.location).await?;
        Box::pin(log::start(&cluster, &archive, &Selection::default(), FLUSH_INTERVAL, &Silent)).await?;
        Ok(cluster.timestamp().await?)
    }

    /// Waits until the log has reached `until`, and returns the keys that it has for the time since `after`.
    pub(super) async fn keys(&self, after: u64, until: u64) -> BTreeSet<Bytes> {
        let archive = crate::sim::backup_client::archive(&self.location).await;
        loop {
            if let Ok(log) = Log::open(&archive).await
                && log.index.checkpoint >= until
                && let Ok((rows, _)) = log.changes(after, log.index.checkpoint, &Silent).await
            {
                return rows.into_iter().map(|row| row.key).collect();
            }
            executor::sleep(PAUSE).await;
        }
    }

    pub(super) async fn stop(&self) {
        let attempt = async || {
            let (cluster, _) = connect_to(&self.pd, &self.location).await?;
            match Box::pin(log::status(&cluster)).await? {
                Some(_) => Box::pin(log::stop(&cluster, true)).await.map(drop),
                None => Ok(()),
            }
        };
        while Box::pin(attempt()).await.is_err() {
            executor::sleep(PAUSE).await;
        }
    }
}
