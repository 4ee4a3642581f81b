//! Online unsafe recovery: rebuilds the regions that failed stores have left without a quorum. It does no I/O.
//!
//! A [`Task`] runs in rounds. In each, every surviving store executes a plan and reports its peers, and the planner
//! derives the next plans from those reports alone. A recovery that was interrupted can therefore simply start again.

mod output;
mod planner;
#[cfg(test)]
mod planner_tests;
mod task;

pub use output::{FAILED, FINISHED, StageOutput};
pub use raftstore::membership::has_quorum;
pub use task::Task;
