//! Runs `tests/scripts/`. A script drives the handlers of peer 1, and plays the other peers of its region.
//!
//! | Command | Effect |
//! |---|---|
//! | `lead [peers=N]`, `follow` | Starts peer 1 as the leader, or as a follower of peer 2. All peers have the whole log. |
//! | `write` | The leader appends an entry. |
//! | `ack PEER...` | These followers acknowledge the whole log. |
//! | `sleep MS` | Time passes without ticks. |
//!
//! [`hibernation`] and [`replicas`] have the other commands, and the invariants that hold after each.

mod hibernation;
mod replicas;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{ShardId, StoreId, TokenBucket};
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::sim::{Sim, SimConfig, SimNode};
use proto::metapb;
use proto::raft_serverpb::RaftMessage;
use proto::rpc::{Channel, LocalFuture};
use raftstore::eraftpb::{Message, MessageType};
use raftstore::{Effect, Input, PeerInit};
use script_runner::Args;

use crate::context::{ShardContext, Transport};
use crate::peer::{PeerMeta, PeerState, Phase};
use crate::types::outgoing::Outgoing;
use crate::{NodeResources, ShardConfig};

/// The term of the first election.
const TERM: u64 = 6;

#[test]
fn scripts() {
    script_runner::run_dir::<World>("tests/scripts", 18);
}

struct World {
    sim: Sim,
    node: SimNode,
    subject: Option<Subject>,
}

impl Default for World {
    fn default() -> World {
        let sim = Sim::new(0, SimConfig::default());
        World { node: sim.add_node("node", [10, 0, 0, 1].into()), sim, subject: None }
    }
}

impl script_runner::World for World {
    fn command(&mut self, line: &str, out: &mut String) {
        let (subject, line) = (self.subject.take(), line.to_owned());
        let run = async move {
            let (args, mut lines) = (Args::parse(&line), Vec::new());
            let mut subject = subject.unwrap_or_else(|| Subject::new(args.named("peers").unwrap_or(3)));
            subject.run(&args, &mut lines).await;
            hibernation::check(&mut subject);
            replicas::check(&subject);
            (subject, lines)
        };
        let (subject, lines) = self.sim.block_on(self.node, run, Duration::from_hours(1)).expect("the command ends");
        self.subject = Some(subject);
        out.extend(lines.into_iter().map(|line| line + "\n"));
    }
}

/// The peer under test.
struct Subject {
    ctx: ShardContext,
    peer: PeerState,
    sent: Rc<Sent>,
}

/// The messages that the handlers have sent. Those of Raft are dropped.
#[derive(Default)]
struct Sent(RefCell<Vec<RaftMessage>>);

impl Transport for Sent {
    fn send(&self, _: StoreId, message: Outgoing) {
        self.0.borrow_mut().push(message.decoded());
    }

    fn channel(&self, _: StoreId) -> LocalFuture<Option<Rc<dyn Channel>>> {
        Box::pin(async { None })
    }

    fn snapshot_channel(&self, _: StoreId) -> LocalFuture<Option<net::Channel>> {
        Box::pin(async { None })
    }

    fn prefetch_address(&self, _: StoreId) {}

    fn queued_bytes(&self, _: StoreId) -> usize {
        0
    }
}

/// Each peer is on the store with its id.
fn peer(id: u64) -> metapb::Peer {
    metapb::Peer { id, store_id: id, ..Default::default() }
}

impl Subject {
    fn new(peers: u64) -> Subject {
        let (config, sent) = (ShardConfig::default(), Rc::<Sent>::default());
        let region = metapb::Region { id: 7, peers: (1..=peers).map(peer).collect(), ..Default::default() };
        let meta = PeerMeta::initial(region.clone(), StoreId(1)).expect("a local peer");
        let raft = raftstore::Peer::new(PeerInit::for_new_region(region, meta.peer), &config.raft);
        let ctx = ShardContext {
            id: ShardId(0),
            store: StoreId(1),
            engine: SimEngine::open(&SimEngineDisk::new(), 1, SimEngineFaults::default()).expect("an engine").into(),
            settings: Rc::new(config.clone()).into(),
            config,
            snap_dir: Default::default(),
            metrics: Default::default(),
            transport: sent.clone(),
            resources: NodeResources::new(TokenBucket::unbounded(), TokenBucket::unbounded(), Default::default()),
            on_event: Rc::new(|_, _| {}),
            seed: 0,
            links: Default::default(),
            follower_limits: Default::default(),
            verdicts: Default::default(),
        };
        (2..=peers).for_each(|store| Arc::make_mut(&mut ctx.links.borrow_mut()).set_store(StoreId(store), 1, true));
        Subject { ctx, peer: PeerState::new(meta, raft.expect("a valid peer"), Phase::Serving), sent }
    }

    fn others(&self) -> std::ops::RangeInclusive<u64> {
        2..=self.peer.meta.region.peers.len() as u64
    }

    async fn run(&mut self, args: &Args<'_>, out: &mut Vec<String>) {
        match args.positional[0] {
            "lead" => {
                self.handle(Input::Campaign);
                for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
                    self.others().for_each(|from| self.receive(from, kind));
                }
                self.others().for_each(|from| self.receive(from, MessageType::MsgAppendResponse));
                assert!(self.peer.is_leader());
            }
            "follow" => self.receive(2, MessageType::MsgHeartbeat),
            "write" => {
                let id = self.peer.raft.last_index();
                self.handle(Input::Propose { id, data: "data".into(), context: Default::default() });
            }
            "ack" => {
                (1..args.positional.len()).for_each(|at| self.receive(args.number(at), MessageType::MsgAppendResponse))
            }
            "sleep" => executor::sleep(Duration::from_millis(args.number(1))).await,
            "own" | "report" | "outvoted" | "lag" | "replicas" | "donors" | "transfer" => {
                replicas::run(self, args, out)
            }
            _ => hibernation::run(self, args, out).await,
        }
    }

    fn receive(&mut self, from: u64, kind: MessageType) {
        let PeerState { raft, replication, meta, role, .. } = &mut self.peer;
        replication.contacts.record(&meta.region, peer(from));
        role.leader_seen_at = executor::now();
        let message =
            Message { msg_type: kind as i32, from, to: 1, term: TERM, index: raft.last_index(), ..Default::default() };
        self.handle(Input::Step(message));
    }

    /// Steps Raft, with a log and an engine that take no time.
    fn handle(&mut self, input: Input) {
        let PeerState { raft, meta, role, .. } = &mut self.peer;
        raft.handle(input);
        while let Some(effect) = raft.poll_effect() {
            match effect {
                Effect::Persist { number, .. } => raft.handle(Input::Persisted { number }),
                Effect::Apply(entries) => {
                    meta.applied_index = entries.last().expect("an entry").entry.index;
                    raft.handle(Input::Applied { index: meta.applied_index });
                }
                _ => {}
            }
        }
        (role.term, role.leader) = (raft.term(), raft.leader().map(|leader| leader.0));
    }
}
