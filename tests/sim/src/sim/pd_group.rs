//! The PD group of a run: its machines, its processes, and membership changes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use executor::sim::{Sim, SimNode};
use futures_util::FutureExt as _;
use pd::{PdConfig, PdError, PdServer};
use proto::etcdserverpb;
use shard::InjectedBug;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::encryption::MachineKeys;
use super::{Focus, operators};
use crate::client::{Client, call_context};

pub(super) const PD_MACHINES: usize = 5;
/// The addresses of all PD machines, for clients. A node is configured with only the members at the time it starts.
pub(super) const PD_ENDPOINTS: &str = "10.0.2.1:2379,10.0.2.2:2379,10.0.2.3:2379,10.0.2.4:2379,10.0.2.5:2379";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removed member may take to exit before it is killed.
const EXIT_LIMIT: Duration = Duration::from_secs(5);

pub(super) fn pd_address(index: usize) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 2, index as u8 + 1)), 2379)
}

/// One machine, which may host several members, one after the other.
pub(super) struct PdMachine {
    pub(super) sim: SimNode,
    /// The number of members that have joined on this machine, not counting an initial member. Each generation has its
    /// own member name and data directory.
    generation: u32,
    pub(super) is_member: bool,
    origin: Origin,
    keys: MachineKeys,
}

/// How a machine's member has come to its group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It is an initial member, or has joined.
    Regular,
    /// It runs with `--force-new-cluster`.
    Forced,
    /// It has started alone with an empty data directory.
    Empty,
}

impl PdMachine {
    /// Creates all machines. The first `members` form the group.
    pub(super) fn all(sim: &Sim, members: usize, keys: impl Fn(usize) -> MachineKeys) -> Vec<PdMachine> {
        let machine = |index| {
            let sim = sim.add_node(&format!("pd-{index}"), pd_address(index).ip());
            PdMachine { sim, generation: 0, is_member: index < members, origin: Origin::Regular, keys: keys(index) }
        };
        (0..PD_MACHINES).map(machine).collect()
    }
}

fn name(index: usize, generation: u32) -> String {
    format!("pd-{index}-{generation}")
}

impl Cluster {
    pub(super) fn pd_members(&self) -> Vec<usize> {
        (0..PD_MACHINES).filter(|index| self.pd[*index].is_member).collect()
    }

    pub(super) fn pd_addresses(&self) -> Vec<String> {
        self.pd_members().into_iter().map(|index| pd_address(index).to_string()).collect()
    }

    /// Returns the machine of PD's leader. Waits until there is a leader.
    pub(super) fn pd_leader(&self) -> usize {
        if let [only] = self.pd_members()[..] {
            return only;
        }
        let leader = self.retry_until_some("elect a leader", async |client| client.pd.members().await.ok()?.leader);
        let is_named = |index: &usize| name(*index, self.pd[*index].generation) == leader.name;
        (0..PD_MACHINES).find(is_named).unwrap_or_else(|| panic!("seed {}: no member {}", self.seed, leader.name))
    }

    /// Partitions a machine from all PD members, in both directions.
    pub(super) fn partition_from_pd(&self, machine: SimNode) {
        self.pd.iter().for_each(|pd| self.sim.partition(machine, pd.sim));
    }

    /// Starts the members that are not running.
    pub(super) fn start_pd(&self) {
        for index in self.pd_members().into_iter().filter(|index| !self.sim.running(self.pd[*index].sim)) {
            let config = self.pd_config(index);
            self.sim.start(self.pd[index].sim, 1, move |_| Box::pin(serve(config.clone())));
        }
    }

    /// Makes a stopped machine the only member, and starts it.
    pub(super) fn restart_pd_from(&mut self, index: usize, origin: Origin) {
        self.pd.iter_mut().enumerate().for_each(|(other, machine)| machine.is_member = other == index);
        self.pd[index].origin = origin;
        self.pd[index].generation += u32::from(origin == Origin::Empty);
        self.start_pd();
    }

    /// Partitions a member from the other members and from the nodes.
    pub(super) fn partition_from_pd_member(&self, index: usize) {
        let machines = self.pd.iter().map(|pd| pd.sim).chain(self.nodes.iter().map(|node| node.sim));
        let own = self.pd[index].sim;
        machines.filter(|other| *other != own).for_each(|other| self.sim.partition(own, other));
    }

