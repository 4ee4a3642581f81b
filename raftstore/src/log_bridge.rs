//! Forwards the slog records of raft-rs to `tracing`.

use slog::{Drain, KV, Key, Level, Never, OwnedKVList, Record, Serializer};
use std::fmt::{Arguments, Write};

/// Returns a logger that emits `tracing` events with target `raft`.
///
/// Info and debug records are lowered by one level, because raft-rs logs about ten lines per election and region.
pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(Bridge, slog::o!())
}

struct Bridge;

impl Drain for Bridge {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let line = || format_record(record, values);
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{}", line()),
            Level::Warning => tracing::warn!(target: "raft", "{}", line()),
            Level::Info => tracing::debug!(target: "raft", "{}", line()),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{}", line()),
        }
        Ok(())
    }
}

/// Formats the message and its key-value pairs as one line. Called only if the event is enabled.
fn format_record(record: &Record<'_>, values: &OwnedKVList) -> String {
    let mut line = Line(record.msg().to_string());
    // Writing into a String does not fail.
    let _ = record.kv().serialize(record, &mut line);
    let _ = values.serialize(record, &mut line);
    line.0
}

struct Line(String);

impl Serializer for Line {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        write!(self.0, " {key}={value}")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    struct Capture(Arc<Mutex<String>>);

    impl Drain for Capture {
        type Ok = ();
        type Err = Never;

        fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
            *self.0.lock().expect("one thread") = format_record(record, values);
            Ok(())
        }
    }

    #[test]
    fn a_record_becomes_one_line_with_its_pairs() {
        let captured = Arc::new(Mutex::new(String::new()));
        let logger = slog::Logger::root(Capture(captured.clone()), slog::o!("raft_id" => 7));
        slog::warn!(logger, "stepped down from {}", "lead"; "term" => 9);
        assert_eq!(*captured.lock().expect("one thread"), "stepped down from lead term=9 raft_id=7");
    }
}
