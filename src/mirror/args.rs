//! The flags of `basalt mirror`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mirror::{Options, Side};

use crate::backup::args::{parse_period, parse_rate};

/// TiKV refuses to suspend imports for longer.
const VALIDITY_MAX: Duration = Duration::from_secs(6 * 3600);

/// The arguments of `basalt mirror`.
#[derive(clap::Args)]
pub struct MirrorArgs {
    #[command(subcommand)]
    pub(super) command: MirrorCommand,
    #[command(flatten)]
    pub(super) clusters: Clusters,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    pub(super) json: bool,
}

#[derive(clap::Subcommand)]
pub(super) enum MirrorCommand {
    /// Make the empty cluster --to the standby of --from. `run` then copies the data.
    Start {
        /// How long a mirror that stands still holds GC back. After that, it compares all data when it goes on.
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_period)]
        gc_ttl: Duration,
        /// Go on although --to lacks the encryption at rest or the authorization of --from.
        #[arg(long)]
        allow_unprotected: bool,
        #[command(flatten)]
        stopped: StoppedStores,
    },
    /// Copy the data and follow its changes, from whichever cluster is the primary, until the mirror is stopped.
    Run(ReadArgs),
    /// Show the roles, the lag and the progress of a copy. One cluster is enough.
    Status,
    /// Compare every key of the two clusters while the mirror runs. Fails if any differ.
    Verify(VerifyArgs),
    /// Make --to the primary without a loss, and --from its standby.
    Switch(SwitchArgs),
    /// Let the standby --to accept writes without its primary: after a disaster, or for a trial.
    Promote(PromoteArgs),
    /// Remove the writes of --to that the primary --from lacks, and make it the standby again. Cancels a failed promotion.
    Rewind(RewindArgs),
    /// End the mirror on the named clusters. Both keep their data, and accept writes.
    Stop,
    /// Copy the raw keys of API V1 to the empty cluster --to, and compare them. Stop their writers first.
    Copy(CopyArgs),
}

#[derive(clap::Args)]
pub(super) struct ReadArgs {
    /// Bytes per second that a copy or a comparison may read from the primary; 0 is unlimited.
    #[arg(long, value_name = "SIZE", default_value = "128MiB", value_parser = parse_rate)]
    rate_limit: u64,
    /// Regions that a copy or a comparison reads at a time.
    #[arg(long, value_name = "REGIONS", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
}

#[derive(clap::Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    pub(super) read: ReadArgs,
    /// Have the running mirror give the standby the primary's keys where they differ.
    #[arg(long)]
    pub(super) repair: bool,
    /// Save the standby's keys that the repair changes, and the commits of other clients on a TiKV, to this new file.
    #[arg(long, value_name = "FILE", requires = "repair")]
    pub(super) export: Option<PathBuf>,
    /// Save those keys although a cluster is encrypted at rest. The file has them in plain text.
    #[arg(long, requires = "export")]
    pub(super) allow_plaintext: bool,
    /// Repair without a file although the standby may have the only copy of some keys.
    #[arg(long, requires = "repair", conflicts_with = "export")]
    pub(super) discard: bool,
    /// Make the result count for a switch from or to TiKV, which refuses imports meanwhile.
    #[arg(long)]
    pub(super) for_switch: bool,
    /// How long after its end the comparison counts for a switch; at most 6h.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_validity, requires = "for_switch")]
    pub(super) valid_for: Duration,
}

#[derive(clap::Args)]
pub(super) struct SwitchArgs {
    /// How long the primary may refuse writes before the switch is abandoned. Defaults to 10s, and to 60s for a TiKV.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    pub(super) timeout: Option<Duration>,
    /// Confirm that no client can write to --from. A TiKV needs this, because it cannot refuse writes.
    #[arg(long)]
    pub(super) clients_stopped: bool,
    /// Confirm that no client of TiKV has deleted a range since `verify`. Needed if that took longer than --timeout.
    #[arg(long, requires = "clients_stopped")]
    pub(super) no_range_deletes: bool,
    #[command(flatten)]
    pub(super) stopped: StoppedStores,
}

#[derive(clap::Args)]
pub(super) struct PromoteArgs {
    /// Leave the primary as it is. `rewind` later removes the trial's writes, and the mirror goes on.
    #[arg(long)]
    pub(super) trial: bool,
    /// Promote although the primary responds, the standby cannot write to all regions, or some of its keys may differ.
    #[arg(long, conflicts_with = "trial")]
    pub(super) force: bool,
    /// Promote a cluster that is in a trial, which removes the trial's writes.
    #[arg(long, conflicts_with = "trial")]
    pub(super) discard: bool,
    #[command(flatten)]
    pub(super) stopped: StoppedStores,
}

#[derive(clap::Args)]
pub(super) struct RewindArgs {
    /// Save the writes of a former primary that the new one lacks to this new file, as JSON lines.
    #[arg(long, value_name = "FILE")]
    pub(super) export: Option<PathBuf>,
    /// Save those writes although the cluster is encrypted at rest. The file has them in plain text.
    #[arg(long, requires = "export")]
    pub(super) allow_plaintext: bool,
    /// Give those writes up.
    #[arg(long, conflicts_with = "export")]
    pub(super) discard: bool,
    #[command(flatten)]
    pub(super) stopped: StoppedStores,
}

