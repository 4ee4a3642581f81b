//! Scenarios in which peers never get the files of an import, or lose them between its confirmation and its apply.

use std::fmt::Debug;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use proto::import_sstpb::SstMeta;
use proto::metapb::{self, PeerRole};
use proto::rpc::{Code, Status};

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::imports::IMPORT_DIR;
use super::{invariants, operators};
use crate::client::{CallResult, Client};

/// The time of a log write while the import is committed. The files are lost halfway through the first one.
const LOG_WRITE: Duration = Duration::from_millis(200);
const PAIRS: usize = 20;

/// Which peers of a region lose their files, and what else happens.
#[derive(Clone, Copy, Debug)]
pub struct FileLoss {
    /// The number of voters. Each further node has a learner.
    pub voters: usize,
    /// The peers that lose their files: 0 is the leader, which the other voters and then the learners follow.
    pub losers: &'static [usize],
    /// What happens after the loss.
    pub sequel: Sequel,
}

/// An event that follows the loss of staged files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sequel {
    /// Nothing else happens.
    Nothing,
    /// The leader holds a pessimistic lock in memory, which it can no longer write.
    HeldLock,
    /// The leader holds such a lock, the last peer dies, and the leader is told to stop.
    Shutdown,
    /// All nodes crash after the commit.
    Crash,
    /// PD removes the last peer before the leader has applied the import.
    Removal,
    /// PD splits the region before the leader has applied the import.
    Split,
    /// While a follower is paused at the import, PD removes the last peer. The leader then crashes, and loses an entry
    /// that the follower has. Neither can be elected.
    LeaderCrash,
    /// The last peer gives up the import. The client then stages the files there again, and the node restarts.
    Restaging,
}

fn pairs() -> Vec<(Bytes, Bytes)> {
    (0..PAIRS).map(|number| (format!("key-{number:02}").into(), format!("imported-{number}").into())).collect()
}

fn meta(region: &metapb::Region, uuid: u8) -> SstMeta {
    let uuid = vec![uuid; 16].into();
    SstMeta { uuid, region_id: region.id, region_epoch: region.region_epoch, ..Default::default() }
}

impl Cluster {
    /// Imports pairs while peers lose their files.
    ///
    /// # Panics
    /// If the region does not serve again, its replicas differ, or it lacks the pairs although a peer kept its files.
    pub fn lose_staged_files(mut self, loss: FileLoss) {
        let (client, order) = self.start_with_learners(loss.voters);
        if matches!(loss.sequel, Sequel::HeldLock | Sequel::Shutdown) {
            self.take_memory_lock();
        }
        let region = self.region_of(b"first");
        let mut ssts = Vec::new();
        for index in &order {
            ssts = self.stage_on(&client, *index, meta(&region, 1), pairs()).expect("a healthy node stages files");
        }
        let leader = *region.peers.iter().find(|peer| peer.store_id == self.store_of(order[0])).expect("a leader");
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(LOG_WRITE));
        let (importer, target) = (client.clone(), region.clone());
        self.sim.spawn_on(self.client, async move { drop(importer.ingest(&target, leader, &ssts).await) });
        self.sim.run_for(LOG_WRITE / 2);
        for loser in loss.losers {
            self.nodes[order[*loser]].engines.truncate_external_files(Path::new(IMPORT_DIR));
        }
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
        self.run_sequel(&client, loss.sequel, &region, &order);

