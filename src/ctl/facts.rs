//! `basalt ctl facts`: shows the cluster facts and each store's values, and is the only way to weaken a protection.

use std::iter::once;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use pd_client::{ClusterFacts, Fact, FactsRecord};
use raftlog::ENTRY_BYTES_MAX;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::health::facts::Survey;
use super::output::table;
use crate::config::{parse_duration, parse_size};

const NO_TIMESTAMP: &str = "the change needs a timestamp; if no node runs, start a node with its previous file first";

#[derive(clap::Subcommand)]
pub(super) enum FactsCommand {
    /// Show the cluster's values, and those with which each store runs.
    Show,
    /// Change a fact, also to a weaker value. Processes then take it at their next start, and GC at once.
    Set {
        /// format, authorization, encryption, gc-life-time or raft-entry-max-size.
        fact: String,
        /// The new value, as `show` prints it.
        value: String,
    },
}

pub(super) async fn run(command: FactsCommand, cluster: &Cluster, console: &Console) -> Result<()> {
    let pd = cluster.pd_client().await?;
    let mut survey = Box::pin(Survey::take(cluster, &pd)).await?;
    if let FactsCommand::Set { fact, value } = command {
        let names = Fact::ALL.map(|fact| fact.to_string()).join(", ");
        let fact = named(&fact).with_context(|| format!("unknown fact `{fact}`; the facts are {names}"))?;
        let wanted = parse(fact, &value).with_context(|| format!("invalid {fact}"))?;
        check_change(fact, &wanted, &survey)?;
        // The timestamp orders this command after those that PD has lost. The format is set when no node is left.
        let now_ms = match fact {
            Fact::Format => 0,
            _ => base::TimeStamp(Box::pin(pd.timestamps(1)).await.context(NO_TIMESTAMP)?).millis(),
        };
        let set = |found: Option<FactsRecord>| {
            let first = || FactsRecord::new(pd.cluster_id(), survey.facts().unwrap_or_else(defaults));
            let mut record = found.unwrap_or_else(first);
            record.set(fact, &wanted, now_ms);
            record
        };
        survey.record = Some(Box::pin(pd.update_facts_record(set)).await?);
        note(&format!("a node raises this again if it starts with a stronger {}", fact.keys()));
    }
    let facts = survey.facts().context("the cluster has no facts yet, and no store shows any; start a node")?;
    let stores = || survey.members.facts.iter();
    let named = once(("cluster".to_owned(), &facts)).chain(stores().map(|(id, own)| (format!("store {id}"), own)));
    let rows = named.map(|(name, facts)| once(name).chain(Fact::ALL.map(|fact| facts.show(fact))).collect());
    let titles = Fact::ALL.map(|fact| fact.to_string());
    let header = Vec::from_iter(once("").chain(titles.iter().map(String::as_str)));
    let stores: Value = stores().map(|(id, own)| json!({ "id": id, "facts": to_json(own) })).collect();
    console.result(&json!({ "cluster": to_json(&facts), "stores": stores }), &table(&header, rows))
}

fn to_json(facts: &ClusterFacts) -> Value {
    Fact::ALL.into_iter().map(|fact| (fact.to_string(), facts.show(fact))).collect()
}

fn named(name: &str) -> Option<Fact> {
    Fact::ALL.into_iter().find(|fact| fact.to_string() == name)
}

/// The values of a node without any of the keys.
fn defaults() -> ClusterFacts {
    let config = crate::config::Config::default();
    let gc_life_time_ms = config.gc_life_time.as_millis() as u64;
    ClusterFacts { gc_life_time_ms, entry_bytes_max: config.raft_entry_max_size, ..ClusterFacts::WEAKEST }
}

/// Returns facts that have this value.
fn parse(fact: Fact, value: &str) -> Result<ClusterFacts> {
    fn choice<T: DeserializeOwned>(name: String) -> Result<T> {
        Ok(serde_json::from_value(name.into())?)
    }
    let mut facts = ClusterFacts::WEAKEST;
    match fact {
        Fact::Format => facts.format = choice(value.to_uppercase())?,
        Fact::Authorization => facts.authorization = choice(value.to_owned())?,
        Fact::Encryption if matches!(value, "on" | "off") => facts.is_encrypted = value == "on",
        Fact::Encryption => bail!("write on or off"),
        Fact::GcLifeTime => {
            let life_time = parse_duration(value)?;
            ensure!(life_time.is_zero() || life_time >= Duration::from_secs(1), "it must be at least 1s, or 0s");
            facts.gc_life_time_ms = life_time.as_millis() as u64;
        }
        Fact::EntryMaxSize => {
            facts.entry_bytes_max = parse_size(value)?;
            let is_valid = (1024..=ENTRY_BYTES_MAX as u64).contains(&facts.entry_bytes_max);
            ensure!(is_valid, "it must be from 1KiB to {}MiB", ENTRY_BYTES_MAX >> 20);
        }
    }
    Ok(facts)
}

fn check_change(fact: Fact, wanted: &ClusterFacts, survey: &Survey) -> Result<()> {
    // A new record would have to guess the format, and new nodes would inherit the guess.
    let current = survey.facts().or_else(|| (fact == Fact::Format).then(defaults)).context(
        "the cluster has no facts yet, and no store shows any on its status port; start a node with this release first",
    )?;
    ensure!(
        !(matches!(fact, Fact::Authorization | Fact::Encryption) && current.is_weaker(fact, wanted)),
        "{fact} needs settings that only the files have; to raise it, restart the processes with {}",
        fact.keys()
    );
    match survey.members.facts.iter().find(|(_, own)| fact == Fact::Format && own.format != wanted.format) {
        Some((store, own)) => bail!("store {store} has data in the format {}, which never changes", own.format),
        None => Ok(()),
    }
}
