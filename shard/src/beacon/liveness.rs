//! Liveness between stores. Once per tick, a *round*, each node sends one beacon to every store that it shares a region
//! with. Beacons stand in for the heartbeats of hibernating regions, and measure the round trip.
//!
//! A remote shard is live while beacons arrive, report that its Raft loop turns, and confirm that their sender hears
//! this node. Silence is counted in rounds, so a pause of this node does not look like the loss of the others.
//!
//! Liveness decides only when peers wake up. Leases rest on the [promises](super::promises) that beacons also carry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::{Instant, ShardId, StoreId};
use executor::Clocks;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use proto::metapb;
use proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};

use crate::beacon::cluster_time::{ClockOffset, ClusterTime, LeaseTime};
use crate::beacon::links::{Link, Links, RemoteShard, Session};
use crate::beacon::log_latency::{LogLatency, LogWrites};
use crate::beacon::promises::{Renewal, Update};
use crate::types::config::ShardConfig;

/// Limits on what beacons can make a node remember.
const STORES_MAX: usize = 4096;
pub(super) const SHARDS_MAX: usize = 1024;
const SKIPPED_TICKS_MAX: u32 = 1024;
/// A store that is silent for this many rounds may be gone, or run a release without beacons. It gets one beacon per
/// [`PROBE_ROUNDS`].
const ABANDON_ROUNDS: u32 = 600;
const PROBE_ROUNDS: u32 = 50;
/// A shard's promises are renewed in this many rounds after its last tick. Two rounds may fall between two ticks.
const RENEWING_ROUNDS: u32 = 2;

/// The `extra_ctx` of a `RaftMessage` for region 0.
#[derive(Clone, PartialEq, prost::Message)]
struct Beacon {
    /// Identifies the sender's process; not 0.
    #[prost(fixed64, tag = "1")]
    incarnation: u64,
    /// For each shard, 0 if its Raft loop hangs, or else a number that grows with each hang.
    #[prost(uint32, repeated, tag = "2")]
    epochs: Vec<u32>,
    /// The send time, on the sender's clock.
    #[prost(fixed64, tag = "3")]
    sent_nanos: u64,
    /// The recipient's incarnation, or 0 if the sender does not hear it.
    #[prost(fixed64, tag = "4")]
    heard_incarnation: u64,
    /// The `sent_nanos` of the recipient's last beacon, plus the time since it arrived.
    #[prost(fixed64, tag = "5")]
    echo_nanos: u64,
    /// The most ticks that an awake peer of any shard skips between two of its own.
    #[prost(uint32, tag = "6")]
    skipped_ticks: u32,
    /// Counts the conf changes and merges that the sender has applied in regions with a peer on the recipient.
    #[prost(uint32, tag = "7")]
    membership_changes: u32,
    /// Absent unless the sender hears the recipient, and all stores are upgraded.
    #[prost(message, optional, tag = "8")]
    promises: Option<Update>,
    /// The typical duration of the sender's log writes.
    #[prost(uint64, optional, tag = "9")]
    log_latency_micros: Option<u64>,
    /// The sender gets no timestamps from PD, or is stopping.
    #[prost(bool, optional, tag = "10")]
    lacks_pd: Option<bool>,
}

/// A node's side of the beacons, shared by its shards.
#[derive(Default)]
pub(crate) struct Liveness {
    state: Mutex<State>,
    pub(crate) time: ClusterTime,
    /// That of the reachable stores, as of the last round.
    longest_round_trip_nanos: AtomicU64,
}

#[derive(Default)]
struct State {
    incarnation: u64,
    next_round: Instant,
    /// Indexed by shard id.
    shards: Vec<LocalShard>,
    links: Links,
    /// `links` as of the last round.
    published: Arc<Links>,
    log_latency: LogLatency,
    is_log_slow: bool,
    /// The number of cores that wait in vain for a timestamp.
    cores_without_pd: usize,
}

#[derive(Clone, Copy, Default)]
struct LocalShard {
    /// 0 before the shard's first tick.
    epoch: u32,
    /// Rounds since its last tick; `None` if it has no replicated region and so ticks rarely.
    missed_rounds: Option<u32>,
    skipped_ticks: u32,
}

