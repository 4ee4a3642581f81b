//! `basalt ctl watch`. It prints timestamps as strings, because many JSON parsers would round them as numbers.

use std::cell::Cell;
use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base::KeyRange;
use client::{Change, ChangeFeed, DeletedRange, Extras, FeedOptions};
use serde_json::{Value, json};

use super::gc_hold::GcGuard;
use super::session::{Mode, Session};
use super::{Keys, tikv};
use crate::ctl::console::note;
use crate::ctl::escape;

/// Interval at which an idle watch reports its position, a stalled one its cause, and the GC hold is renewed.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(in crate::ctl) struct WatchArgs {
    /// Start key (inclusive). Defaults to the first key.
    start: Option<OsString>,
    /// End key (exclusive). Defaults to no end.
    end: Option<OsString>,
    /// Print the changes after this time or timestamp, such as the last resolved_ts of an earlier run. Defaults to now.
    #[arg(long, value_name = "TIME")]
    from: Option<backup::Moment>,
    /// Exit after the changes up to this time, like 2030-01-31T09:30:00Z, or timestamp.
    #[arg(long, value_name = "TIME")]
    until: Option<backup::Moment>,
    /// Memory for sorting changes, in MiB. A larger backlog waits in encrypted files in TMPDIR.
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    sort_memory: u32,
}

pub(super) async fn run(keys: &Keys<'_>, args: WatchArgs) -> Result<()> {
    let (start, end) =
        (keys.parse_key(&args.start.unwrap_or_default())?, keys.parse_key(&args.end.unwrap_or_default())?);
    let session = &keys.args.client(keys.cluster).await?;
    ensure!(!session.scope.is_plain(), "raw keys have no history under API V1; add --txn for transactional keys");
    let range = KeyRange { start: session.scope.full_key(&start), end: session.scope.full_end(&end) };
    ensure!(!range.is_empty(), "the start key must be below the end key");
    let now = session.stores.timestamp().await?;
    let (checkpoint, until) = (args.from.map_or(now, |from| from.0), args.until.map_or(u64::MAX, |until| until.0));
    ensure!(checkpoint <= now, "--from is in the future; the current timestamp is {now}");
    ensure!(checkpoint <= until, "--until must not be before --from, which is {checkpoint}");
    Box::pin(tikv::check_watch(session, &range)).await?;
    let hold = Box::pin(GcGuard::new(keys.cluster, session, now)).await?;
    let sort_bytes = (args.sort_memory as usize) << 20;
    let watch = Watch { keys, session, range, sort_bytes, sees_restores: hold.is_held().into(), hold };
    let result = watch.follow(ChangeFeed::new(&session.stores, watch.options(checkpoint)), (until, now)).await;
    watch.hold.release().await;
    result
}

struct Watch<'a> {
    keys: &'a Keys<'a>,
    session: &'a Session,
    range: KeyRange,
    sort_bytes: usize,
    hold: GcGuard<'a>,
    /// Whether the user may read PD's records of restores.
    sees_restores: Cell<bool>,
}

