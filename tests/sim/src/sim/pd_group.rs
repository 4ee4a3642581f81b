//! The PD group of a run: its machines, its processes, and an operator's changes of its members.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use executor::sim::{Sim, SimNode};
use futures_util::FutureExt as _;
use pd::{PdConfig, PdError, PdServer};
use proto::etcdserverpb;
use shard::InjectedBug;

use super::cluster::{RECOVERY_LIMIT, World};
use super::{Focus, operators};
use crate::client::{Client, within};

/// Machines for PD members.
pub(super) const PD_MACHINES: usize = 5;
/// The addresses of all of them, which is what clients are configured with. Nodes know only the members of their start.
pub(super) const PD_ENDPOINTS: &str = "10.0.2.1:2379,10.0.2.2:2379,10.0.2.3:2379,10.0.2.4:2379,10.0.2.5:2379";
/// The pause before an operator asks again.
const PAUSE: Duration = Duration::from_millis(200);
/// The time-out of an operator's request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removed member may take to exit before it is killed.
const EXIT_LIMIT: Duration = Duration::from_secs(5);

/// The address of a machine for PD.
pub(super) fn pd_address(at: usize) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 2, at as u8 + 1)), 2379)
}

/// One machine, which may host several members, one after the other.
pub(super) struct PdMachine {
    pub(super) sim: SimNode,
    /// Members that have joined on it. Each has its own name and data directory; 0 is an initial member.
    generation: u32,
    is_member: bool,
}

impl PdMachine {
    /// All machines. The first `members` form the group.
    pub(super) fn all(sim: &Sim, members: usize) -> Vec<PdMachine> {
        let machine = |at| {
            let sim = sim.add_node(&format!("pd-{at}"), pd_address(at).ip());
            PdMachine { sim, generation: 0, is_member: at < members }
        };
        (0..PD_MACHINES).map(machine).collect()
    }
}

fn name(at: usize, generation: u32) -> String {
    format!("pd-{at}-{generation}")
}

impl World {
    /// The machines of the members, by their numbers.
    pub(super) fn pd_members(&self) -> Vec<usize> {
        (0..PD_MACHINES).filter(|at| self.pd[*at].is_member).collect()
    }

    pub(super) fn pd_addresses(&self) -> Vec<String> {
        self.pd_members().into_iter().map(|at| pd_address(at).to_string()).collect()
    }

    /// The machine of the member that leads. Time passes until one does.
    pub(super) fn pd_leader(&self) -> usize {
        if let [only] = self.pd_members()[..] {
            return only;
        }
        let leader = self.operate("elects a leader", async |client| client.pd.members().await.ok()?.leader);
        let is_named = |at: &usize| name(*at, self.pd[*at].generation) == leader.name;
        (0..PD_MACHINES).find(is_named).unwrap_or_else(|| panic!("seed {}: {} leads PD", self.seed, leader.name))
    }

    /// Cuts a machine off from all PD members, in both directions.
    pub(super) fn cut_from_pd(&self, machine: SimNode) {
        self.pd.iter().for_each(|pd| self.sim.partition(machine, pd.sim));
    }

    /// Starts the members that do not run.
    pub(super) fn start_pd(&self) {
        for at in self.pd_members().into_iter().filter(|at| !self.sim.running(self.pd[*at].sim)) {
            let config = self.pd_config(at);
            self.sim.start(self.pd[at].sim, 1, move |_| Box::pin(serve(config.clone())));
        }
    }

