//! Transactions of clients in the simulator, over the protocol's own messages, and what must hold of them.
//!
//! ```text
//!  workload ─▶ coordinator ─▶ commit        one transaction, by ways that are drawn
//!                  └────┬───────┘
//!              requests, resolve            to the leader of a region; what to do about others' locks
//!  collect                              garbage, up to a safe point
//!  ranges                               that are removed as a whole, past all transactions
//!  stories, max_ts                      a few requests each, that show a mistake
//!  history ─▶ judge ─▶ `checkers`           pure
//! ```
//!
//! A transaction's fate may be unknown to its client. In the end all are settled, at their primaries, so that each read of the
//! run has one right answer.

mod checks;
mod commit;
mod coordinator;
mod delete_range;
mod gc;
mod history;
mod lock_resolver;
mod max_ts;
mod requests;
mod run;
mod scenarios;
mod workload;

pub(super) use gc::{BEHIND, RaisedBy};
pub(super) use run::{CLIENTS, TxnRun, TxnSums};
