//! The process's log, which goes to standard error.

use anyhow::{Context as _, Result};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, filter::LevelFilter, reload};

/// Capacity of the log queue. Further lines are dropped while it is full.
const LOG_LINES_MAX: usize = 16_384;

/// A handle to the log's filter.
#[derive(Debug)]
pub struct LogFilter(reload::Handle<EnvFilter, Registry>);

impl LogFilter {
    /// Creates a filter layer and its handle.
    pub(crate) fn new(filter: EnvFilter) -> (reload::Layer<EnvFilter, Registry>, LogFilter) {
        let (layer, handle) = reload::Layer::new(filter);
        (layer, LogFilter(handle))
    }

    /// Returns the filter in the syntax of `BASALT_LOG`.
    pub(crate) fn current(&self) -> String {
        self.0.with_current(ToString::to_string).unwrap_or_default()
    }

    /// Replaces the filter by one level for all modules.
    pub(crate) fn set(&self, level: LevelFilter) -> Result<()> {
        self.0.reload(EnvFilter::default().add_directive(level.into())).context("failed to change the log level")
    }
}

/// Starts logging. `BASALT_LOG` sets the filter (default `info`), and `BASALT_LOG_FORMAT=json` selects JSON.
///
/// If `is_queued`, a dedicated thread writes the lines, and lives as long as the returned guard.
pub fn init(is_queued: bool) -> (LogFilter, Option<WorkerGuard>) {
    let (writer, guard) = if is_queued {
        let queue = NonBlockingBuilder::default().buffered_lines_limit(LOG_LINES_MAX).thread_name("log");
        let (writer, guard) = queue.finish(std::io::stderr());
        (BoxMakeWriter::new(writer), Some(guard))
    } else {
        (BoxMakeWriter::new(std::io::stderr), None)
    };
    let (filter, handle) =
        LogFilter::new(EnvFilter::try_from_env("BASALT_LOG").unwrap_or_else(|_| EnvFilter::new("info")));
    // Ignore write errors, such as a closed pipe: the subscriber would report them on standard error and panic.
    let output = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    let is_json = std::env::var("BASALT_LOG_FORMAT").is_ok_and(|format| format == "json");
    let output = if is_json { output.json().boxed() } else { output.with_ansi(false).boxed() };
    Registry::default().with(filter).with(output).init();
    (handle, guard)
}
