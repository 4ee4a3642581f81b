//! Reads a whole log, without a cluster, and finds the moments that it can restore.

use backup_log::RangeDelete;
use base::KeyRange;
use futures_util::future::LocalBoxFuture;

use super::flushes::DAMAGES_MAX;
use super::window::Deletes;
use super::{Log, Query, Window};
use crate::manifest::{self, Manifest};
use crate::{Archive, Damage, Error, Obstacle, Progress, Result};

/// What a log can restore.
#[derive(Debug)]
pub struct Coverage {
    /// The first and the last moment of each period in which all keys can be restored, in order.
    pub periods: Vec<(u64, u64)>,
    /// The last moment whose files are intact.
    pub last_intact: Option<u64>,
    /// What keeps some keys from other moments, in the order of time.
    pub obstacles: Vec<Obstacle>,
    /// The first damaged files.
    pub damages: Vec<Damage>,
}

/// Checks the files of `log` that `backup` needs, or else those of a backup from its start.
///
/// # Errors
/// The log cannot be opened or does not continue the backup. Damaged files are part of the result.
pub fn verify<'a>(
    log: &'a Archive,
    backup: Option<&'a Archive>,
    threads: usize,
    progress: &'a dyn Progress,
) -> LocalBoxFuture<'a, Result<Coverage>> {
    Box::pin(find_coverage(log, backup, threads, progress))
}

async fn find_coverage(
    log: &Archive,
    backup: Option<&Archive>,
    threads: usize,
    progress: &dyn Progress,
) -> Result<Coverage> {
    let log = &Log::open(log).await?;
    let (mut window, mut ranges) = (Window::whole(log), Vec::new());
    let logged = log.index.ranges.iter().map(|range| KeyRange::new(&range.start_key, &range.end_key));
    if let Some(backup) = backup {
        let manifest = Manifest::load(backup).await?;
        let scope = manifest::scope_of(&manifest.meta)?;
        window = Window::of(log, &manifest)?.after_chain(manifest.meta.start_version)?;
        if manifest.meta.start_version != 0 {
            progress
                .note("note: this takes the backup before it for a full one; if it is not, verify the full backup too");
        }
        let wanted = scope.readable_parts(&scope.range);
        ranges.extend(logged.flat_map(|range| wanted.iter().filter_map(move |part| part.intersect(&range))));
        let names: Vec<String> = ranges.iter().map(KeyRange::to_string).collect();
        if ranges.is_empty() {
            return Err(Error::Invalid("the log covers no key of the backup".into()));
        } else if ranges != wanted {
            progress
                .note(&format!("warning: the log covers only {}, which a restore must select", names.join(" and ")));
        }
        if manifest.meta.start_version != 0 {
            progress.note("warning: the backup is incremental; verify the full backup before it with the log too");
        }
    } else {
        ranges.extend(logged);
    }
    let (to, stored): (_, Vec<_>) = (log.index.checkpoint, ranges.iter().map(KeyRange::encode).collect());
    let ((names, mut flaws), mut deletes) = (log.flushes(window.since, to).await?, Deletes::new());
    let query = Query { since: window.since, to, ranges: &stored, threads };
    let on_delete = |delete: RangeDelete| deletes.entry(delete.ts).or_default().push(delete);
    flaws.extend(log.read(&names, &query, &mut (), on_delete, progress).await?);
    let last_intact = log.last_intact(window.horizon(), &flaws).await?;
    let mut obstacles = [window.gaps(&ranges, to).await?, window.before_deletes(&ranges, &deletes)].concat();
    obstacles.sort_by_key(|obstacle| obstacle.after);
    let periods = periods(window.first, last_intact.unwrap_or(0), obstacles.iter().map(|one| (one.after, one.until)));
    let damages = log.damages.iter().cloned().chain(flaws.into_iter().map(|flaw| flaw.damage));
    Ok(Coverage { periods, last_intact, obstacles, damages: damages.take(DAMAGES_MAX).collect() })
}

/// Returns the parts of `[first, last]` outside the open intervals `blocked`, which are ordered by their starts.
fn periods(mut first: u64, last: u64, blocked: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut periods = Vec::new();
    for (after, until) in blocked.chain([(last, u64::MAX)]) {
        periods.extend(Some((first, after.min(last))).filter(|(first, last)| first <= last));
        first = first.max(until);
    }
    periods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_periods_are_the_moments_that_nothing_blocks() {
        let mut prng = base::Prng::new(1);
        for _ in 0..500 {
            let (first, last) = (prng.range(1, 10), prng.below(30));
            let mut blocked =
                [(); 3].map(|()| (prng.below(35), prng.range(1, 9))).map(|(after, span)| (after, after + span));
            blocked.sort_unstable();
            let free = (first..=last).filter(|ts| !blocked.iter().any(|(after, until)| after < ts && ts < until));
            assert!(
                periods(first, last, blocked.into_iter()).into_iter().flat_map(|(first, last)| first..=last).eq(free)
            );
        }
    }
}
