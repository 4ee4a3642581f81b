//! `copy`: copies and compares the raw keys of API V1, which have no versions and no feed. Their writers must be stopped.
//!
//! ```text
//!   checks ─▶ mark the empty target ─▶ write what it lacks ─▶ compare ─▶ remove the mark
//! ```
//!
//! The *mark* is a key in the target's PD that names the source. Only a marked target may have data, so a repetition cannot
//! touch a cluster that clients have begun to use after a finished copy. Both sides get the requests of an ordinary client.

mod checks;
mod pass;
mod raw;

use backup::Progress;
use bytes::Bytes;

use crate::{Command, Options, Side};
use pass::{Action, Pass};

/// What [`copy`] may change in the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyMode {
    /// It adds the missing keys, and fails on one that the source lacks or has otherwise.
    Add,
    /// It also replaces and deletes keys of an unfinished copy.
    Repair,
    /// Nothing.
    Compare,
}

/// How a raw key differs on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum RawMismatch {
    /// Only the source has it.
    #[display("missing")]
    Missing,
    /// Only the target has it.
    #[display("extra")]
    Extra,
    /// The values differ.
    #[display("different")]
    Value,
    /// The values expire at different times.
    #[display("ttl")]
    Ttl,
}

/// A raw key that differs.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct RawDifference {
    pub cf: &'static str,
    pub key: Bytes,
    pub kind: RawMismatch,
}

/// The result of a copy.
#[derive(Clone, Debug, Default)]
pub struct Copied {
    /// The keys that it has written to the target.
    pub written: u64,
    /// The keys that it has deleted there.
    pub deleted: u64,
    /// The source's keys, as the comparison has found them.
    pub keys: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The keys that differ.
    pub differing: u64,
    /// Some of them.
    pub examples: Vec<RawDifference>,
}

/// Copies the source to the target, and compares them. The copy is finished if no key differs.
pub fn copy<'a>(
    sides: [&'a Side; 2],
    (options, mode): (&'a Options, CopyMode),
    progress: &'a dyn Progress,
) -> Command<'a, Copied> {
    Box::pin(async move {
        let (mut pass, mut result) = (Pass::new(sides, options, progress), Copied::default());
        Box::pin(checks::check_clusters(sides)).await?;
        if mode != CopyMode::Compare {
            pass.resolving_store = Box::pin(checks::check_target(sides[1])).await?;
        }
        Box::pin(checks::check_source(&pass)).await?;
        if mode != CopyMode::Compare {
            let action = match Box::pin(checks::mark(&pass)).await? {
                true => Action::Fill,
                false if mode == CopyMode::Repair => Action::Repair,
                false => Action::Resume,
            };
            result = Box::pin(pass.run(action)).await?;
        }
        let compared = Box::pin(pass.run(Action::Compare)).await?;
        if mode != CopyMode::Compare && compared.differing == 0 {
            checks::remove_mark(sides[1]).await?;
        }
        Ok(Copied { written: result.written, deleted: result.deleted, ..compared })
    })
}
