//! `basalt ctl`: looks into a running cluster through the same protocol as any client, asks its placement driver for
//! what operators do, in the words of `pd-ctl`, and looks into the folder of a node that does not run.

mod check_log;
mod cluster;
mod consistency;
mod lists;
mod output;
mod pd_api;
mod raw_kv;

use anyhow::Result;
use clap::Subcommand;

use crate::security::SecurityArgs;
use cluster::Cluster;
use pd_api::PdCommand;
pub(crate) use pd_api::pd_command_usage;

/// The arguments of `basalt ctl`.
#[derive(clap::Args)]
pub struct CtlArgs {
    /// Addresses of the placement driver, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", env = "BASALT_PD")]
    pd: Vec<String>,
    #[command(flatten)]
    security: SecurityArgs,
    #[command(subcommand)]
    command: CtlCommand,
}

#[derive(Subcommand)]
enum CtlCommand {
    /// List the stores as clients see them.
    Stores,
    /// List the regions in key order.
    Regions {
        /// At most so many.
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
    /// Remove a raw key.
    Delete {
        /// The key, as text.
        key: String,
    },
    /// Print raw pairs in key order.
    Scan {
        /// First key, as text.
        #[arg(default_value = "")]
        start: String,
        /// Last key, exclusive; empty is the end.
        #[arg(default_value = "")]
        end: String,
        /// At most so many.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Split a region at this key. The bound is the encoded key, unless the region has only raw API V1 data.
    Split {
        /// The key, as text.
        key: String,
        /// Do not encode the key in an empty region either. For API V1 clusters with only raw clients.
        #[arg(long)]
        raw: bool,
    },
    #[command(flatten)]
    Pd(PdCommand),
    /// Have all replicas of a region hash their data at the same entry, and compare. Ends with an error if they differ.
    Consistency(ConsistencyArgs),
    /// Look for damaged raft logs in the folder of a node that does not run.
    Damage(check_log::DamageArgs),
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct ConsistencyArgs {
    /// This one.
    #[arg(long)]
    region: Option<u64>,
    /// All regions, one after the other.
    #[arg(long)]
    all: bool,
}

/// Does what it was asked to, and prints what it found.
///
/// # Errors
/// What was asked for is not understood, was refused, or nobody answers.
pub fn run(args: CtlArgs) -> Result<()> {
    executor::run_one(executor::IoChoice::Epoll, move || async move {
        let connect = async || Cluster::connect(&args.pd, args.security.config().load()?).await;
        match args.command {
            CtlCommand::Pd(command) => {
                let request = command.into_request()?;
                let response = connect().await?.http(&request).await?;
                print!("{}", output::render(request.format, &response));
                Ok(())
            }
            CtlCommand::Damage(args) => check_log::damage(args, connect).await,
            CtlCommand::Stores => connect().await?.stores().await,
            CtlCommand::Regions { limit } => connect().await?.regions(limit).await,
            CtlCommand::Get { key } => connect().await?.get(key.as_bytes()).await,
            CtlCommand::Put { key, value } => connect().await?.put(key.as_bytes(), value.into_bytes()).await,
            CtlCommand::Delete { key } => connect().await?.delete(key.as_bytes()).await,
            CtlCommand::Scan { start, end, limit } => {
                connect().await?.scan(start.into_bytes(), end.as_bytes(), limit).await
            }
            // Without a number it is all of them.
            CtlCommand::Consistency(ConsistencyArgs { region, .. }) => connect().await?.consistency(region).await,
            CtlCommand::Split { key, raw } => connect().await?.split(key.as_bytes(), raw).await,
        }
    })
}
