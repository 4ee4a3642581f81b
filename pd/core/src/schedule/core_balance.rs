//! The balance-core scheduler: evens out the load of a store's cores by moving hot peers between them.

use super::load::{HotPeer, STORE_LOAD_MIN, StoreLoad};
use super::spread::{BATCH_MAX, Bin, Tolerance};

/// A move flushes two shards, whatever the peer's size. It pays for a peer with this share of its core's load, and for
/// any hot peer of a core that works for [`BUSY`] of the time.
const SHARE_MIN: f64 = 0.03;
const BUSY: f64 = 0.7;

/// Plans the moves that relieve a store's overloaded cores. Returns each peer with its new core.
pub(super) fn plan(store: &StoreLoad, may_move: impl Fn(&HotPeer) -> bool) -> Vec<(HotPeer, usize)> {
    let mut moves = Vec::new();
    if !store.is_settled() || store.total() < STORE_LOAD_MIN {
        return moves;
    }
    let mut cores: Vec<Bin> =
        store.cores().iter().map(|core| Bin { load: core.load + core.connection_load, cores: 1.0 }).collect();
    let (mean, tolerance) = (Bin::mean(cores.iter().copied()), store.tolerance());
    let mut sources: Vec<usize> = (0..cores.len()).filter(|core| cores[*core].is_overloaded(mean, tolerance)).collect();
    sources.sort_by(|a, b| cores[*b].load.total_cmp(&cores[*a].load));
    for source in sources {
        let on_source = store.peers().values().filter(|peer| peer.core == source && peer.is_steady);
        let core = store.cores()[source];
        let pays = |peer: &HotPeer| core.busy >= BUSY || peer.load >= core.load * SHARE_MIN;
        let mut peers: Vec<HotPeer> = on_source.filter(|peer| pays(peer) && may_move(peer)).copied().collect();
        while moves.len() < BATCH_MAX && !cores[source].is_relieved(mean) {
            let Some((index, target)) = best_move(&cores, &peers, tolerance) else { break };
            let peer = peers.remove(index);
            cores[source].load -= peer.load;
            cores[target].load += peer.load;
            moves.push((peer, target));
        }
    }
    moves
}

/// Returns the idlest core, after the index of the peer whose move there evens out the two cores best.
fn best_move(cores: &[Bin], peers: &[HotPeer], tolerance: Tolerance) -> Option<(usize, usize)> {
    let (target, idlest) = cores.iter().enumerate().min_by(|(_, a), (_, b)| a.load.total_cmp(&b.load))?;
    let level_after = |peer: &HotPeer| cores.get(peer.core)?.level_after_move(*idlest, peer.load, tolerance);
    let levels = peers.iter().enumerate().filter_map(|(index, peer)| Some((index, level_after(peer)?)));
    levels.min_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(index, _)| (index, target))
}

#[cfg(test)]
mod tests {
    use super::super::load::Loads;
    use super::*;
    use proto::corepb::{CoreHeartbeatRequest, CoreLoad, PeerLoad};

    #[test]
    fn peers_move_for_their_own_load_or_that_of_connections_but_only_if_it_pays() {
        for (queries, connection_load, peer_queries, busy_ms, moves) in [
            (9000, 0, 1000, 100, 1),
            (9000, 0, 100, 100, 0),
            (9000, 0, 100, 900, 1),
            (4000, 0, 1000, 900, 0),
            (4000, 5000, 1000, 900, 1),
        ] {
            let peers = vec![PeerLoad { region_id: 1, queries: peer_queries, ..Default::default() }];
            let first = CoreLoad { queries, connection_load, busy_ms, peers, ..Default::default() };
            let cores = vec![first, CoreLoad { core: 1, queries: 4000, ..Default::default() }];
            let (mut loads, report) =
                (Loads::default(), CoreHeartbeatRequest { interval_ms: 1000, cores, ..Default::default() });
            (0..3).for_each(|_| loads.record(base::Instant(0), &report).expect("a valid report"));
            assert_eq!(plan(&loads.stores()[&0], |_| true).len(), moves, "{report:?}");
        }
    }
}
