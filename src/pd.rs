//! `basalt pd`: runs a PD member.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use basalt::config::PdArgs;
use basalt::config::{MemberConfig, Role};
use basalt::launch::{self, Launch};
use basalt::logging::LogFilter;
use executor::Class;
use futures_util::FutureExt as _;

const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The interval at which a new member checks whether it has written its journal.
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(args: PdArgs) -> Result<()> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    if args.common.version {
        return launch::print_version();
    }
    let (member, notes) = MemberConfig::load(&args)?;
    let launch = Launch { role: Role::Pd, args: &args.common, config: &member.shared, notes: &notes };
    if args.common.config_check {
        pd::check_group(&member.server)?;
        return launch.check();
    }
    member.check_required()?;
    launch.run(&member.server.data_dir, |log_filter| run_member(&args, &member, log_filter))
}

fn run_member(args: &PdArgs, member: &MemberConfig, log_filter: LogFilter) -> Result<()> {
    executor::LogFile::allow_buffered(args.allow_buffered);
    executor::preflight(args.io, Some(&member.server.data_dir))?;
    let config = pd::PdConfig {
        server: net::ServerConfig {
            tls: member.shared.server_tls()?,
            browser_hosts: member.browser_hosts(),
            ..member.server.server.clone()
        },
        process: Some(member.process(log_filter)),
        force_new_cluster: args.force_new_cluster,
        ..member.server.clone()
    };
    executor::run_one(args.io, move || async move {
        executor::spawn_local(Class::Background, allocator::purge());
        let name = config.name.clone();
        let marked_dir = config.has_peer_urls.then(|| config.data_dir.clone());
        let mut server = pd::PdServer::start(config.clone()).await.map_err(explain_lock)?;
        if let Some(data_dir) = marked_dir {
            executor::spawn_local(Class::Background, mark_as_member(data_dir));
        }
        // From the ready line on, a signal must stop the member in order.
        let mut shutdown = std::pin::pin!(executor::shutdown_signal().fuse());
        basalt::launch::print_ready(&serde_json::json!({
            "name": name,
            "address": server.addr().to_string(),
            "cluster_id": server.cluster_id().0,
            "pid": std::process::id(),
            "io": executor::describe_io(),
        }));
        let config = pd::PdConfig { listen: server.addr(), force_new_cluster: None, ..config };
        loop {
            let outdated = server.outdated();
            futures_util::select_biased! {
                () = shutdown => break,
                error = server.failed().fuse() => return Err(error.into()),
                () = outdated.fuse() => tracing::warn!("starting again, in order to inherit the cluster's authorization"),
            }
            server.stop().await?;
            // The cancelled tasks have yet to close the ports.
            executor::sleep(RESTART_DELAY).await;
            server = pd::PdServer::start(config.clone()).await?;
        }
        Ok(server.stop().await?)
    })
}

fn explain_lock(error: pd::PdError) -> anyhow::Error {
    match error {
        pd::PdError::DataDir { path, source } if source.kind() == std::io::ErrorKind::WouldBlock => {
            server::NodeError::InUse(path).into()
        }
        error => error.into(),
    }
}

/// Creates an empty `member/wal`, by which the start script of TiDB Operator tells a restart from a first start. A
/// restart gets no `--join`, so the directory must not appear before the journal holds the membership.
async fn mark_as_member(data_dir: PathBuf) {
    loop {
        let dir = data_dir.clone();
        if executor::blocking(Class::Background, move || Role::Pd.has_data_in(&dir)).await {
            break;
        }
        executor::sleep(JOURNAL_POLL_INTERVAL).await;
    }
    if let Err(error) = executor::fs::create_dir_all(&data_dir.join("member/wal")).await {
        tracing::warn!(%error, "failed to create member/wal in the data directory");
    }
}
