//! `basalt backup log`. The JSON field names are a stable format.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use backup::log::{self, Index, Log, gap_range};
use backup::{Archive, Cluster, Moment};
use base::TimeStamp;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::args::{ClusterArgs, RangeArgs, StorageArgs, parse_period};
use super::progress::Display;

const INTERVAL_MAX: Duration = Duration::from_secs(3600);

#[derive(clap::Subcommand)]
pub(super) enum LogCommand {
    /// Make the nodes log all changes to an empty place, until the log is stopped. Then make a backup to restore from.
    Start {
        #[command(flatten)]
        storage: StorageArgs,
        #[command(flatten)]
        range: RangeArgs,
        /// How often each node writes its changes, from 1s to 1h. About this much is lost with the cluster.
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_period)]
        flush_interval: Duration,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Show the cluster's log backup, or the moments that the log in a place can restore.
    Status {
        /// Place of a log to read, instead of asking the cluster.
        #[arg(short, long, value_name = "URL")]
        storage: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Log the changes so far, and end the log backup. Its files stay.
    Stop {
        /// Do not wait for the latest changes.
        #[arg(long)]
        force: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Delete the oldest changes of a log, which may be running.
    Truncate {
        /// Place of the log.
        #[arg(short, long, value_name = "URL")]
        storage: String,
        /// A time like 2030-01-31T09:30:00Z, or a timestamp. Only backups that were begun later can be rolled forward.
        #[arg(long, value_name = "TIME")]
        until: Moment,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

/// A result in both of its forms.
#[derive(Default)]
struct Report {
    json: Value,
    text: String,
}

pub(super) async fn run(command: &LogCommand, display: Display) -> Result<()> {
    let mut report = Report::default();
    let as_json = match command {
        LogCommand::Start { storage, range, flush_interval, cluster } => {
            ensure!(*flush_interval <= INTERVAL_MAX, "--flush-interval must be at most 1h");
            let (selection, archive, cluster) = (range.selection()?, storage.open().await?, cluster.connect().await?);
            Box::pin(log::start(&cluster, &archive, &selection, *flush_interval, &display)).await?;
            report.add_task(&cluster).await?;
            report.line("next", "make a backup with `basalt backup`; the log can roll only later backups forward");
            storage.json
        }
        LogCommand::Status { storage: None, json, cluster } => {
            report.add_task(&cluster.connect_to_pd().await?).await.map(|()| *json)?
        }
        LogCommand::Status { storage: Some(url), json, .. } => {
            report.add_window("since", Log::open(&Archive::open(url, None).await?).await?.index);
            *json
        }
        LogCommand::Stop { force, json, cluster } => {
            let checkpoint = Box::pin(log::stop(&cluster.connect_to_pd().await?, *force)).await?;
            report.add("state", "stopped");
            report.add_moment("checkpoint", checkpoint);
            *json
        }
        LogCommand::Truncate { storage, until, json } => {
            let archive = Archive::open(storage, None).await?;
            let log = Log::open(&archive).await?;
            let (files, bytes) = log.truncate(until.0, &display).await?;
            report.json = json!({ "files": files, "file_bytes": bytes });
            report.line("deleted", &format!("{files} files ({})", HumanBytes(bytes)));
            report.add_moment("since", until.0.max(log.index.since));
            *json
        }
    };
    display.finish();
    let output = if as_json { format!("{}\n", report.json) } else { report.text };
    Ok(std::io::stdout().write_all(output.as_bytes())?)
}

impl Report {
    fn line(&mut self, name: &str, text: &str) {
        self.text += &format!("{name:11} {}\n", text.replace(char::is_control, "\u{FFFD}"));
    }

    fn add(&mut self, name: &str, text: &str) {
        self.json[name] = text.into();
        self.line(name, text);
    }

    fn add_moment(&mut self, name: &str, ts: u64) {
        self.json[format!("{name}_ts")] = ts.into();
        self.line(name, &if ts == 0 { "none".into() } else { Moment(ts).to_string() });
    }

    async fn add_task(&mut self, cluster: &Cluster) -> Result<()> {
        let Some((task, records)) = log::status(cluster).await? else {
            self.add("state", "stopped");
            return Ok(());
        };
        let (failures, lag) = (task.failures(), task.lag(TimeStamp(cluster.timestamp().await?).millis()).as_secs_f64());
        let states =
            [(task.is_paused, "paused"), (!failures.is_empty(), "failing"), (task.stored_checkpoint == 0, "starting")];
        self.add("state", states.into_iter().find(|(holds, _)| *holds).map_or("running", |(_, state)| state));
        self.add("name", &task.info.name);
        self.add("storage", &external_storage::public_url(&task.info.storage.unwrap_or_default()));
        self.line("lag", &format!("{lag:.1} s"));
        self.add_window(
            "start",
            Index { since: records.since.max(task.info.start_ts), checkpoint: task.stored_checkpoint, ..records },
        );
        failures.iter().for_each(|failure| self.line("error", failure));
        (self.json["lag_seconds"], self.json["errors"]) = (lag.into(), failures.into());
        Ok(())
    }

    fn add_window(&mut self, first: &str, mut index: Index) {
        self.add_moment(first, index.since);
        self.add_moment("checkpoint", index.checkpoint);
        index.gaps.retain(|gap| gap.finished > index.since);
        index.gaps.sort_by_key(|gap| gap.checkpoint);
        let gaps = index.gaps.iter().map(|gap| {
            self.line("gap", &format!("{} to {} in {}", Moment(gap.checkpoint), Moment(gap.finished), gap_range(gap)));
            json!({ "after_ts": gap.checkpoint, "until_ts": gap.finished, "range": gap_range(gap) })
        });
        self.json["gaps"] = gaps.collect();
    }
}
