//! Writes the results of `basalt ctl` to standard output, and notes to standard error.

use std::cell::Cell;
use std::io::{ErrorKind, Write as _};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::escape;

/// The output of one command. It never passes a control character other than a line feed or a tab to the terminal.
///
/// Once the reader has closed the pipe, output is discarded. The command's exit code still tells its outcome.
#[derive(Debug, Default)]
pub(super) struct Console {
    /// Whether results are JSON.
    pub(super) is_json: bool,
    /// Whether keys and values are hexadecimal.
    pub(super) is_hex: bool,
    is_closed: Cell<bool>,
}

impl Console {
    pub(super) fn new(is_json: bool, is_hex: bool) -> Console {
        Console { is_json, is_hex, is_closed: Cell::new(false) }
    }

    /// Returns whether the reader has closed the pipe, so that a command that only prints can stop.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Prints `text` regardless of the output format.
    pub(super) fn print(&self, text: &str) -> Result<()> {
        let mut stdout = std::io::stdout().lock();
        match stdout.write_all(escape::lines(text).as_bytes()).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                self.is_closed.set(true);
                Ok(())
            }
            outcome => outcome.context("failed to write to standard output"),
        }
    }

    /// Prints a part of a result as soon as it is known. With `--json`, only the whole result is printed.
    pub(super) fn progress(&self, text: &str) -> Result<()> {
        if self.is_json { Ok(()) } else { self.print(text) }
    }

    /// Prints a command's result: `json` with `--json`, otherwise `text`.
    pub(super) fn result(&self, json: &Value, text: &str) -> Result<()> {
        if self.is_json { self.print(&(escape::json(json) + "\n")) } else { self.print(text) }
    }

    /// Formats a key.
    pub(super) fn key(&self, key: &[u8]) -> String {
        if self.is_hex { hex::encode(key) } else { escape::key(key) }
    }

    /// Formats a value for text output.
    pub(super) fn value(&self, value: &[u8]) -> String {
        if self.is_hex { hex::encode(value) } else { escape::value(value) }
    }
}

/// Prints a remark on standard error.
pub(super) fn note(text: &str) {
    // There is nowhere to report a failure.
    drop(writeln!(std::io::stderr(), "basalt: {}", escape::lines(text)));
}
