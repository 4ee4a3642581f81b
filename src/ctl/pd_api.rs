//! The commands that follow pd-ctl's syntax, and their translation into requests to PD's HTTP API.

use anyhow::{Context as _, Result, bail};
use clap::{Subcommand, ValueEnum};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::labels::{self, LabelArgs};
use super::output::Format;
use super::region::RegionCommand;
use super::rules::RuleCommand;
use super::schedulers::SchedulerCommand;

/// A request, and the output format of its response. A path that does not start with `/pd/` is under `/pd/api/v1`.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PdRequest {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) body: Option<Value>,
    pub(super) format: Format,
}

#[derive(Subcommand)]
pub(super) enum PdCommand {
    /// Show, label, limit and remove stores. Lists their load by default; `stores` lists their versions.
    #[command(disable_help_subcommand = true)]
    Store {
        /// Store to show or to label.
        id: Option<u64>,
        #[command(subcommand)]
        command: Option<StoreCommand>,
    },
    /// Show regions as PD knows them. Lists all of them by default.
    #[command(disable_help_subcommand = true)]
    Region {
        /// Region to show.
        id: Option<u64>,
        #[command(subcommand)]
        command: Option<RegionCommand>,
    },
    /// Show, add and cancel operators. Lists the running ones by default.
    #[command(disable_help_subcommand = true)]
    Operator {
        #[command(subcommand)]
        command: Option<OperatorCommand>,
    },
    /// Show, add, remove, pause and configure schedulers. Lists them by default.
    #[command(disable_help_subcommand = true)]
    Scheduler {
        #[command(subcommand)]
        command: Option<SchedulerCommand>,
    },
    /// Show and change the settings of PD, and change those of the nodes. Shows all of PD's by default.
    #[command(disable_help_subcommand = true)]
    Config {
        #[command(subcommand)]
        command: Option<ConfigCommand>,
    },
    /// Show, set and delete placement rules. Lists them by default.
    #[command(disable_help_subcommand = true)]
    Rule {
        #[command(subcommand)]
        command: Option<RuleCommand>,
    },
    /// Show and change PD's members and leader. Lists the members by default.
    #[command(disable_help_subcommand = true)]
    Member {
        #[command(subcommand)]
        command: Option<MemberCommand>,
    },
}

#[derive(Subcommand)]
pub(super) enum StoreCommand {
    /// List the stores with their state, load and labels.
    List,
    /// List the cores of all stores with their load and hot regions.
    Cores,
    /// Set labels of a store. An empty value removes the label.
    #[command(override_usage = labels::USAGE)]
    Label(LabelArgs),
    /// Move a store's replicas to other stores, then make it a tombstone.
    Delete {
        id: u64,
        /// Declare the store's machine or data permanently lost, which frees its address at once.
        #[arg(value_name = "force", value_parser = ["force"], hide_possible_values = true)]
        force: Option<String>,
    },
    /// Cancel the removal of a store that is not a tombstone yet.
    CancelDelete { id: u64 },
    /// Forget tombstone stores, except those that a region still refers to.
    RemoveTombstone,
    /// Set a store's balancing weights. Both are 1 by default.
    Weight {
        id: u64,
        #[arg(value_parser = parse_finite)]
        leader_weight: f64,
        #[arg(value_parser = parse_finite)]
        region_weight: f64,
    },
    /// Show or set how many peers per minute a store may gain or lose.
    Limit {
        /// A store ID, or all.
        #[arg(requires = "rate")]
        store: Option<String>,
        /// Peers per minute.
        #[arg(value_parser = parse_finite)]
        rate: Option<f64>,
        /// add-peer or remove-peer. Defaults to both.
        #[arg(value_name = "TYPE")]
        kind: Option<String>,
    },
}

#[derive(Subcommand)]
pub(super) enum OperatorCommand {
    /// List the running operators.
    #[command(visible_alias = "show")]
    List {
        /// List only operators of this kind.
        #[arg(value_parser = ["admin", "leader", "region", "merge", "waiting"])]
        kind: Option<String>,
    },
    /// List the finished operators.
    Records,
    /// Show a region's running operator, or else its last one.
    Check { region: u64 },
    /// Create an operator.
    #[command(subcommand, arg_required_else_help = false)]
    Add(Operator),
    /// Cancel a region's operator.
    Remove { region: u64 },
}

