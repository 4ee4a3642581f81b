//! `stop`: takes one cluster out of its mirror.

use std::time::Duration;

use backup::Progress;
use pd_client::{MirrorRecord, MirrorRole};

use crate::roles::finish_rewinding;
use crate::{Command, Error, Result, Rewound, Side};

/// How long the stores get to learn of the change. One that does not respond polls for it.
const PUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes `side` independent, and ends its GC hold. A standby is rewound to its frontier first, which is then returned.
pub fn stop<'a>(side: &'a Side, progress: &'a dyn Progress) -> Command<'a, Option<Rewound>> {
    Box::pin(async move {
        let mut rewound = None;
        loop {
            let seen = side.record().await?;
            match Box::pin(step(side, &seen, progress)).await {
                Ok(done) if seen.role != MirrorRole::Independent => rewound = done,
                Ok(_) => return Ok(rewound),
                Err(Error::Superseded) => rewound = rewound.or(seen.is_standby().then(|| Rewound::at(seen.frontier))),
                Err(error) => return Err(error),
            }
        }
    })
}

async fn step(side: &Side, seen: &MirrorRecord, progress: &dyn Progress) -> Result<Option<Rewound>> {
    if seen.role == MirrorRole::Independent {
        if seen.generation > 0 {
            side.release_gc().await?;
            side.retry("remove the gaps", async || Ok(side.pd.clear_mirror_gaps(seen.generation).await?)).await?;
            side.reload_all(&MirrorRecord { awaits_stores: false, ..seen.clone() }, PUSH_TIMEOUT).await?;
        }
    } else if seen.is_standby() {
        let change = |record: MirrorRecord| MirrorRecord {
            next_role: MirrorRole::Independent,
            // A store that still accepts writes does no harm to a cluster that is about to.
            awaits_stores: false,
            ..record.with_role(MirrorRole::Rewinding)
        };
        let rewinding = side.update(seen, change).await?;
        return Box::pin(finish_rewinding((side, &rewinding), None, true, progress)).await.map(Some);
    } else {
        side.update(seen, |record| record.with_role(MirrorRole::Independent)).await?;
    }
    Ok(None)
}
