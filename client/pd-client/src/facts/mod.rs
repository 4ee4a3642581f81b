//! The *cluster facts*: the settings on which the safety of all data depends, so that no single process's file may decide them.
//!
//! PD's etcd has one *record* of them, and a *report* from each store of the values with which it runs.
//!
//! ```text
//!  file ── admission ──▶ the process's values ── raise ──▶ record in PD ◀── join ──▶ a copy on each node
//!              ▲                                              │   ▲
//!              └──────────────────────────────────────────────┘   └── `basalt ctl facts set`, which alone can lower
//! ```
//!
//! See docs/cluster-facts.md and docs/reference/formats.md.

mod admission;
mod record;
mod storage;
mod values;

pub use admission::{AbsentKeys, Applicant, FactConflict, Inheritance, Past};
pub use net::AuthorizationMode;
pub use record::{FactsRecord, ServerNames};
pub use storage::MemberFacts;
pub use values::{ClusterFacts, DataFormat, Fact};
