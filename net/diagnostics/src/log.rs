//! Searches a log file in either of Basalt's formats, text or JSON.

use proto::diagnosticspb::search_log_request::Target;
use proto::diagnosticspb::{LogLevel, LogMessage, SearchLogRequest};
use proto::rpc::Status;
use regex::{RegexSet, RegexSetBuilder};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Take};
use std::ops::RangeInclusive;
use std::path::Path;

/// The bytes searched per batch. This bounds a response, and the time for which a search holds a thread.
const BATCH_BYTES: u64 = 512 << 10;
/// A longer line is cut off.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Bounds of the patterns: their total length, and their size once compiled.
const PATTERN_BYTES_MAX: usize = 16 << 10;
const COMPILED_BYTES_MAX: usize = 4 << 20;

/// A search through the part of a log that existed at its start.
pub(crate) struct Search {
    reader: Take<BufReader<File>>,
    /// Unix milliseconds.
    times: RangeInclusive<i64>,
    /// Empty for all levels. An unknown level selects no message.
    levels: Vec<i32>,
    /// A message must match all of them.
    patterns: RegexSet,
    /// The time and level of the last message, which also apply to lines without their own, such as a backtrace.
    header: Option<(i64, LogLevel)>,
}

impl Search {
    pub(crate) fn open(path: &Path, request: &SearchLogRequest) -> Result<Search, Status> {
        if request.target != i32::from(Target::Normal) {
            return Err(Status::unimplemented("cannot search the slow log: Basalt does not write one"));
        }
        let metadata = path.metadata().map_err(read_error)?;
        if !metadata.is_file() {
            return Err(Status::failed_precondition(
                "cannot search the log: standard error is not a file; redirect it to one, or set --log-file",
            ));
        }
        let mut levels = request.levels.clone();
        levels.sort_unstable();
        levels.dedup();
        Ok(Search {
            reader: BufReader::new(File::open(path).map_err(read_error)?).take(metadata.len()),
            times: request.start_time..=if request.end_time == 0 { i64::MAX } else { request.end_time },
            levels,
            patterns: compile(&request.patterns)?,
            header: None,
        })
    }

    pub(crate) fn is_done(&self) -> bool {
        self.reader.limit() == 0
    }

    /// Searches the next part of the log, which may have no matches.
    pub(crate) fn next_batch(&mut self) -> Result<Vec<LogMessage>, Status> {
        let rest = self.reader.limit().saturating_sub(BATCH_BYTES);
        let (mut messages, mut line) = (Vec::new(), Vec::new());
        while self.reader.limit() > rest {
            self.read_line(&mut line).map_err(read_error)?;
            messages.extend(self.select(String::from_utf8_lossy(&line).trim_end()));
        }
        Ok(messages)
    }

    fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<()> {
        line.clear();
        if (&mut self.reader).take(LINE_BYTES_MAX).read_until(b'\n', line)? == 0 {
            // The file was truncated.
            self.reader.set_limit(0);
        } else if !line.ends_with(b"\n") {
            self.reader.skip_until(b'\n')?;
        }
        Ok(())
    }

    fn select(&mut self, line: &str) -> Option<LogMessage> {
        let parsed = parse_text(line).or_else(|| Some((parse_json(line)?, line)));
        self.header = parsed.map(|(header, _)| header).or(self.header);
        let ((time, level), message) = (self.header?, parsed.map_or(line, |(_, message)| message));
        let is_selected = !message.is_empty()
            && self.times.contains(&time)
            && (self.levels.is_empty() || self.levels.contains(&level.into()))
            && self.patterns.matches(message).matched_all();
        is_selected.then(|| LogMessage { time, level: level.into(), message: message.to_owned() })
    }
}

fn compile(patterns: &[String]) -> Result<RegexSet, Status> {
    if patterns.iter().map(|pattern| pattern.len() + 1).sum::<usize>() > PATTERN_BYTES_MAX {
        return Err(Status::invalid_argument(format!("the search patterns exceed {PATTERN_BYTES_MAX} bytes")));
    }
    let compiled = RegexSetBuilder::new(patterns).size_limit(COMPILED_BYTES_MAX).build();
    compiled.map_err(|error| Status::invalid_argument(format!("invalid search pattern: {error}")))
}

