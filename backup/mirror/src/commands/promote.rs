//! `promote`: lets a standby accept writes without its primary, for good or for a trial.

use backup::Progress;
use pd_client::{MirrorRecord, MirrorRole};

use crate::roles::{self, finish_rewinding};
use crate::{Command, Error, Pair, Result, Rewound, Side, State};

/// The settings of a promotion.
#[derive(Clone, Debug, Default)]
pub struct Promotion {
    /// The primary stays one, and the standby's own writes will be rewound.
    pub is_trial: bool,
    /// Promotes a standby that cannot serve all its regions, or in which keys may differ from the primary's.
    pub is_forced: bool,
    /// The stores whose processes are certainly not running. They matter only after a trial.
    pub stopped_stores: Vec<u64>,
}

/// Rewinds `standby` to its frontier, and opens it.
pub fn promote<'a>(standby: &'a Side, promotion: &'a Promotion, progress: &'a dyn Progress) -> Command<'a, Rewound> {
    Box::pin(async move {
        let wanted = if promotion.is_trial { MirrorRole::Trial } else { MirrorRole::Primary };
        loop {
            let seen = standby.record().await?;
            if seen.role == wanted && (promotion.is_trial || seen.epoch > 0) {
                let mut rewound = Rewound::at(if promotion.is_trial { seen.frontier } else { seen.promoted_at });
                rewound.changed = standby.changed_at_promotion().await?;
                rewound.complete_at = if rewound.changed.is_empty() { rewound.frontier } else { 0 };
                return Ok(rewound);
            }
            let attempt = async {
                check(standby, &seen, promotion).await?;
                if !promotion.is_forced {
                    let hint = |error| format!("{standby} cannot serve, and stays as it is: {error}");
                    Box::pin(standby.probe(progress)).await.map_err(|error| Error::Refused(hint(error)))?;
                }
                let change = |record: MirrorRecord| MirrorRecord {
                    next_role: wanted,
                    awaits_stores: record.role == MirrorRole::Trial || record.awaits_stores,
                    stopped_stores: promotion.stopped_stores.clone(),
                    ..record.with_role(MirrorRole::Rewinding)
                };
                let rewinding = standby.update(&seen, change).await?;
                Box::pin(finish_rewinding((standby, &rewinding), None, promotion.is_forced, progress)).await
            };
            match attempt.await {
                // `run` has claimed the standby, or has finished the promotion.
                Err(Error::Cluster { .. }) if standby.record().await?.generation > seen.generation + 1 => {}
                Err(Error::Superseded) => {}
                outcome => return outcome,
            }
        }
    })
}

/// Fences the former primary `sides[1]` of a promoted cluster, unless it runs TiKV. Returns whether it refuses writes.
pub fn fence_former<'a>(sides: [&'a Side; 2]) -> Command<'a, bool> {
    Box::pin(async move {
        loop {
            let pair = Pair::read(sides).await?;
            if pair.state != State::Diverged(1) || sides[1].is_tikv {
                return Ok(false);
            }
            match roles::fence_former(sides[1], &pair.records[1]).await {
                Err(Error::Superseded) => {}
                outcome => return outcome.map(|_| true),
            }
        }
    })
}

async fn check(standby: &Side, record: &MirrorRecord, promotion: &Promotion) -> Result<()> {
    let refuse = |reason: &str| Err(Error::Refused(format!("{standby} {reason}")));
    let loses_frontier =
        (record.role, record.next_role) == (MirrorRole::Rewinding, MirrorRole::Standby) && !record.pending.is_empty();
    if record.role == MirrorRole::Independent {
        return refuse("is no standby");
    } else if record.role == MirrorRole::Fenced && record.fence_ms == 0 {
        return refuse("is a former primary; finish `basalt mirror rewind`, or open it with `basalt mirror stop`");
    } else if record.is_primary() {
        return refuse("is the primary; name the standby with --to");
    } else if record.frontier == 0 || loses_frontier {
        return refuse("has no complete copy of any moment; `basalt mirror stop` opens it with the data that it has");
    } else if standby.is_tikv && promotion.is_trial {
        return refuse("runs TiKV, which cannot be rewound after a trial");
    } else if record.foreign.is_some() && !promotion.is_forced {
        return refuse("has commits of another client, which the primary lacked; add --force to keep them");
    } else if let Some(doubt) = record.doubts.first().filter(|_| !promotion.is_forced && !promotion.is_trial) {
        let until =
            if doubt.since == 0 { "no moment".into() } else { backup::Moment(record.complete_at()).to_string() };
        return refuse(&format!(
            "may lack changes of {}, and is complete only up to {until}; let `basalt mirror run` compare them if the \
             primary can be reached, or add --force, which lists the keys that may differ",
            doubt.cause
        ));
    } else if !standby.is_tikv && !standby.hold_gc(record.frontier, record.gc_hold_s).await? {
        return refuse(
            "has collected the versions of its frontier; `basalt mirror stop` opens it with the data that it has",
        );
    } else if promotion.is_trial && record.role == MirrorRole::Rewinding && record.next_role != MirrorRole::Trial {
        return refuse("is changing its role; see `basalt mirror status`");
    }
    if promotion.is_trial { standby.check_no_log_backup().await } else { Ok(()) }
}
