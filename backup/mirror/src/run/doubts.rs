//! Keeps the list of keys that may differ at the frontier.
//!
//! A table can take hours to compare, and a promotion would lose all commits of that time if the frontier waited. A *doubt*
//! is therefore compared in steps, one at each checkpoint, and the copy counts as complete only up to its start.

use base::KeyRange;
use base::KeySet;
use pd_client::MirrorDoubt;

use crate::keys;
use crate::tidb::Job;

/// The most ranges of a doubt, and the most doubts that wait. More are joined.
const RANGES_MAX: usize = 16;
const WAITING_MAX: usize = 32;
const LOSS: &str = "an unsafe recovery";

fn doubt(cause: String, since: u64, ranges: impl IntoIterator<Item = KeyRange>, is_running: bool) -> MirrorDoubt {
    let ranges = keys::all_to_stored(keys::coarsen(&KeySet::union(ranges), RANGES_MAX));
    MirrorDoubt { cause, since, pending: if is_running { Vec::new() } else { ranges.clone() }, ranges, is_running }
}

/// Takes a change of a DDL job.
pub(super) fn add_job(doubts: &mut Vec<MirrorDoubt>, Job { name, start_ts, ranges, has_ended }: Job) {
    doubts.retain(|doubt| doubt.cause != name);
    doubts.push(doubt(name, start_ts, ranges, !has_ended));
    if doubts.iter().filter(|doubt| !doubt.is_running).count() > WAITING_MAX {
        let joined: Vec<MirrorDoubt> = doubts.extract_if(.., |doubt| !doubt.is_running).collect();
        let since = joined.iter().map(|doubt| doubt.since).min().unwrap_or(0);
        let ranges = joined.iter().flat_map(|doubt| keys::all_from_stored(&doubt.ranges));
        doubts.push(doubt("several DDL jobs".into(), since, ranges, false));
    }
}

/// Takes all jobs that run at the checkpoint. Any other has ended while no process followed the jobs.
pub(super) fn set_running(doubts: &mut Vec<MirrorDoubt>, jobs: Vec<Job>) {
    for missed in doubts.iter_mut().filter(|doubt| doubt.is_running) {
        *missed = doubt(missed.cause.clone(), missed.since, [KeyRange::default()], false);
    }
    jobs.into_iter().for_each(|job| add_job(doubts, job));
}

/// Puts all keys in doubt, after an unsafe recovery of the standby.
pub(super) fn add_loss(doubts: &mut Vec<MirrorDoubt>) {
    doubts.retain(|doubt| doubt.cause != LOSS);
    doubts.push(doubt(LOSS.into(), 0, [KeyRange::default()], false));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u8, has_ended: bool) -> Job {
        let ranges = vec![KeyRange::new(&[2 * id], &[2 * id + 1])];
        Job { name: format!("DDL job {id}"), start_ts: id.into(), ranges, has_ended }
    }

    #[test]
    fn a_job_is_compared_once_it_has_ended_even_unseen() {
        let mut doubts = Vec::new();
        [job(1, false), job(2, false), job(3, false), job(1, true)]
            .into_iter()
            .for_each(|job| add_job(&mut doubts, job));
        set_running(&mut doubts, vec![job(3, false)]);
        let shown: Vec<_> = doubts.iter().map(|doubt| (doubt.since, keys::all_from_stored(&doubt.pending))).collect();
        assert_eq!(shown, [(2, vec![KeyRange::default()]), (1, job(1, true).ranges), (3, Vec::new())]);
    }

    #[test]
    fn the_list_is_bounded_and_loses_no_key() {
        let mut doubts = Vec::new();
        (1..100).for_each(|id| add_job(&mut doubts, job(id, true)));
        let pending = KeySet::union(doubts.iter().flat_map(|doubt| keys::all_from_stored(&doubt.pending)));
        assert!(doubts.len() <= WAITING_MAX && doubts.iter().any(|doubt| doubt.since == 1));
        assert!((1..100).all(|id| pending.iter().any(|range| range.covers(&job(id, true).ranges[0]))));
    }
}
