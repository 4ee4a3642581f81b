//! `basalt backup verify`. The JSON field names are a stable format.

use std::io::Write as _;

use anyhow::{Result, ensure};
use backup::log::{self, Coverage, Log};
use backup::{Error, Moment, Obstacle};
use serde_json::{Value, json};

use super::args::{VerifyArgs, open_log, threads};
use super::progress::Display;
use super::report::Report;

/// The JSON has all.
const PRINTED_GAPS_MAX: usize = 20;

pub(super) async fn run(args: &VerifyArgs, display: Display) -> Result<()> {
    let archive = args.storage.open().await?;
    let (summary, coverage) = match (backup::verify(&archive, &display).await, &args.log) {
        (Err(Error::NoManifest(_)), None) if Log::is_in(&archive).await? => {
            (None, log::verify(&archive, None, threads(), &display).await?)
        }
        (summary, None) => return Report::new("verified", &summary?, display.finish()).print(args.storage.json),
        (summary, Some(url)) => {
            let log = open_log(&archive, url, args.log_encryption_key_file.as_ref()).await?;
            (Some(summary?), log::verify(&log, Some(&archive), threads(), &display).await?)
        }
    };
    let elapsed = display.finish();
    let report = summary.map(|summary| Report::new("verified the backup", &summary, elapsed));
    let output = match args.storage.json {
        true => with_coverage(serde_json::to_value(report)?, &coverage).to_string(),
        false => {
            report.map_or("for a backup from the start of the log".into(), |report| report.text()) + &text(&coverage)
        }
    };
    writeln!(std::io::stdout(), "{output}")?;
    let Coverage { periods, damages, last_intact, .. } = coverage;
    ensure!(damages.is_empty(), Error::DamagedLog { damages, last: last_intact.map(Moment) });
    ensure!(!periods.is_empty(), "no moment can be restored for all keys; make a new full backup");
    Ok(())
}

fn with_coverage(mut report: Value, coverage: &Coverage) -> Value {
    let gap = |gap: &Obstacle| {
        let until = (gap.until != u64::MAX).then_some(gap.until);
        json!({ "after_ts": gap.after, "until_ts": until, "range": gap.range.to_string(), "cause": gap.to_string() })
    };
    report["restorable"] =
        coverage.periods.iter().map(|(first, last)| json!({ "from_ts": first, "to_ts": last })).collect();
    report["intact_until_ts"] = coverage.last_intact.into();
    report["gaps"] = coverage.obstacles.iter().map(gap).collect();
    report["damages"] = coverage.damages.iter().map(ToString::to_string).collect();
    report
}

fn text(Coverage { periods, obstacles, last_intact, .. }: &Coverage) -> String {
    let mut rows: Vec<_> = periods
        .iter()
        .map(|(first, last)| ("restorable", format!("{} to {}", Moment(*first), Moment(*last))))
        .collect();
    rows.extend(periods.is_empty().then(|| ("restorable", "none".into())));
    rows.extend(obstacles.iter().take(PRINTED_GAPS_MAX).map(|obstacle| ("gap", obstacle.to_string())));
    rows.extend(
        (obstacles.len() > PRINTED_GAPS_MAX)
            .then(|| ("gap", format!("and {} more", obstacles.len() - PRINTED_GAPS_MAX))),
    );
    rows.extend(
        last_intact.filter(|_| !obstacles.is_empty()).map(|last| ("other keys", format!("up to {}", Moment(last)))),
    );
    rows.into_iter().map(|(name, value)| format!("\n  {name:10} {value}")).collect()
}
