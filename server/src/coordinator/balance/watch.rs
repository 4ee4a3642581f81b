//! Samples the load of the cores, and passes it to the store heartbeat, to PD and to the node's own policy.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use proto::corepb;
use shard::{CoreLoad, ShardMessage, reply};

use super::RegionLoad;
use super::pd_moves::describe_core;
use crate::Node;
use crate::config::BalanceConfig;
use crate::coordinator::Coordinator;

/// Samples the load of all cores once per interval. Without balancing, the store heartbeats still need the samples.
pub(crate) async fn watch_load(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let config = node.config.balance;
    let balances = !config.interval.is_zero();
    let interval = if balances { config.interval } else { BalanceConfig::default().interval };
    let (mut sampled_at, mut before) = (executor::now(), Vec::new());
    loop {
        executor::sleep_until(sampled_at + interval).await;
        let Some(cores) = take_loads(&coordinator).await else { return };
        let now = executor::now();
        let elapsed = now.since(std::mem::replace(&mut sampled_at, now));
        for peer in cores.iter().flat_map(|core| &core.peers) {
            coordinator.flow.record(peer, elapsed.as_secs());
        }
        if balances && config.reports_to_pd {
            report_cores(&node, &coordinator, &cores, &before, elapsed).await;
        }
        if balances && cores.len() > 1 {
            check_load(&coordinator, &cores);
        }
        before = cores.iter().map(|core| core.busy_nanos_total).collect();
    }
}

/// Returns the load of each core since the last call, or `None` if the node is shutting down.
async fn take_loads(coordinator: &Coordinator) -> Option<Vec<CoreLoad>> {
    let host = coordinator.host().ok()?;
    let request = |core| {
        let (reply, response) = reply();
        host.control(CoreId(core), ShardMessage::TakeLoad { reply });
        response
    };
    let responses: Vec<_> = (0..host.node.mailboxes.len()).map(|core| request(core as u16)).collect();
    let mut loads = Vec::new();
    for response in responses {
        loads.push(response.wait().await?);
    }
    Some(loads)
}

/// Returns the load that its connections add to each core. Parsing a request for another core and sending the response
/// count as half of a request. With evenly spread connections, each core forwards about the mean load, so only the excess
/// counts.
fn connection_loads(cores: &[CoreLoad]) -> Vec<u64> {
    let mean =
        cores.iter().flat_map(|core| &core.peers).map(|peer| peer.load.units()).sum::<u64>() / cores.len() as u64;
    cores.iter().map(|core| core.forwarded.saturating_sub(mean) / 2).collect()
}

/// Reports the load to PD and queues its moves. `busy_before` has each core's busy time at the previous sample.
async fn report_cores(
    node: &Node,
    coordinator: &Coordinator,
    cores: &[CoreLoad],
    busy_before: &[u64],
    elapsed: Duration,
) {
    let results = coordinator.balancer.pd_moves.borrow().results_to_report(executor::now());
    let (Some(results), Ok(pd), Ok(host)) = (results, coordinator.pd(), coordinator.host()) else { return };
    let connections = connection_loads(cores);
    let describe = |(core, load): (usize, &CoreLoad)| {
        let busy = busy_before.get(core).map_or(0, |before| load.busy_nanos_total.saturating_sub(*before));
        corepb::CoreLoad {
            connection_load: connections[core],
            ..describe_core(core as u32, load, Duration::from_nanos(busy))
        }
    };
    let reported = results.len();
    let request = corepb::CoreHeartbeatRequest {
        header: None,
        store_id: host.node.store.0,
        interval_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        cores: merge_latencies(cores.iter().enumerate().map(describe).collect()),
        results,
        split_limits: Some(split_limits(&node.settings().shard)),
    };
    match pd.core_heartbeat(request).await {
        Ok(Some(moves)) => {
            if !moves.is_empty() {
                coordinator.balancer.wake();
            }
            coordinator.balancer.pd_moves.borrow_mut().on_response(executor::now(), reported, moves);
        }
        Ok(None) => coordinator.balancer.pd_moves.borrow_mut().on_unsupported(executor::now()),
        Err(error) => tracing::debug!(%error, "core heartbeat failed"),
    }
}

fn split_limits(config: &shard::ShardConfig) -> corepb::SplitLimits {
    corepb::SplitLimits {
        bytes: config.region_max_bytes,
        keys: config.region_max_keys,
        queries_per_second: config.load_split.qps_threshold,
        bytes_per_second: config.load_split.byte_threshold,
    }
}

/// Runs a round of the node's own policy. While PD is in charge, the policy only follows the load.
fn check_load(coordinator: &Coordinator, cores: &[CoreLoad]) {
    let peers = cores.iter().flat_map(|core| &core.peers);
    let loads: Vec<RegionLoad> =
        peers.map(|peer| RegionLoad { shard: peer.shard, region: peer.region, load: peer.load.units() }).collect();
    let now = executor::now();
    let is_in_charge = !coordinator.balancer.pd_moves.borrow().is_pd_in_charge(now);
    let may_migrate = |region| {
        is_in_charge && !coordinator.merges.is_pinned(region) && !coordinator.regions.map().is_migrating(region)
    };
    let mut policy = coordinator.balancer.policy.borrow_mut();
    let was_idle = policy.is_node_idle();
    policy.set_connection_loads(connection_loads(cores));
    let proposal = policy.run_round(now, &loads, may_migrate);
    if policy.is_node_idle() && !was_idle {
        coordinator.balancer.wake();
    }
    if let Some(proposal) = proposal {
        tracing::info!(
            region = proposal.region.0,
            shard = proposal.target.0,
            "scheduling a migration from an overloaded core"
        );
        coordinator.balancer.proposal.set(Some(proposal));
        coordinator.balancer.wake();
    }
}

/// Adds up the latency buckets in the first core, because PD's one thread would have to do that for all nodes.
fn merge_latencies(mut cores: Vec<corepb::CoreLoad>) -> Vec<corepb::CoreLoad> {
    let mut sums = std::collections::BTreeMap::new();
    for bucket in cores.iter_mut().flat_map(|core| &mut core.requests).flat_map(|stats| stats.latencies.drain(..)) {
        let sum = sums.entry(bucket.latency_us).or_insert(corepb::LatencyBucket { reads: 0, writes: 0, ..bucket });
        (sum.reads, sum.writes) = (sum.reads + bucket.reads, sum.writes + bucket.writes);
    }
    if let Some(stats) = cores.iter_mut().find_map(|core| core.requests.as_mut()) {
        stats.latencies.extend(sums.into_values());
    }
    cores
}