#[derive(Subcommand)]
pub(super) enum Operator {
    /// Transfer a region's leadership to its peer on a store.
    TransferLeader { region: u64, store: u64 },
    /// Move a region's peers to the given stores.
    TransferRegion {
        region: u64,
        #[arg(value_name = "STORE", required = true)]
        stores: Vec<u64>,
    },
    /// Move one peer of a region to another store.
    TransferPeer { region: u64, from_store: u64, to_store: u64 },
    /// Move the peer of a region on a store to another core of that store.
    TransferCore { region: u64, store: u64, core: u32 },
    /// Add a voter on a store.
    AddPeer { region: u64, store: u64 },
    /// Add a learner on a store.
    AddLearner { region: u64, store: u64 },
    /// Remove a region's peer from a store.
    RemovePeer { region: u64, store: u64 },
    /// Merge a region into an adjacent one.
    MergeRegion { source_region: u64, target_region: u64 },
    /// Split a region in half, or at the given keys.
    SplitRegion {
        region: u64,
        /// How to choose the split keys.
        #[arg(default_value = "scan", value_parser = ["scan", "approximate", "usekey"])]
        policy: String,
        /// Split keys in hex, for the policy usekey.
        #[arg(value_name = "HEX_KEY")]
        keys: Vec<String>,
    },
    /// Scatter a region's peers and leader over the stores.
    ScatterRegion { region: u64 },
}

#[derive(Subcommand)]
pub(super) enum ConfigCommand {
    /// Show the configuration.
    Show {
        /// Section to show.
        #[arg(default_value = "all")]
        section: Section,
    },
    /// Change a setting of PD, such as max-replicas, or of all nodes, such as storage.block-cache.capacity.
    #[command(allow_negative_numbers = true)]
    Set {
        key: String,
        value: String,
        #[command(flatten)]
        scope: super::node_config::Scope,
    },
    /// Return a setting of all nodes to its configured value.
    Reset {
        key: String,
        #[command(flatten)]
        scope: super::node_config::Scope,
    },
    /// List the settings of the nodes that were changed at run time.
    Overrides,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Section {
    All,
    Schedule,
    Replication,
    Default,
}

#[derive(Subcommand)]
pub(super) enum MemberCommand {
    /// List the members and their roles.
    List,
    /// Add a member that will start at this URL with --join.
    Add { url: String },
    /// Remove a member.
    #[command(subcommand, arg_required_else_help = false)]
    Delete(MemberSelector),
    /// Change the leader.
    #[command(subcommand, arg_required_else_help = false)]
    Leader(LeaderCommand),
    /// Set a member's leader priority, which is 0 by default. The healthy member with the highest one leads.
    #[command(alias = "leader_priority", allow_negative_numbers = true)]
    LeaderPriority { name: String, priority: i32 },
}

#[derive(Subcommand)]
pub(super) enum MemberSelector {
    /// Remove the member with this name.
    Name { name: String },
    /// Remove the member with this ID.
    Id { id: u64 },
}

#[derive(Subcommand)]
pub(super) enum LeaderCommand {
    /// Transfer leadership to any other member.
    Resign,
    /// Transfer leadership to the member with this name.
    Transfer { name: String },
}

fn parse_finite(text: &str) -> Result<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite()).context("expected a finite number")
}

/// Returns one line for each form of the pd-ctl command `name`, or `None` if there is no such command.
pub(crate) fn pd_command_usage(name: &str) -> Option<String> {
    let commands = PdCommand::augment_subcommands(clap::Command::new("ctl"));
    Some(usage_lines("basalt ctl", commands.find_subcommand(name)?).join("\n"))
}

