//! `basalt mirror copy`. The names of the JSON fields are a stable format.

use anyhow::Result;
use indicatif::HumanBytes;
use mirror::{Copied, CopyMode, RawDifference, Side};
use serde_json::json;

use super::args::CopyArgs;
use super::report::Report;
use crate::backup::progress::Display;
use crate::ctl::escape;

pub(super) async fn run(sides: [&Side; 2], args: &CopyArgs, display: &Display) -> Result<Report> {
    let mode = match (args.compare_only, args.repair) {
        (true, _) => CopyMode::Compare,
        (false, true) => CopyMode::Repair,
        (false, false) => CopyMode::Add,
    };
    Ok(report(sides, mode, &mirror::copy(sides, (&args.read.options(), mode), display).await?))
}

fn report([from, to]: [&Side; 2], mode: CopyMode, result: &Copied) -> Report {
    let Copied { written, deleted, keys, bytes, differing, examples } = result;
    let verdict = if *differing == 0 { "has the same raw keys as" } else { "differs from" };
    let mut text = format!("{to} {verdict} {from}");
    if mode != CopyMode::Compare {
        text += &format!("\n  written    {written} keys");
    }
    if mode == CopyMode::Repair {
        text += &format!("\n  deleted    {deleted} keys");
    }
    text += &format!("\n  compared   {keys} keys ({})\n  differing  {differing}", HumanBytes(*bytes));
    let line = |RawDifference { cf, key, kind }: &_| {
        format!("\n  {:10} {} in the CF {cf}", kind.to_string(), escape::key(key))
    };
    text.extend(examples.iter().map(line));
    let example =
        |RawDifference { cf, key, kind }: &_| json!({ "cf": cf, "key": hex::encode(key), "kind": kind.to_string() });
    let json = json!({
        "written": written, "deleted": deleted, "keys": keys, "bytes": bytes, "differing": differing,
        "examples": examples.iter().map(example).collect::<Vec<_>>(),
    });
    let remedy =
        if mode == CopyMode::Compare { "" } else { "; stop all writers, and repeat the command with --repair" };
    let mut report = Report::new(text, json);
    report.failure = (*differing > 0).then(|| format!("{differing} keys differ on {to}{remedy}"));
    report
}