    fn pd_config(&self, index: usize) -> PdConfig {
        let defaults = pd_core::schedule::ScheduleConfig::default();
        let balancing = if self.plan.focus == Focus::FaultFree { 0 } else { defaults.leader_schedule_limit };
        let PdMachine { generation, origin, .. } = self.pd[index];
        let initial = if generation == 0 && self.plan.pd_members > 1 { self.plan.pd_members } else { 0 };
        PdConfig {
            listen: pd_address(index),
            name: name(index, generation),
            data_dir: PathBuf::from(format!("/pd-{generation}")),
            initial_cluster: (0..initial)
                .map(|index| (name(index, 0), format!("http://{}", pd_address(index))))
                .collect(),
            join: if generation == 0 || origin == Origin::Empty { Vec::new() } else { self.pd_addresses() },
            force_new_cluster: (origin == Origin::Forced).then_some(0),
            max_replicas: self.replicas as u32,
            absent: super::encryption::ABSENT_KEYS,
            journal: pd::storage::JournalConfig { encryption: self.pd[index].keys.next(), ..Default::default() },
            faults: pd_core::raft::Faults {
                bound_not_persisted: self.plan.injected_bug == Some(InjectedBug::TsoBoundNotPersisted),
                trusts_own_clock: self.plan.injected_bug == Some(InjectedBug::PdTrustsOwnClock),
                votes_after_loss: self.plan.injected_bug == Some(InjectedBug::LostEntriesIgnored),
                keeps_leadership_when_stalled: self.plan.injected_bug == Some(InjectedBug::PdLeadsWithStalledDisk),
                ..Default::default()
            },
            schedule: pd_core::schedule::ScheduleConfig {
                merge_schedule_limit: if self.plan.merges { 8 } else { 0 },
                split_merge_interval: Duration::from_secs(if self.plan.is_mixed() { 2 } else { 5 }),
                max_merge_region_keys: if self.plan.is_mixed() { 30 } else { 60 },
                max_replicas: self.replicas,
                leader_schedule_limit: balancing,
                region_schedule_limit: balancing,
                ..Default::default()
            },
            ..Default::default()
        }
    }

    /// Starts a member on a free machine, and waits until it is a voter.
    pub(super) fn add_pd_member(&mut self) {
        let free: Vec<usize> = (0..PD_MACHINES).filter(|index| !self.pd[*index].is_member).collect();
        let index = free[self.prng.below(free.len() as u64) as usize];
        self.pd[index].generation += 1;
        self.pd[index].is_member = true;
        self.start_pd();
        let name = name(index, self.pd[index].generation);
        self.retry_until_some("promote the new member", async move |_| {
            let channel = net::Channel::new(pd_address(index).to_string(), net::ChannelConfig::default());
            let list =
                etcdserverpb::ClusterClient::new(channel).member_list(call_context(TIMEOUT), &Default::default()).await;
            list.ok()?.members.into_iter().find(|member| member.name == name && !member.is_learner)
        });
    }

    /// Removes a member and stops its machine.
    pub(super) fn remove_pd_member(&mut self, index: usize) {
        // Let all nodes refresh their member lists. As in TiKV, a node that knows no remaining member cannot find PD.
        let paused = self.paused_until.max(self.sim.now()).since(self.sim.now());
        self.run_for(paused + 3 * self.nodes[0].config.pd_options.update_interval);
        let name = name(index, self.pd[index].generation);
        self.retry_until_some("remove the member", async move |client| {
            // The member list shows whether the removal succeeded.
            drop(executor::timeout(TIMEOUT, operators::remove_pd_member(&name)).await);
            client.pd.members().await.ok()?.members.iter().all(|member| member.name != name).then_some(())
        });
        let machine = self.pd[index].sim;
        self.sim.run_until(EXIT_LIMIT, || !self.sim.running(machine));
        self.sim.kill(machine);
        self.pd[index].is_member = false;
    }

    /// Repeats `step` until it returns a result. `goal` describes the step in the panic message.
    pub(super) fn retry_until_some<T: 'static>(
        &self,
        goal: &str,
        step: impl AsyncFn(&Client) -> Option<T> + 'static,
    ) -> T {
        let steps = async move {
            let client = Client::new(PD_ENDPOINTS);
            loop {
                match step(&client).await {
                    Some(result) => return result,
                    None => executor::sleep(RETRY_INTERVAL).await,
                }
            }
        };
        let result = self.sim.block_on(self.client, steps, RECOVERY_LIMIT);
        self.check_invariants();
        result.unwrap_or_else(|| panic!("seed {}: PD failed to {goal}", self.seed))
    }
}

pub(super) async fn serve(config: PdConfig) {
    let mut server = loop {
        match PdServer::start(config.clone()).await {
            Ok(server) => break server,
            // The group may have no leader, or another membership change may be in progress.
            Err(PdError::Join(_)) => executor::sleep(RETRY_INTERVAL).await,
            Err(error) => panic!("failed to start PD: {error}"),
        }
    };
    let mut stop = pin!(executor::shutdown_signal().fuse());
    let failure = futures_util::select_biased! {
        () = stop => None,
        error = server.failed().fuse() => Some(error),
    };
    match failure {
        // A failed stop is equivalent to a crash, which is allowed at any time.
        None => drop(server.stop().await),
        Some(PdError::Removed | PdError::Group(pd::GroupError::Superseded)) => {}
        // Stay up without serving. The fault that caused the failure kills and restarts the member.
        Some(_) => stop.await,
    }
}
