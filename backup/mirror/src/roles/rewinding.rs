//! Takes a cluster through [`MirrorRole::Rewinding`] to its next role.

use std::cell::RefCell;

use backup::{Progress, Unit};
use base::KeyRange;
use base::KeySet;
use client::Region;
use pd_client::{MirrorHole, MirrorRecord, MirrorRole};
use proto::basalt::MirrorRequest;

use super::tikv_undo;
use crate::rows::Writer;
use crate::side::{Lanes, PROMOTION_GAP};
use crate::{Error, Options, Result, Side, keys};

/// The regions that are rewound at a time. Most have nothing to remove, and cost one round trip.
const REGIONS_AT_ONCE: usize = 128;
/// The most ranges that a record lists. More are joined with their neighbours.
const RANGES_MAX: usize = 64;

/// What a rewind has done.
#[derive(Clone, Debug, Default)]
pub struct Rewound {
    /// The cluster has the commits up to this timestamp. 0 if its data is of no single moment.
    pub frontier: u64,
    /// No key differs at this timestamp, apart from imports and range deletes on a TiKV; 0 if there is no such one.
    pub complete_at: u64,
    /// The locks and versions that this process has removed.
    pub removed: u64,
    /// The user keys that imports and range deletes have changed since, which no rewind can undo, and those in doubt.
    pub changed: Vec<KeyRange>,
    max_ts: u64,
}

impl Rewound {
    /// Describes a rewind that another process has done.
    pub(crate) fn at(frontier: u64) -> Rewound {
        Rewound { frontier, complete_at: frontier, ..Rewound::default() }
    }
}

/// Finishes the rewind of `seen`. `primary` is the other cluster's record if it matters. Unless `is_forced`, a promotion
/// fails before it opens a cluster in which keys may differ.
pub(crate) async fn finish_rewinding(
    (side, seen): (&Side, &MirrorRecord),
    primary: Option<(&Side, &MirrorRecord)>,
    is_forced: bool,
    progress: &dyn Progress,
) -> Result<Rewound> {
    let used = side.announce(seen).await?;
    let mut record = settle(side, seen).await?;
    if !record.removals.is_empty() {
        Writer { side, generation: record.generation, options: &Options::default() }.remove(&record).await?;
        record = side.update(&record, |record| MirrorRecord { removals: Vec::new(), ..record }).await?;
    }
    let stays_standby = record.next_role == MirrorRole::Standby;
    let mut rewound = match side.is_tikv {
        true if stays_standby => Rewound::default(),
        true => Box::pin(tikv_undo::undo(side, &record)).await?,
        false => remove_above(side, &record, progress).await?,
    };
    let (_, gaps) = side.retry("read the gaps", async || Ok(side.pd.mirror_record_and_gaps().await?)).await?;
    let gaps = gaps.iter().filter(|_| !side.is_tikv).filter_map(keys::of_gap);
    rewound.changed.extend(gaps);
    let has_loss = !stays_standby && (record.foreign.is_some() || side.loss().await?.is_some());
    rewound.changed.extend(has_loss.then(KeyRange::default));
    (rewound.frontier, rewound.complete_at) =
        (record.frontier, if rewound.changed.is_empty() { record.complete_at() } else { 0 });
    let doubts = record.doubts.iter().filter(|_| !stays_standby).flat_map(|doubt| keys::all_from_stored(&doubt.ranges));
    rewound.changed = keys::coarsen(&KeySet::union(rewound.changed.into_iter().chain(doubts)), RANGES_MAX);
    if let Some(first) = rewound.changed.first().filter(|_| record.next_role == MirrorRole::Primary && !is_forced) {
        return Err(Error::Refused(format!(
            "{side} cannot be taken back to its frontier in {first}, after an import, a range delete, a recovery or a foreign commit; open it \
             with the keys that it has by adding --force, or cancel the promotion with `basalt mirror rewind`"
        )));
    }
    if stays_standby {
        // A TiKV has the mirrored rows at its own timestamps, all of which are below its opening.
        let from_tikv = primary.filter(|(primary, _)| primary.is_tikv).map(|(_, primary)| primary.opened_at);
        let is_switch = |opened_at: &u64| record.frontier > 0 && *opened_at > record.position();
        become_standby(side, &record, &rewound.changed, from_tikv.filter(is_switch)).await?;
    } else {
        become_writable(side, &record, &rewound, used).await?;
    }
    Ok(rewound)
}

/// Stores that the role is confirmed, and holds GC at the timestamp to rewind to.
async fn settle(side: &Side, seen: &MirrorRecord) -> Result<MirrorRecord> {
    let mut record = seen.clone();
    while !side.is_tikv && !side.hold_gc(record.position(), record.gc_hold_s).await? {
        // Replicas collect at different times, so they would differ in what a rewind uncovers. The data stays instead.
        let now = side.timestamp().await?;
        let pending = vec![Default::default()];
        record = side
            .update(&record, |record| MirrorRecord { frontier: 0, checkpoint: now, pending: pending.clone(), ..record })
            .await?;
    }
    // The cluster may have had writes of its own. A transaction that has read those must not go on in another history.
    let readable_from = if record.awaits_stores { side.timestamp().await? } else { 0 }.max(record.readable_from);
    let change = |mut record: MirrorRecord| {
        // What lies above the frontier goes, whole or not.
        record.holes.retain(|hole| hole.before != MirrorHole::OPEN);
        MirrorRecord { awaits_stores: false, readable_from, ..record }
    };
    side.update(&record, change).await
}

