//! `basalt ctl health`: names what is wrong with PD's members, the stores and the regions.
//!
//! It gathers the facts for the checks of [`pd::health`].
//! PD notices a dead store only after 20 s, so the command also calls each member and store itself. All calls have a
//! time limit, and those to members and stores run concurrently.

mod differences;
pub(super) mod facts;
mod members;
mod notices;
mod regions;
pub(super) mod scheduling;
mod stores;

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use pd::health::{Finding, counted};
use pd_client::MirrorRecord;
use proto::mvccpb::KeyValue;
use serde_json::{Map, Value, json};

use super::cluster::Cluster;
use super::console::Console;
use super::escape;
use crate::error_chain;

/// A member or store that does not respond within this time counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The results of the checks.
#[derive(Debug, Default)]
struct Report {
    /// One line for each part of the cluster that was checked.
    summary: Vec<String>,
    /// The same in JSON.
    sections: Map<String, Value>,
    /// The findings that fail the command.
    problems: Vec<Finding>,
    warnings: Vec<Finding>,
}

impl Report {
    fn section(&mut self, name: &str, json: Value, text: &str) {
        self.sections.insert(name.to_owned(), json);
        self.summary.push(format!("{name}: {text}"));
    }

    fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        for finding in findings {
            if finding.is_problem { &mut self.problems } else { &mut self.warnings }.push(finding);
        }
    }

    /// Records that a part of the cluster could not be checked.
    fn unchecked(&mut self, what: &str, error: &anyhow::Error) {
        let message = format!("failed to check {what}: {}", error_chain(error));
        self.problems.push(Finding::problem("unchecked", &[], message));
    }

    fn to_json(&self) -> Value {
        let mut json = json!({
            "healthy": self.problems.is_empty(),
            "problems": self.problems,
            "warnings": self.warnings,
        });
        self.sections.iter().for_each(|(name, section)| json[name] = section.clone());
        json
    }

    fn to_text(&self) -> String {
        let problems = self.problems.iter().map(|finding| format!("problem: {}", finding.message));
        let warnings = self.warnings.iter().map(|finding| format!("warning: {}", finding.message));
        let verdict = self.problems.is_empty().then(|| "the cluster is healthy".to_owned());
        let lines = self.summary.iter().cloned().chain(problems).chain(warnings).chain(verdict);
        lines.map(|line| escape::line(&line) + "\n").collect()
    }
}

/// Checks the cluster and prints a report.
///
/// # Errors
/// The report has a problem, which includes an unreachable PD.
pub(super) async fn run(cluster: Result<Cluster>, console: &Console) -> Result<()> {
    let report = gather(&cluster).await;
    console.result(&report.to_json(), &report.to_text())?;
    match report.problems.len() {
        0 => Ok(()),
        count => bail!("the cluster is unhealthy: {}", counted(count, "problem")),
    }
}

/// Checks the cluster, and returns what `--json` prints.
pub(super) async fn to_json(cluster: &Result<Cluster>) -> Value {
    gather(cluster).await.to_json()
}

async fn gather(cluster: &Result<Cluster>) -> Report {
    let mut report = Report::default();
    match cluster {
        Ok(cluster) => check(cluster, &mut report).await,
        Err(error) => report.problems.push(Finding::problem("pd-unreachable", &[], error_chain(error))),
    }
    report
}

async fn check(cluster: &Cluster, report: &mut Report) {
    let (members, stores) = futures_util::join!(members::probe(cluster), stores::probe(cluster));
    members.add_to(report);
    let mut stores = match stores {
        Ok(stores) => stores,
        Err(error) => return report.unchecked("the stores and regions", &error),
    };
    if let Err(error) = Box::pin(stores.fetch_conditions(cluster)).await {
        report.unchecked("the stores' links and replicas", &error);
    }
    stores.add_to(report);
    let differences = Box::pin(differences::check(cluster, report)).await.unwrap_or_else(|error| {
        report.unchecked("the comparisons of replicas", &error);
        Vec::new()
    });
    match regions::inspect(cluster, &stores, &differences).await {
        Ok(regions) => regions.add_to(report, stores.is_single_node()),
        Err(error) => report.unchecked("the regions", &error),
    }
    if let Err(error) = Box::pin(notices::check(cluster, report)).await {
        report.unchecked("the log backup, the mirror, the change feeds and GC", &error);
    }
    if let Err(error) = Box::pin(facts::check(cluster, report)).await {
        report.unchecked("the cluster facts", &error);
    }
    match Box::pin(scheduling::inspect(cluster)).await {
        Ok(facts) => report.add(facts.check()),
        Err(error) => report.unchecked("the schedulers", &error),
    }
}

/// What the nodes and the tools keep in PD's etcd.
struct Postings {
    pairs: Vec<KeyValue>,
    mirror: Option<MirrorRecord>,
    /// The time by which their age is judged.
    now_ms: u64,
}

/// Returns the pairs under these prefixes, and the mirror's record.
async fn fetch_postings(cluster: &Cluster, prefixes: &[&str]) -> Result<Postings> {
    let fetch = async {
        let (pd, mut pairs) = (cluster.pd_client().await?, Vec::new());
        // The role `monitor` may read the mirror's record, but not its gaps.
        for prefix in prefixes.iter().filter(|prefix| **prefix != MirrorRecord::PREFIX) {
            pairs.extend(pd.etcd_list(prefix).await?);
        }
        let mirror = pd.mirror_record().await?;
        // A standby's timestamps stand still with its data, so they would show no lag.
        let now_ms = if mirror.as_ref().is_some_and(MirrorRecord::is_standby) {
            executor::unix_time().millis()
        } else {
            base::TimeStamp(pd.timestamps(1).await?).millis()
        };
        Ok(Postings { pairs, mirror, now_ms })
    };
    executor::timeout(5 * PROBE_TIMEOUT, Box::pin(fetch)).await.map_err(|_| anyhow!("PD did not respond in time"))?
}
