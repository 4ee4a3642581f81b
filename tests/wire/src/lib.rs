//! Harness for black-box tests against real `basalt` processes, which must be built first. The tests use only the
//! network and the operating system, so a change to the server does not recompile them.
//!
//! [`process`] starts a single-node cluster, [`cluster`] a multi-node cluster, and [`pd_cluster`] a group of PD
//! members. The tests in `tests/it` share [`probe`], [`rolling_restart`] and [`disk_faults`] with the benchmarks in
//! `examples/measure`.
//!
//! `BASALT_TLS=1` runs a suite over mutual TLS (see [`certificates`]). `BASALT_KEEP_LOGS=DIR` copies the logs of each
//! multi-node cluster to `DIR` when the cluster is dropped.

mod authority;
pub mod certificates;
pub mod cluster;
pub mod disk_faults;
pub mod http;
pub mod json_shape;
pub mod leader_kills;
pub mod netns;
pub mod pd_cluster;
pub mod probe;
pub mod process;
pub mod rolling_restart;
pub mod small_disk;
pub mod steal_time;
pub mod stock_pd;
