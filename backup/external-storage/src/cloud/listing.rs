//! Lists a span of a bucket. Not every server sorts its names, so the span's bounds are used only if this one does.

use super::Bucket;
use crate::Result;
use crate::backend::{Entry, Source, Span};

/// So many names in order show that a server sorts them. They are one page.
const SAMPLE_ENTRIES: usize = 1000;

/// Returns at least the files of `span`, named without `prefix`.
pub(super) fn of_span(bucket: &dyn Bucket, prefix: &str, span: &Span) -> Result<Source<Entry>> {
    let directory = format!("{prefix}{}", span.directory);
    let list = |after: Option<&str>| -> Result<Source<Entry>> {
        let prefix = prefix.to_owned();
        let relative = move |Entry { name, size }| Entry { name: name.trim_prefix(&prefix).into(), size };
        Ok(Box::new(bucket.list(&directory, after)?.map(move |entry| entry.map(&relative)).fuse()))
    };
    let mut entries = list(None)?;
    if span.after.is_empty() && span.before.is_empty() {
        return Ok(entries);
    }
    let sample = entries.by_ref().take(SAMPLE_ENTRIES).collect::<Result<Vec<Entry>>>()?;
    let is_sorted = sample.len() == SAMPLE_ENTRIES && sample.is_sorted();
    let after = format!("{}{}", span.directory, span.after);
    entries = if is_sorted && sample.last().is_some_and(|last| last.name < after) {
        list(Some(&format!("{prefix}{after}")))?
    } else {
        Box::new(sample.into_iter().map(Ok).chain(entries))
    };
    let span = span.clone();
    let is_past = move |entry: &Result<Entry>| entry.as_ref().is_ok_and(|entry| span.ends_before(&entry.name));
    Ok(Box::new(entries.take_while(move |entry| !(is_sorted && is_past(entry)))))
}