        self.must_put(&client, "last", RECOVERY_LIMIT);
        let expected = if loss.losers.len() < order.len() { pairs() } else { Vec::new() };
        self.must_hold(&client, &expected, &loss);
        self.crash_all();
        self.must_hold(&client, &expected, &loss);
        self.wait_until_imports_are_collected();
    }

    /// Imports pairs while one of three nodes is down. The region then splits if `splits`, the leader's node is lost,
    /// and the first node returns.
    ///
    /// # Panics
    /// If the import succeeds without a quorum or fails with one, or if the two remaining nodes do not serve the pairs.
    pub fn import_without_a_node(mut self, splits: bool) {
        let (client, order) = self.start_with_learners(3);
        let region = self.region_of(b"first");
        let leader = *region.peers.iter().find(|peer| peer.store_id == self.store_of(order[0])).expect("a leader");
        self.kill(order[2]);
        for (index, is_quorum) in [(order[0], false), (order[1], true)] {
            let ssts = self.stage_on(&client, index, meta(&region, 1), pairs()).expect("a healthy node stages files");
            let (importer, region) = (client.clone(), region.clone());
            let result = self.block_on(RECOVERY_LIMIT, async move { importer.ingest(&region, leader, &ssts).await });
            let is_done = result == CallResult::Done(());
            assert_eq!(is_done, is_quorum, "seed {}: an import needs exactly a quorum: {result:?}", self.seed);
        }
        if splits {
            self.split_at(b"key-10", RECOVERY_LIMIT);
        }
        self.kill(order[0]);
        self.restart_node(order[2]);
        self.must_put(&client, "first", RECOVERY_LIMIT);
        self.must_put(&client, "last", RECOVERY_LIMIT);
        self.restart_node(order[0]);
        self.must_hold(&client, &pairs(), &splits);
        self.wait_until_imports_are_collected();
    }

    /// Has a peer that lacks the files of one import take over from two that lack those of the next.
    ///
    /// # Panics
    /// If the region does not serve again, or holds other pairs than those of the first import.
    pub fn strand_peers_at_different_imports(mut self) {
        let (client, order) = self.start_with_learners(3);
        let (region, late) = (self.region_of(b"first"), order[2]);
        let leader = *region.peers.iter().find(|peer| peer.store_id == self.store_of(order[0])).expect("a leader");
        let import = |nodes: &[usize], uuid, pairs: Vec<_>| {
            let stage = |index: &usize| self.stage_on(&client, *index, meta(&region, uuid), pairs.clone());
            let mut staged: Vec<_> = nodes.iter().map(stage).collect();
            let ssts = staged.remove(0).expect("a healthy node stages files");
            let (importer, region) = (client.clone(), region.clone());
            async move { importer.ingest(&region, leader, &ssts).await }
        };
        let first = import(&order, 1, pairs());
        let second = import(&order[..2], 2, vec![("key-00".into(), "skipped".into())]);
        // This peer notices its loss only once it leads.
        self.sim.slow_pool(self.nodes[late].sim, RECOVERY_LIMIT / 4);
        self.nodes[late].engines.truncate_external_files(Path::new(IMPORT_DIR));
        assert_eq!(self.block_on(RECOVERY_LIMIT, first), CallResult::Done(()), "seed {}", self.seed);
        self.sim.run_for(LOG_WRITE);

        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(LOG_WRITE));
        self.sim.spawn_on(self.client, async move { drop(second.await) });
        self.sim.run_for(LOG_WRITE / 2);
        order[..2].iter().for_each(|index| self.nodes[*index].engines.truncate_external_files(Path::new(IMPORT_DIR)));
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
        self.sim.run_for(RECOVERY_LIMIT / 8);
        assert_eq!(self.must_get_leader().node, late, "seed {}: the leadership did not move", self.seed);
        self.sim.slow_pool(self.nodes[late].sim, Duration::ZERO);

        self.must_put(&client, "last", RECOVERY_LIMIT);
        self.must_hold(&client, &pairs(), &"two imports");
        self.wait_until_imports_are_collected();
    }

    /// Imports pairs while two replicas are corrupt and the third is down.
    ///
    /// # Panics
    /// If the import succeeds, or the third replica does not repair the others when it returns.
    pub fn import_without_the_intact_replica(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.flush_age = LOG_WRITE);
        let (client, order) = self.start_with_learners(3);
        self.run_for(SETTLE);
        let (region, mut ssts) = (self.region_of(b"first"), Vec::new());
        self.kill(order[2]);
        for index in &order[..2] {
            self.corrupt_default_cf(*index);
            ssts = self.stage_on(&client, *index, meta(&region, 1), pairs()).expect("a running node stages files");
        }
        self.scrub_everywhere();
        self.run_for(SETTLE);
        let store = self.store_of(self.must_get_leader().node);
        let leader = *region.peers.iter().find(|peer| peer.store_id == store).expect("a leader");
        let importer = client.clone();
        let result = self.block_on(RECOVERY_LIMIT, async move { importer.ingest(&region, leader, &ssts).await });
        self.restart_node(order[2]);
        self.wait_until_ssts_are_intact();
        assert!(format!("{result:?}").contains("did not confirm"), "seed {}: {result:?}", self.seed);
        self.must_hold(&client, &[], &result);
    }

    /// Stages too long a key, and too many files.
    ///
    /// # Panics
    /// If the node accepts either.
    pub fn exceed_staging_limits(mut self) {
        const FILES_MAX: u8 = 3;
        self.nodes[0].config.shard.import.files_max = FILES_MAX.into();
        let client = self.start_scenario();
        let region = self.region_of(b"first");
        let refusal = |uuid, pairs| self.stage_on(&client, 0, meta(&region, uuid), pairs).err().map(|why| why.code);
        assert_eq!(refusal(0, vec![(vec![b'k'; 41 << 10].into(), "value".into())]), Some(Code::InvalidArgument));
        (0..FILES_MAX).for_each(|uuid| assert_eq!(refusal(uuid, pairs()), None));
        assert_eq!(refusal(FILES_MAX, pairs()), Some(Code::ResourceExhausted));
        self.wait_until_imports_are_collected();
        assert_eq!(refusal(FILES_MAX, pairs()), None);
    }

    /// Starts one region with a peer on each node. Returns the nodes in the order of [`FileLoss::losers`].
    fn start_with_learners(&mut self, voters: usize) -> (Rc<Client>, Vec<usize>) {
        self.replicas = voters as u64;
        for node in &mut self.nodes {
            let shard = &mut node.config.shard;
            (shard.region_max_keys, shard.region_max_bytes, shard.import.inline_bytes) = (u64::MAX, u64::MAX, 0);
        }
        let client = self.start_scenario();
        // PD would remove the learners.
        let configured = self.block_on(RECOVERY_LIMIT, operators::configure(r#"{"replica-schedule-limit":0}"#));
        assert!(configured.is_ok_and(|is_accepted| is_accepted), "seed {}: PD refused the limit", self.seed);
        let (region, leader) = (self.region_of(b"first").id, self.must_get_leader().node);
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_key(|index| (*index != leader, self.find_peer(b"first", *index).is_none()));
        for index in &order[voters..] {
            let store = self.store_of(*index);
            let operator = format!(r#"{{"name":"add-learner","region_id":{region},"store_id":{store}}}"#);
            let is_added = self.submit_until(RECOVERY_LIMIT, &operator, |pause| {
                self.run_for(pause);
                self.find_peer(b"first", *index).is_some() && invariants::compare(&self.views()).is_ok()
            });
            assert!(is_added, "seed {}: {operator} had no effect", self.seed);
        }
        // PD learns from the next heartbeat that the learners have caught up.
        self.run_for(2 * self.nodes[0].config.region_heartbeat);
        let learners = self.region_of(b"first").peers.iter().filter(|peer| peer.role() == PeerRole::Learner).count();
        assert_eq!(learners, order.len() - voters, "seed {}", self.seed);
        (client, order)
    }

    fn run_sequel(&mut self, client: &Rc<Client>, sequel: Sequel, region: &metapb::Region, order: &[usize]) {
        let last = order[order.len() - 1];
        let id = region.id;
        let operator = match sequel {
            Sequel::Nothing | Sequel::HeldLock => return,
            Sequel::Crash => {
                self.sim.run_for(2 * LOG_WRITE);
                return self.crash_all();
            }
            Sequel::Shutdown => {
                let leader = self.nodes[order[0]].sim;
                self.kill(last);
                self.sim.run_for(4 * LOG_WRITE);
                self.sim.stop(leader);
                assert!(self.sim.run_until(RECOVERY_LIMIT, || !self.sim.running(leader)), "the leader does not stop");
                return self.crash_all();
            }
            Sequel::Restaging => return self.stage_again(client, region, last),
            Sequel::LeaderCrash => return self.crash_leader_behind_follower(client, region, order),
            Sequel::Removal => self.removal(id, last),
            Sequel::Split => operators::split(id, b"key-10"),
        };
        let is_done = self.submit_until(RECOVERY_LIMIT, &operator, |pause| {
            self.run_for(pause);
            let has_changed = |other: metapb::Region| other.region_epoch != region.region_epoch;
            self.views().iter().all(|view| view.region_of(b"first").is_none_or(has_changed))
        });
        assert!(is_done, "seed {}: {operator} had no effect", self.seed);
    }

    fn removal(&self, region: u64, index: usize) -> String {
        format!(r#"{{"name":"remove-peer","region_id":{region},"store_id":{}}}"#, self.store_of(index))
    }

    fn crash_leader_behind_follower(&mut self, client: &Rc<Client>, region: &metapb::Region, order: &[usize]) {
        let (leader, follower, last) = (self.nodes[order[0]].sim, self.nodes[order[1]].sim, order[order.len() - 1]);
        // The follower notices its loss only after the crash.
        self.sim.slow_pool(follower, RECOVERY_LIMIT / 4);
        let is_removed = self.submit_until(RECOVERY_LIMIT, &self.removal(region.id, last), |pause| {
            self.run_for(pause);
            self.find_peer(b"first", last).is_none() || self.views().iter().any(|view| view.regions().is_empty())
        });
        assert!(is_removed, "seed {}: the peer was not removed", self.seed);
        self.must_put(client, "committed", RECOVERY_LIMIT);
        self.sim.disk(leader).stall(2 * LOG_WRITE);
        let writer = client.clone();
        self.sim.spawn_on(self.client, async move { drop(writer.put(&"lost".into(), &"value".into()).await) });
        self.sim.run_for(LOG_WRITE);
        self.sim.kill(leader);
        self.restart_node(order[0]);
        self.sim.slow_pool(follower, Duration::ZERO);
    }

    fn stage_again(&mut self, client: &Rc<Client>, region: &metapb::Region, index: usize) {
        let files = || self.nodes[index].engines.external_files(Path::new(IMPORT_DIR)).len();
        let before = files();
        assert!(self.sim.run_until(RECOVERY_LIMIT, || files() > before), "seed {}: no file was revoked", self.seed);
        self.stage_on(client, index, meta(region, 1), pairs()).expect("a stranded peer's node stages files");
        self.kill(index);
        self.restart_node(index);
    }

    fn stage_on(
        &self,
        client: &Rc<Client>,
        index: usize,
        meta: SstMeta,
        pairs: Vec<(Bytes, Bytes)>,
    ) -> Result<Vec<SstMeta>, Status> {
        let (client, store) = (client.clone(), self.store_of(index));
        self.block_on(RECOVERY_LIMIT, async move { client.stage(store, &meta, &pairs).await })
    }

    /// Waits until all replicas are equal, and compares their imported pairs with `expected`.
    fn must_hold(&self, client: &Rc<Client>, expected: &[(Bytes, Bytes)], case: &dyn Debug) {
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        let client = client.clone();
        let found = self.block_on(RECOVERY_LIMIT, async move {
            loop {
                if let CallResult::Done(found) = client.scan_all(&"key-".into()).await {
                    break found.into_iter().filter(|(key, _)| key.starts_with(b"key-")).collect::<Vec<_>>();
                }
            }
        });
        assert_eq!(found, expected, "seed {}: {case:?}", self.seed);
    }

    fn crash_all(&mut self) {
        (0..self.nodes.len()).for_each(|index| self.kill(index));
        (0..self.nodes.len()).for_each(|index| self.restart_node(index));
    }

    fn store_of(&self, index: usize) -> u64 {
        self.nodes[index].serving_store.load(Ordering::Relaxed)
    }
}
