//! The first round of a mixed run may have a replica with a lost, surplus or changed key. Clients, operators and rules
//! go on while nodes fail. Both versions must survive, and the printed advice must then leave the trusted one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::progress::LIMIT;
use crate::sim::odd_replica::{Damage, Version, canary};
use crate::sim::workload::Blocked;
use crate::sim::{Cluster, invariants};

/// Commands that an administrator runs at most. Each part of a split region may need its own.
const COMMANDS_MAX: usize = 40;

impl Cluster {
    /// Damages a replica, and has the difference found. Returns the versions by store.
    pub(super) fn make_odd_replica(&mut self) -> BTreeMap<u64, Version> {
        let peers = self.run_until_ok(LIMIT, |views| {
            invariants::compare(views)?;
            let region = self.region_of(&canary());
            self.is_replicated(&region).then_some(region.peers).ok_or_else(|| "too few replicas".to_owned())
        });
        let odd = peers[self.prng.below(peers.len() as u64) as usize].store_id;
        let damage = Damage::ALL[self.prng.below(3) as usize];
        tracing::info!(time = ?self.sim.now(), odd, ?damage, "damaging a replica");
        self.plant_canary(&damage.versions(), odd);
        // This ends the migrations and snapshots that have read the data before.
        self.crash_all_nodes();
        self.compare_canary();
        // Until the nodes had the verdict, the damage may have been copied, overwritten or removed.
        self.run_for(Duration::from_secs(2));
        self.run_until_ok(LIMIT, |views| {
            let regions: Vec<_> = views.iter().filter_map(|view| view.region_of(&canary())).collect();
            let agree = regions.iter().all(|region| *region == regions[0] && region.peers.len() == regions.len());
            agree.then_some(()).ok_or_else(|| format!("the replicas have the regions {regions:?}"))
        });
        let versions = self.canary_versions();
        self.compare_canary();
        versions
    }

    pub(super) fn run_odd_round(&mut self, before: &BTreeMap<u64, Version>) {
        let Some(found) = self.differences().pop() else { return };
        let good = found.good().and_then(|good| before.get(&good.store));
        for _ in 0..self.prng.range(1, 4) {
            self.wait_ms(500, 2000);
            let odd = (0..self.nodes.len()).find(|node| found.odd_stores().contains(&self.serving_store_of(*node)));
            let node = odd.filter(|_| self.prng.one_in(2)).unwrap_or_else(|| self.draw_node());
            if self.prng.one_in(2) {
                self.kill(node)
            } else {
                self.isolate(node)
            }
            self.wait_ms(500, 3000);
            self.sim.heal_all();
            if self.prng.one_in(2) {
                // After a restart, the logs lack the flushed entries, so the node that was out needs snapshots.
                self.nodes.iter().flat_map(|node| node.engines.current()).for_each(|engine| drop(engine.flush()));
                self.crash_all_nodes();
            }
            self.restart_stopped_nodes();
        }
        self.wait_ms(500, 3000);
        // Clients would keep a rebuild from finishing in a region that needs all its voters.
        self.blocked.set(Blocked::All);
        self.expect_versions(&Vec::from_iter(before.values().cloned()));
        assert_ne!(self.differences(), [], "a finding has ended without an administrator");
        if let Some(good) = good {
            self.expect_leader_with(good);
            let is_copy = |(store, version): &(u64, Version)| version != good && before.get(store) != Some(version);
            // A replica looks empty for a moment while it installs a snapshot.
            self.run_until_ok(LIMIT, |_| {
                let peers = self.region_of(&canary()).peers;
                let mut copies = self.canary_versions().into_iter().filter(is_copy);
                let copy = copies.find(|(store, _)| peers.iter().any(|peer| peer.store_id == *store));
                copy.map_or(Ok(()), |copy| Err(format!("the damage was copied: {copy:?}")))
            });
        }
        for _ in 0..COMMANDS_MAX {
            let Some(found) = self.differences().pop() else { break };
            if self.follow_advice(&found).is_err() {
                self.run_for(Duration::from_secs(1));
            }
        }
        assert_eq!(self.differences(), [], "the advice does not end the finding");
        if let Some(good) = good {
            self.run_until_ok(LIMIT, |_| match self.canary_versions() {
                versions if versions.values().all(|version| version == good) => Ok(()),
                versions => Err(format!("the advice has left {versions:?}")),
            });
        }
        self.blocked.set(Blocked::Nothing);
    }
}
