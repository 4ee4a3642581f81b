//! Passes the differences between replicas, which the nodes record in etcd, to the scheduler.

use crate::leader::LeaderState;
use pd_client::Difference;
use raftstore::verdict::Verdict;

/// Decodes the records again if any has changed.
pub(super) fn refresh(leader_state: &LeaderState) {
    let state = leader_state.peek();
    let records = || state.space().prefix(Difference::PREFIX.as_bytes()).map(|(_, record)| record);
    let current = records().fold((0, 0), |(count, revision), record| (count + 1, record.mod_revision.max(revision)));
    if leader_state.scheduling.loaded_verdicts.replace(current) == current {
        return;
    }
    let verdicts = records().filter_map(|record| Difference::decode(&record.value)).map(|found| Verdict {
        range: found.range(),
        trusted: found.trusted_stores(),
        kept: found.kept_stores(),
        discarded: found.discarded_stores(),
        trusts_copies: found.trusts_copies(),
    });
    leader_state.scheduler_mut().controller_mut().verdicts = verdicts.collect();
}
