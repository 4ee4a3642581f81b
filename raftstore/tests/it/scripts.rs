//! Runs `scripts/*.txt`. Each script tests one behaviour of a Raft group or of region metadata.

use crate::harness::{Cluster, region, text};
use base::PeerId;
use bytes::Bytes;
use prost::Message as _;
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer as PeerMeta, PeerRole, Region, RegionEpoch};
use proto::raft_cmdpb::{
    AdminCmdType, AdminRequest, BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, SplitRequest,
};
use raftstore::command::{FLASHBACK, Header, encode_admin};
use raftstore::epoch::{CommandKind, epoch_of};
use raftstore::eraftpb::ConfChangeV2;
use raftstore::membership::{change_peers, to_conf_change};
use raftstore::split::split_region;
use raftstore::{Input, RaftConfig, flashback, merge};
use script_runner::Args;
use std::collections::BTreeMap;
use std::fmt::Write;

#[test]
fn scripts() {
    // The test fails if it finds fewer than 16 scripts.
    script_runner::run_dir::<World>("tests/scripts", 16);
}

#[derive(Default)]
struct World {
    cluster: Option<Cluster>,
    config: RaftConfig,
    /// The regions of metadata scripts, by name.
    regions: BTreeMap<String, Region>,
}

impl script_runner::World for World {
    fn command(&mut self, line: &str, out: &mut String) {
        let args = Args::parse(line);
        match args.positional[0] {
            "config" => self.configure(&args),
            "group" => {
                let region = region(&args.numbers("voters"), &args.numbers("learners"));
                self.cluster = Some(Cluster::new(&region, &self.config, 42));
            }
            "region" | "change" | "split" | "prepare_merge" | "commit_merge" | "rollback_merge"
            | "prepare_flashback" | "finish_flashback" => self.region_command(&args, out),
            "accepts" => self.print_accepted(&args, out),
            _ => {
                let cluster = self.cluster.as_mut().expect("a group comes first");
                cluster_command(cluster, &args, out);
            }
        }
    }
}

impl World {
    fn configure(&mut self, args: &Args<'_>) {
        for (name, value) in &args.named {
            let value: u64 = value.parse().expect("a number");
            match *name {
                "cache_bytes" => self.config.cache_bytes = value as usize,
                "proposals_max" => self.config.proposals_max = value as usize,
                "applying_bytes_max" => self.config.applying_bytes_max = value as usize,
                "message_bytes_max" => self.config.message_bytes_max = value,
                _ => panic!("no such setting: {name}"),
            }
        }
    }

    fn region_command(&mut self, args: &Args<'_>, out: &mut String) {
        let name = args.positional[1].to_string();
        let stored = |world: &World, name: &str| world.regions[name].clone();
        let result: Result<Vec<(String, Region)>, String> = match args.positional[0] {
            "region" => Ok(vec![(name.clone(), new_region(args))]),
            "change" => {
                let changes: Vec<_> = args.positional[2..].iter().map(|word| change(word)).collect();
                change_peers(&stored(self, &name), &changes)
                    .map(|region| vec![(name.clone(), region)])
                    .map_err(|error| error.to_string())
            }
            "split" => split_region(&stored(self, &name), &split_request(args))
                .map(|parts| parts.into_iter().map(|part| (format!("r{}", part.id), part)).collect())
                .map_err(|error| error.to_string()),
            "prepare_merge" => Ok(vec![(name.clone(), merge::prepare(&stored(self, &name)))]),
            "rollback_merge" => Ok(vec![(name.clone(), merge::rollback(&stored(self, &name)))]),
            "prepare_flashback" => {
                let start_ts = args.named("ts").expect("a flashback has a start_ts");
                Ok(vec![(name.clone(), flashback::prepare(&stored(self, &name), start_ts))])
            }
            "finish_flashback" => Ok(vec![(name.clone(), flashback::finish(&stored(self, &name)))]),
            _ => {
                let target = args.positional[2].to_string();
                merge::commit(&stored(self, &name), &stored(self, &target))
                    .map(|region| vec![(target, region)])
                    .map_err(|error| error.to_string())
            }
        };
        match result {
            Err(error) => drop(writeln!(out, "error: {error}")),
            Ok(regions) => {
                for (name, region) in regions {
                    let _ = writeln!(out, "{name} {}", show_region(&region));
                    self.regions.insert(name, region);
                }
            }
        }
    }

    /// `accepts r1 Write BatchSplit`: prints which commands the region accepts, without and with the flashback flag.
    fn print_accepted(&self, args: &Args<'_>, out: &mut String) {
        let region = &self.regions[args.positional[1]];
        for (name, flags) in [("ordinary", 0), ("flashback", FLASHBACK)] {
            let mut accepted = args.positional[2..].to_vec();
            accepted.retain(|word| flashback::accepts(region, command_kind(word), flags));
            let _ = writeln!(out, "{name}: {}", if accepted.is_empty() { "none".into() } else { accepted.join(" ") });
        }
    }
}

