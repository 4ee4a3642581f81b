//! `switch`: makes the standby the primary without a loss, and the primary its standby.
//!
//! The switch first proves that the standby is whole and can serve, while the primary still accepts writes. The demotion of
//! the primary is the commit point. Before it, a signal or a time limit lifts the fence. After it, any process opens the
//! standby. Both are changes of the primary's one record, so they exclude each other.

use std::time::Duration;

use backup::Progress;
use base::TimeStamp;
use futures_util::future::{Either, select, try_join3};
use pd_client::{MirrorRecord, MirrorRole};

use super::{VerifyOptions, verify, wait};
use crate::roles::{open, tikv_guards};
use crate::{Command, Error, Options, Pair, Result, Side, State, pd_state};

/// How long a TiKV must have had no commit for its clients to count as stopped.
const SILENCE: Duration = Duration::from_secs(2);
/// The nodes lift a fence this much later than the command itself.
const FENCE_MARGIN: Duration = Duration::from_secs(1);

/// The settings of a switch.
#[derive(Clone, Debug, Default)]
pub struct SwitchOptions {
    /// How long the primary may refuse writes before the switch is abandoned. The lag must be below half of it.
    pub timeout: Duration,
    /// The primary's stores whose processes are certainly not running.
    pub stopped_stores: Vec<u64>,
    /// Whether the operator has cut the clients off from a primary that runs TiKV.
    pub are_clients_stopped: bool,
    /// Whether the operator knows that none of them has deleted a range since the last comparison.
    pub has_no_range_deletes: bool,
}

/// A finished switch.
#[derive(Clone, Debug)]
pub struct Switched {
    /// The new primary has all commits of the former one, which are at or below this timestamp.
    pub frontier: u64,
    /// The time from the fence until the new primary was open; `None` if another process had begun the switch.
    pub pause: Option<Duration>,
}

/// Makes `sides[1]` the primary.
pub fn switch<'a>(
    sides: [&'a Side; 2],
    options: &'a SwitchOptions,
    progress: &'a dyn Progress,
) -> Command<'a, Switched> {
    Box::pin(async move {
        let (mut pair, mut fenced_at) = (Pair::read(sides).await?, None);
        pair.check_api()?;
        if pair.state == State::Mirroring(0) {
            Box::pin(check(&pair, options, progress)).await?;
            fenced_at = Some(executor::now());
            pair.records = Box::pin(demote(&pair, options)).await?;
            pair.state = State::Opening(1);
        }
        loop {
            let [former, successor] = &pair.records;
            let frontier = match pair.state {
                State::Opening(1) => match Box::pin(open((sides[0], former), (sides[1], successor))).await {
                    // `run` may open it too, or claim it first.
                    Err(Error::Superseded) => None,
                    opened => Some(opened?.frontier),
                },
                State::Rewinding(0) | State::Mirroring(1) if successor.epoch == 0 => {
                    return Err(Error::Refused(format!(
                        "{} has always been the primary; name the standby with --to",
                        sides[1]
                    )));
                }
                State::Mirroring(1) if successor.role == MirrorRole::Fenced => {
                    return Err(Error::Refused(format!(
                        "a switch away from {} is running; see `basalt mirror status`",
                        sides[1]
                    )));
                }
                State::Rewinding(0) | State::Mirroring(1) => Some(successor.promoted_at),
                _ => return Err(pair.refusal()),
            };
            if let Some(frontier) = frontier {
                return Ok(Switched { frontier, pause: fenced_at.map(|at| executor::now().since(at)) });
            }
            pair = Pair::read(sides).await?;
        }
    })
}

