//! Watches a standby that runs TiKV for the commits of other clients, which it cannot refuse.

use std::cell::Cell;
use std::time::Duration;

use base::KeyRange;
use client::{Backoff, ChangeFeed, FeedOptions};
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use pd_client::{ForeignCommits, MirrorRecord};
use proto::kvrpcpb::ApiVersion;

use super::session::Session;
use crate::side::OWN_SOURCE;
use crate::{Error, Result, keys};

const SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// Runs for as long as the session. A failure is only reported: the data does not depend on it, and a switch waits.
pub(super) async fn run(session: &Session<'_>) -> Result<!> {
    if !session.writer.side.is_tikv {
        return std::future::pending().await;
    }
    let (mut backoff, mut reported) = (Backoff::default(), String::new());
    loop {
        let Err(error) = Box::pin(watch(session)).await;
        if matches!(error, Error::Superseded) {
            return Err(error);
        } else if std::mem::replace(&mut reported, error.to_string()) != reported {
            session
                .progress
                .note(&format!("warning: failed to watch the standby for other clients: {error}; retrying"));
        }
        backoff.wait().await;
    }
}

async fn watch(session: &Session<'_>) -> Result<!> {
    let (target, found) = (session.writer.side, Cell::new(None));
    let from = match session.record().watched_until {
        0 => target.timestamp().await?,
        until => until,
    };
    let feeds: Vec<_> = keys::in_tikv_feed(target.api).into_iter().map(|range| (range, Cell::new(from))).collect();
    let follow = async |range: &KeyRange, watched: &Cell<u64>| -> Result<!> {
        let (range, sort_bytes, extras) = (range.clone(), session.options.feed_bytes, Default::default());
        let options = FeedOptions { range, is_raw: false, checkpoint: from, sort_bytes, extras };
        let mut feed = ChangeFeed::unsorted(target, options);
        loop {
            let changes = feed.next().await.map_err(|error| target.error(error))?;
            let foreign = changes.iter().filter(|change| change.range.is_none() && change.txn_source != OWN_SOURCE);
            let periods = foreign.map(|change| ForeignCommits { first: change.commit_ts, last: change.commit_ts });
            found.set(periods.chain(found.get()).reduce(ForeignCommits::join));
            watched.set(feed.resolved());
        }
    };
    let save = async {
        let mut saved_at = executor::now();
        loop {
            let (watched_until, found) =
                (feeds.iter().map(|(_, watched)| watched.get()).min().unwrap_or(from), found.take());
            if found.is_some() || watched_until > session.record().watched_until {
                let change = |record: MirrorRecord| {
                    let foreign = record.foreign.into_iter().chain(found).reduce(ForeignCommits::join);
                    MirrorRecord { watched_until, foreign, ..record }
                };
                session.update(change).await?;
                saved_at = executor::now();
            } else if target.api == ApiVersion::V1
                && executor::now().since(saved_at) > session.options.stall_before_split
            {
                drop(Box::pin(target.isolate_r_keys()).await);
                saved_at = executor::now();
            }
            executor::sleep(SAVE_INTERVAL).await;
        }
    };
    let tasks = feeds.iter().map(|(range, watched)| follow(range, watched).boxed_local());
    select_all(tasks.chain([save.boxed_local()])).await.0
}
