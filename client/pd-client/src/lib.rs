//! The PD client: leader discovery (`members`), retries (`client`), unary RPCs (`rpc`, `etcd`, `tools`), batched
//! timestamps (`tso`), the region heartbeat stream (`heartbeat`) and the record of PD's counters (`watermarks`).
//!
//! A client is bound to one core. Every call is safe to retry: at worst, a lost response wastes an id.

mod clearance;
mod client;
mod conditions;
mod cores;
mod differences;
mod error;
mod etcd;
mod facts;
mod gc_hold;
mod gc_keys;
mod heartbeat;
mod log_task;
mod members;
mod mirror;
mod notices;
mod resource_groups;
mod rpc;
pub mod tikv_stores;
mod tools;
mod tso;
mod upgrade;
mod watermarks;

pub use clearance::{Clearance, GcPoints, Obstacle};
pub use client::PdClient;
pub use conditions::Conditions;
pub use differences::{Difference, ReplicaHash};
pub use error::PdClientError;
pub use facts::{
    AbsentKeys, Applicant, AuthorizationMode, ClusterFacts, DataFormat, Fact, FactConflict, FactsRecord, Inheritance,
    MemberFacts, Past, ServerNames,
};
pub use gc_hold::{GcHold, GcPassed, GcScopes};
pub use gc_keys::{GcKey, GcKeyKind};
pub use heartbeat::PdEvent;
pub use log_task::{LogReport, LogTask};
pub use members::PdOptions;
pub use mirror::{
    ForeignCommits, MirrorDoubt, MirrorGap, MirrorHole, MirrorPeer, MirrorRecord, MirrorRole, StoredRange,
};
pub use notices::Notice;
pub use proto::Watermarks;
pub use rpc::StoreStart;
pub use upgrade::UpgradeDecision;
