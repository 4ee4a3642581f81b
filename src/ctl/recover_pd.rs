//! Finds the cluster id and safe bounds for ids and timestamps from the stores, and rebuilds a lost PD from them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use net::input::{OTHER, Shape};
use pd_client::Watermarks;
use pd_core::state::RECOVERY_BARRIER;
use pd_core::tso::Timestamp;
use serde_json::{Value, json};
use server::StoreSurvey;

use super::console::Console;
use super::json_file;
use crate::config::{Config, Machine, Sizing};
use crate::engine::RocksSource;

const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("stores").required(true).multiple(true))]
pub(super) struct RecoverPdArgs {
    /// Comma-separated status addresses of running nodes.
    #[arg(long, value_delimiter = ',', group = "stores")]
    status_addr: Vec<String>,
    /// Data directory of a stopped node. Can be repeated.
    #[arg(long, group = "stores")]
    data_dir: Vec<PathBuf>,
    /// The nodes' configuration file, which encrypted data directories need for their master key.
    #[arg(long, requires = "data_dir")]
    config: Option<PathBuf>,
    /// File that --save has written, for example on another machine. Can be repeated.
    #[arg(long, group = "stores", value_name = "FILE")]
    load: Vec<PathBuf>,
    /// Write the findings to a file for --load.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Rebuild the PD at --pd, which must be new or already recovered.
    #[arg(long)]
    apply: bool,
    /// Apply although regions name stores that were not examined.
    #[arg(long, requires = "apply")]
    allow_missing_stores: bool,
    /// Restore a keyspace with its former ID. Can be repeated.
    #[arg(long, value_name = "NAME=ID", value_parser = parse_keyspace, requires = "apply")]
    restore_keyspace: Vec<(String, u32)>,
}

fn parse_keyspace(text: &str) -> Result<(String, u32)> {
    let (name, id) = text.split_once('=').context("expected NAME=ID")?;
    Ok((name.to_owned(), id.parse().context("the ID is not a number")?))
}

/// The conclusion from all surveys.
#[derive(Debug, PartialEq, Eq)]
struct Findings {
    cluster_id: u64,
    /// Includes the margins.
    floors: Watermarks,
    examined: BTreeSet<u64>,
    /// The stores that regions name, but that were not examined.
    missing: BTreeSet<u64>,
    replicas_max: usize,
}

/// Surveys the stores and prints the findings. With `--apply`, also sends them to the first of `pd` that responds.
///
/// # Errors
/// A store cannot be examined, the stores belong to different clusters, or PD refuses the recovery.
pub(super) async fn run(args: RecoverPdArgs, pd: &[String], tls: Option<&net::Tls>, console: &Console) -> Result<()> {
    let surveys = collect(&args, tls).await?;
    let findings = Findings::of(&surveys, executor::unix_time().millis())?;
    if let Some(path) = &args.save {
        let text = serde_json::to_vec_pretty(&surveys)?;
        std::fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))?;
    }
    console.progress(&findings.describe())?;
    if !args.apply {
        return console.result(&findings.to_json(false), "nothing was changed; add --apply to rebuild a new PD\n");
    }
    ensure!(
        findings.missing.is_empty() || args.allow_missing_stores,
        "regions name stores that were not examined ({}); add them or, if they are lost, pass --allow-missing-stores",
        list(&findings.missing)
    );
    apply(&findings, &args.restore_keyspace, pd, tls).await?;
    let lines = [
        format!("PD now serves cluster {}", findings.cluster_id),
        "restore its settings, placement rules, keyspaces and service safe points; until then:".to_owned(),
        "  extra replicas stay; to end that, set enable-remove-extra-replica to true".to_owned(),
        format!("  GC is stopped; to end that, send DELETE /pd/api/v1/gc/safepoint/{RECOVERY_BARRIER}"),
    ];
    console.result(&findings.to_json(true), &(lines.join("\n") + "\n"))
}