fn read_error(error: io::Error) -> Status {
    Status::internal(format!("failed to read the log: {error}"))
}

/// Parses `2026-01-02T03:04:05.678901Z  INFO target: text`.
fn parse_text(line: &str) -> Option<((i64, LogLevel), &str)> {
    let (time, rest) = line.split_once(' ')?;
    let (level, message) = rest.trim_start().split_once(' ')?;
    Some((parse_header(time, level)?, message))
}

fn parse_json(line: &str) -> Option<(i64, LogLevel)> {
    let object: serde_json::Value = serde_json::from_str(line).ok()?;
    parse_header(object["timestamp"].as_str()?, object["level"].as_str()?)
}

fn parse_header(time: &str, level: &str) -> Option<(i64, LogLevel)> {
    let level = match level {
        "TRACE" => LogLevel::Trace,
        "DEBUG" => LogLevel::Debug,
        "INFO" => LogLevel::Info,
        "WARN" => LogLevel::Warn,
        "ERROR" => LogLevel::Error,
        _ => return None,
    };
    Some((time.parse::<jiff::Timestamp>().ok()?.as_millisecond(), level))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::rpc::Code;

    const LOG: &str = "no header yet\n\
        1970-01-01T00:00:01.000900Z  INFO pd: became the leader\n\
        1970-01-01T00:00:02.000000Z ERROR shard: the leader panicked\n\
        at main.rs\n\n\
        {\"timestamp\":\"1970-01-01T00:00:03Z\",\"level\":\"WARN\",\"fields\":{\"message\":\"disk full\"}}";

    fn search(log: &str, request: &SearchLogRequest) -> Result<Vec<LogMessage>, Status> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, log).expect("written");
        let (mut search, mut messages) = (Search::open(file.path(), request)?, Vec::new());
        while !search.is_done() {
            messages.extend(search.next_batch()?);
        }
        Ok(messages)
    }

    fn matching(patterns: &[&str]) -> SearchLogRequest {
        SearchLogRequest { patterns: patterns.iter().map(|text| (*text).into()).collect(), ..Default::default() }
    }

    #[test]
    fn messages_are_selected_by_time_level_and_all_patterns() {
        for (request, times) in [
            (matching(&[]), vec![1000, 2000, 2000, 3000]),
            (matching(&["leader"]), vec![1000, 2000]),
            (matching(&["leader", "^pd"]), vec![1000]),
            (SearchLogRequest { start_time: 1001, end_time: 2000, ..matching(&[]) }, vec![2000, 2000]),
            (SearchLogRequest { levels: vec![LogLevel::Warn.into()], ..matching(&["disk"]) }, vec![3000]),
            (SearchLogRequest { levels: vec![99], ..matching(&[]) }, vec![]),
        ] {
            let found = search(LOG, &request).expect("searched");
            assert_eq!(found.iter().map(|message| message.time).collect::<Vec<_>>(), times, "{request:?}");
        }
    }

    #[test]
    fn long_lines_are_cut_and_batches_lose_none() {
        let log = format!("1970-01-01T00:00:01Z INFO {}\n", "é".repeat(50_000)).repeat(20);
        let found = search(&log, &matching(&[])).expect("searched");
        assert_eq!(found.len(), 20);
        assert!(found.iter().all(|found| found.message.len() < LINE_BYTES_MAX as usize));
    }

    #[test]
    fn a_search_ends_when_the_file_is_truncated() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, LOG).expect("written");
        let mut search = Search::open(file.path(), &matching(&[])).expect("opened");
        std::fs::write(&file, "").expect("truncated");
        assert_eq!((search.next_batch(), search.is_done()), (Ok(Vec::new()), true));
    }

    #[test]
    fn impossible_searches_are_refused() {
        for (request, code) in [
            (matching(&["("]), Code::InvalidArgument),
            (matching(&[&"a".repeat(PATTERN_BYTES_MAX)]), Code::InvalidArgument),
            (SearchLogRequest { target: Target::Slow.into(), ..matching(&[]) }, Code::Unimplemented),
        ] {
            assert_eq!(search(LOG, &request).expect_err("refused").code, code);
        }
        let not_a_file = Search::open(Path::new("/dev/null"), &matching(&[]));
        assert_eq!(not_a_file.err().map(|status| status.code), Some(Code::FailedPrecondition));
    }
}
