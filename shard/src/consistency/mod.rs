//! Comparison of the replicas' stored data, through the methods of `basalt.Replica`:
//!
//! ```text
//!  Open on all ─┬─ equal indexes ───────────────────────┬▶ Hash on all, until done ─▶ Close on all
//!               └▶ Barrier on the leader ─▶ Open on all ┘
//! ```

pub(crate) mod inspect;
pub mod session;
pub mod verdicts;
