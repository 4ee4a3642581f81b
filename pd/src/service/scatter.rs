//! ScatterRegion and GetOperator.

use super::LeaderState;
use pd_core::schedule::AdmitError;
use proto::pdpb::*;
use proto::rpc::Status;
use std::time::Duration;

/// The maximum number of regions per request.
const REGIONS_MAX: usize = 100_000;
/// The default and the maximum number of attempts.
const ROUNDS: u64 = 5;
const ROUNDS_MAX: u64 = 20;
/// The delay before retrying regions that have another operator.
const ROUND_WAIT: Duration = Duration::from_millis(100);
/// The number of regions after which the task yields.
const YIELD_EVERY: usize = 32;

/// The result of scattering.
pub(crate) struct ScatterResult {
    /// The percentage of regions that have an operator or need none.
    pub(crate) percentage: u64,
    /// The ids of the other regions.
    pub(crate) failed: Vec<u64>,
}

impl LeaderState {
    pub(super) async fn scatter_region(&self, request: ScatterRegionRequest) -> Result<ScatterRegionResponse, Status> {
        let mut ids = request.regions_id;
        if ids.is_empty() {
            #[allow(deprecated, reason = "old clients scatter one region by this field")]
            let single = request.region.map_or(request.region_id, |region| region.id);
            if self.region_tree.borrow().by_id(single).is_none() {
                let header = self.error(ErrorType::RegionNotFound, format!("region {single} not found"));
                return Ok(ScatterRegionResponse { header, ..ScatterRegionResponse::default() });
            }
            ids.push(single);
        }
        let ScatterResult { percentage, failed } =
            self.scatter_regions(&ids, &request.group, request.retry_limit).await?;
        let (header, finished_percentage) = (self.header(), percentage);
        Ok(ScatterRegionResponse { header, finished_percentage, failed_regions_id: failed })
    }

    /// Scatters the regions of a group, retrying those that have another operator.
    pub(crate) async fn scatter_regions(&self, ids: &[u64], group: &str, rounds: u64) -> Result<ScatterResult, Status> {
        if ids.len() > REGIONS_MAX {
            return Err(Status::resource_exhausted(format!("cannot scatter more than {REGIONS_MAX} regions at once")));
        }
        let rounds = if rounds == 0 { ROUNDS } else { rounds.min(ROUNDS_MAX) };
        let mut remaining: Vec<u64> = ids.to_vec();
        let mut failed = Vec::new();
        for round in 0..rounds {
            if round > 0 {
                executor::sleep(ROUND_WAIT).await;
            }
            let mut busy = Vec::new();
            for (at, id) in remaining.into_iter().enumerate() {
                match self.scatter_one(id, group).await {
                    Ok(()) => {}
                    Err(AdmitError::NoRegion(_)) if self.region_tree.borrow().by_id(id).is_none() => failed.push(id),
                    Err(_) => busy.push(id),
                }
                if at % YIELD_EVERY == YIELD_EVERY - 1 {
                    executor::yield_now().await;
                }
            }
            remaining = busy;
            if remaining.is_empty() {
                break;
            }
        }
        failed.extend(remaining);
        let done = ids.len() - failed.len();
        Ok(ScatterResult { percentage: (done * 100).checked_div(ids.len()).unwrap_or(100) as u64, failed })
    }

    pub(super) async fn get_operator(&self, request: GetOperatorRequest) -> Result<GetOperatorResponse, Status> {
        let id = request.region_id;
        let scheduler = self.scheduler();
        let running = scheduler.controller().operator(id);
        let running = running.map(|operator| (operator.plan.desc, operator.plan.kind, OperatorStatus::Running));
        let finished = || {
            let record = scheduler.controller().records().rev().find(|record| record.region == id)?;
            Some((record.desc, record.kind, record.status))
        };
        let Some((desc, kind, status)) = running.or_else(finished) else {
            let header = self.error(ErrorType::RegionNotFound, "Not Found");
            return Ok(GetOperatorResponse { header, region_id: id, ..GetOperatorResponse::default() });
        };
        Ok(GetOperatorResponse {
            header: self.header(),
            region_id: id,
            desc: desc.into(),
            status: status.into(),
            kind: kind.name().into(),
        })
    }
}
