//! Passes everything that the process logs through [`base::redact`]: each field of each event and span, and panics.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{self, Debug};
use std::io::Write as _;

use base::redact::{self, Mode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::field::{MakeVisitor, VisitFmt, VisitOutput};
use tracing_subscriber::fmt::format::{DefaultVisitor, Format, Json, JsonFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent};
use tracing_subscriber::registry::LookupSpan;

/// Formats the fields of the text format.
pub(super) struct TextFields(pub(super) Mode);

pub(super) struct TextVisitor<'a>(Mode, DefaultVisitor<'a>);

impl<'a> MakeVisitor<Writer<'a>> for TextFields {
    type Visitor = TextVisitor<'a>;

    fn make_visitor(&self, writer: Writer<'a>) -> TextVisitor<'a> {
        TextVisitor(self.0, DefaultVisitor::new(writer, true))
    }
}

impl Visit for TextVisitor<'_> {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.1.record_u64(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.1.record_i64(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.1.record_str(field, &redact::field(self.0, field.name(), value));
    }

    fn record_bytes(&mut self, field: &Field, value: &[u8]) {
        self.1.record_debug(field, &format_args!("{}", redact::data(self.0, value)));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.1.record_debug(field, &format_args!("{}", redact::field(self.0, field.name(), &format!("{value:?}"))));
    }
}

impl VisitOutput<fmt::Result> for TextVisitor<'_> {
    fn finish(self) -> fmt::Result {
        self.1.finish()
    }
}

impl VisitFmt for TextVisitor<'_> {
    fn writer(&mut self) -> &mut dyn fmt::Write {
        self.1.writer()
    }
}

/// Formats the events of the JSON format, which ignores a formatter of fields.
pub(super) struct JsonEvents(pub(super) Mode, pub(super) Format<Json>);

/// Keeps the order of a line's first members.
#[derive(Serialize, Deserialize)]
struct Line {
    timestamp: String,
    level: String,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for JsonEvents {
    fn format_event(&self, cx: &FmtContext<'_, S, JsonFields>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        self.1.format_event(cx, Writer::new(&mut text), event)?;
        let mut line: Line = serde_json::from_str(&text).map_err(|_| fmt::Error)?;
        line.rest.iter_mut().for_each(|(name, value)| hide(self.0, name, value));
        writeln!(out, "{}", serde_json::to_string(&line).map_err(|_| fmt::Error)?)
    }
}

fn hide(mode: Mode, name: &str, value: &mut Value) {
    match value {
        Value::String(text) => *text = redact::field(mode, name, text),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| hide(mode, name, value)),
        Value::Array(spans) if name == "spans" => spans.iter_mut().for_each(|span| hide(mode, name, span)),
        // A field of bytes.
        Value::Array(_) => *value = redact::field(mode, name, &value.to_string()).into(),
        _ => {}
    }
}

/// Replaces the standard hook, which prints a panic's message as it is.
pub(super) fn hook_panics(mode: Mode) {
    std::panic::set_hook(Box::new(move |panic| {
        let (mut text, backtrace) = (redact::field(mode, "panic", &panic.to_string()), Backtrace::capture());
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("\n{backtrace}");
        }
        // Standard error may be a closed pipe.
        drop(writeln!(std::io::stderr(), "a thread {text}"));
    }));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::fmt::writer::BoxMakeWriter;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn logged(mode: Mode, is_json: bool) -> String {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let writer = BoxMakeWriter::new(Arc::new(file.reopen().expect("an open file")));
        let subscriber = tracing_subscriber::registry().with(crate::logging::output(writer, is_json, mode));
        tracing::subscriber::with_default(subscriber, || {
            let region = proto::metapb::Region { id: 7, start_key: "secret".into(), ..Default::default() };
            let _span = tracing::info_span!("split", at = ?b"secret").entered();
            let error = format!("cannot read {:?}", "secret");
            tracing::warn!(
                ?region,
                error,
                key = "secret",
                raw = &b"secret"[..],
                store = 12,
                "no {:?}",
                region.start_key
            );
        });
        std::fs::read_to_string(file.path()).expect("a log")
    }

    #[test]
    fn both_formats_hide_data_in_messages_fields_and_spans() {
        for is_json in [false, true] {
            assert!(logged(Mode::Off, is_json).contains("secret"));
            let (hidden, marked) = (logged(Mode::On, is_json), logged(Mode::Marker, is_json));
            for form in ["secret", "736563", "73 65", "115,"] {
                assert!(
                    !hidden.contains(form) && !marked.replace("‹736563726574›", "").contains(form),
                    "{hidden}{marked}"
                );
            }
            for kept in ["id: 7, start_key: ?", "cannot read ?", "12", "no ?"] {
                assert!(hidden.contains(kept), "{hidden}");
            }
            assert!(marked.matches("‹736563726574›").count() >= 6, "{marked}");
        }
    }

    #[test]
    fn a_panic_is_printed_without_data() {
        if std::env::var_os("PANICS").is_some() {
            hook_panics(Mode::On);
            panic!("no region has {:?}", String::from("secret"));
        }
        let mut child = std::process::Command::new(std::env::current_exe().expect("this program"));
        let output = child.args(["a_panic_is_printed_without_data", "--nocapture"]).env("PANICS", "1").output();
        let printed = String::from_utf8(output.expect("a child").stderr).expect("text");
        assert!(printed.contains("no region has ?") && !printed.contains("secret"), "{printed}");
    }
}
