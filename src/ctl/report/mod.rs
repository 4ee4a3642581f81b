//! `basalt ctl report`: saves the health, settings, metrics and recent logs of a cluster in one archive, for a bug report.
//!
//! A report matters most when the cluster is broken. So a part that cannot be fetched fails nothing: `report.json` and
//! the command's notes name it, with the reason.

mod archive;
mod logs;
mod scrub;
mod sources;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use futures_util::StreamExt as _;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::console::{Console, note};
use super::output::display;
use archive::Archive;
use sources::Source;

/// How many processes are asked at a time. It bounds the memory of their logs.
const CONCURRENCY: usize = 8;

#[derive(clap::Args)]
pub(super) struct ReportArgs {
    /// The archive to create. Defaults to basalt-report-TIME.tar.gz.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// How many minutes of each process's log to save, up to 16 MiB.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Comma-separated status addresses of nodes, for when PD cannot list them.
    #[arg(long, value_delimiter = ',')]
    status_addr: Vec<String>,
    /// Also save the last 16 MiB of a log on this machine, such as that of a stopped node. Can be repeated.
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
}

/// Writes the archive, and prints its name and what it lacks.
///
/// # Errors
/// The archive cannot be written, or a file of `--log` cannot be read.
pub(super) async fn run(args: ReportArgs, pd: &[String], tls: Option<net::Tls>, console: &Console) -> Result<()> {
    let now = jiff::Timestamp::from_second(executor::unix_time().seconds().cast_signed())?;
    let default = || format!("basalt-report-{}.tar.gz", now.strftime("%Y%m%dT%H%M%SZ")).into();
    let path = args.output.clone().unwrap_or_else(default);
    let mut archive = Archive::create(&path)?;
    let write = async {
        add_local_logs(&mut archive, &args.log).await?;
        let start_time = now.as_millisecond() - i64::from(args.minutes) * 60_000;
        Box::pin(add_cluster(&mut archive, &args, pd, tls, start_time)).await?;
        let mut summary = json!({
            "ctl_version": env!("CARGO_PKG_VERSION"),
            "time": now.to_string(),
            "files": archive.files,
            "missing": archive.missing,
        });
        archive.add(("report.json".to_owned(), Ok(format!("{summary:#}\n"))))?;
        archive.finish()?;
        summary["path"] = path.display().to_string().into();
        anyhow::Ok(summary)
    };
    let summary = write.await.with_context(|| format!("failed to write {}", path.display()));
    // A partial archive cannot be unpacked.
    print(&summary.inspect_err(|_| drop(std::fs::remove_file(&path)))?, &path, console)
}

async fn add_local_logs(archive: &mut Archive, paths: &[PathBuf]) -> Result<()> {
    for (number, path) in (1..).zip(paths) {
        let name = sources::file_name(&path.file_name().unwrap_or_default().to_string_lossy());
        archive.add((format!("logs/{number}-{name}"), Ok(logs::read(path).await?)))?;
    }
    Ok(())
}

async fn add_cluster(
    archive: &mut Archive,
    args: &ReportArgs,
    pd: &[String],
    tls: Option<net::Tls>,
    start_time: i64,
) -> Result<()> {
    let cluster = Cluster::connect(pd, tls.clone()).await;
    let (mut health, nodes) = futures_util::join!(super::health::to_json(&cluster), nodes(&cluster));
    scrub::state(&mut health);
    archive.add(("health.json".to_owned(), Ok(format!("{health:#}\n"))))?;
    let mut sources = members(&cluster, pd);
    match nodes {
        Ok(nodes) => sources.extend(nodes),
        Err(error) => {
            let reason = anyhow!("PD did not list the nodes: {}; --status-addr names them", crate::error_chain(&error));
            archive.add(("store-*".to_owned(), Err(reason)))?;
        }
    }
    for address in &args.status_addr {
        if !sources.iter().any(|source| source.is_at(address)) {
            sources.push(Source::node(address, address, None));
        }
    }
    let channels = net::ChannelConfig { tls, ..Default::default() };
    let collected = futures_util::stream::iter(&sources).map(|source| source.collect(&channels, start_time));
    let mut collected = collected.buffered(CONCURRENCY);
    while let Some(parts) = collected.next().await {
        parts.into_iter().try_for_each(|part| archive.add(part))?;
    }
    Ok(())
}

/// Without a response from PD, each address of `--pd` counts as a member.
fn members(cluster: &Result<Cluster>, pd: &[String]) -> Vec<Source> {
    let Ok(cluster) = cluster else { return pd.iter().map(|address| Source::member(address, address)).collect() };
    let started = cluster.members.iter().filter_map(|member| Some((&member.name, member.client_urls.first()?)));
    [Source::leader(&cluster.pd_url)].into_iter().chain(started.map(|(name, url)| Source::member(name, url))).collect()
}

async fn nodes(cluster: &Result<Cluster>) -> Result<Vec<Source>> {
    let stores = cluster.as_ref().map_err(|error| anyhow!(crate::error_chain(error)))?.all_stores().await?;
    let stores = stores.iter().map(|item| &item["store"]).filter(|store| store["state_name"] != "Tombstone");
    let source = |store: &Value| {
        Source::node(&display(&store["id"]), &display(&store["status_address"]), Some(display(&store["address"])))
    };
    Ok(stores.map(source).collect())
}

fn print(summary: &Value, path: &Path, console: &Console) -> Result<()> {
    for missing in super::output::items(&summary["missing"]) {
        note(&format!("the report lacks {}: {}", display(&missing["file"]), display(&missing["reason"])));
    }
    console.result(summary, &format!("{}\n", path.display()))
}
