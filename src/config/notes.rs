//! What loading a configuration has found besides errors. It is reported once the log is open.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

/// The remarks on a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// TiKV's or PD's keys that were set but have no effect.
    pub(crate) ignored: Vec<String>,
    /// Settings that work differently than the file says.
    pub(crate) warnings: Vec<String>,
    /// Misspelt keys and malformed values that were skipped. They stop a first start, but not a restart: a process that
    /// has run with this file must be able to return.
    pub(crate) mistakes: Vec<String>,
    /// The keys of a node that a file, a variable or a flag sets.
    pub(crate) given: BTreeSet<String>,
}

impl Notes {
    /// Fails with all mistakes, if there are any.
    pub fn refuse_mistakes(&self) -> Result<()> {
        ensure!(self.mistakes.is_empty(), "{}", self.mistakes.join("\n"));
        Ok(())
    }

    /// Returns one warning per remark, and one for all ignored keys.
    pub fn messages(&self) -> Vec<String> {
        let skipped = self.mistakes.iter().map(|mistake| format!("skipping a faulty setting: {mistake}"));
        let ignored = (!self.ignored.is_empty())
            .then(|| format!("ignoring TiKV configuration keys that Basalt does not use: {}", self.ignored.join(" ")));
        skipped.chain(self.warnings.iter().cloned()).chain(ignored).collect()
    }
}
