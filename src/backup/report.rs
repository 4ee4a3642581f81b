//! The summary that a finished command prints.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use backup::{Mode, Moment, RestoreSummary, Summary};
use indicatif::HumanBytes;

/// JSON field names are a stable format.
#[derive(serde::Serialize)]
pub(super) struct Report {
    #[serde(skip)]
    verb: &'static str,
    /// `txn`, `raw` or `tables`.
    mode: &'static str,
    backup_ts: u64,
    since_ts: u64,
    log_since_ts: u64,
    keys: u64,
    bytes: u64,
    files: u64,
    file_bytes: u64,
    checksum: String,
    lacks_deleted_ranges: bool,
    seconds: f64,
    #[serde(flatten)]
    ranges: Option<Ranges>,
    #[serde(flatten)]
    replay: Option<Replay>,
}

#[derive(serde::Serialize)]
struct Ranges {
    ranges: u64,
    verified_ranges: u64,
}

#[derive(serde::Serialize)]
struct Replay {
    restored_ts: u64,
    replayed_keys: u64,
    skipped_ranges: Vec<String>,
}

impl Report {
    pub(super) fn new(verb: &'static str, summary: &Summary, elapsed: Duration) -> Report {
        let Summary {
            mode,
            backup_ts,
            since_ts,
            log_since_ts,
            files,
            file_bytes,
            keys,
            bytes,
            checksum,
            lacks_deleted,
        } = *summary;
        let mode = mode.map_or("tables", |mode| if mode == Mode::Txn { "txn" } else { "raw" });
        let (checksum, seconds) = (format!("{checksum:016x}"), elapsed.as_secs_f64());
        Report {
            verb,
            mode,
            backup_ts,
            since_ts,
            log_since_ts,
            keys,
            bytes,
            files,
            file_bytes,
            checksum,
            lacks_deleted_ranges: lacks_deleted,
            seconds,
            ranges: None,
            replay: None,
        }
    }

    pub(super) fn of_restore(summary: &RestoreSummary, elapsed: Duration) -> Report {
        let ranges = Some(Ranges { ranges: summary.ranges, verified_ranges: summary.verified_ranges });
        let skipped_ranges = summary.skipped.iter().map(ToString::to_string).collect();
        let RestoreSummary { restored_ts, replayed_keys, .. } = *summary;
        Report {
            ranges,
            replay: (restored_ts != 0).then_some(Replay { restored_ts, replayed_keys, skipped_ranges }),
            ..Report::new("restored", &summary.files, elapsed)
        }
    }

    pub(super) fn print(&self, as_json: bool) -> Result<()> {
        let text = if as_json { serde_json::to_string(self)? } else { self.text() };
        writeln!(std::io::stdout(), "{text}").context("the command has finished, but failed to print its summary")
    }

    pub(super) fn text(&self) -> String {
        let timestamp = |ts: u64| (ts != 0).then(|| ts.to_string());
        let compared = |ranges: &Ranges| format!("in {} of {} ranges", ranges.verified_ranges, ranges.ranges);
        let rows = [
            ("mode", Some(self.mode.to_owned())),
            ("backup-ts", timestamp(self.backup_ts)),
            ("since-ts", timestamp(self.since_ts)),
            ("log-since", timestamp(self.log_since_ts).filter(|_| self.backup_ts == 0)),
            ("keys", Some(format!("{} ({})", self.keys, HumanBytes(self.bytes)))),
            ("files", Some(format!("{} ({})", self.files, HumanBytes(self.file_bytes)))),
            ("checksum", Some(self.checksum.clone())),
            (
                "lacks",
                self.lacks_deleted_ranges.then(|| "keys of ranges that were deleted while the backup ran".into()),
            ),
            ("compared", self.ranges.as_ref().map(compared)),
            (
                "replayed",
                self.replay
                    .as_ref()
                    .map(|log| format!("{} keys, up to {}", log.replayed_keys, Moment(log.restored_ts))),
            ),
        ];
        let skipped =
            self.replay.iter().flat_map(|log| &log.skipped_ranges).map(|range| ("skipped", Some(range.clone())));
        let lines =
            rows.into_iter().chain(skipped).filter_map(|(name, value)| Some(format!("\n  {name:10} {}", value?)));
        format!("{} in {:.1} s{}", self.verb, self.seconds, lines.collect::<String>())
    }
}
