//! `verify`: compares every key and value of the two clusters at the frontier, while the mirror runs.
//!
//! An import, a range delete or a raw write to TiKV changes what a read of the past finds. A difference therefore counts
//! only if it is still the same once the frontier has passed the moment at which it was found.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Progress, Unit};
use base::Instant;
use base::KeyRange;
use base::KeySet;
use bytes::Bytes;
use client::Change;
use pd_client::{ForeignCommits, MirrorRecord};

use super::saver::{Saver, save_foreign};
use super::{Lost, wait};
use crate::roles::tikv_guards::{stores_hash, suspend_imports};
use crate::rows::{Mismatch, Query, expiry_margin, mismatches};
use crate::run::RateLimit;
use crate::side::Lanes;
use crate::{Command, Error, Options, Pair, Result, Side, State, keys};

/// The differences that a comparison names.
const EXAMPLES_MAX: usize = 20;
/// The differences of one page that are remembered for the second look.
const FINGERPRINTS_MAX: usize = 256;
/// The time of one pass, after which its suspects get their second look. That bounds their memory.
const PASS_TIME: Duration = Duration::from_secs(60);
/// How old the frontier that pages are read at may get. GC follows it.
const RECORD_AGE_MAX: Duration = Duration::from_secs(1);
/// How long the comparison waits for a mirror that stands still. A repair of a large range may take that long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const FIRST_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A raw value on TiKV expires up to this much later than its original.
const EXPIRY_DELAY: Duration = Duration::from_secs(2);
/// The most gaps that one repair records. More ranges are joined with their neighbours.
const REPAIRS_MAX: usize = 1024;

/// The settings of a comparison.
#[derive(Clone, Debug, Default)]
pub struct VerifyOptions {
    /// Has the running mirror reconcile the ranges that differ.
    pub repairs: bool,
    /// Lets a repair without a [`Saver`] remove what only the standby has.
    pub may_discard: bool,
    /// For a switch with TiKV: how long the result stays valid, during which TiKV refuses imports.
    pub valid_for: Option<Duration>,
}

/// A key that differs.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The key, with its keyspace's prefix.
    pub key: Bytes,
    /// Whether the primary has it.
    pub is_in_source: bool,
    /// Whether the standby has it.
    pub is_in_target: bool,
}

/// The result of a comparison.
#[derive(Clone, Debug, Default)]
pub struct Comparison {
    /// The frontier at its start. Each range was compared at this timestamp or a later one.
    pub frontier: u64,
    /// The primary's keys.
    pub keys: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The keys that differ, after any repair.
    pub differing: u64,
    /// The keys that differed before it.
    pub repaired: u64,
    /// Some of the keys that differ, or did.
    pub examples: Vec<Difference>,
    /// The commits of other clients on a standby that runs TiKV, unless the repair has dealt with them.
    pub foreign: Option<ForeignCommits>,
    /// Whether the standby may have the only copy of what differs, so that a repair must save it or be told not to.
    pub needs_consent: bool,
}

/// A range in which keys differ.
#[derive(Default)]
struct Suspect {
    range: Option<KeyRange>,
    keys: u64,
    fingerprints: BTreeSet<u64>,
    examples: Vec<Difference>,
    /// Whether the standby has a value of one of the keys.
    has_own_values: bool,
}

impl Suspect {
    /// Unless `has_stable_values`, the key counts as the same difference whatever its values are.
    fn add(&mut self, Mismatch { key, source, target }: Mismatch<'_>, has_stable_values: bool) {
        let single = KeyRange::of_key(key);
        self.range = Some(self.range.as_ref().map_or(single.clone(), |range| range.hull(&single)));
        self.keys += 1;
        self.has_own_values |= target.is_some();
        if self.fingerprints.len() < FINGERPRINTS_MAX {
            let values = [source, target]
                .map(|row| row.filter(|_| has_stable_values).map_or(0, |row| base::hash::fold_bytes(1, &row.value)));
            self.fingerprints.insert(values.into_iter().fold(base::hash::fold_bytes(0, key), base::hash::fold));
        }
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(Difference {
                key: single.start,
                is_in_source: source.is_some(),
                is_in_target: target.is_some(),
            });
        }
    }
}

/// Refuses a switch, and a comparison for one, while a DDL job writes past TiKV's feed.
pub(super) fn check_no_running_job(standby: &MirrorRecord) -> Result<()> {
    standby.doubts.iter().find(|doubt| doubt.is_running).map_or(Ok(()), |doubt| {
        Err(Error::Refused(format!(
            "{} has not ended, and TiKV's feed omits what it writes; let TiDB finish or cancel it, and repeat the command",
            doubt.cause
        )))
    })
}