async fn collect(args: &RecoverPdArgs, tls: Option<&net::Tls>) -> Result<Vec<StoreSurvey>> {
    let mut surveys = Vec::new();
    let mut other_clocks = Vec::new();
    for address in &args.status_addr {
        let mut survey =
            ask_node(address, tls).await.with_context(|| format!("failed to examine the node at {address}"))?;
        let differs = |theirs: u64| theirs.abs_diff(executor::unix_time().millis()) > Watermarks::TIMESTAMP_MARGIN_MS;
        if survey.now_ms.take().is_some_and(differs) {
            other_clocks.push(address.as_str());
        }
        surveys.push(survey);
    }
    ensure!(
        2 * other_clocks.len() < surveys.len().max(1),
        "this machine's clock differs by more than a minute from that of the nodes at {}; correct the one that is wrong",
        other_clocks.join(", ")
    );
    for dir in &args.data_dir {
        let survey = read_directory(dir, args.config.as_deref()).await;
        surveys.push(survey.with_context(|| format!("failed to examine {}", dir.display()))?);
    }
    for path in &args.load {
        surveys.extend(read_saved(path).with_context(|| format!("failed to load {}", path.display()))?);
    }
    Ok(surveys)
}

async fn ask_node(address: &str, tls: Option<&net::Tls>) -> Result<StoreSurvey> {
    let response = net::fetch(address, tls, ("GET", "/survey"), &[], HTTP_TIMEOUT).await?;
    ensure!(
        response.status == 200,
        "it responded with HTTP status {}; use the node's status address or, with an older release, stop the node and \
         pass --data-dir",
        response.status
    );
    Ok(serde_json::from_slice(&response.body)?)
}

async fn read_directory(dir: &Path, config: Option<&Path>) -> Result<StoreSurvey> {
    let config = Config::load(config)?;
    // O_DIRECT matters only to a running node, which checks for it itself.
    executor::LogFile::allow_buffered(true);
    let sizing = Sizing::new(&config, &Machine::detect(), 1, 0)?;
    Ok(StoreSurvey::of_stopped(dir, Arc::new(RocksSource::new(&config, &sizing)), &sizing.log).await?)
}

fn read_saved(path: &Path) -> Result<Vec<StoreSurvey>> {
    // A misspelt watermark would be 0. The other fields are required.
    let shape = Shape::List(&Shape::Object(&[("watermarks", pd::WATERMARKS_SHAPE), (OTHER, Shape::Any)]));
    json_file::parse(&json_file::read(path)?, shape)
}

async fn apply(findings: &Findings, keyspaces: &[(String, u32)], pd: &[String], tls: Option<&net::Tls>) -> Result<()> {
    let by_name: BTreeMap<_, _> = keyspaces.iter().cloned().collect();
    ensure!(by_name.len() == keyspaces.len(), "--restore-keyspace names a keyspace twice");
    let body = json!({ "cluster_id": findings.cluster_id, "floors": findings.floors, "keyspaces": by_name });
    let (target, body) = (("POST", "/pd/api/v1/admin/recover"), body.to_string());
    let mut last_error = anyhow!("no PD address was given; set --pd");
    for address in pd {
        match net::fetch(address, tls, target, body.as_bytes(), HTTP_TIMEOUT).await {
            Ok(response) if response.status == 200 => return Ok(()),
            Ok(response) if response.status == 404 => {
                bail!("PD at {address} cannot apply the findings; pass them to pd-recover and to its reset-ts API")
            }
            Ok(response) => {
                let text = || String::from_utf8_lossy(&response.body).into_owned();
                let reason = serde_json::from_slice(&response.body).unwrap_or_else(|_| text());
                bail!("PD at {address} refused the recovery: {reason}")
            }
            Err(error) => last_error = anyhow!(error).context(format!("failed to reach PD at {address}")),
        }
    }
    Err(last_error)
}

