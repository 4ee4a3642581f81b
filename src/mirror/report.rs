//! What a finished command prints. The names of the JSON fields are a stable format.

use std::io::Write as _;

use anyhow::{Context as _, Result, bail};
use backup::Moment;
use indicatif::HumanBytes;
use mirror::{Comparison, Difference, Rewound, Side, Switched};
use pd_client::{ForeignCommits, MirrorRecord, MirrorRole};
use serde_json::{Value, json};

use crate::ctl::escape;

const MAY_DIFFER: &str = "may differ";

pub(super) struct Report {
    text: String,
    json: Value,
    /// The error that follows the output.
    pub(super) failure: Option<String>,
}

impl Report {
    pub(super) fn new(text: impl Into<String>, json: Value) -> Report {
        Report { text: text.into(), json, failure: None }
    }

    pub(super) fn print(self, as_json: bool) -> Result<()> {
        let text = if as_json { self.json.to_string() } else { escape::lines(&self.text) };
        writeln!(std::io::stdout(), "{text}").context("the command has finished, but failed to print its result")?;
        match self.failure {
            Some(failure) => bail!(failure),
            None => Ok(()),
        }
    }
}

pub(super) fn started([from, to]: [&Side; 2], is_new: bool) -> Report {
    let verb = if is_new { "now" } else { "already" };
    let text = format!("{to} is {verb} the standby of {from}; keep `basalt mirror run` running to fill it");
    Report::new(text, json!({ "started": is_new }))
}

pub(super) fn compared(result: &Comparison, has_repaired: bool, exported: Option<u64>) -> Report {
    let Comparison { frontier, keys, bytes, differing, repaired, examples, foreign, needs_consent } = result;
    let kind = |found: &Difference| match (found.is_in_source, found.is_in_target) {
        (true, true) => "different",
        (true, false) => "missing",
        (false, _) => "extra",
    };
    let mut text = format!("compared {keys} keys ({}) as of {} or later", HumanBytes(*bytes), Moment(*frontier));
    text += &format!("\n  differing  {differing}");
    if has_repaired {
        text += &format!("\n  repaired   {repaired}");
    }
    text.extend(exported.map(|lines| format!("\n  exported   {lines} changes")));
    text.extend(examples.iter().map(|found| format!("\n  {:10} {}", kind(found), escape::key(&found.key))));
    let examples: Vec<_> =
        examples.iter().map(|found| json!({ "key": hex::encode(&found.key), "kind": kind(found) })).collect();
    let json = json!({
        "frontier": frontier, "keys": keys, "bytes": bytes, "differing": differing, "repaired": repaired, "examples": examples,
        "exported": exported, "foreign_commits": foreign,
    });
    let remedy = if *needs_consent {
        "it may have their only copy, so add --repair with --export FILE to save them first, or with --discard"
    } else if has_repaired {
        "something keeps changing them past the mirror"
    } else {
        "add --repair to give it the primary's keys"
    };
    let failure = (*differing > 0).then(|| format!("{differing} keys differ on the standby; {remedy}"));
    let failure = failure.or(foreign.map(|foreign| describe_foreign(&foreign)));
    Report { failure, ..Report::new(text, json) }
}

pub(super) fn describe_foreign(ForeignCommits { first, last }: &ForeignCommits) -> String {
    format!(
        "another client has committed to the standby from {} to {}, and the primary lacks those writes; stop it, and save \
         them with `basalt mirror verify --repair --export FILE`",
        Moment(*first),
        Moment(*last)
    )
}

/// Describes the moment up to which no key of a copy differs.
pub(super) fn complete(ts: u64) -> String {
    if ts == 0 { "up to no moment".into() } else { format!("up to {}", Moment(ts)) }
}

pub(super) fn switched([from, to]: [&Side; 2], Switched { frontier, pause }: &Switched) -> Report {
    let mut text = match pause {
        Some(_) => format!("{to} is the primary, and has every commit of {from}; connect the clients to it"),
        None => format!("{to} is the primary since an earlier command, and {from} its standby"),
    };
    text += &format!("\n  switched at  {}", Moment(*frontier));
    text += &format!("\n  complete     {}", complete(*frontier));
    text.extend(pause.map(|pause| format!("\n  pause        {:.2} s", pause.as_secs_f64())));
    Report::new(
        text,
        json!({ "frontier": frontier, "complete_at": frontier, "pause_seconds": pause.map(|pause| pause.as_secs_f64()) }),
    )
}