/// Refuses a switch that would fail or lose data, while the primary still accepts writes.
async fn check(pair: &Pair<'_>, options: &SwitchOptions, progress: &dyn Progress) -> Result<()> {
    let ([source, target], [primary, standby]) = (pair.sides, &pair.records);
    if standby.frontier == 0 || !standby.pending.is_empty() {
        return Err(Error::Refused(format!("{target} has no complete copy yet; see `basalt mirror status`")));
    } else if source.is_tikv && !options.are_clients_stopped {
        return Err(Error::Refused(format!(
            "{source} runs TiKV, which cannot refuse writes; stop its clients or cut them off, and add --clients-stopped"
        )));
    }
    check_whole(pair, standby, false).await?;
    let lag = Duration::from_millis(TimeStamp(source.timestamp().await?.saturating_sub(standby.frontier)).millis());
    if lag > options.timeout / 2 {
        let (seconds, hint) = (lag.as_secs_f64(), wait::hint(standby));
        return Err(Error::Refused(format!(
            "{target} is {seconds:.1} s behind, which is over half of --timeout; raise that, or reduce the lag: {hint}"
        )));
    }
    source
        .announce(&MirrorRecord {
            awaits_stores: true,
            stopped_stores: options.stopped_stores.clone(),
            ..primary.clone()
        })
        .await?;
    let refusal = |error| Error::Refused(format!("{target} cannot take over, so {source} stays the primary: {error}"));
    Box::pin(Pair::check_sizes(pair.sides)).await.map_err(refusal)?;
    Box::pin(target.probe(progress)).await.map_err(refusal)?;
    // A range delete leaves no trace in TiKV's feed, so only another comparison can find one.
    if (source.is_tikv || target.is_tikv) && Duration::from_millis(standby.verified_ms) < options.timeout {
        let differing =
            verify(pair.sides, (&Options::default(), &VerifyOptions::default()), None, progress).await?.differing;
        if differing > 0 {
            return Err(needs_comparison(&format!("{differing} keys differ since the last one")));
        }
    } else if source.is_tikv && !options.has_no_range_deletes {
        let (moment, seconds) = (backup::Moment(standby.verified_at), standby.verified_ms.div_ceil(1000));
        return Err(Error::Refused(format!(
            "only a comparison finds a range delete on {source}, and that takes {seconds} s; raise --timeout above that, \
             or add --no-range-deletes if no client has deleted a range since {moment}"
        )));
    }
    Box::pin(pd_state::copy(source, target))
        .await?
        .iter()
        .for_each(|warning| progress.note(&format!("warning: {warning}")));
    if let Err(Error::Refused(_)) = source.check_no_log_backup().await {
        progress.note(&format!(
            "warning: the log backup stays with {source}, and trails the new primary by the mirror's lag"
        ));
    }
    Ok(())
}

/// Refuses a standby that may differ from its primary. Unless this look `is_last`, `run` may still compare what is in doubt.
async fn check_whole(pair: &Pair<'_>, standby: &MirrorRecord, is_last: bool) -> Result<()> {
    let [source, target] = pair.sides;
    super::verify::check_no_running_job(standby)?;
    if let Some(doubt) = standby.doubts.first().filter(|_| is_last) {
        return Err(Error::Refused(format!("{target} may still lack changes of {}; repeat the command", doubt.cause)));
    } else if target.loss().await?.is_some() {
        return Err(Error::Refused(format!(
            "{target} has had an unsafe recovery; let `basalt mirror run` compare its keys"
        )));
    } else if standby.foreign.is_some() {
        return Err(Error::Refused(format!(
            "another client has written to {target}; stop it, and run `basalt mirror verify --repair --for-switch --export FILE`"
        )));
    }
    // TiKV's feed has holes, and nothing keeps clients from writing to a standby that runs TiKV.
    let Some(tikv) = pair.sides.into_iter().find(|side| side.is_tikv) else { return Ok(()) };
    Err(match () {
        () if standby.verified_at == 0 || standby.verified_until_s == 0 => needs_comparison("there is none"),
        () if standby.verified_until_s < executor::unix_time().seconds() => {
            needs_comparison("the last one has expired")
        }
        () if tikv_guards::stores_hash(tikv).await? != standby.verified_stores => {
            needs_comparison("a store of TiKV has started since the last one, and accepts imports")
        }
        () if source.is_tikv && !standby.follows_ddl => {
            Error::Refused("no process follows TiDB's DDL jobs; start `basalt mirror run` from this release".into())
        }
        () => return Ok(()),
    })
}