impl LocalShard {
    fn is_hung(&self, config: &ShardConfig) -> bool {
        self.missed_rounds.is_some_and(|missed| missed > config.raft.election_ticks + config.raft.election_delay_ticks)
    }
}

/// The result of [`Liveness::tick`].
pub(crate) struct LivenessTick {
    pub(crate) links: Arc<Links>,
    /// The beacons to send, if this tick has started a round.
    pub(crate) beacons: Vec<(StoreId, RaftMessage)>,
    /// Other stores were told that this shard hangs.
    pub(crate) was_hung: bool,
}

impl Liveness {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn longest_round_trip(&self) -> Duration {
        Duration::from_nanos(self.longest_round_trip_nanos.load(Ordering::Relaxed))
    }

    /// Lets the beacons list `shard`, as hung until its first tick.
    pub(crate) fn add_shard(&self, shard: ShardId) {
        self.lock().shard(shard);
    }

    /// Records that `shard` has been removed, so that it does not count as hung.
    pub(crate) fn retire_shard(&self, shard: ShardId) {
        let mut state = self.lock();
        *state.shard(shard) = LocalShard { epoch: state.shard(shard).epoch.max(1), ..LocalShard::default() };
    }

    /// Starts sending beacons to `store`.
    pub(crate) fn add_store(&self, store: StoreId) {
        link_to(&mut self.lock().links, store);
    }

    /// Records a conf change or a merge of `region`. A peer that misses it may never get another message.
    pub(crate) fn record_membership_change(&self, region: &metapb::Region) {
        let stores = &mut self.lock().links.stores;
        for peer in &region.peers {
            if let Some(link) = stores.get_mut(&StoreId(peer.store_id)) {
                link.membership_changes = link.membership_changes.wrapping_add(1);
            }
        }
    }

    /// Records a shard's log writes since its last tick. Returns whether the node's disk is slow.
    pub(crate) fn record_log_writes(&self, writes: LogWrites, config: &ShardConfig, now: Instant) -> bool {
        let mut state = self.lock();
        state.log_latency.record(writes, config.log_latency_window, now);
        state.is_log_slow
    }

    /// Returns the stores that have sent no beacon for `rounds`; none if this node has no replicated region.
    pub(crate) fn unheard_stores(&self, rounds: u32) -> Vec<StoreId> {
        let state = self.lock();
        let is_replicating = state.shards.iter().any(|shard| shard.missed_rounds.is_some());
        let unheard = state.links.stores.iter().filter(|(_, link)| is_replicating && link.silent_rounds > rounds);
        unheard.map(|(store, _)| *store).collect()
    }

    /// Returns the wall clocks of the stores that have sent a beacon within `silence` before `now`.
    pub(crate) fn store_clocks(&self, silence: Duration, now: Instant) -> Vec<ClockOffset> {
        let state = self.lock();
        let heard = state.links.stores.values().filter(|link| now.since(link.received_at) <= silence);
        heard.filter_map(|link| link.clock).collect()
    }

    /// Adds `change` to the number of cores that get no timestamps from PD.
    pub(crate) fn count_cores_without_pd(&self, change: isize) {
        let mut state = self.lock();
        state.cores_without_pd = state.cores_without_pd.saturating_add_signed(change);
    }

    /// Records a tick of a shard of `store`, and runs a round if one is due. `skipped_ticks` is the number that its
    /// awake peers skip, or `None` if it has no replicated region.
    pub(crate) fn tick(
        &self,
        (store, shard): (StoreId, ShardId),
        skipped_ticks: Option<u32>,
        config: &ShardConfig,
        (now, clocks): (Instant, Clocks),
    ) -> LivenessTick {
        let mut state = self.lock();
        let local = state.shard(shard);
        let was_hung = local.is_hung(config);
        local.epoch = local.epoch.wrapping_add(u32::from(was_hung)).max(1);
        local.missed_rounds = skipped_ticks.map(|_| 0);
        local.skipped_ticks = skipped_ticks.unwrap_or(0);
        let time = self.time.lease_time(clocks);
        let is_due = now >= state.next_round && !state.links.stores.is_empty();
        let beacons = if is_due { state.run_round(config, now, time) } else { Vec::new() };
        let links = state.published.clone();
        drop(state);
        if is_due {
            self.longest_round_trip_nanos.store(links.longest_round_trip().as_nanos() as u64, Ordering::Relaxed);
        }
        let beacons = beacons.iter().map(|(to, beacon)| (*to, envelope(store, *to, beacon))).collect();
        LivenessTick { links, beacons, was_hung }
    }

