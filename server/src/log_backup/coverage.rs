//! Reports the gaps that no full backup has followed. Until one has, their keys cannot be restored to the present.

use std::cell::RefCell;

use backup_log::{Gap, Index, unseal};
use base::KeyRange;
use external_storage::ErrorKind;
use pd_client::LogReport;

use super::run::{Activity, Outcome, Run, TICK};

const FILE_BYTES_MAX: usize = 16 << 20;

pub(super) async fn run(run: &Run<'_>) {
    let checked = RefCell::new((Index::default(), None));
    let review = async || {
        let Index { gaps, backups, .. } = run.client.pd.log_records(&run.task).await?;
        let records = Index { gaps, backups, ..Index::default() };
        if checked.borrow().0 != records {
            let finding = find_uncovered(run, &records).await?.map(describe);
            checked.replace((records, finding));
        }
        let finding: Option<String> = checked.borrow().1.clone();
        if run.current().uncovered_gap() != finding.as_deref() {
            run.client.pd.set_log_report(&run.task, LogReport::Gap, 0, finding).await?;
        }
        Ok(())
    };
    loop {
        run.retry(Activity::Coverage, &review).await;
        executor::sleep(2 * TICK).await;
    }
}

/// Returns the gap that ends last.
async fn find_uncovered(run: &Run<'_>, records: &Index) -> Outcome<Option<Gap>> {
    let (backups, logged, mut gaps) = (records.latest_backups(), run.ranges(), records.gaps.clone());
    let is_uncovered = |gap: &Gap| {
        let mut parts = logged
            .iter()
            .filter_map(|(start, end)| KeyRange::new(start, end).intersect(&KeyRange::new(&gap.start, &gap.end)));
        let lacks_it = |ts: u64| !gap.is_skipped && (gap.logged_at..gap.finished).contains(&ts);
        parts.any(|part| {
            lacks_it(backups.min(&part.start, &part.end))
                || backups
                    .iter()
                    .any(|(start, end, ts)| lacks_it(ts) && part.intersect(&KeyRange { start, end }).is_some())
        })
    };
    loop {
        gaps.retain(is_uncovered);
        gaps.sort_by_key(|gap| gap.finished);
        let Some(summary) = gaps.pop_if(|gap| gap.is_summary()) else { return Ok(gaps.pop()) };
        match run.storage().await?.get(&summary.details, FILE_BYTES_MAX).await {
            // The log was truncated beyond them.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            contents => gaps.extend(unseal::<Index>(&summary.details, &contents?)?.gaps),
        }
    }
}

/// Names no key, because the console may have to hide those.
fn describe(gap: Gap) -> String {
    let when = if gap.is_open { "once that has ended" } else { "now" };
    format!(
        "a gap after timestamp {}, as from an import; `basalt backup log status` shows its keys; make a full backup of them {when}",
        gap.checkpoint
    )
}