/// Parses the name of an admin command, or `Write`.
fn command_kind(word: &str) -> CommandKind {
    match word {
        "Write" => CommandKind::Data,
        name => CommandKind::Admin(AdminCmdType::from_str_name(name).expect("an admin command")),
    }
}

fn new_region(args: &Args<'_>) -> Region {
    let peers = args.positional[2..].iter().map(|word| parse_peer(word)).collect();
    let key = |name: &str| Bytes::copy_from_slice(args.named.get(name).unwrap_or(&"").as_bytes());
    Region {
        id: args.positional[1].trim_start_matches('r').parse().expect("a region like r1"),
        start_key: key("start"),
        end_key: key("end"),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers,
        ..Default::default()
    }
}

/// `2@1`: peer 2 on store 1.
fn parse_peer(word: &str) -> PeerMeta {
    let (id, store) = word.split_once('@').expect("peer@store");
    PeerMeta { id: id.parse().expect("a number"), store_id: store.parse().expect("a number"), ..Default::default() }
}

/// `add:2@1`, `learner:2@1`, `remove:2@1`.
fn change(word: &str) -> ChangePeerRequest {
    let (kind, peer) = word.split_once(':').expect("kind:peer@store");
    let kind = match kind {
        "add" => ConfChangeType::AddNode,
        "learner" => ConfChangeType::AddLearnerNode,
        "remove" => ConfChangeType::RemoveNode,
        _ => panic!("no such change: {kind}"),
    };
    ChangePeerRequest { change_type: kind as i32, peer: Some(parse_peer(peer)) }
}

/// `keys=g,m ids=10,20 peers=11:12,21:22 [derive=left]`.
fn split_request(args: &Args<'_>) -> BatchSplitRequest {
    let keys = args.list("keys");
    let ids = args.numbers("ids");
    let peers = args.list("peers");
    let requests = keys.iter().enumerate().map(|(at, key)| SplitRequest {
        split_key: Bytes::copy_from_slice(key.as_bytes()),
        new_region_id: ids[at],
        new_peer_ids: peers[at].split(':').map(|id| id.parse().expect("a number")).collect(),
        ..Default::default()
    });
    BatchSplitRequest {
        requests: requests.collect(),
        right_derive: args.named.get("derive") != Some(&"left"),
        share_source_region_size: false,
    }
}

fn show_region(region: &Region) -> String {
    let peers: Vec<String> = region
        .peers
        .iter()
        .map(|peer| {
            let role = match peer.role() {
                PeerRole::Voter => "",
                PeerRole::Learner => " learner",
                PeerRole::IncomingVoter => " incoming",
                PeerRole::DemotingVoter => " demoting",
            };
            format!("{}@{}{role}", peer.id, peer.store_id)
        })
        .collect();
    let epoch = epoch_of(region);
    let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
    let flashback = match region.is_in_flashback {
        true => format!(" in flashback {}", region.flashback_start_ts),
        false => String::new(),
    };
    format!(
        "[{}, {}) {}/{} peers {}{flashback}",
        text(&region.start_key),
        text(&region.end_key),
        epoch.conf_ver,
        epoch.version,
        peers.join(", ")
    )
}

