//! `basalt ctl health`: names what is wrong with PD's members, the stores and the regions.
//!
//! PD notices a dead store only after 20 s, so the command also calls each member and store itself. All calls have a
//! time limit, and those to members and stores run concurrently.

mod differences;
mod members;
mod notices;
mod regions;
mod stores;

use std::time::Duration;

use anyhow::{Result, bail};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::cluster::Cluster;
use super::console::Console;
use super::escape;
use crate::error_chain;

/// A member or store that does not respond within this time counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Something that is wrong.
#[derive(Debug, PartialEq, Serialize)]
struct Finding {
    /// A stable name for scripts.
    kind: &'static str,
    /// The members, stores or regions concerned.
    ids: Vec<u64>,
    message: String,
}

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

    /// Records that a part of the cluster could not be checked.
    fn unchecked(&mut self, what: &str, error: &anyhow::Error) {
        let message = format!("failed to check {what}: {}", error_chain(error));
        self.problems.push(Finding { kind: "unchecked", ids: Vec::new(), message });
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
    let mut report = Report::default();
    match cluster {
        Ok(cluster) => check(&cluster, &mut report).await,
        Err(error) => {
            report.problems.push(Finding { kind: "pd-unreachable", ids: Vec::new(), message: error_chain(&error) });
        }
    }
    console.result(&report.to_json(), &report.to_text())?;
    match report.problems.len() {
        0 => Ok(()),
        count => bail!("the cluster is unhealthy: {}", counted(count, "problem")),
    }
}

async fn check(cluster: &Cluster, report: &mut Report) {
    let (members, stores) = futures_util::join!(members::probe(cluster), stores::probe(cluster));
    members.add_to(report);
    let stores = match stores {
        Ok(stores) => stores,
        Err(error) => return report.unchecked("the stores and regions", &error),
    };
    stores.add_to(report);
    match regions::inspect(cluster, &stores.alive()).await {
        Ok(regions) => regions.add_to(report, stores.is_single_node()),
        Err(error) => report.unchecked("the regions", &error),
    }
    if let Err(error) = Box::pin(differences::check(cluster, report)).await {
        report.unchecked("the comparisons of replicas", &error);
    }
    if let Err(error) = Box::pin(notices::check(cluster, report)).await {
        report.unchecked("the log backup, the change feeds and GC", &error);
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