fn usage_lines(parent: &str, command: &clap::Command) -> Vec<String> {
    if let Some(usage) = command.get_overridden_usage() {
        return usage.to_string().lines().map(|line| format!("  {}", line.trim_start())).collect();
    }
    let path = format!("{parent} {}", command.get_name());
    let arguments = command.get_positionals().map(|arg| {
        let name = arg.get_value_names().map_or(arg.get_id().as_str(), |names| &names[0]);
        let dots = if matches!(arg.get_action(), clap::ArgAction::Append) { "..." } else { "" };
        if arg.is_required_set() { format!(" {name}{dots}") } else { format!(" [{name}{dots}]") }
    });
    let own = (!command.is_subcommand_required_set()).then(|| format!("  {path}{}", arguments.collect::<String>()));
    own.into_iter().chain(command.get_subcommands().flat_map(|child| usage_lines(&path, child))).collect()
}

/// Escapes a path segment or a query value.
pub(super) fn url_escape(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), NON_ALPHANUMERIC).to_string()
}

pub(super) fn get(path: impl Into<String>, format: Format) -> PdRequest {
    PdRequest { method: "GET", path: path.into(), body: None, format }
}

pub(super) fn post(path: impl Into<String>, body: Value) -> PdRequest {
    PdRequest { method: "POST", path: path.into(), body: Some(body), format: Format::Message }
}

pub(super) fn delete(path: impl Into<String>) -> PdRequest {
    PdRequest { method: "DELETE", path: path.into(), body: None, format: Format::Message }
}

impl PdCommand {
    /// Returns the request that carries out the command.
    ///
    /// # Errors
    /// The combination of arguments is invalid.
    pub(super) fn into_request(self) -> Result<PdRequest> {
        match self {
            PdCommand::Store { id: Some(id), command } => match command {
                None => Ok(get(format!("/store/{id}"), Format::Fields)),
                Some(StoreCommand::Label(args)) => args.into_request(Some(id)),
                Some(_) => bail!("only `label` may follow `store {id}`; see `basalt ctl store --help`"),
            },
            PdCommand::Store { id: None, command } => store(command.unwrap_or(StoreCommand::List)),
            PdCommand::Region { id, command } => match (id, command) {
                (None, None) => Ok(get("/regions", Format::Regions)),
                (None, Some(command)) => command.into_request(),
                (Some(id), None) => Ok(get(format!("/region/id/{id}"), Format::Region)),
                (Some(id), Some(_)) => bail!("nothing may follow `region {id}`; see `basalt ctl region --help`"),
            },
            PdCommand::Operator { command } => operator(command.unwrap_or(OperatorCommand::List { kind: None })),
            PdCommand::Scheduler { command } => {
                command.unwrap_or(SchedulerCommand::List { status: None }).into_request()
            }
            PdCommand::Config { command } => {
                Ok(config(command.unwrap_or(ConfigCommand::Show { section: Section::All })))
            }
            PdCommand::Rule { command } => command.unwrap_or(RuleCommand::List { region: None }).into_request(),
            PdCommand::Member { command } => Ok(member(command.unwrap_or(MemberCommand::List))),
        }
    }
}

fn store(command: StoreCommand) -> Result<PdRequest> {
    Ok(match command {
        StoreCommand::List => get("/stores", Format::Stores),
        StoreCommand::Cores => get("/hotspot/cores", Format::Cores),
        StoreCommand::Label(args) => args.into_request(None)?,
        StoreCommand::Delete { id, force: None } => delete(format!("/store/{id}")),
        StoreCommand::Delete { id, force: Some(_) } => delete(format!("/store/{id}?force=true")),
        StoreCommand::CancelDelete { id } => post(format!("/store/{id}/state?state=Up"), json!({})),
        StoreCommand::RemoveTombstone => delete("/stores/remove-tombstone"),
        StoreCommand::Weight { id, leader_weight, region_weight } => {
            post(format!("/store/{id}/weight"), json!({ "leader": leader_weight, "region": region_weight }))
        }
        StoreCommand::Limit { store: None, .. } => get("/stores/limit", Format::Limits),
        StoreCommand::Limit { store: Some(store), rate, kind } => {
            let mut body = json!({ "rate": rate });
            if let Some(kind) = kind {
                body["type"] = kind.into();
            }
            match store.parse::<u64>() {
                Ok(id) => post(format!("/store/{id}/limit"), body),
                Err(_) if store == "all" => post("/stores/limit", body),
                Err(_) => bail!("`{store}` is neither a store ID nor `all`"),
            }
        }
    })
}