    /// Handles a message for region 0. Ignores it unless it is a beacon.
    pub(crate) fn receive(&self, message: &RaftMessage, now: Instant) {
        let (Some(from), Ok(mut beacon)) = (message.from_peer, Beacon::decode(message.extra_ctx.clone())) else {
            return;
        };
        if from.store_id == 0 || beacon.incarnation == 0 || beacon.epochs.len() > SHARDS_MAX {
            return;
        }
        let state = &mut *self.lock();
        let Some(link) = link_to(&mut state.links, StoreId(from.store_id)) else { return };
        if beacon.incarnation == link.incarnation && beacon.sent_nanos <= link.sent_nanos {
            return;
        }
        if beacon.incarnation != link.incarnation {
            link.promises.restart();
        }
        (link.incarnation, link.sent_nanos) = (beacon.incarnation, beacon.sent_nanos);
        (link.received_at, link.silent_rounds) = (now, 0);
        link.log_latency = beacon.log_latency_micros.map(Duration::from_micros);
        link.lacks_pd = beacon.lacks_pd;
        let wall_clock = beacon.promises.as_ref().and_then(Update::wall_clock);
        link.clock = wall_clock.map(|wall| ClockOffset::new(wall.millis(), now));
        link.skipped_ticks = beacon.skipped_ticks.min(SKIPPED_TICKS_MAX);
        let is_heard = beacon.heard_incarnation != 0 && beacon.heard_incarnation == state.incarnation;
        if is_heard {
            link.last_round_trip = Duration::from_nanos(now.0.saturating_sub(beacon.echo_nanos));
            link.round_trip.record(link.last_round_trip);
        }
        if let Some(update) = beacon.promises.take().filter(|_| is_heard) {
            link.promises.receive(update, now);
        }
        let mut has_changed = std::mem::replace(&mut link.disk_usage, message.disk_usage()) != message.disk_usage();
        link.shard_count = beacon.epochs.len();
        link.shards.resize(link.shards.len().max(beacon.epochs.len()), RemoteShard::default());
        for (index, shard) in link.shards.iter_mut().enumerate() {
            let epoch = beacon.epochs.get(index).copied().filter(|epoch| is_heard && *epoch != 0);
            has_changed |= update_shard(shard, &beacon, epoch, now);
        }
        state.links.generation += u64::from(has_changed);
    }
}

fn link_to(links: &mut Links, store: StoreId) -> Option<&mut Link> {
    let has_space = links.stores.len() < STORES_MAX || links.stores.contains_key(&store);
    has_space.then(|| links.stores.entry(store).or_default())
}

/// Applies a beacon that shows `shard` running in `epoch`, or not at all. Returns whether it was lost, has returned
/// or has a new session.
fn update_shard(shard: &mut RemoteShard, beacon: &Beacon, epoch: Option<u32>, now: Instant) -> bool {
    let Some(epoch) = epoch else {
        // The sender has already waited for an election timeout.
        shard.silent_rounds = u32::MAX;
        return std::mem::take(&mut shard.is_live);
    };
    let Beacon { incarnation, membership_changes, .. } = *beacon;
    let has_returned = !shard.is_live || shard.epoch != epoch;
    let is_new =
        shard.session.incarnation != incarnation || (has_returned && shard.membership_changes != membership_changes);
    let session = Session { incarnation, number: shard.session.number.wrapping_add(u32::from(is_new)) };
    *shard = RemoteShard { session, epoch, membership_changes, silent_rounds: 0, is_live: true, seen_at: now };
    has_returned || is_new
}