/// Compares the primary and the standby, which may be in either order. `saver` gets the standby's rows that a repair changes.
pub fn verify<'a>(
    sides: [&'a Side; 2],
    (options, verify): (&'a Options, &'a VerifyOptions),
    saver: Option<&'a dyn Saver>,
    progress: &'a dyn Progress,
) -> Command<'a, Comparison> {
    Box::pin(async move {
        let pair = Pair::read(sides).await?;
        let State::Mirroring(primary) = pair.state else { return Err(pair.refusal()) };
        pair.check_api()?;
        let (source, target, record) = (sides[primary], sides[1 - primary], pair.records[1 - primary].clone());
        if record.frontier == 0 || !record.pending.is_empty() {
            return Err(Error::Refused(format!("{target} has no complete copy yet; see `basalt mirror status`")));
        }
        let (rate, record) = (RateLimit::new(options.bytes_per_second), RefCell::new((record, executor::now())));
        let (read, is_saving) = Default::default();
        Verifier { source, target, options, verify, saver, progress, rate, record, read, is_saving }.run().await
    })
}

struct Verifier<'a> {
    source: &'a Side,
    target: &'a Side,
    options: &'a Options,
    verify: &'a VerifyOptions,
    saver: Option<&'a dyn Saver>,
    /// Whether the running pass gives the saver the rows that differ.
    is_saving: Cell<bool>,
    progress: &'a dyn Progress,
    rate: RateLimit,
    /// The standby's record, and when it was read.
    record: RefCell<(MirrorRecord, Instant)>,
    /// The source's keys and bytes.
    read: Cell<(u64, u64)>,
}