#[derive(clap::Args)]
pub(super) struct CopyArgs {
    #[command(flatten)]
    pub(super) read: ReadArgs,
    /// Compare every key, value and TTL, and change nothing.
    #[arg(long)]
    pub(super) compare_only: bool,
    /// In an unfinished copy, also replace the keys of --to that differ, and delete those that --from lacks.
    #[arg(long, conflicts_with = "compare_only")]
    pub(super) repair: bool,
    /// Go on although --to lacks the encryption at rest or the authorization of --from.
    #[arg(long)]
    pub(super) allow_unprotected: bool,
}

#[derive(clap::Args)]
pub(super) struct StoppedStores {
    /// ID of a store that need not confirm the change, because its process is certainly not running. Repeatable.
    #[arg(long = "stopped-store", value_name = "ID", value_delimiter = ',')]
    pub(super) ids: Vec<u64>,
}

#[derive(clap::Args)]
pub(super) struct Clusters {
    /// Comma-separated PD addresses of the source. Without --from and --to, `BASALT_MIRROR_FROM` has them.
    #[arg(long, value_name = "PD", value_delimiter = ',', global = true)]
    from: Vec<String>,
    /// Comma-separated PD addresses of the target. Without --from and --to, `BASALT_MIRROR_TO` has them.
    #[arg(long, value_name = "PD", value_delimiter = ',', global = true)]
    to: Vec<String>,
    /// Trusted CA certificates for --from (PEM). With --from-cert and --from-key, its connections use mutual TLS.
    #[arg(long, value_name = "FILE", global = true, requires_all = ["from_cert", "from_key"])]
    from_cacert: Option<PathBuf>,
    /// Client certificate for --from (PEM).
    #[arg(long, value_name = "FILE", global = true, requires = "from_cacert")]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM).
    #[arg(long, value_name = "FILE", global = true, requires = "from_cacert")]
    from_key: Option<PathBuf>,
    /// Trusted CA certificates for --to (PEM). With --to-cert and --to-key, its connections use mutual TLS.
    #[arg(long, value_name = "FILE", global = true, requires_all = ["to_cert", "to_key"])]
    to_cacert: Option<PathBuf>,
    /// Client certificate for --to (PEM).
    #[arg(long, value_name = "FILE", global = true, requires = "to_cacert")]
    to_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM).
    #[arg(long, value_name = "FILE", global = true, requires = "to_cacert")]
    to_key: Option<PathBuf>,
    /// How long to retry without progress, for example while a region has no leader. `run` never gives up.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_period, global = true)]
    retry_timeout: Duration,
}

/// How to reach one cluster.
pub(super) struct Address {
    flag: &'static str,
    pub(super) endpoints: Vec<String>,
    tls: net::TlsConfig,
    retry_timeout: Duration,
}

impl Clusters {
    /// Returns --from and --to, whose endpoints are empty if the flag is missing.
    pub(super) fn addresses(&self) -> [Address; 2] {
        // A command that names one cluster must not affect the other.
        let has_flags = !self.from.is_empty() || !self.to.is_empty();
        let endpoints = |given: &[String], variable| -> Vec<String> {
            let text = if has_flags { given.join(",") } else { std::env::var(variable).unwrap_or_default() };
            text.split(',').filter(|endpoint| !endpoint.is_empty()).map(String::from).collect()
        };
        let address = |flag, endpoints: Vec<String>, paths: [&Option<PathBuf>; 3]| {
            let [ca_path, cert_path, key_path] = paths.map(|path| path.clone().unwrap_or_default());
            let tls = net::TlsConfig { ca_path, cert_path, key_path, cert_allowed_cn: Vec::new() };
            Address { flag, endpoints, tls, retry_timeout: self.retry_timeout }
        };
        [
            address(
                "--from",
                endpoints(&self.from, "BASALT_MIRROR_FROM"),
                [&self.from_cacert, &self.from_cert, &self.from_key],
            ),
            address("--to", endpoints(&self.to, "BASALT_MIRROR_TO"), [&self.to_cacert, &self.to_cert, &self.to_key]),
        ]
    }
}

impl Address {
    pub(super) fn is_given(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Checks the flags, and reads the certificates.
    pub(super) fn load(&self) -> Result<Option<net::Tls>> {
        ensure!(self.is_given(), "this command needs {}, the PD addresses of a cluster", self.flag);
        self.tls.clone().load().with_context(|| format!("failed to load the certificates for {}", self.flag))
    }

    pub(super) async fn connect(&self) -> Result<Side> {
        Ok(Box::pin(Side::connect(&self.endpoints, self.load()?, self.retry_timeout)).await?)
    }

    /// Gives up after `timeout`, and does not need the stores.
    pub(super) async fn connect_to_pd(&self, timeout: Duration) -> Result<Side> {
        let (timeout, pd) = (timeout.min(self.retry_timeout), self.endpoints.join(","));
        let connected =
            executor::timeout(timeout, Box::pin(Side::connect_to_pd(&self.endpoints, self.load()?, timeout)));
        Ok(connected.await.ok().with_context(|| format!("cluster {pd}: its PD does not respond"))??)
    }
}

impl ReadArgs {
    pub(super) fn options(&self) -> Options {
        Options { bytes_per_second: self.rate_limit, concurrency: self.concurrency.into(), ..Options::default() }
    }
}

fn parse_validity(text: &str) -> Result<Duration> {
    let period = parse_period(text)?;
    ensure!(period <= VALIDITY_MAX, "it must be at most 6h, for which TiKV can suspend its imports");
    Ok(period)
}
