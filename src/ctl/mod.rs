//! `basalt ctl`: accesses a running cluster as a client, administers PD with the commands of `pd-ctl`, and checks the
//! Raft logs of a stopped node.

mod check_log;
mod cluster;
mod consistency;
mod lists;
mod output;
mod pd_api;
mod raw_kv;
mod recover_pd;
mod rules;
mod unsafe_recovery;

use anyhow::Result;
use clap::Subcommand;

use crate::security::SecurityArgs;
use cluster::Cluster;
use pd_api::PdCommand;
pub(crate) use pd_api::pd_command_usage;

/// The arguments of `basalt ctl`.
#[derive(clap::Args)]
pub struct CtlArgs {
    /// Comma-separated PD addresses.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", env = "BASALT_PD")]
    pd: Vec<String>,
    #[command(flatten)]
    security: SecurityArgs,
    #[command(subcommand)]
    command: CtlCommand,
}

#[derive(Subcommand)]
enum CtlCommand {
    /// List the stores with their addresses, version and state.
    Stores,
    /// List the regions in key order.
    Regions {
        /// Maximum number of regions.
        #[arg(long, default_value_t = 1000)]
        limit: i32,
    },
    /// Print the value of a raw key.
    Get {
        /// The key, as text.
        key: String,
    },
    /// Set a raw key.
    Put {
        /// The key, as text.
        key: String,
        /// The value, as text.
        value: String,
    },
    /// Delete a raw key.
    Delete {
        /// The key, as text.
        key: String,
    },
    /// Print raw key-value pairs in key order.
    Scan {
        /// Start key (inclusive), as text. Defaults to the first key.
        #[arg(default_value = "", hide_default_value = true)]
        start: String,
        /// End key (exclusive), as text. Defaults to no end.
        #[arg(default_value = "", hide_default_value = true)]
        end: String,
        /// Maximum number of pairs.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Split a region at a key. The boundary is the encoded key, unless the region has only raw API V1 data.
    Split {
        /// The key, as text.
        key: String,
        /// Use the unencoded key even in an empty region. For API V1 clusters with only raw clients.
        #[arg(long)]
        raw: bool,
    },
    #[command(flatten)]
    Pd(PdCommand),
    /// Compare the replicas of a region by hashing their data at the same Raft entry. Fails if they differ.
    Consistency(ConsistencyArgs),
    /// Recover regions that have lost their quorum.
    #[command(subcommand)]
    Unsafe(unsafe_recovery::UnsafeCommand),
    /// Check the Raft logs of a stopped node for corruption.
    #[command(alias = "damage")]
    CheckLog(check_log::CheckLogArgs),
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
pub fn run(args: CtlArgs) -> Result<()> {
    executor::run_one(executor::IoChoice::Epoll, move || async move {
        let tls = args.security.config().load()?;
        let connect = async || Cluster::connect(&args.pd, tls.clone()).await;
        match args.command {
            CtlCommand::Pd(command) => {
                let request = command.into_request()?;
                let response = connect().await?.http(&request).await?;
                print!("{}", output::render(request.format, &response));
                Ok(())
            }
            CtlCommand::Unsafe(command) => unsafe_recovery::run(command, connect().await?, &args.pd).await,
            CtlCommand::CheckLog(args) => check_log::run(args, connect).await,
            CtlCommand::RecoverPd(recover) => recover_pd::run(recover, &args.pd, tls.as_ref()).await,
            CtlCommand::Stores => connect().await?.stores().await,
            CtlCommand::Regions { limit } => connect().await?.regions(limit).await,
            CtlCommand::Get { key } => connect().await?.get(key.as_bytes()).await,
            CtlCommand::Put { key, value } => connect().await?.put(key.as_bytes(), value.into_bytes()).await,
            CtlCommand::Delete { key } => connect().await?.delete(key.as_bytes()).await,
            CtlCommand::Scan { start, end, limit } => {
                connect().await?.scan(start.into_bytes(), end.as_bytes(), limit).await
            }
            // `region` is `None` with `--all`.
            CtlCommand::Consistency(ConsistencyArgs { region, .. }) => connect().await?.consistency(region).await,
            CtlCommand::Split { key, raw } => connect().await?.split(key.as_bytes(), raw).await,
        }
    })
}
