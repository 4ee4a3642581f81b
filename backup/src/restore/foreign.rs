//! Finds out whether anything else has written to the range since the last restore. A change feed reads only newer SSTs.

use client::{Change, ChangeFeed, Extras, FeedOptions};

use super::Run;
use super::placement::Placement;
use crate::cluster::gc::highest_safe_point;
use crate::{ExistingKeys, Mode, Result};

/// One change suffices.
const SORT_BYTES: usize = 1 << 20;

fn is_known(change: &Change) -> bool {
    change.range.as_ref().is_none_or(|range| !range.is_unknown)
}

impl Run<'_> {
    /// Returns whether a key that the restore places has changed after `ts`, unless the stores cannot tell.
    pub(super) async fn has_changed_since(&self, placement: &Placement, ts: u64) -> Result<Option<bool>> {
        let (now, is_raw) = (self.cluster.timestamp().await?, self.scope.mode == Mode::Raw);
        let safe_point = async || highest_safe_point(self.cluster, &self.scope).await;
        // The stores check only a transactional feed against GC.
        if ts == 0 || (is_raw && self.cluster.retry("read the safe point", safe_point).await? > ts) {
            return Ok(None);
        }
        for range in placement.targets().flat_map(|target| self.scope.readable_parts(target)) {
            // A live lock would hold the feed up, and a restore that replaces the range can simply start over.
            if !is_raw && self.options.existing_keys == ExistingKeys::Replace && self.cluster.has_locks(&range).await? {
                return Ok(Some(true));
            }
            let extras = Extras { range_deletes: true, imports: true, commits_only: false };
            let options = FeedOptions { range, is_raw, checkpoint: ts, sort_bytes: SORT_BYTES, extras };
            // A store without PD gives a destruction a timestamp ahead, at which a sorted feed would hold it back.
            let (mut feed, deadline) =
                (ChangeFeed::unsorted(self.cluster, options), executor::now() + self.cluster.timeouts.retry);
            while feed.resolved() < now {
                match Box::pin(feed.next()).await {
                    Ok(changes) if !changes.is_empty() => return Ok(changes.iter().any(is_known).then_some(true)),
                    Ok(_) if executor::now() < deadline => {}
                    _ => return Ok(None),
                }
            }
        }
        Ok(Some(false))
    }
}
