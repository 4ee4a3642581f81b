//! A transactional workload over TiKV's protocol, and its checks.
//!
//! ```text
//!  workload ─▶ coordinator ─▶ commit     one transaction with random options
//!                  └────┬───────┘
//!            requests, lock_resolver     RPCs with duplicates; other transactions' locks
//!  gc, delete_range                      safe point advances and range deletes during the run
//!  table                                 one owner's range under imports, flashbacks, restores and drops
//!  queue                                 range deletes among writes, for feeds and restores to a moment
//!  bank                                  transfers with receipts, on every cluster of a mirror
//!  scratch                               imports, flashbacks, restores and range deletes by the bank's clients
//!  careless                              future timestamps and long split keys
//!  broken_rules, tenant                  careless requests against a tenant's own commits
//!  scenarios, max_ts                     scripted scenarios for injected bugs
//!  history ─▶ checks ─▶ `checkers`       the final verdict
//! ```
//!
//! The coordinator is the client that runs a transaction. It may never learn the outcome. At the end of a run every
//! transaction is resolved at its primary, so each read has exactly one correct result.

mod bank;
pub(super) mod broken_rules;
pub(super) mod careless;
mod checks;
mod commit;
mod coordinator;
mod delete_range;
mod force_lock_scenario;
mod gc;
mod history;
mod lock_resolver;
mod max_ts;
pub(super) mod queue;
mod requests;
mod run;
mod sample;
mod scenarios;
mod scratch;
mod table;
mod tenant;
mod workload;

pub(super) use bank::{Bank, Teller};
pub use force_lock_scenario::{AfterGrant, Granted};
pub(super) use gc::{GcDriver, gc_life_time};
pub(super) use run::{CLIENTS, FOREIGN_KEYSPACES, TxnRun, TxnStats};
pub(super) use sample::{Pairs, Sample};
pub(super) use table::{TABLES, draw_table_key};
pub(super) use tenant::Tenant;
