//! Compares a standby and an incremental backup with their source, at the moments that they claim.
//!
//! ```text
//!  fill ─▶ past ─▶ full backup ─▶ a change that is no ordinary commit ─▶ present ─▶ incremental backup
//!    ─▶ the standby at its frontier, and in the past ─▶ restore both backups
//! ```
//!
//! A round gives up if the roles change, or if it cannot know what the source has.

use std::time::Duration;

use base::TimeStamp;
use mirror::{Pair, Side, State};
use pd_client::{MirrorRecord, MirrorRole};

use super::commands::{PAUSE, below};
use super::operator::Operator;
use super::site::endpoints;
use crate::sim::Feature;
use crate::sim::txn::{Pairs, Sample, Teller};

/// How long a round waits for the standby.
const WAIT: Duration = Duration::from_secs(8);
/// A standby answers a read this close to the end of a skipped interval from its start.
const TAIL_MS: u64 = 200;

struct Round<'a> {
    /// The primary and the standby.
    sides: [&'a Side; 2],
    tellers: [&'a Teller; 2],
    epoch: u64,
    sample: Sample<'a>,
}

/// Runs one round, if the first of `sites` is the primary. `may` tells the features that the site allows now.
pub(super) async fn check(
    operator: &Operator,
    (sites, tellers): ([usize; 2], [&Teller; 2]),
    may: impl Fn(Feature) -> bool,
) -> Option<()> {
    let rounds_left = operator.rounds_left.get().checked_sub(1)?;
    let connect = async |site| executor::timeout(WAIT, Box::pin(operator.commands.connect(site))).await.ok();
    let sides = [&connect(sites[0]).await?, &connect(sites[1]).await?];
    let epoch = standby_of(sides).await?.epoch;
    operator.rounds_left.set(rounds_left);
    let round = Round { sides, tellers, epoch, sample: Box::pin(Sample::fill(tellers[0])).await? };
    let (sample, pd) = (&round.sample, &endpoints(sites[0]));
    let (past, old_ts) = (sample.observe().await?, sample.now().await?);
    let has_backups = may(Feature::Backups) && !sides[0].is_tikv && below(2) == 0;
    let full = if has_backups { sample.back_up(pd, None).await } else { None };
    Box::pin(round.change(old_ts, may)).await?;
    // Nobody was told the outcome of an open gap, and the frontier passes it.
    let (_, gaps) = sides[0].pd.mirror_record_and_gaps().await.ok()?;
    let present = sample.observe().await.filter(|_| gaps.iter().all(|gap| gap.closed_at > 0))?;
    let incremental = if full.is_some() { sample.back_up(pd, full).await } else { None };
    Box::pin(round.check_standby(&past, &present)).await;
    incremental?;
    round.confirm(&present.1).await?;
    sample.restore(pd).await?;
    let (_, restored) = sample.observe().await?;
    round.standby().await?;
    assert_eq!(restored, present.1, "{} differs from its incremental backup", sample.prefix);
    base::rare::reached("incremental backup restored");
    Some(())
}

/// Returns the record of the second site, if it is the standby of the first.
async fn standby_of(sides: [&Side; 2]) -> Option<MirrorRecord> {
    let Pair { state, records: [primary, standby], .. } = Pair::read(sides).await.ok()?;
    (state == State::Mirroring(0) && primary.role == MirrorRole::Primary).then_some(standby)
}

impl Round<'_> {
    async fn standby(&self) -> Option<MirrorRecord> {
        standby_of(self.sides).await.filter(|record| record.epoch == self.epoch)
    }

    /// Checks that the roles are the same, and that no late request has changed the source.
    async fn confirm(&self, expected: &Pairs) -> Option<MirrorRecord> {
        self.sample.observe().await.filter(|(_, found)| found == expected)?;
        self.standby().await
    }

    async fn change(&self, old_ts: u64, may: impl Fn(Feature) -> bool) -> Option<()> {
        let (sample, teller) = (&self.sample, self.tellers[0]);
        match below(6) {
            // Only a comparison finds the other changes on a TiKV.
            _ if self.sides[0].is_tikv => sample.run_ddl_job().await?,
            0 | 1 if may(Feature::Imports) => Box::pin(teller.import(&sample.prefix, Some(old_ts))).await,
            2 if may(Feature::Flashback) => Box::pin(teller.flash_back(&sample.prefix)).await,
            3 => sample.commit_late().await?,
            _ => sample.remove().await?,
        }
        if below(2) == 0 {
            teller.put_scratch(&sample.prefix).await;
        }
        Some(())
    }

    async fn check_standby(&self, (past_ts, past): &(u64, Pairs), (ts, present): &(u64, Pairs)) -> Option<()> {
        let (deadline, mut record) = (executor::now() + WAIT, self.standby().await?);
        while record.complete_at() < *ts {
            executor::sleep(PAUSE).await;
            record = self.standby().await.filter(|_| executor::now() < deadline)?;
        }
        let is_tikv = self.sides[1].is_tikv;
        let claimed = if is_tikv { record.own_ts } else { record.frontier };
        let (found, books) = self.read((record.frontier, claimed)).await;
        let earlier = if is_tikv { None } else { Some(self.read((*past_ts, *past_ts)).await) };
        let (record, prefix) = (self.confirm(present).await?, &self.sample.prefix);
        assert!(found.as_ref().is_none_or(|found| found == present), "{prefix} differs at {claimed}: {found:?}");
        assert_eq!(books, None, "the banks differ at the frontier {claimed}");
        found.inspect(|_| base::rare::reached("standby compared at its frontier"));
        let is_near = |end: u64| TimeStamp(end).millis() - TimeStamp(*past_ts).millis() <= TAIL_MS;
        let is_redirected = record.skipped.iter().any(|(start, end)| (*start..*end).contains(past_ts) && is_near(*end));
        let (found, books) = earlier.filter(|_| !is_redirected && record.readable_from <= *past_ts)?;
        assert!(
            found.as_ref().is_none_or(|found| found == past),
            "{prefix} differs at the earlier {past_ts}: {found:?}"
        );
        assert_eq!(books, None, "the banks differ at the earlier {past_ts}");
        found.map(|_| base::rare::reached("standby compared in its past"))
    }

    /// Returns the standby's sample, and both banks if they differ. Each site has its own timestamp.
    async fn read(&self, (source_ts, target_ts): (u64, u64)) -> (Option<Pairs>, Option<(Pairs, Pairs)>) {
        let [source, target] = self.tellers;
        let books = source.books_at(source_ts).await.zip(target.books_at(target_ts).await);
        (self.sample.read(target, target_ts).await, books.filter(|(first, second)| first != second))
    }
}