fn operator(command: OperatorCommand) -> Result<PdRequest> {
    Ok(match command {
        OperatorCommand::List { kind: None } => get("/operators", Format::Lines),
        OperatorCommand::List { kind: Some(kind) } => get(format!("/operators?kind={kind}"), Format::Lines),
        OperatorCommand::Records => get("/operators/records", Format::Lines),
        OperatorCommand::Check { region } => get(format!("/operators/{region}"), Format::Message),
        OperatorCommand::Add(operator) => post("/operators", operator_body(operator)?),
        OperatorCommand::Remove { region } => delete(format!("/operators/{region}")),
    })
}

fn operator_body(operator: Operator) -> Result<Value> {
    let on_store =
        |name: &str, region: u64, store: u64| json!({ "name": name, "region_id": region, "store_id": store });
    Ok(match operator {
        Operator::TransferLeader { region, store } => {
            json!({ "name": "transfer-leader", "region_id": region, "to_store_id": store })
        }
        Operator::TransferRegion { region, stores } => {
            json!({ "name": "transfer-region", "region_id": region, "to_store_ids": stores })
        }
        Operator::TransferPeer { region, from_store: from, to_store: to } => {
            json!({ "name": "transfer-peer", "region_id": region, "from_store_id": from, "to_store_id": to })
        }
        Operator::TransferCore { region, store, core } => {
            json!({ "name": "transfer-core", "region_id": region, "store_id": store, "to_core": core })
        }
        Operator::AddPeer { region, store } => on_store("add-peer", region, store),
        Operator::AddLearner { region, store } => on_store("add-learner", region, store),
        Operator::RemovePeer { region, store } => on_store("remove-peer", region, store),
        Operator::MergeRegion { source_region, target_region } => {
            json!({ "name": "merge-region", "source_region_id": source_region, "target_region_id": target_region })
        }
        Operator::SplitRegion { region, policy, keys } => {
            let mut body = json!({ "name": "split-region", "region_id": region, "policy": policy });
            match (policy == "usekey", keys.is_empty()) {
                (true, true) => bail!("the policy `usekey` needs at least one key"),
                (true, false) => body["keys"] = keys.into(),
                (false, false) => bail!("the policy `{policy}` takes no keys; use `usekey`"),
                (false, true) => {}
            }
            body
        }
        Operator::ScatterRegion { region } => json!({ "name": "scatter-region", "region_id": region }),
    })
}

fn config(command: ConfigCommand) -> PdRequest {
    match command {
        ConfigCommand::Show { section: Section::All } => get("/config", Format::Fields),
        ConfigCommand::Show { section: Section::Schedule } => get("/config/schedule", Format::Fields),
        ConfigCommand::Show { section: Section::Default } => get("/config/default", Format::Fields),
        ConfigCommand::Show { section: Section::Replication } => get("/config/replicate", Format::Fields),
        ConfigCommand::Reset { .. } | ConfigCommand::Overrides => unreachable!("these commands go to the nodes"),
        ConfigCommand::Set { key, value, .. } => {
            // Numbers and booleans keep their JSON type. Any other value is sent as a string.
            let typed = serde_json::from_str(&value).ok().filter(|json: &Value| json.is_number() || json.is_boolean());
            post("/config", json!({ key: typed.unwrap_or(value.into()) }))
        }
    }
}

fn member(command: MemberCommand) -> PdRequest {
    match command {
        MemberCommand::List => get("/members", Format::Members),
        MemberCommand::Add { url } => PdRequest { format: Format::Fields, ..post("/members", json!({ "url": url })) },
        MemberCommand::Delete(MemberSelector::Name { name }) => delete(format!("/members/name/{name}")),
        MemberCommand::Delete(MemberSelector::Id { id }) => delete(format!("/members/id/{id}")),
        MemberCommand::LeaderPriority { name, priority } => {
            post(format!("/members/name/{name}"), json!({ "leader-priority": priority }))
        }
        MemberCommand::Leader(LeaderCommand::Resign) => post("/leader/resign", json!({})),
        MemberCommand::Leader(LeaderCommand::Transfer { name }) => post(format!("/leader/transfer/{name}"), json!({})),
    }
}

#[cfg(test)]
mod tests;
