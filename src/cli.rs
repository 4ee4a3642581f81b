//! The command line of `basalt`.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, Parser, Subcommand};

use crate::config::{PdArgs, ServeArgs};
use crate::ctl::{self, CtlArgs};
use crate::security::SecurityArgs;

/// A distributed, transactional key-value store that speaks TiKV's protocol
#[derive(Parser)]
#[command(name = "basalt", version)]
pub struct Cli {
    /// The role to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The roles of the binary.
#[derive(Subcommand)]
pub enum Command {
    /// Run a local cluster: PD and nodes, each in its own process.
    Dev(DevArgs),
    /// Run a storage node.
    Serve(ServeArgs),
    /// Run a member of the placement driver (PD).
    Pd(PdArgs),
    /// Inspect and administer a running cluster, or check the Raft logs of a stopped node.
    Ctl(CtlArgs),
    /// Back up raw or transactional keys to a directory or a bucket, or verify a backup.
    Backup(Box<crate::backup::BackupArgs>),
    /// Restore a backup of raw or transactional keys.
    Restore(Box<crate::backup::RestoreArgs>),
    /// Keep a second cluster current, from Basalt or from TiKV, and switch between the two.
    Mirror(Box<crate::mirror::MirrorArgs>),
    /// Create a CA and the certificates of a cluster, and issue or renew certificates.
    Cert(crate::cert::CertArgs),
    /// Benchmark a cluster and this machine.
    Perf(PerfArgs),
}

/// The arguments of `basalt dev`.
#[derive(clap::Args)]
pub struct DevArgs {
    /// Number of nodes. By default, those in the data directory start, or one new node.
    #[arg(long)]
    pub nodes: Option<usize>,
    /// Number of PD members, from 1 to 9. They listen on consecutive ports, starting at --pd-port. Defaults to the number
    /// in the data directory, or to 1.
    #[arg(long)]
    pub pds: Option<u16>,
    /// Run full-size nodes with this many cores each; 0 chooses as `basalt serve` does. Without it, a node is small: it
    /// has at most two cores, and preallocates under 100 MB of disk.
    #[arg(long)]
    pub cores: Option<usize>,
    /// Port of the first PD member; 0 picks free ports.
    #[arg(long, default_value_t = 2379)]
    pub pd_port: u16,
    /// Data directory of the whole cluster.
    #[arg(long, default_value = "basalt-data")]
    pub data_dir: PathBuf,
    /// I/O backend of the nodes: auto, uring, uring-basic, glommio or epoll.
    #[arg(long, default_value = "auto")]
    pub io: String,
    /// Allow a filesystem without O_DIRECT, such as tmpfs. For tests.
    #[arg(long)]
    pub allow_buffered: bool,
    /// Configuration file of the nodes (TOML, with TiKV's key names). PD uses the same certificates.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Use mutual TLS, with the CA and the certificate `node` that `basalt cert init` has written to this directory.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Inject a Raft log fault into the nodes, to verify that a test detects it.
    #[arg(long, default_value = "none", hide = true)]
    pub inject_fault: String,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
}

/// The arguments of `basalt perf`.
#[derive(clap::Args)]
#[group(skip)]
pub struct PerfArgs {
    /// The TLS flags.
    #[command(flatten)]
    pub security: SecurityArgs,
    /// The benchmark to run.
    #[command(flatten)]
    pub perf: perf::PerfArgs,
}

impl Cli {
    /// Parses the process's arguments. Exits with code 0 after `--help` or `--version`, and with 2 after a usage error.
    ///
    /// # Errors
    /// A pd-ctl command of `basalt ctl` is malformed. That has exit code 1, like a command that PD rejects.
    pub fn parse_or_exit() -> Result<Cli> {
        let arguments = crate::config::stock_flags::translate(std::env::args_os().collect());
        Cli::try_parse_from(&arguments).or_else(|error| match pd_command_error(&arguments, &error) {
            Some(error) => parse_with_later_separator(&arguments).ok_or(error),
            None => error.exit(),
        })
    }
}

/// clap matches no subcommand after `--`. Accepts `ctl config -- set KEY -1` by moving the `--` to the right.
fn parse_with_later_separator(arguments: &[OsString]) -> Option<Cli> {
    let mut arguments = arguments.to_vec();
    let separator = arguments.iter().position(|argument| argument == "--")?;
    (separator + 1..arguments.len()).find_map(|next| {
        arguments.swap(next - 1, next);
        Cli::try_parse_from(&arguments).ok()
    })
}

/// If `error` concerns a subcommand or positional argument of a pd-ctl command, returns it with that command's usage.
fn pd_command_error(arguments: &[OsString], error: &clap::Error) -> Option<anyhow::Error> {
    let is_flag = matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(arg)) if arg.starts_with('-'));
    if is_flag || !error.use_stderr() {
        return None;
    }
    let matches = Cli::command().ignore_errors(true).try_get_matches_from(arguments).ok()?;
    let usage = ctl::pd_command_usage(matches.subcommand_matches("ctl")?.subcommand_name()?)?;
    let text = error.to_string();
    let reason = text.trim_start_matches("error: ").split("\n\n").next()?;
    Some(anyhow::anyhow!("{}\n\nUsage:\n{usage}", reason.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(line: &str) -> Vec<OsString> {
        ["basalt"].into_iter().chain(line.split_whitespace()).map(OsString::from).collect()
    }

    #[test]
    fn a_separator_may_precede_the_subcommands_of_a_pd_command() {
        for line in ["ctl config -- set key -1", "ctl store -- list", "ctl operator -- add scatter-region 2"] {
            assert!(parse_with_later_separator(&arguments(line)).is_some(), "{line}");
        }
        assert!(parse_with_later_separator(&arguments("ctl config -- set key")).is_none());
    }

    #[test]
    fn the_command_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn only_malformed_pd_commands_bypass_the_exit_code_of_clap() {
        let reported = |line: &str| {
            let error = Cli::try_parse_from(arguments(line)).err().expect(line);
            pd_command_error(&arguments(line), &error).map(|error| error.to_string())
        };
        for (line, usage) in [
            ("ctl operator add fly 1", "operator add transfer-leader REGION STORE\n"),
            ("ctl operator add", "operator add transfer-region REGION STORE...\n"),
            ("ctl --pd store config set max-replicas", "config set KEY VALUE"),
            ("ctl store nonsense", "store ID label KEY=VALUE..."),
            ("ctl store help", "store delete ID [force]"),
            ("ctl member delete id x", "member delete id ID"),
        ] {
            let message = reported(line).expect(line);
            assert!(message.contains(usage), "{line}: {message}");
        }
        for line in ["serve --cores", "ctl", "ctl get", "ctl nonsense", "ctl store --nonsense", "ctl store --help"] {
            assert_eq!(reported(line), None, "{line}");
        }
    }
}
