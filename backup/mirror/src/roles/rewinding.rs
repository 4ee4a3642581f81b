//! Takes a cluster through [`MirrorRole::Rewinding`] to its next role.

use std::cell::RefCell;

use backup::{Progress, Unit};
use client::{KeyRange, Region};
use pd_client::{MirrorRecord, MirrorRole};
use proto::basalt::MirrorRequest;

use crate::side::{Lanes, PROMOTION_GAP};
use crate::{Result, Side, keys};

/// The regions that are rewound at a time. Most have nothing to remove, and cost one round trip.
const REGIONS_AT_ONCE: usize = 128;
/// The most ranges that a record lists. More are joined with their neighbours.
const RANGES_MAX: usize = 64;

/// What a rewind has done.
#[derive(Clone, Debug, Default)]
pub struct Rewound {
    /// The cluster has the commits up to this timestamp. 0 if its data is of no single moment.
    pub frontier: u64,
    /// The locks and versions that this process has removed.
    pub removed: u64,
    /// The user keys that imports and range deletes have changed since, which no rewind can undo.
    pub changed: Vec<KeyRange>,
    max_ts: u64,
}

impl Rewound {
    /// Describes a rewind that another process has done.
    pub(crate) fn at(frontier: u64) -> Rewound {
        Rewound { frontier, ..Rewound::default() }
    }
}

/// Finishes the rewind of `seen`. `primary` is the other cluster's record if it matters.
pub(crate) async fn finish_rewinding(
    side: &Side,
    seen: &MirrorRecord,
    primary: Option<(&Side, &MirrorRecord)>,
    progress: &dyn Progress,
) -> Result<Rewound> {
    let used = side.announce(seen).await?;
    let record = settle(side, seen).await?;
    let mut rewound = if side.is_tikv { Rewound::default() } else { remove_above(side, &record, progress).await? };
    let (_, gaps) = side.retry("read the gaps", async || Ok(side.pd.mirror_record_and_gaps().await?)).await?;
    let gaps = gaps.iter().filter(|_| !side.is_tikv).filter_map(keys::of_gap);
    rewound.changed = keys::coarsen(&keys::union(rewound.changed.into_iter().chain(gaps)), RANGES_MAX);
    rewound.frontier = record.frontier;
    if record.next_role == MirrorRole::Standby {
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
    side.update(&record, |record| MirrorRecord { awaits_stores: false, readable_from, ..record }).await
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

async fn become_standby(side: &Side, seen: &MirrorRecord, changed: &[KeyRange], start: Option<u64>) -> Result<()> {
    let change = |record: MirrorRecord| {
        let pending = keys::union(record.pending.iter().map(keys::from_stored).chain(changed.iter().cloned()));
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
            own_ts: 0,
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
        ..record.with_role(role)
    };
    let opened = side.update(seen, change).await?;
    if role == MirrorRole::Independent {
        side.release_gc().await?;
    }
    side.announce(&MirrorRecord { awaits_stores: false, ..opened }).await.map(drop)
}