async fn remove_above(side: &Side, record: &MirrorRecord, progress: &dyn Progress) -> Result<Rewound> {
    let regions = side.count_regions(&KeyRange::default()).await.map_err(|error| side.error(error))?;
    progress.start("rewinding", regions, Unit::Regions);
    let request = MirrorRequest { generation: record.generation, ts: record.position(), ..Default::default() };
    let rewound = RefCell::new(Rewound::default());
    let step = async |range: KeyRange| {
        let attempt = async |region: &Region, part| {
            side.call_leader((region, part), request.clone(), async |node, cx, request| node.rewind(cx, request).await)
                .await
        };
        let (response, covered) = side.on_first_region("rewind a region", &range, attempt).await?;
        let all = &mut *rewound.borrow_mut();
        (all.removed, all.max_ts) = (all.removed + response.keys, all.max_ts.max(response.max_ts));
        all.changed.extend(
            response.deleted.iter().filter_map(|part| KeyRange::new(&part.start_key, &part.end_key).user_keys()),
        );
        // The next key may be the empty one, which `after` would take for the end.
        Ok(if response.next_key.is_some() {
            Some(KeyRange { start: covered.end, ..range })
        } else {
            range.after(&covered)
        })
    };
    // Rollback records may have any key, also under API V2.
    let parts = keys::parts(proto::kvrpcpb::ApiVersion::V1, side.is_raw(b"r"));
    side.in_lanes(parts, Lanes { count: REGIONS_AT_ONCE, until: None }, step, || progress.advance(1)).await?;
    Ok(rewound.take())
}

/// Ends the flashbacks of a fenced cluster. Their regions would never resolve another timestamp.
pub(crate) async fn end_flashbacks(side: &Side, fenced: &MirrorRecord) -> Result<()> {
    side.announce(fenced).await?;
    let request = MirrorRequest { generation: fenced.generation, ..Default::default() };
    let attempt = async |region: &Region, part| {
        side.call_leader((region, part), request.clone(), async |node, cx, request| {
            node.end_flashback(cx, request).await
        })
        .await
    };
    let step =
        async |range: KeyRange| Ok(range.after(&side.on_first_region("end a flashback", &range, &attempt).await?.1));
    side.in_lanes(vec![KeyRange::default()], Lanes { count: REGIONS_AT_ONCE, until: None }, step, || {}).await.map(drop)
}

/// Returns the record without what concerns only a standby and its present primary.
pub(super) fn without_progress(record: MirrorRecord) -> MirrorRecord {
    let (doubts, follows_ddl, foreign, watched_until, replay_from) = Default::default();
    MirrorRecord { doubts, follows_ddl, foreign, watched_until, replay_from, ..record }
}

async fn become_standby(side: &Side, seen: &MirrorRecord, changed: &[KeyRange], start: Option<u64>) -> Result<()> {
    let change = |record: MirrorRecord| {
        let pending = KeySet::union(record.pending.iter().map(keys::from_stored).chain(changed.iter().cloned()));
        let checkpoint = start.unwrap_or(record.position());
        MirrorRecord {
            frontier: if pending.is_empty() { checkpoint } else { 0 },
            checkpoint,
            // The records of rewound range deletes stay. A feed that starts below one, after a switch, would repeat it.
            complete_from: if changed.is_empty() { 0 } else { record.readable_from },
            is_first_copy: record.is_first_copy && changed.is_empty(),
            pending: pending.into_iter().map(keys::to_stored).collect(),
            copied_regions: (0, 0),
            verified_at: 0,
            ..record.with_role(MirrorRole::Standby)
        }
    };
    side.update(seen, change).await.map(drop)
}

async fn become_writable(side: &Side, seen: &MirrorRecord, rewound: &Rewound, used: u64) -> Result<()> {
    let (role, now) = (seen.next_role, side.timestamp().await?);
    if side.is_tikv {
        super::open::prepare_tikv(side, now.max(seen.checkpoint)).await?;
    }
    if role == MirrorRole::Primary {
        // The former primary will need these ranges as they are here.
        for (number, range) in rewound.changed.iter().enumerate() {
            let (name, range) = (format!("{PROMOTION_GAP}{number}"), keys::to_stored(range.encode()));
            side.retry("record a gap", async || Ok(side.pd.put_mirror_gap(&name, range.clone(), true).await?)).await?;
        }
    }
    let change = |record: MirrorRecord| MirrorRecord {
        epoch: record.epoch + u64::from(role == MirrorRole::Primary),
        opened_at: [now, used, rewound.max_ts, record.last_commit].into_iter().fold(record.checkpoint, u64::max),
        promoted_at: record.frontier,
        checkpoint: record.frontier,
        pending: Vec::new(),
        ..if role == MirrorRole::Trial { record } else { without_progress(record) }.with_role(role)
    };
    let opened = side.update(seen, change).await?;
    if role == MirrorRole::Independent {
        side.release_gc().await?;
    }
    side.announce(&MirrorRecord { awaits_stores: false, ..opened }).await.map(drop)
}
