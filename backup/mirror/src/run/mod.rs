//! `basalt mirror run`: finishes what other commands have left, and mirrors the primary to the standby, whichever they are.

mod chores;
mod claim;
mod copy;
mod ddl;
mod deletes;
mod doubts;
mod follower;
mod frontier;
mod publisher;
mod reconcile;
mod session;
mod watcher;

use std::time::Duration;

use backup::Progress;
use client::Backoff;
use pd_client::{MirrorRecord, MirrorRole};

use crate::roles::{fence_former, finish_rewinding, open};
use crate::{Command, Error, Options, Pair, Result, Side, State};
pub(crate) use reconcile::RateLimit;
use session::Session;

/// The pause while there is nothing to do, as during a trial.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A session that has lasted this long resets the backoff.
const HEALTHY_TIME: Duration = Duration::from_secs(10);

/// Runs until the mirror is stopped. It outlasts all failures of the clusters.
///
/// # Errors
/// If at first the two clusters have no mirror, or cannot be read.
pub fn run<'a>(sides: [&'a Side; 2], options: &'a Options, progress: &'a dyn Progress) -> Command<'a, ()> {
    Box::pin(async move {
        let pair = Pair::read(sides).await?;
        if matches!(pair.state, State::Absent | State::Foreign(_) | State::OneSided(_)) {
            return Err(pair.refusal());
        }
        pair.check_api()?;
        let runner = Runner { id: executor::with_rng(base::Prng::next_u64).max(1), options, progress };
        let (mut backoff, mut reported) = (Backoff::default(), String::new());
        loop {
            let started = executor::now();
            let outcome = Box::pin(runner.step(sides)).await;
            if executor::now().since(started) > HEALTHY_TIME {
                (backoff, reported) = Default::default();
            }
            let message = match outcome {
                Ok(Step::Stopped) => return Ok(()),
                Ok(Step::Done) | Err(Error::Superseded) => continue,
                Ok(Step::Waiting(reason)) => {
                    executor::sleep(IDLE_PAUSE).await;
                    format!("waiting: {reason}")
                }
                Err(_) if Box::pin(has_ended(sides)).await? => return Ok(()),
                Err(error) => {
                    backoff.wait().await;
                    format!("warning: {error}; retrying")
                }
            };
            if message != reported {
                progress.note(&message);
                reported = message;
            }
        }
    })
}

/// Returns whether a cluster that responds has left the mirror. The other may be gone for good.
///
/// # Errors
/// It is in a mirror with a third cluster, which may have the addresses of the other.
async fn has_ended(sides: [&Side; 2]) -> Result<bool> {
    for (side, other) in [(sides[0], sides[1]), (sides[1], sides[0])] {
        let Ok(Ok(Some(record))) = executor::timeout(PROBE_TIMEOUT, Box::pin(side.pd.mirror_record())).await else {
            continue;
        };
        if record.role == MirrorRole::Independent {
            return Ok(true);
        } else if record.peer.cluster_id != other.pd.cluster_id() {
            return Err(Error::Refused(format!(
                "{side} is now in a mirror with a new cluster; start this command again"
            )));
        }
    }
    Ok(false)
}

enum Step {
    Done,
    Waiting(String),
    Stopped,
}

struct Runner<'a> {
    id: u64,
    options: &'a Options,
    progress: &'a dyn Progress,
}

impl Runner<'_> {
    async fn step(&self, sides: [&Side; 2]) -> Result<Step> {
        let pair = Pair::read(sides).await?;
        let of = |side: usize| (pair.sides[side], &pair.records[side]);
        match pair.state {
            State::Absent | State::Foreign(_) => return Ok(Step::Stopped),
            State::Opening(side) => drop(open(of(1 - side), of(side)).await?),
            // The primary may be back, so only an administrator can decide to go on.
            State::Promoting(side) if of(side).1.next_role == MirrorRole::Primary => {
                return Ok(Step::Waiting(pair.describe()));
            }
            State::Rewinding(side) | State::Promoting(side) => {
                Box::pin(finish_rewinding(of(side), Some(of(1 - side)), false, self.progress)).await?;
            }
            State::Mirroring(primary) => return Box::pin(self.mirror(of(primary), of(1 - primary))).await,
            State::Trial(side) if !of(1 - side).1.is_peer_in_trial && of(1 - side).1.role == MirrorRole::Primary => {
                let (primary, seen) = of(1 - side);
                primary.update(seen, |record| MirrorRecord { is_peer_in_trial: true, ..record }).await?;
            }
            State::Diverged(side) => {
                if fence_former(of(side).0, of(side).1).await? {
                    return Ok(Step::Done);
                }
                // Each cluster's health report shows its obstacle.
                let obstacle = chores::shorten(pair.describe());
                for (side, seen) in [of(0), of(1)].into_iter().filter(|(_, seen)| seen.obstacle != obstacle) {
                    side.update(seen, |record| MirrorRecord { obstacle: obstacle.clone(), ..record }).await?;
                }
                return Ok(Step::Waiting(pair.describe()));
            }
            _ => return Ok(Step::Waiting(pair.describe())),
        }
        Ok(Step::Done)
    }

    async fn mirror(&self, primary: (&Side, &MirrorRecord), (target, seen): (&Side, &MirrorRecord)) -> Result<Step> {
        let Some(claimed) = claim::claim(primary.0, target, seen, self.id).await? else {
            return Ok(Step::Waiting(
                "another process runs this mirror; this one takes over when that one ends".into(),
            ));
        };
        let session = Session::new(primary, (target, claimed), self.options, self.progress);
        let Err(error) = session.run().await;
        // A change of the roles makes requests fail in many ways.
        if matches!(error, Error::Superseded) || session.report(&error).await {
            return Err(Error::Superseded);
        }
        Err(error)
    }
}