fn cluster_command(cluster: &mut Cluster, args: &Args<'_>, out: &mut String) {
    let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
    let times = args.named("times").unwrap_or(1);
    match args.positional[0] {
        "campaign" => cluster.input(args.number(1), Input::Campaign),
        "retire" => cluster.input(args.number(1), Input::Retire),
        "tick" => (0..times).for_each(|_| cluster.input(args.number(1), Input::Tick)),
        "propose" => {
            let data = Bytes::copy_from_slice(args.named.get("data").unwrap_or(&"").as_bytes());
            let id = args.named("id").expect("a proposal has an id");
            let context = Bytes::new();
            let inputs = (id..id + times).map(|id| {
                let (data, context) = (data.clone(), context.clone());
                Input::Propose { id, data, context }
            });
            if args.positional.contains(&"batched") {
                cluster.node(args.number(1)).inputs(inputs);
                cluster.flush_outbox(args.number(1));
            } else {
                inputs.for_each(|input| cluster.input(args.number(1), input));
            }
        }
        "change_peers" => propose_change(cluster, args),
        "read" => {
            let id = args.named("id").expect("a read has an id");
            cluster.input(args.number(1), Input::ReadIndex { id });
        }
        "transfer" => {
            let to = PeerId(args.named("to").expect("a transfer has a transferee"));
            cluster.input(args.number(1), Input::TransferLeader { to });
        }
        "persist" => cluster.persist(args.number(1), args.named("count").unwrap_or(u64::MAX) as usize),
        "apply" => while cluster.apply(args.number(1)) {},
        "deliver" => {
            for message in std::mem::take(&mut cluster.net) {
                cluster.deliver_message(message);
            }
        }
        "unreachable" => {
            let peer = PeerId(args.named("peer").expect("the unreachable peer is named"));
            cluster.input(args.number(1), Input::Unreachable { peer });
        }
        "drop" => cluster.net.clear(),
        "hold" => {
            let (held, rest) =
                std::mem::take(&mut cluster.net).into_iter().partition(|message| message.from == args.number(1));
            cluster.net = rest;
            cluster.held.extend(Vec::from_iter(held));
        }
        "duplicate" => cluster.held.extend(cluster.net.iter().cloned()),
        "release" => cluster.net.append(&mut cluster.held),
        "settle" => cluster.settle(),
        "isolate" => drop(cluster.isolated.insert(args.number(1))),
        "heal" => cluster.isolated.clear(),
        "flush" => cluster.node(args.number(1)).flush(),
        "compact" => {
            let index = args.named("index").expect("a compaction has an index");
            cluster.node(args.number(1)).compact(index);
        }
        "crash" => cluster.node(args.number(1)).crash(0),
        "restart" => {
            let node = cluster.node(args.number(1));
            if args.positional.contains(&"purged") {
                node.purge();
            }
            node.restart(args.named("no_vote_ticks").unwrap_or(0) as u32);
        }
        "quiet" => {}
        "effects" => {
            for line in std::mem::take(&mut cluster.node(args.number(1)).log) {
                let _ = writeln!(out, "{line}");
            }
        }
        "net" => {
            for message in &cluster.net {
                let _ = writeln!(out, "{} {}", message.from, text::message(message));
            }
        }
        "show" => {
            for id in &ids {
                let _ = writeln!(out, "{}", text::state(*id, cluster.nodes[id].peer.as_ref()));
            }
        }
        "data" => {
            for id in &ids {
                let data = cluster.nodes[id].data.iter().map(|(_, data)| String::from_utf8_lossy(data));
                let _ = writeln!(out, "{id} {}", data.collect::<Vec<_>>().join(" "));
            }
        }
        "peers" => {
            for id in &ids {
                let peer = cluster.nodes[id].peer.as_ref().expect("running");
                let _ = writeln!(out, "{id} {}", show_region(peer.region()));
            }
        }
        "reads" => {
            let peer = cluster.nodes[&args.number(1)].peer.as_ref().expect("running");
            let word = if peer.has_caught_up_with_follower_reads() { "may read" } else { "needs read_index" };
            let _ = writeln!(out, "{word}");
        }
        "transferees" => {
            let peer = cluster.nodes[&args.number(1)].peer.as_ref().expect("running");
            let transferees: Vec<String> =
                ids.iter().filter(|id| peer.can_transfer_to(PeerId(**id))).map(u64::to_string).collect();
            let _ = writeln!(out, "transferees {}", transferees.join(" "));
        }
        "leader" => {
            let leader = cluster.leader().map_or("none".to_string(), |id| id.to_string());
            let _ = writeln!(out, "leader {leader}");
        }
        "clear_effects" => cluster.nodes.values_mut().for_each(|node| node.log.clear()),
        name => panic!("no such command: {name}"),
    }
}

/// `change_peers 1 id=5 add:2@2 ...`: proposes a conf change at peer 1, with its current epoch.
fn propose_change(cluster: &mut Cluster, args: &Args<'_>) {
    let at = args.number(1);
    let changes: Vec<_> = args.positional[2..].iter().map(|word| change(word)).collect();
    for peer in changes.iter().filter_map(|change| change.peer.as_ref()) {
        // The harness sends no snapshots, so it cannot create a peer later.
        assert!(cluster.nodes.contains_key(&peer.id), "every peer must exist from the start");
    }
    let region = cluster.nodes[&at].peer.as_ref().expect("running").region().clone();
    let request = AdminRequest {
        cmd_type: AdminCmdType::ChangePeerV2 as i32,
        change_peer_v2: Some(ChangePeerV2Request { changes: changes.clone() }),
        ..Default::default()
    };
    let header =
        Header { region_id: region.id, peer_id: at, store_id: at, epoch: epoch_of(&region), ..Default::default() };
    let change: ConfChangeV2 = to_conf_change(&changes, encode_admin(&header, request));
    assert!(change.encoded_len() > 0);
    let input =
        Input::ProposeConfChange { id: args.named("id").expect("a proposal has an id"), change, context: Bytes::new() };
    cluster.input(at, input);
}
