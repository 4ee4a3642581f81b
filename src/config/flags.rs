//! The flags of `basalt serve` and `basalt pd`.

use std::path::PathBuf;

use super::stock_flags::ConfigArgs;
use crate::security::SecurityArgs;

/// The arguments of `basalt serve`.
#[derive(clap::Args)]
pub struct ServeArgs {
    /// Comma-separated PD addresses (host:port). Required unless --join or pd.endpoints is given.
    #[arg(long, value_delimiter = ',', env = "BASALT_PD", visible_alias = "pd-endpoints", alias = "pd-endpoint")]
    pub pd: Vec<String>,
    /// Like --pd, but never bootstrap a new cluster: fail if PD has none.
    #[arg(long, value_delimiter = ',', value_name = "PD")]
    pub join: Vec<String>,
    /// Data directory of this node. Required unless storage.data-dir is given.
    #[arg(long, short = 's', env = "BASALT_DATA_DIR", alias = "store")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients and other nodes; port 0 picks a free port. Defaults to 127.0.0.1:20160.
    #[arg(long, short = 'A')]
    pub addr: Option<String>,
    /// Address advertised to clients and other nodes. Defaults to the listen address, with a real host for a wildcard.
    #[arg(long)]
    pub advertise_addr: Option<String>,
    /// Listen address of the HTTP status server; port 0 picks a free port. Defaults to 127.0.0.1:20180.
    #[arg(long)]
    pub status_addr: Option<String>,
    /// Status address that PD publishes. Defaults to the listen address, with the advertised host for a wildcard.
    #[arg(long)]
    pub advertise_status_addr: Option<String>,
    /// Comma-separated store labels, as name=value. They replace those of the configuration file.
    #[arg(long, value_delimiter = ',', alias = "label")]
    pub labels: Vec<String>,
    /// Disk space that the node may use, such as 500GiB. Defaults to the whole disk.
    #[arg(long)]
    pub capacity: Option<String>,
    /// Number of cores; 0 uses seven of eight CPUs within the cgroup's quota, at most one per 192 MiB of memory budget.
    #[arg(long, default_value_t = 0)]
    pub cores: usize,
    /// I/O backend: auto, uring, uring-basic, glommio or epoll. auto selects the best one that the kernel allows.
    #[arg(long, default_value = "auto")]
    pub io: executor::IoChoice,
    /// Do not pin cores to CPUs. By default they are pinned if they use half to all of the allowed CPUs and no CPU
    /// quota applies.
    #[arg(long)]
    pub no_pin: bool,
    /// Microseconds that an idle core spins before it sleeps. Spinning lowers latency and uses more CPU.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(..=u64::from(u32::MAX)))]
    pub idle_spin_us: u64,
    /// Allow a filesystem without O_DIRECT, such as tmpfs; writes then go through the page cache. For tests.
    #[arg(long)]
    pub allow_buffered: bool,
    /// Inject a Raft log fault, to verify that a test detects it: no-sync, late-sync, hang, fail or slow.
    #[arg(long, default_value = "none", hide = true)]
    pub inject_fault: executor::LogFault,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
    /// The flags for the configuration file and the log.
    #[command(flatten)]
    pub common: ConfigArgs,
    /// Print each key with its default and its configured value, and exit.
    #[arg(long, value_name = "FORMAT", value_parser = ["json"])]
    pub config_info: Option<String>,
    /// Print a configuration file with the defaults, and exit.
    #[arg(long)]
    pub print_sample_config: bool,
}

/// The arguments of `basalt pd`.
#[derive(clap::Args)]
#[command(args_override_self = true)]
pub struct PdArgs {
    /// Comma-separated listen addresses or URLs for both gRPC and HTTP; port 0 picks a free port. Defaults to
    /// 127.0.0.1:2379.
    #[arg(long, visible_alias = "client-urls")]
    pub addr: Option<String>,
    /// URL advertised to clients. Defaults to this member's URL in --initial-cluster, or else the listen address.
    #[arg(long, visible_alias = "advertise-client-urls")]
    pub advertise_url: Option<String>,
    /// Comma-separated further listen URLs. With them, --initial-cluster lists peer URLs, as for pd-server.
    #[arg(long)]
    pub peer_urls: Option<String>,
    /// Comma-separated URLs at which other members reach --peer-urls.
    #[arg(long)]
    pub advertise_peer_urls: Option<String>,
    /// All 1 to 9 members of a new PD cluster, including this one, as comma-separated name=http://host:port.
    /// Defaults to this member alone. An existing data directory keeps its members, but URLs given here override the
    /// stored ones.
    #[arg(long, value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    /// Comma-separated URLs of members of a running PD cluster, which this member joins if its data directory is empty.
    #[arg(long, value_delimiter = ',', conflicts_with = "initial_cluster")]
    pub join: Vec<String>,
    /// Replace a PD cluster that has permanently lost its quorum with a new one of this member alone. Use it on one
    /// member, once. A repeated recovery needs the group ID that the error names.
    #[arg(long, value_name = "GROUP", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    pub force_new_cluster: Option<u64>,
    /// Data directory of this member. Required unless the configuration file has data-dir.
    #[arg(long, env = "BASALT_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Time added to the election timeout of 0.5 to 0.8 s, for links that often pause; at most 1m. Twice the measured round
    /// trip is added in any case.
    #[arg(long, default_value = "0s", value_parser = parse_election_delay)]
    pub election_delay: std::time::Duration,
    /// Name of this member. Defaults to pd.
    #[arg(long)]
    pub name: Option<String>,
    /// The flags for the configuration file and the log.
    #[command(flatten)]
    pub common: ConfigArgs,
    /// The TLS flags.
    #[command(flatten)]
    pub security: SecurityArgs,
    /// I/O backend: auto, uring, uring-basic, glommio or epoll.
    #[arg(long, default_value = "auto")]
    pub io: executor::IoChoice,
    /// Allow a filesystem without O_DIRECT, such as tmpfs. For tests.
    #[arg(long)]
    pub allow_buffered: bool,
    /// Exit when the parent process exits.
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
}

fn parse_election_delay(text: &str) -> anyhow::Result<std::time::Duration> {
    let delay = crate::config::parse_duration(text)?;
    anyhow::ensure!(delay <= crate::config::ELECTION_DELAY_MAX, "it must be at most 1m");
    Ok(delay)
}
