//! Percolator transactions over a read view: encodings, reads at a timestamp, and the commands.
//!
//! ```text
//!                       ┌────────── commit ──▶ write: commit_ts ─▶ start_ts, value
//!  prewrite ──▶ lock ───┤
//!     ▲                 └── rollback ────────▶ write: start_ts ─▶ rolled back
//!  pessimistic lock
//! ```
//!
//! The primary key decides a transaction's outcome: a commit record on it means committed, and a rollback record means
//! rolled back. The design is Percolator (OSDI 2010) with TiKV's extensions.

mod codec;
pub mod command;
mod deadlock;
mod error;
mod gc;
pub mod key;
mod lock;
mod lock_scan;
mod lock_table;
mod lock_wait_queue;
mod long_values;
mod pairs;
mod peeked;
mod pessimistic_locks;
mod plan;
mod range_scan;
mod read;
mod reader;
mod rollback;
mod scan;
mod shared_locks;
mod span;
mod status_cache;
mod version_steps;
mod write;

pub use base::TimeStamp;
pub use codec::{LastChange, SHORT_VALUE_BYTES_MAX};
pub use deadlock::{Wait, WaitGraph, key_hash};
pub use error::{Conflict, FailedAssertion, TxnError};
pub use gc::{GcClassifier, GcDecision, Sweep, SweepStats};
pub use lock::{Lock, LockKind};
pub use lock_scan::{LockFilter, LockScan};
pub use lock_table::MemoryLocks;
pub use lock_wait_queue::{HolderChange, LockWaitQueues, QueueFull, WAKE_UP_DELAY, Waiter, WaiterId, WakeUp};
pub use pairs::Pairs;
pub use pessimistic_locks::{LocksByKey, PessimisticLocks, to_modifies};
pub use plan::{Plan, Planned, Released};
pub use range_scan::{RangeScan, ScanRange};
pub use read::{Found, Isolation, ReadOptions, find, get};
pub use reader::{BYTES_PER_STEP, Reader, RecordBound, Stats, TxnRecord, Versions};
pub use scan::{Scan, ScanRequest};
pub use shared_locks::{KeyLocks, SharedLocks, holder_infos, lock_infos};
pub use status_cache::{TxnState, TxnStatusCache};
pub use write::{WriteKind, WriteRecord};

pub(crate) use long_values::LongValues;
pub(crate) use reader::STEPS_BEFORE_SEEK;
pub(crate) use span::{Sink, Span, SpanLimit};
pub(crate) use write::plain_put;
