//! `basalt ctl`: accesses a running cluster as a client, administers PD with the commands of `pd-ctl`, and checks the
//! Raft logs of a stopped node. All output goes through `console`.

mod authorization;
mod check_log;
mod cluster;
mod consistency;
mod console;
mod encryption;
pub(crate) mod escape;
mod facts;
mod flashback;
mod gc;
mod health;
mod json_file;
mod keys;
mod keyspaces;
mod labels;
mod lists;
mod move_logs;
mod node_config;
mod notes;
mod output;
mod pd_api;
mod prefer;
mod rebuild;
mod recover_pd;
mod region;
mod report;
mod rules;
mod schedulers;
mod unsafe_recovery;
mod upgrade;

use anyhow::{Result, anyhow, ensure};
use clap::Subcommand;
use clap_complete::Shell;
use serde_json::json;

use crate::security::SecurityArgs;
use cluster::Cluster;
use console::Console;
use keys::{KeyArgs, KeyCommand};
use keyspaces::KeyspaceCommand;
use output::Format;
pub(crate) use pd_api::pd_command_usage;
use pd_api::{ConfigCommand, PdCommand, PdRequest};
use rules::RuleCommand;

/// The arguments of `basalt ctl`.
#[derive(clap::Args)]
pub struct CtlArgs {
    /// Comma-separated PD addresses.
    #[arg(
        long,
        short = 'u',
        global = true,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        env = "BASALT_PD"
    )]
    pd: Vec<String>,
    /// Print the result as one JSON document.
    #[arg(long, global = true)]
    json: bool,
    /// Read and print keys and values in hexadecimal.
    #[arg(long, global = true)]
    hex: bool,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    security: SecurityArgs,
    #[command(subcommand)]
    command: CtlCommand,
}

