//! Scripted tests of a region's replicas. One simulated machine hosts several stores, without PD or a coordinator.

mod harness;
mod membership;
mod merge;
mod repair;
mod replay;
