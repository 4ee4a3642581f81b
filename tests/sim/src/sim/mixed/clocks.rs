//! Wrong clocks and paused machines. They have their own PRNG, so that they change no other draw.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{Prng, TimeStamp};
use executor::sim::SimNode;
use proto::kvrpcpb::{Context, ReadIndexRequest};

use crate::client::{Client, call_context};
use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::{Cluster, Feature};

const DAY: Duration = Duration::from_hours(24);
/// How far all clocks move to end the short TTLs.
const EXPIRY_STEP: Duration = Duration::from_hours(1);
/// How long before the end of a pause a client starts its read, and how long it waits for a response.
const READ_LEAD: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A wall clock that is wrong by so many nanoseconds.
pub(super) struct WrongClock(SimNode, i64);

impl Cluster {
    /// Returns whether reads without a timestamp ask a quorum. Only then may all clocks of a node stop.
    pub(super) fn reads_ask_quorum(&self) -> bool {
        self.plan.has(Feature::PausedMachines) && self.seed.is_multiple_of(2)
    }

    /// Makes the wall clock of a node or of PD's leader wrong by more than the longest TTL.
    ///
    /// PD knows a node's clock from its last heartbeat, so three wrong ones in quick succession would be a majority. Only
    /// two machines are ever `unreliable`.
    pub(super) fn set_wrong_clock(&mut self, prng: &mut Prng, unreliable: &mut Vec<SimNode>) -> WrongClock {
        let node = self.nodes[prng.below(self.nodes.len() as u64) as usize].sim;
        let machine = if prng.one_in(3) { self.pd[self.pd_leader()].sim } else { node };
        if unreliable.len() < 2 && !unreliable.contains(&machine) {
            unreliable.push(machine);
        }
        let machine = if unreliable.contains(&machine) { machine } else { unreliable[0] };
        let nanos = prng.range(15, 40).cast_signed() * DAY.as_nanos() as i64;
        let nanos = if prng.one_in(3) { -nanos } else { nanos };
        tracing::info!(time = ?self.sim.now(), ?machine, nanos, "a wall clock goes wrong");
        self.sim.step_clock(machine, nanos);
        self.faults += 1;
        WrongClock(machine, nanos)
    }

    /// Corrects the clock, and checks that timestamps have not followed it.
    pub(super) fn correct_clock(&self, WrongClock(machine, nanos): WrongClock) {
        self.sim.step_clock(machine, -nanos);
        let lead_ms = self.fresh_timestamp().millis().saturating_sub(self.sim.unix_time(self.client).millis());
        assert!(Duration::from_millis(lead_ms) < DAY, "seed {}: timestamps are {lead_ms} ms ahead", self.seed);
    }

    /// Sets all wall clocks to a time after the short TTLs. Returns that time in milliseconds.
    pub(in crate::sim) fn pass_short_ttls(&self) -> u64 {
        let time = self.sim.unix_time(self.client).0 + EXPIRY_STEP.as_nanos() as u64;
        for machine in self.nodes.iter().map(|node| node.sim).chain(self.pd.iter().map(|member| member.sim)) {
            self.sim.step_clock(machine, time.cast_signed() - self.sim.unix_time(machine).0.cast_signed());
        }
        time / 1_000_000
    }

    /// Waits until PD's timestamps have reached `millis`, and the nodes know that.
    pub(in crate::sim) fn wait_for_time(&self, millis: u64) {
        self.retry_until_some("follow the clocks", async move |client| {
            client.pd.timestamp().await.ok().filter(|ts| TimeStamp(*ts).millis() >= millis)
        });
        self.run_until_ok(RECOVERY_LIMIT, |_| Ok(()));
        // A step counts once five votes have seen it.
        self.run_for(Duration::from_secs(7));
    }

    fn fresh_timestamp(&self) -> TimeStamp {
        TimeStamp(self.retry_until_some("issue a timestamp", async |client| client.pd.timestamp().await.ok()))
    }

    /// Pauses the machine of PD's leader or of a region's, for long enough that another is elected.
    pub(super) fn pause_machine(&mut self, prng: &mut Prng) {
        self.run_for(self.paused_until.since(self.sim.now()));
        let pause = Duration::from_millis(prng.range(6000, 9000));
        self.faults += 1;
        if prng.one_in(4) {
            let machine = self.pd[self.pd_leader()].sim;
            self.sim.pause_machine(machine, pause);
            self.sim.step_clock(machine, pause.as_nanos() as i64);
            self.run_for(pause);
        } else {
            self.pause_leader(pause);
        }
    }

    /// The old leader resumes cut off from the other nodes, and a read is waiting for it.
    fn pause_leader(&mut self, pause: Duration) {
        let Some(leader) = self.hot_key_leader() else { return };
        let Some(context) = self.context_at(leader.node) else { return };
        let (machine, stops_wall_clock) = (self.nodes[leader.node].sim, self.reads_ask_quorum());
        tracing::info!(time = ?self.sim.now(), leader.node, ?pause, stops_wall_clock, "a machine is paused");
        let mut served = self.served_reads(&context, [TimeStamp::MAX]);
        self.isolate(leader.node);
        self.sim.pause_machine(machine, pause);
        self.sim.step_clock(machine, if stops_wall_clock { 0 } else { pause.as_nanos() as i64 });
        self.paused_until = self.sim.now() + pause;
        let is_deposed = self.wait_for_new_leader(&leader, pause / 2);
        self.run_for((self.paused_until - READ_LEAD).since(self.sim.now()));
        if !served.is_empty() && is_deposed {
            served = self.served_reads(&context, [self.fresh_timestamp(), TimeStamp::MAX]);
            assert_eq!(served, [], "seed {}: a deposed leader served reads after a pause", self.seed);
        }
        self.run_for((self.paused_until + READ_LEAD).since(self.sim.now()));
        // Time synchronization notices the pause.
        self.sim.step_clock(machine, if stops_wall_clock { pause.as_nanos() as i64 } else { 0 });
        self.sim.heal_all();
    }

    /// Returns the context of requests for the hot key to node `index`.
    fn context_at(&self, index: usize) -> Option<Context> {
        let regions = self.views().iter().filter_map(|view| view.region_of(&self.hot_key())).collect::<Vec<_>>();
        let region = regions.into_iter().max_by_key(|region| region.region_epoch.map(|epoch| epoch.version))?;
        let store = self.nodes[index].serving_store.load(Ordering::Relaxed);
        let peer = region.peers.iter().find(|peer| peer.store_id == store).copied();
        Some(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(peer?),
            ..Context::default()
        })
    }

    /// Returns the timestamps at which a peer allows reads as the leader. It is asked for all of them at once.
    fn served_reads<const N: usize>(&self, context: &Context, timestamps: [TimeStamp; N]) -> Vec<TimeStamp> {
        let context = context.clone();
        let reads = async move {
            let stub = Client::new(PD_ENDPOINTS).stub(context.peer?.store_id).await.ok()?;
            let read = async |ts: TimeStamp| {
                let request = ReadIndexRequest { context: Some(context.clone()), start_ts: ts.0, ..Default::default() };
                let response = stub.read_index(call_context(READ_TIMEOUT), &request).await.ok()?;
                response.region_error.is_none().then_some(ts)
            };
            Some(futures_util::future::join_all(timestamps.map(read)).await.into_iter().flatten().collect())
        };
        self.sim.block_on(self.client, reads, 2 * READ_TIMEOUT).flatten().unwrap_or_default()
    }
}