fn needs_comparison(reason: &str) -> Error {
    Error::Refused(format!(
        "a switch with TiKV needs a clean comparison, and {reason}; run `basalt mirror verify --repair --for-switch`"
    ))
}

/// Fences the primary, waits for the standby, and commits the switch. Returns the records from then.
async fn demote(pair: &Pair<'_>, options: &SwitchOptions) -> Result<[MirrorRecord; 2]> {
    let source = pair.sides[0];
    let fence = |record: MirrorRecord| MirrorRecord {
        fence_ms: (options.timeout + FENCE_MARGIN).as_millis() as u64,
        awaits_stores: true,
        stopped_stores: options.stopped_stores.clone(),
        ..record.with_role(MirrorRole::Fenced)
    };
    // From here on, a signal must not end the process with the fence in place.
    let interruption = Box::pin(executor::shutdown_signal());
    let fenced = source.update(&pair.records[0], fence).await?;
    let drained = select(interruption, Box::pin(executor::timeout(options.timeout, drain(pair, &fenced, options))));
    let standby = match drained.await {
        Either::Left(_) => Err("the command was interrupted".into()),
        Either::Right((Err(_), _)) => Err("the standby has not caught up within --timeout".into()),
        Either::Right((Ok(drained), _)) => drained.map_err(|error| error.to_string()),
    };
    let standby = match standby {
        Ok(standby) => standby,
        Err(cause) => return Err(abandon(source, &fenced, &cause).await),
    };
    let demote = |record: MirrorRecord| MirrorRecord {
        next_role: MirrorRole::Standby,
        epoch: record.epoch + 1,
        frontier: standby.frontier,
        checkpoint: standby.frontier,
        last_commit: standby.last_commit,
        runner: standby.runner,
        has_tidb: standby.has_tidb,
        closed_at: standby.frontier,
        // A TiKV has the state of the frontier at the frontier itself, and any later commit there is another client's.
        own_ts: standby.frontier,
        watched_until: if source.is_tikv { standby.frontier } else { 0 },
        doubts: Vec::new(),
        foreign: None,
        peer_revision: 0,
        pending: Vec::new(),
        is_first_copy: false,
        awaits_stores: false,
        ..record.with_role(MirrorRole::Rewinding)
    };
    Ok([source.update(&fenced, demote).await?, standby])
}

/// Returns the standby's record once it has every commit that the fenced primary will ever have.
async fn drain(pair: &Pair<'_>, fenced: &MirrorRecord, options: &SwitchOptions) -> Result<MirrorRecord> {
    let [source, target] = pair.sides;
    let catch_up = async || {
        let ts = source.announce(fenced).await?.saturating_add(1).max(source.timestamp().await?);
        wait::frontier(target, fenced.epoch, ts, options.timeout).await
    };
    // Once the frontier has passed the fence, no lock is left. The commits of those locks are below the next timestamp.
    let watch = async {
        if target.is_tikv { wait::watched(target, fenced.epoch, options.timeout).await.map(drop) } else { Ok(()) }
    };
    let (first, ..) = try_join3(catch_up(), Box::pin(pd_state::copy(source, target)), watch).await?;
    if source.is_tikv {
        executor::sleep(SILENCE).await;
    }
    let last = catch_up().await?;
    if source.is_tikv && last.last_commit != first.last_commit {
        return Err(Error::Refused(format!("a client still writes to {source}")));
    }
    check_whole(pair, &last, true).await.map(|()| last)
}

async fn abandon(source: &Side, fenced: &MirrorRecord, cause: &str) -> Error {
    let lift = async {
        let open = source
            .update(fenced, |record| MirrorRecord { awaits_stores: false, ..record.with_role(MirrorRole::Primary) })
            .await?;
        source.reload_all(&open, FENCE_MARGIN).await
    };
    Error::Refused(match lift.await {
        Ok(_) => format!("the switch was abandoned, and {source} is still the primary: {cause}"),
        Err(error) => {
            format!("the switch has failed: {cause}; its fence ends by itself, as this has failed too: {error}")
        }
    })
}
