//! `basalt ctl scheduler`.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use pd_core::schedule::{BALANCE_RANGE, SCATTER_RANGE};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode_byte, utf8_percent_encode};
use serde_json::{Value, json};

use super::output::Format;
use super::pd_api::{PdRequest, delete, get, post};

const NAME_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');

#[derive(Subcommand)]
pub(super) enum SchedulerCommand {
    /// List the schedulers.
    #[command(visible_alias = "show")]
    List {
        /// List only the schedulers in this state.
        #[arg(long, value_parser = ["paused", "disabled"])]
        status: Option<String>,
    },
    /// Add a scheduler, such as balance-leader-scheduler.
    Add {
        name: String,
        /// STORE for evict-leader-scheduler and grant-leader-scheduler; START END NAME for scatter-range-scheduler;
        /// ENGINE RULE ALIAS START END for balance-range-scheduler. Keys are in hex.
        #[arg(value_name = "ARGUMENT")]
        arguments: Vec<String>,
    },
    /// Remove a scheduler. The name evict-leader-scheduler-STORE or grant-leader-scheduler-STORE removes one store only.
    Remove { name: String },
    /// Pause a scheduler, or with the name all, every scheduler.
    Pause { name: String, seconds: u64 },
    /// Resume a scheduler, or with the name all, every scheduler.
    Resume { name: String },
    /// Show the settings of all schedulers or of one, or change a setting. balance-range-scheduler shows its jobs.
    Config {
        name: Option<String>,
        /// The word set, to change the setting KEY.
        #[arg(value_name = "set", value_parser = ["set"], hide_possible_values = true, requires = "value")]
        set: Option<String>,
        key: Option<String>,
        value: Option<f64>,
    },
}

impl SchedulerCommand {
    pub(super) fn into_request(self) -> Result<PdRequest> {
        let path = |root: &str, name: &str| format!("/{root}/{}", utf8_percent_encode(name, NAME_ESCAPES));
        Ok(match self {
            Self::List { status: None } => get("/schedulers", Format::Lines),
            Self::List { status: Some(status) } => get(format!("/schedulers?status={status}"), Format::Lines),
            Self::Add { name, arguments } => post("/schedulers", new_scheduler(&name, &arguments)?),
            Self::Remove { name } => delete(path("schedulers", &name)),
            Self::Pause { name, seconds } => post(path("schedulers", &name), json!({ "delay": seconds })),
            Self::Resume { name } => post(path("schedulers", &name), json!({ "delay": 0 })),
            Self::Config { name: None, .. } => get("/scheduler-config", Format::Fields),
            Self::Config { name: Some(name), key: Some(key), value: Some(value), .. } => {
                post(path("scheduler-config", &name) + "/config", json!({ key: value }))
            }
            Self::Config { name: Some(name), .. } => {
                let format = if name == BALANCE_RANGE { Format::Lines } else { Format::Fields };
                get(path("scheduler-config", &name) + "/list", format)
            }
        })
    }
}

fn new_scheduler(name: &str, arguments: &[String]) -> Result<Value> {
    Ok(match (name, arguments) {
        (BALANCE_RANGE, [engine, rule, alias, start, end]) => {
            let (start, end) = (escaped_key(start)?, escaped_key(end)?);
            json!({ "name": name, "engine": engine, "rule": rule, "alias": alias, "start-key": start, "end-key": end })
        }
        (BALANCE_RANGE, _) => bail!(
            "{name} needs ENGINE RULE ALIAS START END, such as `tikv leader-scatter shop.orders. 7480 7481`; the keys \
             are in hex, and the other rules are peer-scatter and learner-scatter"
        ),
        (SCATTER_RANGE | "scatter-range", [start, end, range]) => {
            json!({ "name": name, "start_key": escaped_key(start)?, "end_key": escaped_key(end)?, "range_name": range })
        }
        (SCATTER_RANGE | "scatter-range", _) => bail!("{name} needs START END NAME, with the keys in hex"),
        (_, []) => json!({ "name": name }),
        (_, [store, rest @ ..]) => {
            ensure!(rest.is_empty(), "{name} takes at most a store ID");
            json!({ "name": name, "store_id": store.parse::<u64>().with_context(|| format!("`{store}` is no store ID"))? })
        }
    })
}

/// Escapes every byte, so that no key looks hexadecimal to PD.
fn escaped_key(digits: &str) -> Result<String> {
    let key = hex::decode(digits).with_context(|| format!("the key `{digits}` is not hexadecimal"))?;
    Ok(key.into_iter().map(percent_encode_byte).collect())
}
