//! A storage node: start-up, the coordinator on core 0 and the status port.
//!
//! Create a [`Node`] from a [`NodeConfig`], then call [`run_core`] on each core.
//!
//! | module | purpose |
//! |---|---|
//! | `node`, `config`, `error` | the node handle, its settings and its start-up errors |
//! | `ident` | the store's identity in `node.json` |
//! | `core_main` | the main task of each core: opens, ticks and closes its shards |
//! | `dispatch` | reads a core's mailbox and dispatches the messages |
//! | `coordinator` | node-wide state on core 0: start-up, the region map, merges, uninitialized peers, unsafe recovery |
//! | `pd` | heartbeats, PD's responses, store addresses, the resolved timestamp |
//! | `gc` | follows the GC safe point, and advances it in clusters without TiDB |
//! | `balance` | migrates regions between the node's shards |
//! | `compare` | compares replicas in the background, and rebuilds one that differs |
//! | `deadlock` | the distributed deadlock detector |
//! | `disk_monitor` | watches free disk space |
//! | `status` | the HTTP status port and `/metrics` |
//! | `shutdown` | leader eviction and connection draining |
//! | `log_repair` | offline inspection and repair of corrupt Raft logs |
//! | `survey` | what a store knows that the recovery of PD needs |

mod balance;
mod compare;
mod config;
mod coordinator;
mod core_main;
mod deadlock;
mod disk_monitor;
mod dispatch;
mod error;
mod gc;
mod ident;
mod log_repair;
mod node;
mod pd;
mod reserve_files;
mod shutdown;
mod status;
mod survey;

pub use balance::{BalanceConfig, BalancePolicy, MigrationPlan, RegionLoad};
pub use compare::{CompareError, Comparer, RebuildError, Rebuilt, differences_found};
pub use config::{ConfigSource, DEFAULT_MAILBOX_CAPACITY, MemoryBudget, NodeConfig};
pub use core_main::run_core;
pub use disk_monitor::DiskConfig;
pub use error::NodeError;
pub use ident::{IdentError, NodeIdent};
pub use log_repair::check_node_logs;
pub use node::{EngineSource, Node, NodeReady, shard_dir};
pub use status::{StatusReport, metric_families};
pub use survey::StoreSurvey;
