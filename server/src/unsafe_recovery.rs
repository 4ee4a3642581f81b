//! Executes the unsafe recovery plans that PD sends in store heartbeat responses, and prepares the store's reports.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, RegionId, StoreId};
use futures_util::future::join_all;
use proto::{metapb, pdpb};
use shard::{CoreHost, unsafe_recovery};

use crate::NodeError;
use crate::coordinator::region_reports::request_reports;
use crate::coordinator::regions::register_region;
use crate::coordinator::{Coordinator, addresses, version_of};

/// The pause before each attempt to take a report. It also bounds the rate of rounds in which nothing changes.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Attempts after which the node gives up on a report. PD then sends its plan again.
const REPORT_ATTEMPTS: u32 = 300;
/// The pauses between the extra heartbeats after a plan, in milliseconds.
const FOLLOW_UP_MS: [u64; 9] = [250, 250, 500, 1000, 1000, 2000, 4000, 8000, 16_000];

/// Executes PD's plans, one at a time.
pub(crate) async fn run(coordinator: Rc<Coordinator>) {
    let (recovery, Ok(host)) = (&coordinator.recovery, coordinator.host()) else { return };
    loop {
        let plan = recovery.next_plan().await;
        let step = plan.step;
        let warn = |error| tracing::warn!(step, %error, "failed to execute an unsafe recovery plan");
        recovery.finish(execute(&coordinator, &host, plan).await.map_err(warn).ok());
        follow_up(&coordinator, &host).await;
    }
}

/// Sends extra heartbeats until the next plan arrives. PD can send one only in a response, and after the last plan it
/// drops regions, which it must learn again.
async fn follow_up(coordinator: &Coordinator, host: &CoreHost) {
    for pause in FOLLOW_UP_MS {
        coordinator.wake_store_heartbeat.notify();
        if coordinator.recovery.has_plan_within(Duration::from_millis(pause)).await {
            return;
        }
        // About one report per millisecond at most, but one round in any case.
        let regions = host.shards().iter().map(|shard| shard.regions()).sum::<usize>() * executor::cores();
        if pause >= regions as u64 || Some(&pause) == FOLLOW_UP_MS.last() {
            request_reports(host);
        }
    }
}

/// Why a plan got no report.
#[derive(Debug, thiserror::Error)]
enum PlanError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("peers were being created, moved or destroyed during every attempt to report them")]
    Unsettled,
}

async fn execute(
    coordinator: &Coordinator,
    host: &Rc<CoreHost>,
    plan: pdpb::RecoveryPlan,
) -> Result<Vec<pdpb::PeerReport>, PlanError> {
    if plan.force_leader.is_some() || !plan.creates.is_empty() {
        crate::mirror::record_loss(coordinator).await?;
    }
    // Shut out the failed stores first, so that they cannot change what this store reports.
    addresses::fetch_all(coordinator).await?;
    let failed = plan.force_leader.iter().flat_map(|force| &force.failed_stores);
    failed.for_each(|store| host.node.resources.removed_stores.insert(StoreId(*store)));

    let on_core = |core| {
        let plan = plan.clone();
        host.run_on(core, async move |host| unsafe_recovery::execute(&host, &plan).await)
    };
    join_all(cores(host).map(on_core)).await;
    for region in &plan.creates {
        match create(coordinator, host, region).await {
            Ok(()) => tracing::warn!(region = region.id, "unsafe recovery created an empty region"),
            Err(error) => tracing::warn!(region = region.id, %error, "unsafe recovery failed to create a region"),
        }
    }
    for _ in 0..REPORT_ATTEMPTS {
        executor::sleep(REPORT_INTERVAL).await;
        if let Some(reports) = peer_reports(coordinator, host).await {
            return Ok(reports);
        }
    }
    Err(PlanError::Unsettled)
}

fn cores(host: &CoreHost) -> impl Iterator<Item = CoreId> + use<> {
    (0..host.node.mailboxes.len()).map(|core| CoreId(core as u16))
}

/// Creates an empty region. Its range is reserved as for a snapshot, so that no shard gets an overlapping peer.
async fn create(coordinator: &Coordinator, host: &CoreHost, region: &metapb::Region) -> Result<(), String> {
    let id = RegionId(region.id);
    if region.id == 0 || (!region.end_key.is_empty() && region.start_key >= region.end_key) {
        return Err("the region has no id or no keys".into());
    }
    let shard = coordinator.regions.reserve_range(region, 0).map_err(|error| error.to_string())?;
    let new = region.clone();
    let on_core = async move |host: Rc<CoreHost>| Some(shard::lifecycle::create_peer(&*host.shard(shard)?, new).await);
    let created = host.run_on(host.core_of(shard), on_core).await.flatten();
    if created == Some(Ok(())) {
        register_region(coordinator, shard, region, 0);
    }
    coordinator.regions.release_range(id);
    created.ok_or("the node is stopping")?.map_err(|error| error.to_string())
}

/// Collects the reports of all cores. Returns `None` unless they match the region map: a peer that migrates, splits or
/// installs a snapshot meanwhile can be missed, and PD would take its range for lost.
async fn peer_reports(coordinator: &Coordinator, host: &CoreHost) -> Option<Vec<pdpb::PeerReport>> {
    let on_core = |core| host.run_on(core, async |host| unsafe_recovery::peer_reports(&host));
    let mut reports = BTreeMap::new();
    for of_core in join_all(cores(host).map(on_core)).await {
        for report in of_core?? {
            let region = report.region_state.as_ref()?.region.as_ref()?;
            reports.insert((RegionId(region.id), version_of(region)), report);
        }
    }
    let is_complete = coordinator.regions.map().versions().eq(reports.keys().copied());
    is_complete.then(|| reports.into_values().collect())
}
