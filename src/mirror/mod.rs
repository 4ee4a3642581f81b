//! `basalt mirror`. The crate `mirror` has its logic.

mod args;
mod copy;
mod export;
mod promote;
mod report;
mod status;

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use backup::Progress as _;
use futures_util::future::try_join;
use mirror::{Saver, Side, SwitchOptions, VerifyOptions};
use pd_client::MirrorRole;

use crate::backup::progress::Display;
use crate::backup::protections::{refuse_plaintext, refuse_weaker_target};
pub use args::MirrorArgs;
use args::{Address, MirrorCommand, RewindArgs, SwitchArgs, VerifyArgs};
use export::RepairFile;
use report::Report;

const PLAINTEXT_REMEDY: &str = "put the export on an encrypted disk, and pass --allow-plaintext";
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);
/// TiKV resolves timestamps less often, and its clients must be seen to be silent.
const TIKV_SWITCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a subcommand, and prints its result.
///
/// # Errors
/// An argument is invalid, a cluster does not respond, the command does not apply, or a comparison finds differences.
pub fn run(args: MirrorArgs) -> Result<()> {
    crate::backup::run(args, async |args| {
        let (addresses, display) = (args.clusters.addresses(), Display::new());
        let report = match &args.command {
            MirrorCommand::Status => Box::pin(status::run(&addresses)).await,
            MirrorCommand::Promote(promote) => Box::pin(promote::run(addresses, promote, &display)).await,
            MirrorCommand::Stop => Box::pin(stop(&addresses, &display)).await,
            command => Box::pin(on_both(&addresses, command, &display)).await,
        };
        display.finish();
        report?.print(args.json)
    })
}

/// Returns the addresses that the command line names, which are at least one.
fn given(addresses: &[Address; 2]) -> Result<Vec<&Address>> {
    let given: Vec<_> = addresses.iter().filter(|address| address.is_given()).collect();
    ensure!(!given.is_empty(), "name the PD addresses of a cluster with --from or --to");
    given.iter().try_for_each(|address| address.load().map(drop)).map(|()| given)
}

async fn on_both([from, to]: &[Address; 2], command: &MirrorCommand, display: &Display) -> Result<Report> {
    let (from, to) = try_join(from.connect(), to.connect()).await?;
    let sides = [&from, &to];
    match command {
        MirrorCommand::Start { gc_ttl, allow_unprotected, stopped } => {
            // A start that is repeated has passed this check before.
            if !allow_unprotected && to.record().await?.role == MirrorRole::Independent {
                Box::pin(refuse_weaker_target(sides)).await?;
            }
            Ok(report::started(sides, mirror::start(sides, *gc_ttl, &stopped.ids, display).await?))
        }
        MirrorCommand::Run(read) => {
            mirror::run(sides, &read.options(), display).await?;
            Ok(Report::new("the mirror was stopped", serde_json::json!({})))
        }
        MirrorCommand::Verify(args) => verify(sides, args, display).await,
        MirrorCommand::Switch(args) => switch(sides, args, display).await,
        MirrorCommand::Rewind(args) => rewind(sides, args, display).await,
        MirrorCommand::Copy(args) => {
            if !args.allow_unprotected && !args.compare_only {
                Box::pin(refuse_weaker_target(sides)).await?;
            }
            copy::run(sides, args, display).await
        }
        MirrorCommand::Status | MirrorCommand::Promote(_) | MirrorCommand::Stop => {
            unreachable!("these need one cluster")
        }
    }
}

async fn verify(sides: [&Side; 2], args: &VerifyArgs, display: &Display) -> Result<Report> {
    if args.for_switch && !sides.iter().any(|side| side.is_tikv) {
        display.note("warning: --for-switch has no effect, since a switch between Basalt clusters needs no comparison");
    }
    if args.export.is_some() && !args.allow_plaintext {
        for side in sides {
            Box::pin(refuse_plaintext(side, PLAINTEXT_REMEDY)).await?;
        }
    }
    let file = args.export.as_deref().map(RepairFile::create).transpose()?;
    let valid_for = args.for_switch.then_some(args.valid_for);
    let options = (&args.read.options(), &VerifyOptions { repairs: args.repair, may_discard: args.discard, valid_for });
    let compared = mirror::verify(sides, options, file.as_ref().map(|file| file as &dyn Saver), display).await;
    let exported = file.as_ref().map(RepairFile::lines);
    // The same command can then be repeated.
    if let (Err(_), Some(path), Some(0)) = (&compared, &args.export, exported) {
        drop(std::fs::remove_file(path));
    }
    Ok(report::compared(&compared?, args.repair, exported))
}

async fn switch(sides: [&Side; 2], args: &SwitchArgs, display: &Display) -> Result<Report> {
    let has_tikv = sides.iter().any(|side| side.is_tikv);
    let options = SwitchOptions {
        timeout: args.timeout.unwrap_or(if has_tikv { TIKV_SWITCH_TIMEOUT } else { SWITCH_TIMEOUT }),
        stopped_stores: args.stopped.ids.clone(),
        are_clients_stopped: args.clients_stopped,
        has_no_range_deletes: args.no_range_deletes,
    };
    Ok(report::switched(sides, &mirror::switch(sides, &options, display).await?))
}

async fn rewind(sides: [&Side; 2], args: &RewindArgs, display: &Display) -> Result<Report> {
    if args.export.is_some() && !args.allow_plaintext {
        Box::pin(refuse_plaintext(sides[1], PLAINTEXT_REMEDY)).await?;
    }
    let exported = match &args.export {
        Some(path) => export::save(sides, path, &args.stopped.ids, display).await?,
        None => None,
    };
    let may_discard = args.discard || exported.is_some();
    Ok(report::rewound(
        sides,
        mirror::rewind(sides, (may_discard, &args.stopped.ids), display).await?.as_ref(),
        exported,
    ))
}

/// Stops the standby first, so that it keeps its last complete state.
async fn stop(addresses: &[Address; 2], display: &Display) -> Result<Report> {
    let mut sides = Vec::new();
    for address in given(addresses)? {
        let hint =
            |error| anyhow::anyhow!("{error:#}; to stop the mirror on the other cluster alone, name only that one");
        let side = address.connect().await.map_err(hint)?;
        sides.push((side.record().await?, side));
    }
    if let [(_, first), (_, second)] = &sides[..] {
        let pair = mirror::Pair::read([first, second]).await?;
        if matches!(pair.state, mirror::State::Foreign(_)) {
            bail!(pair.describe());
        }
    }
    sides.sort_by_key(|(record, _)| record.is_primary());
    let mut stopped = Vec::new();
    for (record, side) in &sides {
        stopped.push((side, record, mirror::stop(side, display).await?));
    }
    Ok(report::stopped(&stopped))
}