impl Verifier<'_> {
    async fn run(&self) -> Result<Comparison> {
        let (source, target, began) = (self.source, self.target, executor::now());
        let tikv = [source, target].into_iter().find(|side| side.is_tikv);
        // A TiKV has no timestamp of the frontier before the first checkpoint.
        if tikv.is_some() || !self.record.borrow().0.doubts.is_empty() {
            self.catch_up(FIRST_STALL_TIMEOUT).await?;
        }
        let mut verified_stores = 0;
        if let Some(tikv) = tikv.filter(|_| self.verify.valid_for.is_some()) {
            // The job could not ingest its files any more.
            check_no_running_job(&self.record.borrow().0)?;
            verified_stores = stores_hash(tikv).await?;
        }
        let mut valid_until = self.guard().await?;
        if valid_until > 0 {
            self.catch_up(FIRST_STALL_TIMEOUT).await?;
        }
        source.check_no_raw_v1_keys(self.progress).await?;
        let loss = source.loss().await?;
        let needs_consent = (target.is_tikv || loss.is_some()) && !self.has_consent();
        let mut result =
            Comparison { frontier: self.record.borrow().0.frontier, needs_consent, ..Comparison::default() };
        let settled = Box::pin(self.save_foreign(needs_consent)).await?;
        let regions = source.count_regions(&KeyRange::default()).await.map_err(|error| source.error(error))?;
        self.progress.start("comparing", regions, Unit::Regions);
        let mut rest = keys::parts(source.api, false);
        while !rest.is_empty() {
            let suspects;
            (rest, suspects) = self.pass(rest, Some(executor::now() + PASS_TIME), || self.progress.advance(1)).await?;
            let before = self.read.get();
            Box::pin(self.settle(suspects, &mut result)).await?;
            self.read.set(before);
            if valid_until > 0 && valid_until < executor::unix_time().seconds() {
                return Err(Error::Refused("the suspension of imports has ended too early; raise --valid-for".into()));
            }
            valid_until = self.guard().await?;
        }
        (result.keys, result.bytes) = self.read.get();
        if let Some(revision) = loss.filter(|_| result.differing == 0) {
            source.remove_loss(revision).await?;
        }
        self.foreign().await?;
        let (settled, verified_ms) =
            (settled.filter(|_| result.differing == 0), executor::now().since(began).as_millis() as u64);
        let change = |record: MirrorRecord| {
            let later = |foreign: ForeignCommits| match settled {
                Some(until) => (foreign.last > until).then_some(ForeignCommits { first: until + 1, ..foreign }),
                None => Some(foreign),
            };
            let foreign = record.foreign.and_then(later);
            let verified_at = if result.differing == 0 && foreign.is_none() { result.frontier } else { 0 };
            match valid_until {
                // The last comparison for a switch stays valid.
                0 if verified_at > 0 && record.verified_at > 0 => MirrorRecord { verified_at, foreign, ..record },
                verified_until_s => {
                    MirrorRecord { verified_at, verified_stores, verified_ms, verified_until_s, foreign, ..record }
                }
            }
        };
        loop {
            match target.update(&self.refresh(0, Duration::ZERO).await?, &change).await {
                Err(Error::Superseded) => {}
                stored => return Ok(Comparison { foreign: stored?.foreign, ..result }),
            }
        }
    }

    fn has_consent(&self) -> bool {
        self.saver.is_some() || self.verify.may_discard
    }

    /// Returns the commits of other clients on the standby so far.
    async fn foreign(&self) -> Result<Option<ForeignCommits>> {
        let epoch = self.record.borrow().0.epoch;
        match self.target.is_tikv {
            true => Ok(wait::watched(self.target, epoch, FIRST_STALL_TIMEOUT).await?.foreign),
            false => Ok(None),
        }
    }

    /// Saves or gives up those commits for a repair. Returns the timestamp of the last.
    async fn save_foreign(&self, needs_consent: bool) -> Result<Option<u64>> {
        let Some(foreign) = self.foreign().await?.filter(|_| self.verify.repairs && !needs_consent) else {
            return Ok(None);
        };
        // The comparison reads TiKV at the last checkpoint, which must have them.
        self.catch_up(FIRST_STALL_TIMEOUT).await?;
        if let Some(saver) = self.saver {
            save_foreign(self.target, foreign, self.options, saver).await?;
        }
        Ok(Some(foreign.last))
    }

    /// Suspends TiKV's imports, if the comparison is for a switch. Returns the Unix time up to which they are, or 0.
    async fn guard(&self) -> Result<u64> {
        let tikv = [self.source, self.target].into_iter().find(|side| side.is_tikv);
        let Some((tikv, duration)) = tikv.zip(self.verify.valid_for) else { return Ok(0) };
        let until = executor::unix_time().seconds() + duration.as_secs();
        suspend_imports(tikv, duration).await.map(|()| until)
    }

    /// Reads the standby's record once its frontier is at `ts`.
    async fn refresh(&self, ts: u64, timeout: Duration) -> Result<MirrorRecord> {
        let epoch = self.record.borrow().0.epoch;
        let record = wait::frontier(self.target, epoch, ts, timeout).await?;
        self.record.replace((record.clone(), executor::now()));
        Ok(record)
    }

    async fn catch_up(&self, timeout: Duration) -> Result<()> {
        self.refresh(self.source.timestamp().await?, timeout).await.map(drop)
    }

    /// Looks at the suspects again, and repairs those that differ if that was asked for.
    async fn settle(&self, suspects: Vec<Suspect>, result: &mut Comparison) -> Result<()> {
        let mut differing = self.confirm(suspects).await?;
        let keys_of = |suspects: &[Suspect]| suspects.iter().map(|suspect| suspect.keys).sum::<u64>();
        result.examples.extend(differing.iter().flat_map(|suspect| &suspect.examples).take(EXAMPLES_MAX).cloned());
        result.examples.truncate(EXAMPLES_MAX);
        // Only TiKV's feed omits changes. A Basalt that lacks a value of its standby may have lost it.
        let may_be_lost = !self.source.is_tikv && differing.iter().any(|suspect| suspect.has_own_values);
        result.needs_consent |= may_be_lost && !self.has_consent();
        if self.verify.repairs && !differing.is_empty() && !result.needs_consent {
            let (source, ranges, before) = (self.source, ranges_of(&differing), keys_of(&differing));
            if let Some(saver) = self.saver {
                self.is_saving.set(true);
                self.pass(ranges.clone(), None, || {}).await?;
                self.is_saving.set(false);
                saver.sync()?;
            }
            for range in keys::coarsen(&ranges, REPAIRS_MAX) {
                let (name, range) = (
                    format!("repair-{:016x}", executor::with_rng(base::Prng::next_u64)),
                    keys::to_stored(range.encode()),
                );
                source
                    .retry("record a gap", async || Ok(source.pd.put_mirror_gap(&name, range.clone(), true).await?))
                    .await?;
            }
            self.catch_up(STALL_TIMEOUT).await?;
            differing = self.confirm(self.pass(ranges, None, || {}).await?.1).await?;
            result.repaired += before.saturating_sub(keys_of(&differing));
        }
        result.differing += keys_of(&differing);
        Ok(())
    }

    /// Returns the ranges that have one of the same differences after the frontier has passed the present.
    async fn confirm(&self, suspects: Vec<Suspect>) -> Result<Vec<Suspect>> {
        if suspects.is_empty() {
            return Ok(suspects);
        }
        if self.target.is_tikv {
            executor::sleep(EXPIRY_DELAY).await;
        }
        self.catch_up(FIRST_STALL_TIMEOUT).await?;
        let known: BTreeSet<u64> = suspects.iter().flat_map(|suspect| &suspect.fingerprints).copied().collect();
        let (_, mut again) = self.pass(ranges_of(&suspects), None, || {}).await?;
        // What changes the past of a TiKV's transactional keys is missing from its feed too, so any difference there counts.
        let is_certain = |range: &KeyRange| self.source.is_tikv && !self.source.is_raw(&range.start);
        again.retain(|suspect| {
            suspect.range.as_ref().is_some_and(is_certain) || !suspect.fingerprints.is_disjoint(&known)
        });
        Ok(again)
    }

    /// Compares `ranges`, or as much of them as it can `until` then. Returns the rest, and the suspects.
    async fn pass(
        &self,
        ranges: Vec<KeyRange>,
        until: Option<Instant>,
        on_region: impl Fn(),
    ) -> Result<(Vec<KeyRange>, Vec<Suspect>)> {
        let (suspects, lanes) = (RefCell::new(Vec::new()), Lanes { count: self.options.concurrency, until });
        let step = async |range: KeyRange| {
            let (covered, suspect) = Box::pin(self.compare_page(&range)).await?;
            suspects.borrow_mut().extend(Some(suspect).filter(|suspect| suspect.keys > 0));
            Ok(range.after(&covered))
        };
        let ranges = keys::cut(&ranges, &keys::parts(self.source.api, false));
        Ok((self.source.in_lanes(ranges, lanes, step, on_region).await?, suspects.take()))
    }

    /// Compares the first keys of a range, and returns them.
    async fn compare_page(&self, range: &KeyRange) -> Result<(KeyRange, Suspect)> {
        let (source, target, bytes) = (self.source, self.target, self.options.page_bytes);
        let (mut record, read_at) = self.record.borrow().clone();
        if executor::now().since(read_at) > RECORD_AGE_MAX {
            record = self.refresh(1, FIRST_STALL_TIMEOUT).await?;
        }
        let (is_basalt, expiry) = (!source.is_tikv && !target.is_tikv, expiry_margin());
        if is_basalt {
            let query = Query { ts: record.frontier, bytes, hash_expiry: Some(expiry) };
            let page = source.read(range, query).await?;
            if target.has_hash(&page, query).await? {
                self.count(page.keys, page.bytes).await;
                return Ok((page.range, Suspect::default()));
            }
        }
        let (covered, rows) = source.read_values(range, Query::rows(record.frontier, bytes)).await?;
        self.count(rows.len() as u64, rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum()).await;
        let query = Query::rows(if target.is_tikv { record.own_ts } else { record.frontier }, bytes);
        let (mut rest, mut rows, mut suspect) = (Some(covered.clone()), &rows[..], Suspect::default());
        while let Some(range) = rest {
            let (part, present) = target.read_values(&range, query).await?;
            let inside;
            (inside, rows) = rows.split_at(rows.partition_point(|row| part.end.is_empty() || row.key < part.end));
            let is_expiring = |found: &Mismatch<'_>| {
                let expires = |row: &proto::cdcpb::event::Row| (1..=expiry).contains(&row.expire_ts_unix_secs);
                found.source.is_none_or(expires) && found.target.is_none_or(expires)
            };
            for found in mismatches(inside, &present, is_basalt).filter(|found| !is_expiring(found)) {
                if let Some(saver) = self.saver.filter(|_| self.is_saving.get()) {
                    saver.save(Lost::Change(change_of(&found, query.ts)))?;
                }
                // Another client may keep changing a key of a TiKV. Its raw keys also differ while the mirror writes them.
                let has_stable_values = !target.is_tikv || target.is_raw(found.key);
                suspect.add(found, has_stable_values);
            }
            rest = range.after(&part);
        }
        Ok((covered, suspect))
    }

    async fn count(&self, keys: u64, bytes: u64) {
        self.read.update(|before| (before.0 + keys, before.1 + bytes));
        self.rate.charge(bytes).await;
    }
}

/// Returns the standby's state of a key that differs at `ts`.
fn change_of(found: &Mismatch<'_>, ts: u64) -> Change {
    let (key, value) = (found.key.clone(), found.target.map(|row| row.value.clone()));
    let (start_ts, commit_ts, expires) =
        found.target.map_or((ts, ts, 0), |row| (row.start_ts, row.commit_ts, row.expire_ts_unix_secs));
    Change { key, value, start_ts, commit_ts, expires, ..Change::default() }
}

fn ranges_of(suspects: &[Suspect]) -> Vec<KeyRange> {
    KeySet::union(suspects.iter().filter_map(|suspect| suspect.range.clone()))
}
