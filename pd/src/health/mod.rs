//! The one list of health checks, as functions from facts about the cluster to findings.
//!
//! PD's leader applies them to its own state, for the console and for the metric that alerts read. `basalt ctl health`
//! applies them to the responses of PD and of the stores, so it sees a dead store at once, and works with the stock PD.

mod mirror;
mod regions;
mod stores;

use pd_client::{Difference, Notice};
use pd_core::schedule::{EVICT_LEADER, GRANT_LEADER};
use serde::{Deserialize, Serialize};

pub use mirror::MirrorFacts;
pub use regions::{RegionFacts, RegionFault};
pub use stores::{StoreFacts, check_stores};

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// A stable name for scripts and alerts.
    pub kind: String,
    /// Whether it makes the cluster unhealthy. Otherwise it is a warning.
    pub is_problem: bool,
    /// The members, stores or regions concerned.
    pub ids: Vec<u64>,
    /// What is wrong, and the remedy if there is a command for it.
    pub message: String,
}

impl Finding {
    /// Creates a finding that makes the cluster unhealthy.
    pub fn problem(kind: &str, ids: &[u64], message: impl Into<String>) -> Finding {
        Finding { kind: kind.to_owned(), is_problem: true, ids: ids.to_vec(), message: message.into() }
    }

    /// Creates a finding that leaves the cluster healthy.
    pub fn warning(kind: &str, ids: &[u64], message: impl Into<String>) -> Finding {
        Finding { is_problem: false, ..Finding::problem(kind, ids, message) }
    }

    /// Creates the finding about a PD member that is unreachable or has no contact with the leader.
    pub fn member_down(id: u64, name: &str, url: &str, fault: &str) -> Finding {
        Finding::problem("pd-member-down", &[id], format!("PD member {name} ({url}) {fault}"))
    }

    /// Creates the finding about key ranges for which PD knows no region.
    pub fn range_holes(count: usize) -> Option<Finding> {
        let ranges = counted(count, "key range");
        let message = format!("PD has no region for {ranges}; see `basalt ctl region range-holes`");
        (count > 0).then(|| Finding::problem("range-holes", &[], message))
    }
}

impl From<Notice> for Finding {
    fn from(Notice { kind, is_problem, message }: Notice) -> Finding {
        Finding { kind, is_problem, ids: Vec::new(), message }
    }
}

impl From<&Difference> for Finding {
    fn from(difference: &Difference) -> Finding {
        Finding::problem("replicas-differ", &[difference.region], format!("{difference}; {}", difference.advice()))
    }
}

/// The changes of scheduling that are made for maintenance, and easily forgotten afterwards.
#[derive(Debug, Default)]
pub struct SchedulingFacts {
    /// Whether `halt-scheduling` is set.
    pub is_halted: bool,
    /// The stores that get all leaders that they can have.
    pub granted_stores: Vec<u64>,
    /// The stores that get no leaders.
    pub evicted_stores: Vec<u64>,
    /// The names of the paused schedulers and checkers.
    pub paused: Vec<String>,
}

impl SchedulingFacts {
    /// Returns a warning for a halt, one for each eviction and grant, and one for all pauses.
    pub fn check(&self) -> Vec<Finding> {
        let evictions = self.evicted_stores.iter().map(|store| {
            let remedy = format!("basalt ctl scheduler remove {EVICT_LEADER}-{store}");
            let message = format!("leaders are evicted from store {store}; to end that, run `{remedy}`");
            Finding::warning("leaders-evicted", &[*store], message)
        });
        let message = format!("scheduling is paused: {}", self.paused.join(", "));
        let pauses = (!self.paused.is_empty()).then(|| Finding::warning("scheduling-paused", &[], message));
        let grants = self.granted_stores.iter().map(|store| {
            let remedy = format!("basalt ctl scheduler remove {GRANT_LEADER}-{store}");
            let unless = if self.evicted_stores.contains(store) { " once its eviction ends" } else { "" };
            let message = format!("leaders are granted to store {store}{unless}; to end that, run `{remedy}`");
            Finding::warning("leaders-granted", &[*store], message)
        });
        let message = "scheduling is halted, so PD replaces no lost replica, empties no store and evicts no leader; to \
                       end that, run `basalt ctl config set halt-scheduling false`";
        let halt = self.is_halted.then(|| Finding::warning("scheduling-halted", &[], message));
        halt.into_iter().chain(evictions).chain(grants).chain(pauses).collect()
    }
}

/// Returns a number with its noun, such as "2 regions".
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
