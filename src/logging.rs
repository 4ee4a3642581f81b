//! The process's log, which goes to standard error or to a file.

mod file;
mod redaction;

use std::io::Write;

use anyhow::{Context as _, Result};
use base::redact;
use serde::{Deserialize, Serialize};
use tracing::Subscriber;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry, filter::LevelFilter, reload};

pub(crate) use file::LogFile;

/// Capacity of the log queue. Further lines are dropped while it is full.
const LOG_LINES_MAX: usize = 16_384;

/// Values of `log.level`, with TiKV's and PD's other names for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it all")]
pub enum LogLevel {
    Trace,
    Debug,
    Info,
    #[serde(alias = "warning")]
    Warn,
    #[serde(alias = "critical", alias = "fatal")]
    Error,
}

impl LogLevel {
    fn filter(self) -> EnvFilter {
        let level = match self {
            LogLevel::Trace => LevelFilter::TRACE,
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error => LevelFilter::ERROR,
        };
        let filter = EnvFilter::default().add_directive(level.into());
        // No level silences the audit log.
        if level < LevelFilter::INFO { filter.add_directive(audit_directive()) } else { filter }
    }
}

/// Values of `log.format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[serde(alias = "console")]
    Text,
    /// One JSON object per line.
    Json,
}

/// The settings of a server's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    pub(crate) level: LogLevel,
    pub(crate) format: LogFormat,
    /// Without a file, the log goes to standard error.
    pub(crate) file: Option<LogFile>,
    pub(crate) redaction: redact::Mode,
    /// Whether `level` comes from a flag, and so overrides `BASALT_LOG`.
    pub(crate) is_level_from_flag: bool,
    /// Ends each line of text on standard error, where several processes share that.
    pub(crate) process: Option<String>,
}

/// A handle to the log's filter.
#[derive(Clone, Debug)]
pub struct LogFilter(reload::Handle<EnvFilter, Registry>);

impl LogFilter {
    /// Creates a filter layer and its handle.
    pub(crate) fn new(filter: EnvFilter) -> (reload::Layer<EnvFilter, Registry>, LogFilter) {
        let (layer, handle) = reload::Layer::new(filter);
        (layer, LogFilter(handle))
    }

    /// Returns the filter in the syntax of `BASALT_LOG`.
    pub(crate) fn current(&self) -> String {
        let filter = self.0.with_current(ToString::to_string).unwrap_or_default();
        filter.replace(&format!("{},", audit_directive()), "")
    }

    /// Replaces the filter by one level for all modules.
    pub(crate) fn set(&self, level: LogLevel) -> Result<()> {
        self.0.reload(level.filter()).context("failed to change the log level")
    }
}

/// Returns whether `BASALT_LOG_FORMAT` selects JSON.
pub(crate) fn is_json_requested() -> bool {
    std::env::var("BASALT_LOG_FORMAT").is_ok_and(|format| format == "json")
}

/// Starts the log of a command without a configuration. `BASALT_LOG` sets the filter, which defaults to `info`.
pub fn init() {
    // A tool may block, for example on a pager, so the executor's warning about that would be noise.
    let default = |_| EnvFilter::new("info,executor::runtime::watchdog=error");
    let filter = EnvFilter::try_from_env("BASALT_LOG").unwrap_or_else(default);
    install(BoxMakeWriter::new(std::io::stderr), filter, is_json_requested());
}

/// Starts the log of a server and runs it. Its error also goes to the log file, and queued lines are flushed at the end.
pub(crate) fn run_logged(settings: &LogSettings, server: impl FnOnce(LogFilter) -> Result<()>) -> Result<()> {
    redact::set_mode(settings.redaction);
    if redact::is_enabled() {
        redaction::hook_panics(settings.redaction);
    }
    let (writer, _guard) = match &settings.file {
        Some(file) => {
            diagnostics::set_log_file(&file.path);
            queued(file.open()?)
        }
        None => match settings.process.as_ref().filter(|_| settings.format == LogFormat::Text) {
            Some(name) => queued(SharedStderr { line_end: format!(" process={name}\n") }),
            None => queued(std::io::stderr()),
        },
    };
    let filter = if settings.is_level_from_flag { settings.level.filter() } else { filter_or(settings.level) };
    server(install(writer, filter, settings.format == LogFormat::Json)).inspect_err(|error| {
        if settings.file.is_some() {
            tracing::error!(reason = crate::error_chain(error), "exiting");
        }
    })
}

fn audit_directive() -> tracing_subscriber::filter::Directive {
    format!("{}=info", net::AUDIT_TARGET).parse().expect("a target and a level")
}

fn filter_or(level: LogLevel) -> EnvFilter {
    EnvFilter::try_from_env("BASALT_LOG").unwrap_or_else(|_| level.filter())
}

/// Returns a writer whose lines a dedicated thread writes to `output`, for as long as the guard lives. A core thus waits
/// neither for another core, nor for a hung disk.
fn queued(output: impl Write + Send + 'static) -> (BoxMakeWriter, WorkerGuard) {
    let (writer, guard) =
        NonBlockingBuilder::default().buffered_lines_limit(LOG_LINES_MAX).thread_name("log").finish(output);
    (BoxMakeWriter::new(writer), guard)
}

struct SharedStderr {
    line_end: String,
}

impl Write for SharedStderr {
    /// The queue passes one whole line at a time.
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        std::io::stderr().write_all(&[line.trim_ascii_end(), self.line_end.as_bytes()].concat()).map(|()| line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn install(writer: BoxMakeWriter, filter: EnvFilter, is_json: bool) -> LogFilter {
    let (filter, handle) = LogFilter::new(filter);
    Registry::default().with(filter).with(output(writer, is_json, redact::mode())).init();
    handle
}

fn output<S>(writer: BoxMakeWriter, is_json: bool, mode: redact::Mode) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    // Ignore write errors, such as a closed pipe: the subscriber would report them on standard error and panic.
    let output = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false).with_ansi(false);
    match (is_json, mode) {
        (false, redact::Mode::Off) => output.boxed(),
        (false, _) => output.fmt_fields(redaction::TextFields(mode)).boxed(),
        (true, redact::Mode::Off) => output.json().boxed(),
        (true, _) => output.json().map_event_format(|format| redaction::JsonEvents(mode, format)).boxed(),
    }
}
