//! A standby has no GC worker of its own. It collects as far as its primary, and so keeps as much history.

use crate::{Result, Side};

/// Advances the target's safe points to the source's, but not past `limit`. Returns the lowest of them.
pub(crate) async fn copy_safe_points(source: &Side, target: &Side, limit: u64) -> Result<u64> {
    let (wanted, current) = (source.safe_points().await?, target.safe_points().await?);
    // PD refuses a safe point above its timestamps, which trail the frontier.
    let limit = limit.min(target.timestamp().await?);
    for (keyspace, ts) in wanted.iter().map(|(keyspace, ts)| (keyspace, ts.min(limit))) {
        let advance = async || {
            let allowed = target.pd.advance_txn_safe_point(keyspace, ts).await?.min(ts);
            if allowed > current.of(keyspace) {
                target.pd.announce_txn_safe_point(keyspace, allowed).await?;
                target.pd.update_gc_safe_point(keyspace, allowed).await?;
            }
            Ok(())
        };
        if ts > current.of(keyspace) && keyspace.is_none_or(|id| current.keyspaces.contains_key(&id)) {
            target.retry("advance the safe point", advance).await?;
        }
    }
    Ok(current.iter().map(|(_, ts)| ts).min().unwrap_or(0))
}