#[derive(Subcommand)]
enum CtlCommand {
    /// Check PD's members, the stores and the regions. Names what is wrong, and then fails.
    Health,
    /// Save health, settings, metrics and recent logs in one archive for a bug report, without keys, values or credentials.
    Report(report::ReportArgs),
    /// List the stores with their addresses, state and release, including tombstones. `store` shows their load.
    Stores,
    /// Show, hold and finalize an upgrade. Shows it by default.
    Upgrade {
        #[command(subcommand)]
        command: Option<upgrade::UpgradeCommand>,
    },
    /// Show and change the cluster facts: the data format, and the protections that every process must have.
    Facts {
        #[command(subcommand)]
        command: Option<facts::FactsCommand>,
    },
    /// Show the encryption method of each store and PD member, and how much of its data is still plain text.
    Encryption,
    /// List the regions in key order.
    Regions {
        /// Maximum number of regions.
        #[arg(long, default_value_t = 1000)]
        limit: i32,
    },
    #[command(flatten)]
    Key(KeyCommand),
    /// Show and create the keyspaces of API V2. Lists them by default.
    Keyspace {
        #[command(subcommand)]
        command: Option<KeyspaceCommand>,
    },
    /// Show and repair what holds garbage collection back. Shows it by default.
    Gc {
        #[command(subcommand)]
        command: Option<gc::GcCommand>,
    },
    /// Show, finish or end the flashbacks that keep regions closed. Shows them by default.
    Flashback {
        #[command(subcommand)]
        command: Option<flashback::FlashbackCommand>,
    },
    /// Show and change the users, roles and grants of authorization. Shows them by default.
    Auth {
        #[command(subcommand)]
        command: Option<authorization::AuthCommand>,
    },
    #[command(flatten)]
    Pd(PdCommand),
    /// Compare the replicas of a region by hashing their data at the same Raft entry. Fails if they differ.
    Consistency(ConsistencyArgs),
    /// Replace the data of a replica that differs from the others. Refuses if it may be the last good copy.
    RebuildReplica(rebuild::RebuildArgs),
    /// Have a region whose replicas differ serve the data of one of them. Replaces no data.
    PreferReplica(prefer::PreferArgs),
    /// Recover regions that have lost their quorum.
    #[command(subcommand)]
    Unsafe(unsafe_recovery::UnsafeCommand),
    /// Print a script that makes a shell complete all commands of basalt.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Check the Raft logs of a stopped node for corruption.
    CheckLog(check_log::CheckLogArgs),
    /// Move the Raft logs of a stopped node to another directory, or back into its data directory.
    MoveLogs(move_logs::MoveLogsArgs),
    /// Find the cluster ID and safe bounds for IDs and timestamps from the stores, and rebuild a lost PD from them.
    RecoverPd(recover_pd::RecoverPdArgs),
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct ConsistencyArgs {
    /// ID of the region to check.
    #[arg(long)]
    region: Option<u64>,
    /// Check all regions, one at a time.
    #[arg(long)]
    all: bool,
}

/// Runs a `ctl` command and prints its result.
///
/// # Errors
/// The command is invalid, the cluster rejects it, or the cluster is unreachable.
pub fn run(args: CtlArgs, command_line: fn() -> clap::Command) -> Result<()> {
    let takes_keys = matches!(args.command, CtlCommand::Key(_));
    let takes_keyspace =
        matches!(&args.command, CtlCommand::Auth { command: Some(command) } if command.takes_keyspace());
    ensure!(
        takes_keys || args.keys == KeyArgs::default() || (takes_keyspace && args.keys.sole_keyspace().is_some()),
        "--txn, --keyspace, --api-version, --literal and --lock-wait apply only to get, put, delete, scan, watch, split, mvcc, locks and compact"
    );
    let outcome = executor::run_one(executor::IoChoice::Epoll, move || Box::pin(dispatch(args, command_line)));
    // An error may quote text from the cluster.
    outcome.map_err(|error| anyhow!(escape::lines(&crate::error_chain(&error))))
}

async fn dispatch(args: CtlArgs, command_line: fn() -> clap::Command) -> Result<()> {
    let console = &Console::new(args.json, args.hex);
    let tls = args.security.config().load()?;
    let connect = async || Cluster::connect(&args.pd, tls.clone()).await;
    match args.command {
        CtlCommand::Pd(PdCommand::Rule { command: Some(RuleCommand::Delete { group, id }) }) => {
            let cluster = connect().await?;
            rules::check_exists(&group, id.as_deref(), &cluster).await?;
            show(&RuleCommand::Delete { group, id }.into_request()?, &cluster, console).await
        }
        CtlCommand::Pd(PdCommand::Config { command: Some(ConfigCommand::Set { key, value, scope }) })
            if scope.is_for_nodes(&key) =>
        {
            Box::pin(node_config::change(&key, Some(&value), &scope, &connect().await?, console)).await
        }
        CtlCommand::Pd(PdCommand::Config { command: Some(ConfigCommand::Reset { key, scope }) }) => {
            Box::pin(node_config::change(&key, None, &scope, &connect().await?, console)).await
        }
        CtlCommand::Pd(PdCommand::Config { command: Some(ConfigCommand::Overrides) }) => {
            Box::pin(node_config::overrides(&connect().await?, console)).await
        }
        CtlCommand::Pd(command) => {
            let request = command.into_request()?;
            show(&request, &connect().await?, console).await
        }
        CtlCommand::Unsafe(command) => unsafe_recovery::run(command, connect().await?, &args.pd, console).await,
        CtlCommand::RecoverPd(recover) => recover_pd::run(recover, &args.pd, tls.as_ref(), console).await,
        CtlCommand::CheckLog(args) => check_log::run(args, connect, console).await,
        CtlCommand::MoveLogs(args) => move_logs::run(args, console).await,
        CtlCommand::Health => health::run(connect().await, console).await,
        CtlCommand::Report(report) => Box::pin(report::run(report, &args.pd, tls.clone(), console)).await,
        CtlCommand::Stores => connect().await?.stores(console).await,
        CtlCommand::Upgrade { command } => {
            Box::pin(upgrade::run(command.unwrap_or(upgrade::UpgradeCommand::Status), &connect().await?, console)).await
        }
        CtlCommand::Facts { command } => {
            Box::pin(facts::run(command.unwrap_or(facts::FactsCommand::Show), &connect().await?, console)).await
        }
        CtlCommand::Encryption => encryption::run(&connect().await?, console).await,
        CtlCommand::Regions { limit } => connect().await?.regions(limit, console).await,
        CtlCommand::Key(command) => Box::pin(keys::run(command, &args.keys, &connect().await?, console)).await,
        CtlCommand::Gc { command } => Box::pin(gc::run(command, &connect().await?, console)).await,
        CtlCommand::Flashback { command } => Box::pin(flashback::run(command, &connect().await?, console)).await,
        CtlCommand::Keyspace { command } => {
            keyspaces::run(command.unwrap_or(KeyspaceCommand::List), &connect().await?, console).await
        }
        CtlCommand::Auth { command } => {
            let command = command.unwrap_or(authorization::AuthCommand::Show);
            authorization::run(command, args.keys.sole_keyspace(), &connect().await?, console).await
        }
        // `region` is `None` with `--all`.
        CtlCommand::Consistency(ConsistencyArgs { region, .. }) => connect().await?.consistency(region, console).await,
        CtlCommand::PreferReplica(args) => Box::pin(prefer::run(args, &connect().await?, console)).await,
        CtlCommand::RebuildReplica(args) => Box::pin(rebuild::run(args, &connect().await?, console)).await,
        CtlCommand::Completions { shell } => completions(shell, command_line(), console),
    }
}

/// Sends a request to PD and prints the response.
async fn show(request: &PdRequest, cluster: &Cluster, console: &Console) -> Result<()> {
    let response = cluster.http(request).await?;
    if request.format == Format::Rules {
        return console.result(&response, &output::render(Format::Rules, &rules::annotate(&response, cluster).await?));
    }
    // For a missing region, PD returns one with ID 0.
    ensure!(request.format != Format::Region || response["id"].as_u64() > Some(0), "region not found");
    console.result(&response, &output::render(request.format, &response))?;
    notes::explain(request, &response, cluster).await;
    ensure!(!rules::cannot_be_met(request, &response), "some regions cannot meet their rules");
    Ok(())
}

fn completions(shell: Shell, mut command_line: clap::Command, console: &Console) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command_line, "basalt", &mut script);
    let script = String::from_utf8_lossy(&script);
    console.result(&json!({ "shell": shell.to_string(), "script": script }), &script)
}
