//! An in-memory Raft group with simulated disks and a simulated network.
//!
//! The caller drives every step: scripts explicitly, and the model test at random.

pub(crate) mod node;
pub(crate) mod text;

use node::Node;
use proto::metapb::{Peer as PeerMeta, PeerRole, Region, RegionEpoch};
use raftstore::eraftpb::Message;
use raftstore::{Input, RaftConfig};
use std::collections::{BTreeMap, BTreeSet};

/// All peers of one region; peer `n` is on store `n`.
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// Messages in flight, oldest first.
    pub(crate) net: Vec<Message>,
    /// Delayed messages.
    pub(crate) held: Vec<Message>,
    /// Peers that can neither send nor receive.
    pub(crate) isolated: BTreeSet<u64>,
}

pub(crate) fn region(voters: &[u64], learners: &[u64]) -> Region {
    let peer = |id: &u64, role: PeerRole| PeerMeta { id: *id, store_id: *id, role: role as i32, is_witness: false };
    let voters = voters.iter().map(|id| peer(id, PeerRole::Voter));
    let learners = learners.iter().map(|id| peer(id, PeerRole::Learner));
    Region {
        id: 1,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: voters.chain(learners).collect(),
        ..Default::default()
    }
}

impl Cluster {
    pub(crate) fn new(region: &Region, config: &RaftConfig, seed: u64) -> Cluster {
        let nodes = region.peers.iter().map(|peer| {
            let node = Node::new(region, peer, config, seed);
            (peer.id, node)
        });
        Cluster { nodes: nodes.collect(), net: Vec::new(), held: Vec::new(), isolated: BTreeSet::new() }
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("a peer of the cluster")
    }

    /// Passes an input to a running peer and executes its effects. Writes and applies are only queued.
    pub(crate) fn input(&mut self, id: u64, input: Input) {
        let node = self.nodes.get_mut(&id).expect("a peer of the cluster");
        node.input(input);
        self.flush_outbox(id);
    }

    pub(crate) fn flush_outbox(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("a peer of the cluster");
        self.net.append(&mut node.outbox);
    }

    /// Makes the oldest `count` writes of a peer durable.
    pub(crate) fn persist(&mut self, id: u64, count: usize) {
        self.node(id).persist(count);
        self.flush_outbox(id);
    }

    /// Applies a peer's oldest pending batch. Returns false if there is none.
    pub(crate) fn apply(&mut self, id: u64) -> bool {
        let applied = self.node(id).apply();
        self.flush_outbox(id);
        applied
    }

    /// Delivers the message at index `at` of `net`, or drops it if the receiver is unreachable.
    pub(crate) fn deliver_at(&mut self, at: usize) {
        let message = self.net.remove(at);
        self.deliver_message(message);
    }

    /// Delivers a message, unless its sender or receiver is isolated or the receiver is down.
    pub(crate) fn deliver_message(&mut self, message: Message) {
        let is_connected = |id: &u64| !self.isolated.contains(id);
        if !is_connected(&message.to) || !is_connected(&message.from) {
            return;
        }
        let to = message.to;
        if self.nodes.get(&to).is_some_and(|node| node.peer.is_some()) {
            self.input(to, Input::Step(message));
        }
    }

    /// Persists, delivers and applies everything until nothing is left to do.
    pub(crate) fn settle(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for _ in 0..10_000 {
            let mut idle = self.net.is_empty();
            for message in std::mem::take(&mut self.net) {
                self.deliver_message(message);
            }
            for id in &ids {
                idle &= self.node(*id).persists.is_empty();
                self.persist(*id, usize::MAX);
                while self.apply(*id) {
                    idle = false;
                }
            }
            if idle {
                return;
            }
        }
        panic!("the cluster did not settle");
    }

    /// Returns the leader with the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter_map(|(id, node)| {
            let peer = node.peer.as_ref().filter(|peer| peer.is_leader())?;
            Some((peer.term(), *id))
        });
        leaders.max().map(|(_, id)| id)
    }
}
