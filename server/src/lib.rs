//! A storage node: start-up, the coordinator on core 0 and the status port.
//!
//! Create a [`Node`] from a [`NodeConfig`], then call [`run_core`] on each core.
//!
//! | module | purpose |
//! |---|---|
//! | `config`, `error`, `node` | the node's settings, its start-up errors, and the handle that all cores share |
//! | `ident` | the store's identity in `node.json` |
//! | `log_place`, `log_dir` | finds, checks and moves Raft logs that are outside the data directory |
//! | `inventory`, `posted_marks` | check that no shard is missing or outdated |
//! | `upgrade` | raises the level of the data directory and of the version gate |
//! | `encryption` | loads the data keys, and reports how much is still plain text |
//! | `coordinator` | node-wide state on core 0: the region map, merges, the balancer, the deadlock detector |
//! | `disk_monitor` | watches free disk space |
//! | `readiness` | decides when a restarted node has caught up |
//! | `lost_entries` | keeps a node that has lost acknowledged entries from voting, until it has them back |
//! | `pd` | heartbeats, watermarks, the resolved timestamp |
//! | `gc` | follows the GC safe point, and advances it in clusters without TiDB |
//! | `compare` | compares replicas in the background, and rebuilds one that differs |
//! | `unsafe_recovery`, `log_repair`, `survey` | recovery from a lost quorum, a corrupt Raft log, or a lost PD |
//! | `log_backup` | runs the log backup task: flushes, checkpoints, gaps |
//! | `lock_resolver` | resolves locks for users who may only read them |
//! | `settings` | changes the settings at run time |
//! | `status` | the HTTP status port and `/metrics` |
//! | `control`, `dispatch` | the messages to the coordinator, and those in a core's mailbox |
//! | `shutdown`, `startup` | leader eviction and connection draining; the coordinator's main task |
//! | `core_main` | the main task of each core: opens, ticks and closes its shards |

mod compare;
mod config;
mod control;
mod coordinator;
mod core_main;
mod disk_monitor;
mod dispatch;
mod drain;
mod encryption;
mod error;
mod gc;
mod ident;
mod inventory;
mod lock_resolver;
mod lock_search;
mod log_backup;
mod log_dir;
mod log_place;
mod log_repair;
mod lost_entries;
mod mirror;
mod node;
mod pd;
mod posted_marks;
mod readiness;
mod reserve_files;
mod settings;
mod shutdown;
mod startup;
mod state_file;
mod status;
mod survey;
mod unsafe_recovery;
mod upgrade;

pub use compare::{CompareError, Compared, Comparer, PreferError, RebuildError, Rebuilt, differences_found};
pub use config::{
    BalanceConfig, ConfigChange, ConfigSource, DEFAULT_MAILBOX_CAPACITY, DiskConfig, EngineSettings, LogDirConfig,
    MemoryBudget, NodeConfig, NodeSettings, OVERRIDES_FILE, shard_dir,
};
pub use coordinator::balance::{BalancePolicy, FailedMigration, MigrationPlan, RegionLoad};
pub use core_main::run_core;
pub use encryption::{EncryptionReport, KeyReport, has_user_data, may_be_encrypted};
pub use error::{IdentError, LogDirError, NodeError};
pub use gc::lock_scan::{ScanFailure, scan_locks};
pub use ident::NodeIdent;
pub use log_dir::move_node_logs;
pub use log_repair::check_node_logs;
pub use lost_entries::has_quorum_without;
pub use node::{EngineSource, Node, NodeReady};
pub use service::{BackupConfig, CdcConfig, LogBackupConfig, MeteringConfig, ServiceConfig};
pub use status::{StatusReport, metric_families};
pub use survey::StoreSurvey;
