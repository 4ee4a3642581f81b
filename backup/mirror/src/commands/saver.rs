//! Saves what only the standby has, before a repair removes it.

use client::{ChangeFeed, FeedOptions};
use pd_client::ForeignCommits;

use super::Lost;
use crate::side::OWN_SOURCE;
use crate::{Options, Result, Side, keys};

/// A file for the writes that a repair removes.
pub trait Saver {
    /// Appends a write.
    fn save(&self, lost: Lost) -> Result<()>;

    /// Makes all appended writes durable.
    fn sync(&self) -> Result<()>;
}

/// Saves the commits of other clients on a standby that runs TiKV, including those that the mirror has overwritten.
pub(super) async fn save_foreign(
    side: &Side,
    foreign: ForeignCommits,
    options: &Options,
    saver: &dyn Saver,
) -> Result<()> {
    for range in keys::in_tikv_feed(side.api) {
        let (checkpoint, sort_bytes, extras) = (foreign.first - 1, options.feed_bytes, Default::default());
        let mut feed = ChangeFeed::new(side, FeedOptions { range, is_raw: false, checkpoint, sort_bytes, extras });
        let mut progressed_at = executor::now();
        while feed.resolved() < foreign.last {
            let changes = feed.next().await.map_err(|error| side.error(error))?;
            let foreign = changes
                .into_iter()
                .filter(|change| change.txn_source != OWN_SOURCE && change.commit_ts <= foreign.last);
            foreign.map(Lost::Change).try_for_each(|lost| saver.save(lost))?;
            match feed.last_failure() {
                Some(cause) if executor::now().since(progressed_at) > side.timeouts.retry => {
                    return Err(side.error(format!("failed to list the commits of other clients: {cause}")));
                }
                Some(_) => {}
                None => progressed_at = executor::now(),
            }
        }
    }
    saver.sync()
}