    fn pd_config(&self, at: usize) -> PdConfig {
        let usual = pd::schedule::ScheduleConfig::default();
        let balancing = if self.plan.focus == Focus::Quiet { 0 } else { usual.leader_schedule_limit };
        let generation = self.pd[at].generation;
        let initial = if generation == 0 && self.plan.pd_members > 1 { self.plan.pd_members } else { 0 };
        PdConfig {
            listen: pd_address(at),
            name: name(at, generation),
            data_dir: PathBuf::from(format!("/pd-{generation}")),
            initial_cluster: (0..initial).map(|at| (name(at, 0), format!("http://{}", pd_address(at)))).collect(),
            join: if generation == 0 { Vec::new() } else { self.pd_addresses() },
            max_replicas: self.replicas as u32,
            faults: pd::raft::Faults {
                bound_not_persisted: self.plan.planted == Some(InjectedBug::TimestampsFromClock),
                leads_with_stalled_disk: self.plan.planted == Some(InjectedBug::PdLeadsWithStalledDisk),
                ..Default::default()
            },
            schedule: pd::schedule::ScheduleConfig {
                merge_schedule_limit: if self.plan.merges { 8 } else { 0 },
                split_merge_interval: Duration::from_secs(5),
                max_merge_region_keys: 60,
                max_replicas: self.replicas,
                leader_schedule_limit: balancing,
                region_schedule_limit: balancing,
                ..Default::default()
            },
            ..Default::default()
        }
    }

    /// Starts a member on a free machine, and waits until it votes.
    pub(super) fn add_pd_member(&mut self) {
        let free: Vec<usize> = (0..PD_MACHINES).filter(|at| !self.pd[*at].is_member).collect();
        let at = free[self.prng.below(free.len() as u64) as usize];
        self.pd[at].generation += 1;
        self.pd[at].is_member = true;
        self.start_pd();
        let name = name(at, self.pd[at].generation);
        self.operate("makes a new member a voter", async move |_| {
            let channel = net::Channel::new(pd_address(at).to_string(), net::ChannelConfig::default());
            let list =
                etcdserverpb::ClusterClient::new(channel).member_list(within(TIMEOUT), &Default::default()).await;
            list.ok()?.members.into_iter().find(|member| member.name == name && !member.is_learner)
        });
    }

    /// Has a member removed, and stops its machine.
    pub(super) fn remove_pd_member(&mut self, at: usize) {
        // A node that knows none of the remaining members could not find them, here or in TiKV.
        let paused = self.paused_until.max(self.sim.now()).since(self.sim.now());
        self.run_for(paused + 3 * self.nodes[0].config.pd_options.update_interval);
        let name = name(at, self.pd[at].generation);
        self.operate("removes a member", async move |client| {
            // The list of members tells whether it was done.
            drop(executor::timeout(TIMEOUT, operators::remove_pd_member(&name)).await);
            client.pd.members().await.ok()?.members.iter().all(|member| member.name != name).then_some(())
        });
        let machine = self.pd[at].sim;
        self.sim.run_until(EXIT_LIMIT, || !self.sim.running(machine));
        self.sim.kill(machine);
        self.pd[at].is_member = false;
    }

    /// Repeats an operator's step until it has a result. PD must do `what` for that.
    fn operate<T: 'static>(&self, what: &str, step: impl AsyncFn(&Client) -> Option<T> + 'static) -> T {
        let steps = async move {
            let client = Client::new(PD_ENDPOINTS);
            loop {
                match step(&client).await {
                    Some(result) => return result,
                    None => executor::sleep(PAUSE).await,
                }
            }
        };
        let result = self.sim.block_on(self.client, steps, RECOVERY_LIMIT);
        self.look();
        result.unwrap_or_else(|| panic!("seed {}: PD never {what}", self.seed))
    }
}

/// The process of a member.
async fn serve(config: PdConfig) {
    let mut server = loop {
        match PdServer::start(config.clone()).await {
            Ok(server) => break server,
            // The group may have no leader, or be in another change.
            Err(PdError::Join(_)) => executor::sleep(PAUSE).await,
            Err(error) => panic!("the placement driver does not start: {error}"),
        }
    };
    let mut stop = pin!(executor::shutdown_signal().fuse());
    let failure = futures_util::select_biased! {
        () = stop => None,
        error = server.failed().fuse() => Some(error),
    };
    match failure {
        // A stop that fails is a crash, which is allowed at any time.
        None => drop(server.stop().await),
        Some(PdError::Removed) => {}
        // Nobody restarts it, unless a fault has made it fail.
        Some(_) => stop.await,
    }
}
