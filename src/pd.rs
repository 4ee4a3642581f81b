//! `basalt pd`: runs a PD member.

use anyhow::{Context as _, Result};
use basalt::cli::PdArgs;
use basalt::config::Config;
use futures_util::FutureExt as _;

pub(crate) fn run(args: PdArgs) -> Result<()> {
    if args.die_with_parent {
        executor::die_with_parent()?;
    }
    let tls = args.security.or(Config::security_from_environment()?).load()?;
    std::fs::create_dir_all(&args.data_dir)
        .with_context(|| format!("failed to create the data directory {}", args.data_dir.display()))?;
    executor::LogFile::allow_buffered(args.allow_buffered);
    // Raise the open file limit: each client connection takes a descriptor.
    executor::raise_open_files_limit();
    let io = executor::preflight(args.io, Some(&args.data_dir))?;
    let config = pd::PdConfig {
        listen: args.addr,
        advertise_url: Some(args.advertise_url).filter(|url| !url.is_empty()),
        data_dir: args.data_dir,
        name: args.name,
        server: net::ServerConfig { tls, ..Default::default() },
        initial_cluster: args.initial_cluster,
        join: args.join,
        force_new_cluster: args.force_new_cluster,
        election_delay: args.election_delay,
        ..Default::default()
    };
    executor::run_one(args.io, move || async move {
        let name = config.name.clone();
        let mut server = pd::PdServer::start(config).await?;
        let line = serde_json::json!({ "ready": {
            "name": name,
            "address": server.addr().to_string(),
            "cluster_id": server.cluster_id().0,
            "pid": std::process::id(),
            "io": format!("{:?}: {}", io.kind, io.reason),
        }});
        println!("{line}");
        let failure = futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => None,
            error = server.failed().fuse() => Some(error),
        };
        match failure {
            Some(error) => Err(error.into()),
            None => Ok(server.stop().await?),
        }
    })
}
