//! `basalt ctl unsafe`: recovers the regions that have lost their quorum, with Basalt's PD or the stock one.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use pd_core::unsafe_recovery::{FAILED, FINISHED, StageOutput, has_quorum};
use proto::metapb;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::Console;
use super::output::{Format, items, table};
use super::pd_api::PdRequest;

const PATH: &str = "/admin/unsafe/remove-failed-stores";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive failures to reach PD after which the command stops following a recovery.
const FAILURES_MAX: u32 = 120;

/// The subcommands of `basalt ctl unsafe`.
#[derive(Subcommand)]
pub(super) enum UnsafeCommand {
    /// Remove stores that are lost for good, and rebuild the regions that have no quorum without them. Can lose
    /// acknowledged writes.
    RemoveFailedStores(RemoveArgs),
}

/// The arguments of `basalt ctl unsafe remove-failed-stores`.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, disable_help_subcommand = true)]
pub(super) struct RemoveArgs {
    /// Comma-separated IDs of the failed stores.
    #[arg(value_delimiter = ',', required_unless_present = "auto_detect")]
    stores: Vec<u64>,
    /// Take all stores that are disconnected or unknown to PD for failed.
    #[arg(long, conflicts_with = "stores")]
    auto_detect: bool,
    /// Seconds after which PD gives up.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// List the ranges that would be affected, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    #[command(subcommand)]
    show: Option<Show>,
}

#[derive(Subcommand)]
enum Show {
    /// Print the progress of the current recovery, or the outcome of the last one.
    Show,
}

/// A store as PD lists it.
struct Store {
    id: u64,
    /// Up, Disconnected, Down, Offline or Tombstone. An offline store may or may not be connected.
    state: String,
}

impl Store {
    fn is_silent(&self) -> bool {
        matches!(self.state.as_str(), "Disconnected" | "Down")
    }
}

/// What a recovery does to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Writes,
    AllData,
}

/// Runs a subcommand of `basalt ctl unsafe`. `pd` has the addresses at which to look for a new PD leader.
pub(super) async fn run(command: UnsafeCommand, cluster: Cluster, pd: &[String], console: &Console) -> Result<()> {
    let UnsafeCommand::RemoveFailedStores(args) = command;
    if args.show.is_some() {
        let stages = stages(&cluster).await?;
        return console.result(&json!(stages), &stages.iter().map(describe_stage).collect::<String>());
    }
    ensure!(!console.is_json || args.yes || args.dry_run, "--json cannot ask for confirmation; add --dry-run or --yes");
    let stores = stores(&cluster).await?;
    let failed = failed_stores(&args, &stores)?;
    let remaining = || stores.iter().filter(|store| store.state != "Tombstone" && !failed.contains(&store.id));
    let regions: Vec<_> = cluster.all_regions().await?.into_iter().filter_map(|found| found.region).collect();
    let alive = remaining().map(|store| store.id).collect();
    console.progress(&format!("Stores to remove: {failed:?}\n{}", describe_losses(&regions, &alive)))?;
    for Store { id, .. } in remaining().filter(|store| store.is_silent()) {
        let risk = "The recovery times out unless it returns or is removed.";
        console.progress(&format!("Store {id} is disconnected too. {risk}\n"))?;
    }
    let ids = |kind| -> Vec<u64> {
        regions.iter().filter(|region| loss(region, &alive) == Some(kind)).map(|region| region.id).collect()
    };
    let mut result =
        json!({ "stores": failed, "may_lose_writes": ids(Loss::Writes), "lose_all_data": ids(Loss::AllData) });
    if args.dry_run {
        return console.result(&result, "");
    }
    if !args.yes {
        confirm()?;
    }
    // The stock PD detects only stores that it does not know, and waits for those that are disconnected.
    let mut body = if failed.is_empty() { json!({ "auto-detect": true }) } else { json!({ "stores": failed }) };
    body["timeout"] = args.timeout.into();
    call(&cluster, "POST", PATH.into(), Some(body)).await?;
    let connect = async || Cluster::connect(pd, cluster.channels.tls.clone()).await;
    result["stages"] = json!(follow(connect, console).await?);
    console.result(&result, "")
}

async fn call(cluster: &Cluster, method: &'static str, path: String, body: Option<Value>) -> Result<Value> {
    cluster.http(&PdRequest { method, path, body, format: Format::Message }).await
}

async fn stages(cluster: &Cluster) -> Result<Vec<StageOutput>> {
    let response = call(cluster, "GET", format!("{PATH}/show"), None).await?;
    serde_json::from_value(response).context("PD's progress list is malformed")
}

async fn stores(cluster: &Cluster) -> Result<Vec<Store>> {
    let response = call(cluster, "GET", "/stores?state=0&state=1&state=2".into(), None).await?;
    let store = |item: &Value| {
        Some(Store { id: item["store"]["id"].as_u64()?, state: item["store"]["state_name"].as_str()?.to_owned() })
    };
    items(&response["stores"]).map(store).collect::<Option<_>>().context("PD's store list is malformed")
}

/// Returns the stores to name in the request. PD checks them again.
fn failed_stores(args: &RemoveArgs, stores: &[Store]) -> Result<BTreeSet<u64>> {
    if args.auto_detect {
        return Ok(stores.iter().filter(|store| store.is_silent()).map(|store| store.id).collect());
    }
    for id in &args.stores {
        let store = stores.iter().find(|store| store.id == *id);
        let store = store.with_context(|| format!("store {id} does not exist; `ctl store` lists the stores"))?;
        ensure!(store.state != "Up", "store {id} is up and connected; stop it and wait for 20 s");
    }
    Ok(args.stores.iter().copied().collect())
}

