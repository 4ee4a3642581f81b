//! `basalt ctl flashback`: shows the flashbacks that keep regions closed, and finishes or ends one whose client has gone.
//!
//! A region records only the start timestamp of its flashback, so the version and the range must come from the user.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Client, Failure, Region};
use proto::kvrpcpb::{self as kv, ApiVersion};
use proto::metapb;
use serde_json::json;

use super::cluster::Cluster;
use super::console::Console;
use super::escape;
use super::output::table;

/// One call rewrites a whole region.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
const PAGE_REGIONS: i32 = 1024;
/// Both bounds of a range without keys, which is valid under every API version.
const EMPTY_BOUND: &[u8] = b"x";

#[derive(clap::Subcommand)]
pub(super) enum FlashbackCommand {
    /// List the flashbacks and the regions that they have closed.
    Show,
    /// Return the keys of a flashback's range to its version, and open their regions.
    Finish(FinishArgs),
    /// Open the regions of a flashback as they are. Keys that it has already restored stay so.
    End {
        /// Start timestamp of the flashback.
        start_ts: u64,
        /// Confirm that transactions may stay torn, if the flashback has restored only some of their keys.
        #[arg(long, required = true)]
        accept_partial_restore: bool,
    },
}

#[derive(clap::Args)]
pub(super) struct FinishArgs {
    /// Start timestamp of the flashback.
    start_ts: u64,
    /// Start key (inclusive) that its client gave, not a region's bound. Under API V2 it includes the keyspace's prefix.
    start: OsString,
    /// End key (exclusive). Under API V1, an empty one means no end.
    end: OsString,
    /// The version: the time, like 2030-01-31T09:30:00Z, or the timestamp that it returns to.
    #[arg(long, value_name = "TIME")]
    to: backup::Moment,
    /// What happens to the regions of the range that are open. Required if there are any.
    #[arg(long, value_name = "ACTION")]
    open_regions: Option<OpenRegions>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum OpenRegions {
    /// Leave them, because the flashback has finished there.
    Keep,
    /// Flash them back too, which also undoes their latest commits.
    Restore,
}

pub(super) async fn run(command: Option<FlashbackCommand>, cluster: &Cluster, console: &Console) -> Result<()> {
    let mut client = cluster.store_client().await?;
    let regions = match command.unwrap_or(FlashbackCommand::Show) {
        FlashbackCommand::Show => return show(&client, console).await,
        FlashbackCommand::Finish(args) => {
            prepare_client(&mut client, cluster).await?;
            Box::pin(finish(&client, &args, console)).await?
        }
        FlashbackCommand::End { start_ts, .. } => {
            prepare_client(&mut client, cluster).await?;
            Box::pin(end(&client, start_ts)).await?
        }
    };
    console.result(&json!({ "opened_regions": regions }), &format!("regions opened: {regions}\n"))
}

async fn prepare_client(client: &mut Client, cluster: &Cluster) -> Result<()> {
    client.api = if cluster.is_api_v2().await? { ApiVersion::V2 } else { ApiVersion::V1 };
    client.timeouts.call = CALL_TIMEOUT;
    Ok(())
}

async fn show(client: &Client, console: &Console) -> Result<()> {
    let mut flashbacks = BTreeMap::<u64, Vec<metapb::Region>>::new();
    for region in regions_of(client, &KeyRange::default()).await?.into_iter().filter(|region| region.is_in_flashback) {
        flashbacks.entry(region.flashback_start_ts).or_default().push(region);
    }
    let (mut list, mut rows) = (Vec::new(), Vec::new());
    for (start_ts, regions) in flashbacks {
        // The regions' bounds would be taken for the flashback's range, which is usually narrower.
        let ids: Vec<u64> = regions.iter().map(|region| region.id).collect();
        // Many JSON parsers would round a timestamp that is a number.
        list.push(json!({ "start_ts": start_ts.to_string(), "regions": ids }));
        rows.push(vec![start_ts.to_string(), ids.len().to_string(), ids[0].to_string()]);
    }
    let text = match rows.is_empty() {
        true => "no region is in a flashback\n".into(),
        false => {
            table(&["start_ts", "regions", "first region"], rows.into_iter())
                + "if its client has ended, run `basalt ctl flashback finish` with the range and the version that it had\n"
        }
    };
    console.result(&list.into(), &text)
}

/// Returns the number of regions that it has opened.
async fn finish(client: &Client, args: &FinishArgs, console: &Console) -> Result<usize> {
    let parse = |key: &OsStr| match console.is_hex {
        true => escape::parse_hex(key.as_encoded_bytes()),
        false => Ok(escape::parse_key(key.as_encoded_bytes())),
    };
    let (keys, version) = (KeyRange::new(&parse(&args.start)?, &parse(&args.end)?), args.to.0);
    ensure!(!keys.is_empty(), "the start key must be below the end key");
    ensure!(version < args.start_ts, "--to must lie before the start of the flashback");
    let stored = keys.encode();
    let open = open_regions(client, &stored, args.start_ts).await?;
    if open > 0 && args.open_regions.is_none() {
        bail!(
            "open regions in the range: {open}; the flashback has finished there, or has not reached them; \
             add `--open-regions keep` or `--open-regions restore`"
        );
    }
    // A region that has finished a flashback refuses to repeat it. A new one replaces the abandoned one.
    let restores_all = args.open_regions == Some(OpenRegions::Restore);
    let start_ts = if restores_all { client.timestamp().await? } else { args.start_ts };
    let is_selected = |region: &Region| restores_all || is_closed_by(&region.meta, start_ts);
    let (start_key, end_key) = (keys.start.clone(), keys.end.clone());
    let prepare = kv::PrepareFlashbackToVersionRequest { context: None, start_key, end_key, start_ts, version };
    let send = async |region: &Region| check(client.send(region, &keys.start, prepare.clone()).await?.error);
    for_each_region(client, &stored, is_selected, send).await?;
    let (start_key, end_key, commit_ts) = (keys.start.clone(), keys.end.clone(), client.timestamp().await?);
    let request = kv::FlashbackToVersionRequest { context: None, start_key, end_key, start_ts, version, commit_ts };
    let send = async |region: &Region| check(client.send(region, &keys.start, request.clone()).await?.error);
    for_each_region(client, &stored, is_selected, send).await
}

/// Returns the number of regions that it has opened.
async fn end(client: &Client, start_ts: u64) -> Result<usize> {
    let closed = regions_of(client, &KeyRange::default()).await?.into_iter();
    let closed: Vec<_> = closed.filter(|region| is_closed_by(region, start_ts)).collect();
    ensure!(!closed.is_empty(), "no region is in the flashback {start_ts}; see `basalt ctl flashback`");
    let (bound, commit_ts) = (Bytes::from_static(EMPTY_BOUND), client.timestamp().await?.max(start_ts + 1));
    let (start_key, end_key, version) = (bound.clone(), bound, start_ts - 1);
    let request = kv::FlashbackToVersionRequest { context: None, start_key, end_key, start_ts, version, commit_ts };
    for region in &closed {
        let error = client.call(&region.start_key, EMPTY_BOUND, request.clone()).await?.0.error;
        ensure!(error.is_empty(), "failed to open region {}: {error}", region.id);
    }
    Ok(closed.len())
}

fn is_closed_by(region: &metapb::Region, start_ts: u64) -> bool {
    region.is_in_flashback && region.flashback_start_ts == start_ts
}

fn check(error: String) -> Attempt<()> {
    if error.is_empty() { Ok(()) } else { Err(Failure::Permanent(error)) }
}

/// Counts the regions of a range that a flashback has not closed. Fails if it has closed none.
async fn open_regions(client: &Client, stored: &KeyRange, start_ts: u64) -> Result<usize> {
    let regions = regions_of(client, stored).await?;
    let open = regions.iter().filter(|region| !is_closed_by(region, start_ts)).count();
    ensure!(open < regions.len(), "no region of the range is in the flashback {start_ts}; see `basalt ctl flashback`");
    Ok(open)
}

/// Runs `visit` on the selected regions of a range of stored keys, and returns their number.
async fn for_each_region(
    client: &Client,
    stored: &KeyRange,
    is_selected: impl Fn(&Region) -> bool,
    visit: impl AsyncFn(&Region) -> Attempt<()>,
) -> Result<usize> {
    let (mut walk, mut count) = (client.walk("finish the flashback", stored.clone()), 0);
    let step = async |region: &Region, _: &KeyRange| match is_selected(region) {
        true => visit(region).await.map(|()| 1),
        false => Ok(0),
    };
    while let Some(visited) = walk.next(&step).await? {
        count += visited;
    }
    Ok(count)
}

async fn regions_of(client: &Client, stored: &KeyRange) -> Result<Vec<metapb::Region>> {
    let (mut regions, mut rest) = (Vec::new(), Some(stored.clone()));
    while let Some(range) = rest {
        let scan = async || Ok(client.pd.scan_regions(&range.start, &range.end, PAGE_REGIONS).await?);
        let page = client.retry("list the regions", scan).await?;
        rest = page.last().and_then(|last| range.after(&KeyRange::new(&last.start_key, &last.end_key)));
        regions.extend(page);
    }
    Ok(regions)
}
