//! Takes a standby that runs TiKV back to its frontier.
//!
//! The mirror writes a TiKV in batches, which divide the primary's transactions. TiKV was whole at the record's `own_ts`,
//! where its GC is held. The keys that the mirror has written since get their values of that moment again.

use std::collections::BTreeSet;

use base::KeyRange;
use base::TimeStamp;
use bytes::Bytes;
use client::{Change, ChangeFeed, FeedOptions};
use futures_util::future::try_join_all;
use pd_client::MirrorRecord;
use proto::kvrpcpb::ApiVersion;

use super::Rewound;
use crate::rows::{COMMIT_WINDOW, Query, Writer, row_of};
use crate::side::OWN_SOURCE;
use crate::{Options, Result, Side, keys};

const KEYS_AT_ONCE: usize = 64;

/// `record` must be the stored one, in a generation in which no `run` has written.
pub(super) async fn undo(side: &Side, record: &MirrorRecord) -> Result<Rewound> {
    let (options, mut rewound) = (&Options::default(), Rewound::default());
    if record.frontier == 0 {
        return Ok(rewound);
    } else if record.own_ts == 0 || side.safe_points().await?.highest() > record.own_ts {
        rewound.changed.push(KeyRange::default());
        return Ok(rewound);
    }
    // No transaction of an earlier generation commits above this, and all of this one do.
    let last = side.timestamp().await? + TimeStamp::from_millis(COMMIT_WINDOW.as_millis() as u64).0;
    // `basalt pd` keeps a standby's timestamps below its frontier, unless reads there are refused.
    side.update(record, |record| MirrorRecord { readable_from: last, ..record }).await?;
    while side.timestamp().await? <= last {
        executor::sleep(COMMIT_WINDOW / 4).await;
    }
    let (writer, query) =
        (Writer { side, generation: record.generation, options }, Query::rows(record.own_ts, options.page_bytes));
    if side.api == ApiVersion::V1 {
        drop(Box::pin(side.isolate_r_keys()).await);
    }
    for range in keys::in_tikv_feed(side.api) {
        Box::pin(undo_range(writer, range, (record, last), query, &mut rewound)).await?;
    }
    let mut rest = (side.api == ApiVersion::V1).then(keys::r_keys);
    while let Some(range) = rest {
        let (covered, rows) = side.scan(&range, query).await?;
        rewound.removed += writer.replace(&covered, query.ts, &rows).await?;
        rest = range.after(&covered);
    }
    Ok(rewound)
}

/// Restores the keys of a range that the mirror has written up to `last`. Those of other clients count as changed.
async fn undo_range(
    writer: Writer<'_>,
    range: KeyRange,
    (record, last): (&MirrorRecord, u64),
    query: Query,
    rewound: &mut Rewound,
) -> Result<()> {
    let (side, sort_bytes, extras) = (writer.side, writer.options.feed_bytes, Default::default());
    let mut feed =
        ChangeFeed::unsorted(side, FeedOptions { range, is_raw: false, checkpoint: query.ts, sort_bytes, extras });
    // Release 0.4.0 neither marks its transactions nor watches for others.
    let is_own = |change: &Change| change.txn_source == OWN_SOURCE || record.watched_until == 0;
    let earlier = async |key: &Bytes| {
        let (_, mut rows) = side.scan(&KeyRange::of_key(key), query).await?;
        Ok(rows.pop().unwrap_or_else(|| row_of(Change { commit_ts: query.ts, key: key.clone(), ..Change::default() })))
    };
    let mut progress = (0, executor::now());
    while feed.resolved() < last {
        let changes = feed.next().await.map_err(|error| side.error(error))?;
        let foreign = changes.iter().filter(|change| change.range.is_none() && !is_own(change));
        rewound.changed.extend(foreign.map(|change| KeyRange::of_key(&change.key)).reduce(|all, one| all.hull(&one)));
        let is_due = |change: &Change| change.range.is_none() && change.commit_ts <= last && is_own(change);
        let written: BTreeSet<Bytes> = changes.into_iter().filter(is_due).map(|change| change.key).collect();
        for some in Vec::from_iter(written).chunks(KEYS_AT_ONCE) {
            base::rare::reached("mirror undoes its writes on a TiKV");
            writer.write(try_join_all(some.iter().map(&earlier)).await?).await?;
            (rewound.removed, progress.1) = (rewound.removed + some.len() as u64, executor::now());
        }
        if feed.resolved() > progress.0 {
            progress = (feed.resolved(), executor::now());
        } else if executor::now().since(progress.1) > side.timeouts.retry {
            let cause = feed.last_failure().unwrap_or("its feed stands still");
            return Err(side.error(format!("failed to list the mirror's last writes: {cause}")));
        }
    }
    Ok(())
}