impl State {
    fn shard(&mut self, shard: ShardId) -> &mut LocalShard {
        self.shards.resize(self.shards.len().max(shard.0 as usize + 1), LocalShard::default());
        &mut self.shards[shard.0 as usize]
    }

    fn compare_log_latency(&mut self) {
        let latency = self.log_latency.typical();
        self.links.log_latency = latency;
        match (std::mem::replace(&mut self.is_log_slow, self.links.is_log_slow()), self.is_log_slow) {
            (false, true) => {
                tracing::warn!(?latency, "the Raft log is much slower than on other stores, evicting leaders")
            }
            (true, false) => tracing::info!(?latency, "the Raft log is no longer slow"),
            _ => {}
        }
    }

    /// Counts a round of silence for all shards, publishes the links, and returns the beacons.
    fn run_round(&mut self, config: &ShardConfig, now: Instant, time: LeaseTime) -> Vec<(StoreId, Beacon)> {
        // A little less than a tick, so that a shard whose ticks jitter runs every round.
        self.next_round = now + config.tick * 9 / 10;
        if self.incarnation == 0 {
            self.incarnation = executor::with_rng(base::Prng::next_u64).max(1);
        }
        let count_round = |shard: &mut LocalShard| {
            shard.missed_rounds = shard.missed_rounds.map(|missed| missed.saturating_add(1));
            if shard.is_hung(config) { 0 } else { shard.epoch }
        };
        let epochs: Vec<u32> = self.shards.iter_mut().map(count_round).collect();
        let skipped_ticks = self.shards.iter().map(|shard| shard.skipped_ticks).max().unwrap_or(0);
        let runs = |shard: &LocalShard| shard.missed_rounds.is_some_and(|missed| missed <= RENEWING_ROUNDS);
        let renewal = Renewal::new(time, self.shards.iter().map(runs).collect());
        self.compare_log_latency();
        let mut beacons = Vec::new();
        for (store, link) in &mut self.links.stores {
            let extra_rounds = config.raft.election_delay_ticks + config.distance_ticks(link.round_trip.estimate());
            let rounds_max = config.raft.election_ticks + extra_rounds;
            link.silent_rounds = link.silent_rounds.wrapping_add(1);
            for shard in link.shards.iter_mut().filter(|shard| shard.is_live) {
                shard.silent_rounds += 1;
                shard.is_live = shard.silent_rounds <= rounds_max;
                self.links.generation += u64::from(!shard.is_live);
            }
            if link.silent_rounds < ABANDON_ROUNDS || link.silent_rounds.is_multiple_of(PROBE_ROUNDS) {
                let is_heard = link.silent_rounds <= rounds_max;
                let beacon = Beacon {
                    incarnation: self.incarnation,
                    epochs: epochs.clone(),
                    sent_nanos: now.0,
                    heard_incarnation: if is_heard { link.incarnation } else { 0 },
                    echo_nanos: link.sent_nanos.saturating_add(now.0.saturating_sub(link.received_at.0)),
                    skipped_ticks,
                    membership_changes: link.membership_changes,
                    log_latency_micros: self.links.log_latency.map(|latency| latency.as_micros() as u64),
                    lacks_pd: Some(self.cores_without_pd > 0),
                    promises: is_heard.then(|| link.promises.update(renewal.clone())),
                };
                beacons.push((*store, beacon));
            }
        }
        self.published = Arc::new(self.links.clone());
        beacons
    }
}

fn envelope(from: StoreId, to: StoreId, beacon: &Beacon) -> RaftMessage {
    let peer = |store: StoreId| Some(metapb::Peer { store_id: store.0, ..Default::default() });
    let kind = ExtraMessageType::MsgAvailabilityResponse;
    RaftMessage {
        from_peer: peer(from),
        to_peer: peer(to),
        extra_msg: Some(ExtraMessage { r#type: kind as i32, ..Default::default() }),
        extra_ctx: beacon.encode_to_vec().into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests;