impl Findings {
    fn of(surveys: &[StoreSurvey], now_ms: u64) -> Result<Findings> {
        let first = surveys.first().context("no store was examined")?;
        if let Some(other) = surveys.iter().find(|survey| survey.cluster_id != first.cluster_id) {
            let describe = |survey: &StoreSurvey| format!("store {} to cluster {}", survey.store_id, survey.cluster_id);
            bail!("the stores belong to different clusters: {}, and {}", describe(first), describe(other));
        }
        let aged = surveys.iter().map(|survey| survey.watermarks.aged(now_ms));
        let floors = aged.fold(Watermarks::default(), Watermarks::join).at_least(now_ms).with_margins();
        // PD compares this clock with its own.
        let floors = Watermarks { observed_at_ms: now_ms, is_time_voted: false, ..floors };
        ensure!(floors.is_in_range(), "a store holds an id or a timestamp that is out of range: {floors:?}");
        let examined: BTreeSet<u64> = surveys.iter().map(|survey| survey.store_id).collect();
        let named = surveys.iter().flat_map(|survey| survey.stores.iter().copied());
        let missing = named.filter(|store| !examined.contains(store)).collect();
        let replicas_max = surveys.iter().map(|survey| survey.replicas_max).max().unwrap_or(0);
        Ok(Findings { cluster_id: first.cluster_id, floors, examined, missing, replicas_max })
    }

    fn timestamp(&self) -> u64 {
        Timestamp { physical: self.floors.timestamp_ms, logical: 0 }.compose()
    }

    fn describe(&self) -> String {
        let lead_seconds = self.floors.timestamp_ms.saturating_sub(executor::unix_time().millis()) / 1000;
        let lines = [
            format!("cluster id:        {}", self.cluster_id),
            format!("alloc id:          {}", self.floors.id),
            format!("timestamp:         {} ({lead_seconds} s ahead of this machine's clock)", self.timestamp()),
            format!("keyspace alloc id: {}", self.floors.keyspace_id),
            format!("txn safe point:    {}", self.floors.txn_safe_point),
            format!("most replicas:     {}", self.replicas_max),
            format!("examined stores:   {}", list(&self.examined)),
            format!("missing stores:    {}", list(&self.missing)),
        ];
        lines.join("\n") + "\n"
    }

    fn to_json(&self, is_applied: bool) -> Value {
        json!({
            "cluster_id": self.cluster_id,
            "alloc_id": self.floors.id,
            "timestamp": self.timestamp(),
            "keyspace_alloc_id": self.floors.keyspace_id,
            "txn_safe_point": self.floors.txn_safe_point,
            "most_replicas": self.replicas_max,
            "examined_stores": self.examined,
            "missing_stores": self.missing,
            "applied": is_applied,
        })
    }
}

fn list(stores: &BTreeSet<u64>) -> String {
    if stores.is_empty() {
        return "none".to_owned();
    }
    stores.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(store_id: u64, id: u64, timestamp_ms: u64) -> StoreSurvey {
        let watermarks =
            Watermarks { id, timestamp_ms, observed_at_ms: 1000, is_time_voted: true, ..Watermarks::default() };
        StoreSurvey { cluster_id: 7, store_id, watermarks, stores: [1, 2, 3].into(), replicas_max: 3, now_ms: None }
    }

    #[test]
    fn findings_cover_every_store_and_name_the_missing_ones() {
        let surveys = [survey(1, 1 << 40, 1000), survey(3, 10, 1 << 30)];
        let findings = Findings::of(&surveys, 1 << 20).expect("one cluster");
        assert!(findings.floors.id > 1 << 40 && findings.floors.timestamp_ms > (1 << 30) + (1 << 20));
        assert_eq!((findings.cluster_id, findings.missing), (7, [2].into()));
    }

    #[test]
    fn unusable_surveys_are_refused() {
        let foreign = StoreSurvey { cluster_id: 8, ..survey(2, 1, 1) };
        for surveys in [vec![], vec![survey(1, 1, 1), foreign], vec![survey(1, u64::MAX, 1)]] {
            assert!(Findings::of(&surveys, 1000).is_err(), "{surveys:?}");
        }
    }
}
