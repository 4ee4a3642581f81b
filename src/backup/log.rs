//! `basalt backup log`. The JSON field names are a stable format.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use backup::log::{self, Index, Log, gap_range};
use backup::{Archive, Cluster, Moment};
use base::TimeStamp;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::args::{ClusterArgs, RangeArgs, StorageArgs, parse_period, read_key};
use super::progress::Display;

const INTERVAL_MAX: Duration = Duration::from_secs(3600);

#[derive(clap::Subcommand)]
pub(super) enum LogCommand {
    /// Make the nodes log all changes to an empty place, until the log is stopped. Then make a backup to restore from.
    Start {
        #[command(flatten)]
        storage: StorageArgs,
        /// Log a cluster that is encrypted at rest without a key, in plain text.
        #[arg(long)]
        allow_plaintext: bool,
        #[command(flatten)]
        range: RangeArgs,
        /// How often each node writes its changes, from 1s to 1h. About this much is lost with the cluster.
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_period)]
        flush_interval: Duration,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Show the cluster's log backup, or the period of the log in a place. `basalt backup verify` checks its files.
    Status {
        /// Place of a log to read, instead of asking the cluster.
        #[arg(short, long, value_name = "URL")]
        storage: Option<String>,
        /// Fail unless the log backup is running without errors, lag or a gap that needs a backup.
        #[arg(long, conflicts_with = "storage")]
        check: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Give the running log backup new credentials for its storage, and write its lock file again.
    Update {
        /// Place of the log, with all parameters. Keys in the environment count as they do for `start`.
        #[arg(short, long, value_name = "URL")]
        storage: String,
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
        /// A time like 2030-01-31T09:30:00Z, or a timestamp. Backups that need the log from before it lose their use of it.
        #[arg(long, value_name = "TIME", required_unless_present = "keep")]
        until: Option<Moment>,
        /// Place of the oldest full backup to keep. All that it needs stays, whatever --until says. May be repeated.
        #[arg(long, value_name = "URL")]
        keep: Vec<String>,
        /// File with the AES key of those backups.
        #[arg(long, value_name = "FILE", requires = "keep")]
        encryption_key_file: Option<PathBuf>,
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
    problem: Option<String>,
}

pub(super) async fn run(command: &LogCommand, display: Display) -> Result<()> {
    let mut report = Report::default();
    let as_json = match command {
        LogCommand::Start { storage, allow_plaintext, range, flush_interval, cluster } => {
            ensure!(*flush_interval <= INTERVAL_MAX, "--flush-interval must be at most 1h");
            let (selection, archive, cluster) = (range.selection()?, storage.open().await?, cluster.connect().await?);
            storage.check_key(&cluster, *allow_plaintext).await?;
            Box::pin(log::start(&cluster, &archive, &selection, *flush_interval, &display)).await?;
            report.add_task(&cluster).await?;
            report.line("next", "make a backup with `basalt backup`; the log can roll only later backups forward");
            storage.json
        }
        LogCommand::Status { storage: None, json, cluster, .. } => {
            report.add_task(&cluster.connect_to_pd().await?).await.map(|()| *json)?
        }
        LogCommand::Status { storage: Some(url), json, .. } => {
            report.add_window("since", Log::open(&Archive::open(url, None).await?).await?.index);
            *json
        }
        LogCommand::Update { storage, json, cluster } => {
            let cluster = cluster.connect_to_pd().await?;
            Box::pin(log::update(&cluster, &Archive::open(storage, None).await?)).await?;
            report.add_task(&cluster).await.map(|()| *json)?
        }
        LogCommand::Stop { force, json, cluster } => {
            let checkpoint = Box::pin(log::stop(&cluster.connect_to_pd().await?, *force)).await?;
            report.add("state", "stopped");
            report.add_moment("checkpoint", checkpoint);
            *json
        }
        LogCommand::Truncate { storage, until, keep, encryption_key_file, json } => {
            let archive = Archive::open(storage, None).await?;
            let log = Log::open(&archive).await?;
            let mut until = until.map_or(u64::MAX, |until| until.0);
            for url in keep {
                let variable = std::env::var("BASALT_ENCRYPTION_KEY").ok();
                let backup = Archive::open(url, read_key(variable, encryption_key_file.as_ref())?).await?;
                until = until.min(log.needed_by(&backup).await?);
            }
            let (files, bytes) = log.truncate(until, &display).await?;
            report.json = json!({ "files": files, "file_bytes": bytes });
            report.line("deleted", &format!("{files} files ({})", HumanBytes(bytes)));
            report.add_moment("since", until.max(log.index.since));
            *json
        }
    };
    display.finish();
    let output = if as_json { format!("{}\n", report.json) } else { report.text };
    std::io::stdout().write_all(output.as_bytes())?;
    let problem = report.problem.filter(|_| matches!(command, LogCommand::Status { check: true, .. }));
    problem.map_or(Ok(()), |problem| Err(anyhow::anyhow!(problem)))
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
            self.problem = Some("no log backup is running".into());
            return Ok(());
        };
        let now_ms = TimeStamp(cluster.timestamp().await?).millis();
        let (failures, delays, lag) = (task.failures(), task.delays(), task.lag(now_ms).as_secs_f64());
        self.problem = task
            .notices(now_ms)
            .into_iter()
            .find(|notice| notice.is_problem || task.is_paused)
            .map(|notice| notice.message);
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
        delays.iter().for_each(|delay| self.line("waiting", delay));
        self.json["waits"] = delays.into();
        (self.json["lag_seconds"], self.json["errors"]) = (lag.into(), failures.into());
        Ok(())
    }

    fn add_window(&mut self, first: &str, mut index: Index) {
        self.add_moment(first, index.since);
        self.add_moment("checkpoint", index.checkpoint);
        index.gaps.retain(|gap| gap.finished > index.since);
        index.gaps.sort_by_key(|gap| gap.checkpoint);
        // Every store records these.
        index.gaps.dedup();
        let gaps = index.gaps.iter().filter_map(|gap| {
            let (range, extent) = (gap_range(gap)?.to_string(), if gap.is_summary() { "in parts of" } else { "in" });
            let kind = if gap.is_skipped { "skipped" } else { "gap" };
            self.line(kind, &format!("{} to {} {extent} {range}", Moment(gap.checkpoint), Moment(gap.finished)));
            Some(json!({ "after_ts": gap.checkpoint, "until_ts": gap.finished, "range": range, "summary": gap.is_summary(), "skipped": gap.is_skipped }))
        });
        self.json["gaps"] = gaps.collect();
    }
}