impl Watch<'_> {
    fn options(&self, checkpoint: u64) -> FeedOptions {
        FeedOptions {
            range: self.range.clone(),
            is_raw: self.session.scope.mode == Mode::Raw,
            checkpoint,
            sort_bytes: self.sort_bytes,
            extras: Extras { range_deletes: true, ..Extras::default() },
        }
    }

    async fn follow(&self, mut feed: ChangeFeed<'_>, (until, now): (u64, u64)) -> Result<()> {
        let mut position = feed.resolved();
        self.hold.renew(position).await?;
        let (mut reported, mut reported_at) = (position, executor::clocks().boottime);
        let start = position;
        while position < until && !self.keys.console.is_closed() {
            let mut changes = feed.next().await?;
            changes.retain(|change| change.commit_ts <= until);
            if feed.resolved() >= until && until < now {
                changes.extend(Box::pin(self.removals_after(until)).await?);
            }
            let is_due = executor::clocks().boottime.since(reported_at) >= REPORT_INTERVAL;
            // The nodes check only a transactional feed against GC.
            let may_be_overtaken = !self.hold.is_held() && self.session.scope.mode == Mode::Raw;
            if is_due || (may_be_overtaken && feed.resolved() > position) {
                // This precedes the output, because the hold may have expired while a reader blocked it.
                self.hold.renew(position).await?;
            }
            if is_due {
                if feed.resolved() == reported {
                    note(&format!("no progress: {}", feed.last_failure().unwrap_or("waiting for the stores")));
                }
                (reported, reported_at) = (feed.resolved(), executor::clocks().boottime);
            }
            let is_first = std::mem::replace(&mut position, feed.resolved().min(until)) == start;
            // Until all stores have advanced the feed, a raw write may get a cached timestamp below its start.
            if !changes.is_empty() || (position > start && (is_first || is_due || position == until)) {
                let newest = changes.last().map_or(position, |change| change.commit_ts.clamp(position, until));
                Box::pin(self.check_restores((start, newest))).await?;
                self.print(&changes, (position, until))?;
            }
        }
        Ok(())
    }

    /// Returns the removals since `ts`, which may have taken earlier changes before the watch could read them.
    async fn removals_after(&self, ts: u64) -> Result<Vec<Change>> {
        let options = self.options(ts);
        let (mut feed, mut removals) = (ChangeFeed::unsorted(&self.session.stores, options), Vec::new());
        let mut reported_at = executor::now();
        while !feed.has_scanned() {
            if executor::now().since(reported_at) >= REPORT_INTERVAL {
                note(&format!("looking for later range deletes: {}", feed.last_failure().unwrap_or("scanning")));
                reported_at = executor::now();
            }
            let changes = feed.next().await?.into_iter();
            removals.extend(changes.filter(|change| change.range.as_ref().is_some_and(|range| range.is_incomplete)));
        }
        Ok(removals)
    }

    /// Fails if a restore has written to the range in this period. Waits for PD without limit, as the hold does.
    async fn check_restores(&self, period: (u64, u64)) -> Result<()> {
        let (stores, is_raw) = (&self.session.stores, self.session.scope.mode == Mode::Raw);
        let find = async || backup::find_restore(stores, &self.range, is_raw, period).await;
        while self.sees_restores.get() {
            match stores.retry("look for restores", find).await {
                Ok(None) => break,
                Ok(Some(started)) => bail!(
                    "a restore into the range began at {started}, and the feed lacks its changes; once it has finished, \
                     start a watch without --from and copy the range again"
                ),
                Err(error @ client::Error::Stalled { .. }) => note(&error.to_string()),
                Err(error) => {
                    note(&format!("{error}; the watch will not notice one"));
                    self.sees_restores.set(false);
                }
            }
        }
        Ok(())
    }

    fn print(&self, changes: &[Change], (resolved, until): (u64, u64)) -> Result<()> {
        let mut lines = changes
            .iter()
            .map(|change| self.describe(change, until))
            .chain([json!({ "resolved_ts": resolved.to_string() })]);
        lines.try_for_each(|line| self.keys.console.print(&(escape::json(&line) + "\n")))
    }

    /// A program that knows no range deletes takes the line for a resolved timestamp.
    fn describe_range(&self, change: &Change, range: &DeletedRange, until: u64) -> Value {
        let (scope, console) = (&self.session.scope, &self.keys.console);
        let end = if range.end == scope.full_end(b"") { &[] } else { scope.user_key(&range.end) };
        let delete = json!({
            "commit_ts": change.commit_ts.to_string(),
            "start_key": console.key(scope.user_key(&change.key)),
            "end_key": console.key(end),
            "incomplete": range.is_incomplete,
        });
        let name = match range {
            _ if change.commit_ts > until => "incomplete_range",
            DeletedRange { is_import: true, .. } => "import_range",
            DeletedRange { is_destruction: true, .. } => "destroy_range",
            _ => "delete_range",
        };
        json!({ "resolved_ts": (change.commit_ts.min(until) - 1).to_string(), name: delete })
    }

    fn describe(&self, change: &Change, until: u64) -> Value {
        if let Some(range) = &change.range {
            return self.describe_range(change, range, until);
        }
        let (key, op) =
            (self.session.scope.user_key(&change.key), if change.value.is_some() { "put" } else { "delete" });
        let mut line =
            json!({ "commit_ts": change.commit_ts.to_string(), "op": op, "key": self.keys.console.key(key) });
        if let Some(value) = &change.value {
            self.keys.set_value(&mut line, "value", value);
        }
        if !change.old_value.is_empty() {
            self.keys.set_value(&mut line, "old_value", &change.old_value);
        }
        if change.expires != 0 {
            line["expires_at"] = change.expires.into();
        }
        line
    }
}
