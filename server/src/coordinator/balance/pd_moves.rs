//! The node's side of PD's core scheduling: the load report, and the moves that PD returns.
//!
//! Each response lists all of PD's running moves for this store, so a lost response or a cancelled move needs no
//! message of its own. A result is repeated until PD has answered a report that contains it.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use base::Instant;
use proto::corepb;
use shard::{CoreLoad, PeerLoad};

/// The number of peers that a report lists per core.
const PEERS_PER_CORE: usize = 32;
/// The maximum number of moves that wait or whose results are unreported.
const MOVES_MAX: usize = 1024;
/// The node balances its load itself once PD has not answered for this long.
const TAKEOVER_AFTER: Duration = Duration::from_secs(30);
/// The pause between reports to a PD that does not schedule cores. It may be upgraded meanwhile.
const UNSUPPORTED_RETRY: Duration = Duration::from_secs(30);

/// The moves that PD has scheduled on this store.
#[derive(Debug, Default)]
pub(super) struct PdMoves {
    waiting: VecDeque<corepb::Move>,
    /// The id of the move in progress.
    running: Option<u64>,
    /// Oldest first.
    results: Vec<corepb::MoveResult>,
    /// Until when PD is responsible for the load of the cores.
    in_charge_until: Instant,
    next_report: Instant,
}

impl PdMoves {
    /// Returns whether PD balances the load of the cores, so that the node must not.
    pub(super) fn is_pd_in_charge(&self, now: Instant) -> bool {
        now < self.in_charge_until
    }

    /// Returns the results for the next report, or `None` if no report is due.
    pub(super) fn results_to_report(&self, now: Instant) -> Option<Vec<corepb::MoveResult>> {
        (now >= self.next_report).then(|| self.results.clone())
    }

    /// Handles PD's response to a report that had the first `reported` results.
    pub(super) fn on_response(&mut self, now: Instant, reported: usize, moves: Vec<corepb::Move>) {
        let has_started = |id: u64| self.running == Some(id) || self.results.iter().any(|result| result.id == id);
        let room = MOVES_MAX.saturating_sub(self.results.len());
        self.waiting = moves.into_iter().filter(|next| !has_started(next.id)).take(room).collect();
        self.results.drain(..reported.min(self.results.len()));
        self.in_charge_until = now + TAKEOVER_AFTER;
    }

    /// Handles the response of a PD that does not schedule cores.
    pub(super) fn on_unsupported(&mut self, now: Instant) {
        *self = PdMoves { running: self.running, next_report: now + UNSUPPORTED_RETRY, ..PdMoves::default() };
    }

    /// Starts the next move. The caller must [`finish`](Self::finish) it.
    pub(super) fn start(&mut self, now: Instant) -> Option<corepb::Move> {
        let next = self.waiting.pop_front().filter(|_| self.is_pd_in_charge(now))?;
        self.running = Some(next.id);
        Some(next)
    }

    /// Records the result of the move in progress.
    pub(super) fn finish(&mut self, result: Result<(), String>) {
        let error = result.err().unwrap_or_default();
        self.results.extend(self.running.take().map(|id| corepb::MoveResult { id, error }));
    }
}

/// Describes the load of core number `core`, which has worked for `busy` since the last report.
pub(super) fn describe_core(core: u32, load: &CoreLoad, busy: Duration) -> corepb::CoreLoad {
    let mut busiest: Vec<&PeerLoad> = load.peers.iter().collect();
    busiest.sort_unstable_by_key(|peer| (Reverse(peer.load.units()), peer.region));
    let describe = |peer: &PeerLoad| corepb::PeerLoad {
        region_id: peer.region.0,
        is_leader: peer.is_leader,
        queries: peer.load.operations(),
        read_bytes: peer.load.read_bytes,
        written_bytes: peer.load.written_bytes,
        size_mib: peer.size_bytes >> 20,
    };
    corepb::CoreLoad {
        core,
        busy_ms: u64::try_from(busy.as_millis()).unwrap_or(u64::MAX),
        queries: load.peers.iter().map(|peer| peer.load.operations()).sum(),
        peer_count: load.peer_count as u64,
        peers: busiest.into_iter().take(PEERS_PER_CORE).map(describe).collect(),
        requests: Some(load.requests.clone()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1_000_000_000);

    fn moves(ids: &[u64]) -> Vec<corepb::Move> {
        ids.iter().map(|id| corepb::Move { id: *id, region_id: *id, to_core: 1 }).collect()
    }

    fn reported(state: &PdMoves) -> Vec<u64> {
        state.results_to_report(NOW).expect("a report is due").iter().map(|result| result.id).collect()
    }

    #[test]
    fn a_move_runs_once_however_often_pd_lists_it() {
        let mut state = PdMoves::default();
        state.on_response(NOW, 0, moves(&[1, 2, 3]));
        assert_eq!(state.start(NOW).map(|next| next.id), Some(1));
        state.on_response(NOW, 0, moves(&[1, 2, 3]));
        state.finish(Ok(()));
        // This response is to a report from before the result. PD has cancelled move 2.
        state.on_response(NOW, 0, moves(&[1, 3]));
        assert_eq!(reported(&state), [1]);
        assert_eq!(state.start(NOW).map(|next| next.id), Some(3));
        state.finish(Err("no leader".into()));
        state.on_response(NOW, 1, moves(&[3]));
        assert_eq!((reported(&state), state.start(NOW)), (vec![3], None));
    }

    #[test]
    fn the_node_takes_over_from_a_silent_or_older_pd() {
        let mut state = PdMoves::default();
        assert!(!state.is_pd_in_charge(NOW));
        state.on_response(NOW, 0, moves(&[1, 2]));
        assert!(state.is_pd_in_charge(NOW) && !state.is_pd_in_charge(NOW + TAKEOVER_AFTER));
        assert_eq!(state.start(NOW + TAKEOVER_AFTER), None);
        state.on_unsupported(NOW);
        assert!(!state.is_pd_in_charge(NOW) && state.results_to_report(NOW).is_none());
        assert_eq!(state.results_to_report(NOW + UNSUPPORTED_RETRY), Some(Vec::new()));
    }
}