pub(super) fn promoted(side: &Side, peer: &str, is_trial: bool, rewound: &Rewound) -> Report {
    let (role, moment) = (if is_trial { "is in a trial" } else { "is the primary" }, Moment(rewound.frontier));
    let rest = if is_trial {
        format!("its own writes last until `basalt mirror rewind --from {peer} --to {side}`")
    } else {
        format!("later commits of {peer} are missing; keep the clients away from that cluster")
    };
    let text =
        format!("{side} {role}, and has the commits up to {moment}\n{rest}{}", changed_ranges(rewound, MAY_DIFFER));
    Report::new(text, rewound_json(rewound))
}

pub(super) fn promoted_before(side: &Side, rewound: &Rewound) -> Report {
    let text =
        format!("{side} is already the primary; it took over with the commits up to {}", Moment(rewound.frontier));
    Report::new(text + &changed_ranges(rewound, MAY_DIFFER), rewound_json(rewound))
}

pub(super) fn rewound([from, to]: [&Side; 2], rewound: Option<&Rewound>, exported: Option<u64>) -> Report {
    let Some(rewound) = rewound else {
        return Report::new(format!("{to} is already the standby of {from}"), json!({ "rewound": false }));
    };
    let mut text = format!("{to} is the standby of {from} again; `basalt mirror run` brings it up to date");
    text += &match rewound.frontier {
        0 => "\n  it could not be rewound, so all its data is compared".into(),
        frontier => format!("\n  rewound to  {}", Moment(frontier)),
    };
    // `run` may have removed them instead.
    text.extend((rewound.removed > 0).then(|| format!("\n  removed     {} versions and locks", rewound.removed)));
    text.extend(exported.map(|lines| format!("\n  exported    {lines} changes")));
    let mut json = rewound_json(rewound);
    (json["rewound"], json["exported"]) = (true.into(), exported.into());
    Report::new(text + &changed_ranges(rewound, "to compare"), json)
}

/// Takes each cluster with its earlier record, and what became of a standby.
pub(super) fn stopped(sides: &[(&Side, &MirrorRecord, Option<Rewound>)]) -> Report {
    let line = |(side, record, rewound): &(&Side, &MirrorRecord, Option<Rewound>)| match rewound {
        _ if record.role == MirrorRole::Independent => format!("{side} is in no mirror"),
        Some(Rewound { frontier: 0, .. }) => {
            format!("{side} accepts writes; its copy is INCOMPLETE, and of no single moment")
        }
        Some(rewound) => {
            let (moment, ranges) = (Moment(rewound.frontier), changed_ranges(rewound, MAY_DIFFER));
            format!("{side} accepts writes, and has the commits up to {moment}{ranges}")
        }
        None => format!("{side} has left the mirror"),
    };
    let mut lines: Vec<String> = sides.iter().map(line).collect();
    if let [(_, record, _)] = sides
        && record.role != MirrorRole::Independent
    {
        lines.push(format!(
            "{0} was not named, and keeps any role; see `basalt mirror status --to {0}`",
            record.peer.endpoints
        ));
    }
    let cluster = |(side, _, rewound): &(&Side, _, Option<Rewound>)| json!({ "pd": side.to_string(), "frontier": rewound.as_ref().map(|rewound| rewound.frontier) });
    Report::new(lines.join("\n"), json!({ "clusters": sides.iter().map(cluster).collect::<Vec<_>>() }))
}

/// Lists the ranges that imports and range deletes have changed after the frontier.
fn changed_ranges(rewound: &Rewound, label: &str) -> String {
    let line = |range: &base::KeyRange| {
        format!("\n  {label}  [\"{}\", \"{}\")", escape::key(&range.start), escape::key(&range.end))
    };
    let is_short = label == MAY_DIFFER && rewound.complete_at < rewound.frontier;
    let complete = is_short.then(|| format!("\n  complete    {}", complete(rewound.complete_at)));
    complete.into_iter().chain(rewound.changed.iter().map(line)).collect()
}

fn rewound_json(rewound: &Rewound) -> Value {
    let ranges: Vec<_> = rewound.changed.iter().map(|range| [&range.start, &range.end].map(hex::encode)).collect();
    json!({ "frontier": rewound.frontier, "complete_at": rewound.complete_at, "removed": rewound.removed, "changed_ranges": ranges })
}