fn loss(region: &metapb::Region, alive: &BTreeSet<u64>) -> Option<Loss> {
    let survives = |peer: &metapb::Peer| alive.contains(&peer.store_id);
    match region.peers.iter().any(survives) {
        true => (!has_quorum(region, survives)).then_some(Loss::Writes),
        false => Some(Loss::AllData),
    }
}

/// Lists the `regions`, which are in key order, that have no quorum on the `alive` stores, and the gaps between them.
fn describe_losses(regions: &[metapb::Region], alive: &BTreeSet<u64>) -> String {
    let row = |id: String, start: &[u8], end: &[u8], outcome: &str| {
        vec![id, hex::encode_upper(start), hex::encode_upper(end), outcome.to_owned()]
    };
    let gap = |start: &[u8], end: &[u8]| row("-".into(), start, end, "unknown to PD, may lose all data");
    let (mut rows, mut next_start) = (Vec::new(), Some(&[][..]));
    for region in regions {
        rows.extend(next_start.filter(|next| *next < &region.start_key[..]).map(|next| gap(next, &region.start_key)));
        next_start = Some(&region.end_key[..]).filter(|end| !end.is_empty());
        let outcome = match loss(region, alive) {
            Some(Loss::Writes) => "may lose writes",
            Some(Loss::AllData) => "loses all data",
            None => continue,
        };
        rows.push(row(region.id.to_string(), &region.start_key, &region.end_key, outcome));
    }
    rows.extend(next_start.map(|next| gap(next, &[])));
    let count = |kind| regions.iter().filter(|region| loss(region, alive) == Some(kind)).count();
    let list =
        if rows.is_empty() { String::new() } else { table(&["region", "start", "end", "outcome"], rows.into_iter()) };
    let (total, writes, all) = (regions.len(), count(Loss::Writes), count(Loss::AllData));
    format!("{list}Of {total} regions, {writes} may lose writes and {all} lose all data.\n")
}

fn confirm() -> Result<()> {
    ensure!(std::io::stdin().is_terminal(), "cannot ask for confirmation without a terminal; pass --yes to proceed");
    write!(std::io::stderr(), "This cannot be undone, and the stores can never return. Type \"yes\" to proceed: ")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("failed to read the confirmation")?;
    ensure!(answer.trim() == "yes", "the recovery was not confirmed; nothing has changed");
    Ok(())
}

/// Prints each stage of the running recovery until it ends, and returns the stages.
async fn follow(connect: impl AsyncFn() -> Result<Cluster>, console: &Console) -> Result<Vec<StageOutput>> {
    let (mut printed, mut failures, mut status) = (0, 0, String::new());
    loop {
        match async { stages(&connect().await?).await }.await {
            Err(error) if failures >= FAILURES_MAX => {
                return Err(error.context("lost contact with PD; check with `unsafe remove-failed-stores show`"));
            }
            Err(_) => failures += 1,
            Ok(mut stages) => {
                let last = stages.pop().unwrap_or_default();
                console.progress(&stages.iter().skip(printed).map(describe_stage).collect::<String>())?;
                (printed, failures) = (printed.max(stages.len()), 0);
                if has_finished(&last, stages.is_empty(), console)? {
                    stages.push(last);
                    return Ok(stages);
                }
                if status != last.info {
                    console.progress(&format!("{}\n", last.info))?;
                    status = last.info;
                }
            }
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Prints the `last` entry of the progress list if it ends the recovery, and returns whether that has succeeded.
fn has_finished(last: &StageOutput, is_alone: bool, console: &Console) -> Result<bool> {
    let starts_with = |prefix: &str| last.info.to_lowercase().starts_with(&prefix.to_lowercase());
    if starts_with(FINISHED) {
        console.progress(&describe_stage(last))?;
        return Ok(true);
    }
    if starts_with(FAILED) {
        console.progress(&describe_stage(last))?;
        bail!("the recovery failed; the stores stay removed, so run the command again to complete it");
    }
    ensure!(!is_alone, "PD no longer knows the recovery, because its leader changed; run the command again");
    Ok(false)
}

fn describe_stage(stage: &StageOutput) -> String {
    let mut text = format!("{} {}", stage.time, stage.info).trim_start().to_owned() + "\n";
    for (store, actions) in &stage.actions {
        text.extend(actions.iter().map(|action| format!("  {store}: {action}\n")));
    }
    text.extend(stage.details.iter().map(|detail| format!("  {detail}\n")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str, stores: &[u64]) -> metapb::Region {
        let peers = stores.iter().map(|store| metapb::Peer { store_id: *store, ..Default::default() }).collect();
        metapb::Region { id, start_key: start.into(), end_key: end.into(), peers, ..Default::default() }
    }

    #[test]
    fn a_dry_run_lists_the_regions_without_a_quorum_and_the_gaps() {
        let regions = [region(7, "", "a", &[1, 2, 3]), region(8, "a", "b", &[1, 3, 4]), region(9, "c", "", &[3, 4, 5])];
        let text = describe_losses(&regions, &[1, 2].into());
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "region start end outcome",
            "8 61 62 may lose writes",
            "- 62 63 unknown to PD, may lose all data",
            "9 63 loses all data",
            "Of 3 regions, 1 may lose writes and 1 lose all data.",
        ];
        assert_eq!(lines, expected);
    }
}
